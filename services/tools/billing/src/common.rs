//! Arguments and error handling shared by the billing commands.

use std::time::Duration;

use meridian_connect::target::ClusterConnectionFlags;
use meridian_sdk::{Admin, Client, Reason, SdkError};
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::suggest::{self, HasReason as _};
use meridian_terminal::{announce, human};
use meridian_types::TenantName;

/// Options that select the node to connect to and the request timeout.
#[derive(Debug, clap::Args)]
pub struct ConnectionArgs {
    /// Fail if no node responds within this time.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = human::parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    connection: ClusterConnectionFlags,
}

impl ConnectionArgs {
    /// Returns an admin client for any node, since billing data is the same in all regions.
    pub fn admin(&self) -> Result<Admin, CommandFailure> {
        Ok(self.client()?.admin())
    }

    /// Returns an admin client for a node in `region`.
    pub fn admin_in_region(&self, region: String) -> Result<Admin, CommandFailure> {
        Ok(self.connection.region_client(Some(region), self.timeout)?.admin())
    }

    /// Returns a client for the system tenant, which holds the cluster's internal streams.
    pub fn client(&self) -> Result<Client, CommandFailure> {
        self.connection.tenant_client(TenantName::system(), self.timeout)
    }

    /// Like `client`, but connects to `region` if one is given.
    pub fn client_in_region(&self, region: Option<String>) -> Result<Client, CommandFailure> {
        region.map_or_else(
            || self.client(),
            |region| self.connection.tenant_region_client(TenantName::system(), region, self.timeout),
        )
    }
}

/// The `--ignore-not-found` flag of delete commands.
#[derive(Debug, clap::Args)]
pub struct IgnoreNotFoundArgs {
    /// Succeed even if the object does not exist.
    #[arg(long)]
    ignore_not_found: bool,
}

impl IgnoreNotFoundArgs {
    /// Handles the deletion of an object that does not exist. This is an error by default, because the name may be
    /// misspelt.
    pub fn handle_missing(&self, error: CommandFailure) -> CommandOutcome {
        if !self.ignore_not_found {
            return Err(error);
        }
        announce!("{}", error.message);
        Ok(CommandExitCode::Ok)
    }
}

/// The name of an organisation, tenant or rate card, as the user entered it.
#[derive(Clone, Copy, Debug)]
pub enum ResourceName<'a> {
    Organisation(&'a str),
    Tenant(&'a str),
    RateCard(&'a str),
}

impl<'a> ResourceName<'a> {
    fn as_str(self) -> &'a str {
        let (Self::Organisation(name) | Self::Tenant(name) | Self::RateCard(name)) = self;
        name
    }

    /// Lists the names of the visible resources that have the same type as `self`. Returns an empty list if the request
    /// fails or is slow.
    async fn existing_names(self, admin: &Admin) -> Vec<String> {
        let names = async {
            Ok::<Vec<String>, SdkError>(match self {
                Self::Organisation(_) => {
                    admin.list_organisations().await?.into_iter().map(|row| row.name).collect()
                }
                Self::Tenant(_) => admin.list_tenants().await?.into_iter().map(|row| row.name).collect(),
                Self::RateCard(_) => admin.list_rate_cards().await?.into_iter().map(|row| row.name).collect(),
            })
        };
        let names = tokio::time::timeout(suggest::SUGGESTION_LOOKUP_TIMEOUT, Box::pin(names)).await;
        names.ok().and_then(Result::ok).unwrap_or_default()
    }

    /// Prints a warning if the name is not empty and no such resource exists.
    pub async fn warn_if_missing(self, admin: &Admin) {
        if !self.as_str().is_empty()
            && !self.existing_names(admin).await.iter().any(|existing_name| existing_name == self.as_str())
        {
            eprintln!("meridian: {}", self.build_not_found_error(admin).await.message);
        }
    }

    /// Builds a not-found error that suggests similar names.
    pub async fn build_not_found_error(self, admin: &Admin) -> CommandFailure {
        let (kind, command) = match self {
            Self::Organisation(_) => ("organisation", "organisation"),
            Self::Tenant(_) => ("tenant", "tenant"),
            Self::RateCard(_) => ("rate card", "rate-card"),
        };
        not_found_error(
            &format!("{kind} {}", self.as_str()),
            self.as_str(),
            &self.existing_names(admin).await,
            command,
        )
    }
}

/// Fails if `listed_items` is empty and the named organisation does not exist, so that a misspelt name produces an
/// error instead of an empty list.
pub async fn check_organisation_exists_if_list_empty<T>(
    admin: &Admin,
    organisation: &str,
    listed_items: &[T],
) -> Result<(), CommandFailure> {
    if listed_items.is_empty()
        && !organisation.is_empty()
        && admin.organisation(organisation).await.map_err(to_failure)?.is_none()
    {
        return Err(ResourceName::Organisation(organisation).build_not_found_error(admin).await);
    }
    Ok(())
}

/// Builds a not-found error for `name` that suggests similar `existing_names` and points to `meridian <command> list`.
pub fn not_found_error(
    description: &str,
    name: &str,
    existing_names: &[String],
    command: &str,
) -> CommandFailure {
    let suggestion = suggest::did_you_mean(name, existing_names.iter().map(String::as_str));
    let message = format!(
        "{description} does not exist{suggestion}; run `meridian {command} list` to see the names you can access"
    );
    CommandFailure { exit_code: CommandExitCode::Rejected, message: human::escape_control_chars(&message) }
}

/// Converts an SDK error to a `CommandFailure`. The message is escaped, because it may quote untrusted text.
pub fn to_failure(error: SdkError) -> CommandFailure {
    if let SdkError::Foreign { endpoints, code, .. } = &error
        && code == "Unimplemented"
    {
        let message = format!(
            "{endpoints}: the node runs a release that does not support quotas and billing; upgrade all \
             nodes of the cluster first"
        );
        return CommandFailure { exit_code: CommandExitCode::Rejected, message };
    }
    let CommandFailure { exit_code, message } = error.into();
    CommandFailure { exit_code, message: human::escape_multiline_text(&message) }
}

/// Converts the result of a request that refers to `names`. If one of them was not found, the error suggests similar
/// names.
pub async fn add_name_suggestions<T>(
    admin: &Admin,
    names: impl IntoIterator<Item = ResourceName<'_>>,
    result: Result<T, SdkError>,
) -> Result<T, CommandFailure> {
    let error = match result {
        Ok(result) => return Ok(result),
        Err(error) => error,
    };
    let reason = error.reason();
    let mut failure = to_failure(error);
    for name in names {
        let is_missing_resource = match name {
            ResourceName::Tenant(_) => reason == Some(Reason::TenantNotFound),
            ResourceName::Organisation(_) | ResourceName::RateCard(_) => {
                reason == Some(Reason::BillingNotFound)
            }
        };
        if !is_missing_resource || name.as_str().is_empty() || !failure.message.contains(name.as_str()) {
            continue;
        }
        let existing_names = name.existing_names(admin).await;
        if !existing_names.iter().any(|existing_name| existing_name == name.as_str()) {
            suggest::add_suggestions(&mut failure, name.as_str(), &existing_names);
            break;
        }
    }
    Err(failure)
}

#[cfg(test)]
mod tests {
    use meridian_sdk::ApiError;

    use super::*;

    #[test]
    fn suggests_upgrade_for_older_node() {
        let unimplemented_error =
            SdkError::Foreign { endpoints: "a:1".into(), code: "Unimplemented".into(), message: "no".into() };
        let failure = to_failure(unimplemented_error);
        assert_eq!(failure.exit_code, CommandExitCode::Rejected);
        assert!(
            failure.message.starts_with("a:1: ") && failure.message.contains("upgrade all nodes"),
            "{failure:?}"
        );
    }

    #[test]
    fn escapes_control_characters_in_errors() {
        let error = ApiError::new(Reason::BadRateCard, "line 1: \u{1b}[2J").with("request_id", "7f");
        let failure = to_failure(error.into());
        assert_eq!(failure.exit_code, CommandExitCode::BadInput);
        assert_eq!(failure.message, "BAD_RATE_CARD: line 1: \\u{1b}[2J\nrequest id: 7f");
    }
}
