//! Arguments and error handling shared by the billing commands.

use std::time::Duration;

use meridian_connect::target::Anywhere;
use meridian_sdk::{Admin, Client, Reason, SdkError};
use meridian_terminal::exit::{Exit, Failure, Outcome};
use meridian_terminal::near::{self, MayBeRefusal as _};
use meridian_terminal::{human, question};
use meridian_types::TenantName;

/// Options that select the node to connect to and the request timeout.
#[derive(Debug, clap::Args)]
pub struct Asked {
    /// Fail if no node responds within this time.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = human::parse_time)]
    timeout: Duration,
    #[command(flatten)]
    whom: Anywhere,
}

impl Asked {
    /// Returns an admin client for any node, since billing data is the same in all regions.
    pub fn admin(&self) -> Result<Admin, Failure> {
        Ok(self.client()?.admin())
    }

    /// Returns an admin client for a node in `region`.
    pub fn admin_in(&self, region: String) -> Result<Admin, Failure> {
        Ok(self.whom.region(Some(region), self.timeout)?.admin())
    }

    /// Returns a client for the system tenant, whose streams the cluster writes itself.
    pub fn client(&self) -> Result<Client, Failure> {
        self.whom.client_of(TenantName::system(), self.timeout)
    }

    /// Like `client`, but connects to `region` if one is given.
    pub fn client_in(&self, region: Option<String>) -> Result<Client, Failure> {
        region.map_or_else(
            || self.client(),
            |region| self.whom.region_of(TenantName::system(), region, self.timeout),
        )
    }
}

/// The `--yes` flag of commands that cannot be undone.
#[derive(Debug, clap::Args)]
pub struct Sure {
    /// Skip the confirmation prompt. Without a terminal, the command proceeds unless standard input is "no".
    #[arg(long, short)]
    yes: bool,
}

impl Sure {
    /// Prompts for confirmation unless `--yes` was given. Fails if the user declines.
    pub fn ask(&self, question: &str) -> Result<(), Failure> {
        match self.yes {
            true => Ok(()),
            false if question::can_ask() => question::confirm(&human::plain(question)),
            false => question::heed_no(),
        }
    }
}

/// The `--ignore-not-found` flag of delete commands.
#[derive(Debug, clap::Args)]
pub struct IfThere {
    /// Succeed even if the object does not exist.
    #[arg(long)]
    ignore_not_found: bool,
}

impl IfThere {
    /// Handles the deletion of an object that does not exist. This is an error by default, because the name may be
    /// misspelt.
    pub fn is_not(&self, missing: Failure) -> Outcome {
        if !self.ignore_not_found {
            return Err(missing);
        }
        eprintln!("{}", missing.message);
        Ok(Exit::Ok)
    }
}

/// A resource name entered by the user.
#[derive(Clone, Copy, Debug)]
pub enum Name<'a> {
    Organisation(&'a str),
    Tenant(&'a str),
    RateCard(&'a str),
}

impl<'a> Name<'a> {
    fn text(self) -> &'a str {
        let (Self::Organisation(name) | Self::Tenant(name) | Self::RateCard(name)) = self;
        name
    }

    /// Lists the names of this kind that the caller can see. Returns an empty list if the request fails or is slow.
    async fn others(self, admin: &Admin) -> Vec<String> {
        let names = async {
            Ok::<Vec<String>, SdkError>(match self {
                Self::Organisation(_) => {
                    admin.list_organisations().await?.into_iter().map(|row| row.name).collect()
                }
                Self::Tenant(_) => admin.list_tenants().await?.into_iter().map(|row| row.name).collect(),
                Self::RateCard(_) => admin.list_rate_cards().await?.into_iter().map(|row| row.name).collect(),
            })
        };
        let names = tokio::time::timeout(near::ANSWER_WITHIN, Box::pin(names)).await;
        names.ok().and_then(Result::ok).unwrap_or_default()
    }

    /// Prints a warning if the name is not empty and no such resource exists.
    pub async fn note_if_missing(self, admin: &Admin) {
        if !self.text().is_empty() && !self.others(admin).await.iter().any(|other| other == self.text()) {
            eprintln!("meridian: {}", self.missing(admin).await.message);
        }
    }

    /// Builds a not-found error that suggests similar names.
    pub async fn missing(self, admin: &Admin) -> Failure {
        let (kind, command) = match self {
            Self::Organisation(_) => ("organisation", "organisation"),
            Self::Tenant(_) => ("tenant", "tenant"),
            Self::RateCard(_) => ("rate card", "rate-card"),
        };
        missing(&format!("{kind} {}", self.text()), self.text(), &self.others(admin).await, command)
    }
}

/// Fails if `items` is empty because the organisation does not exist, which suggests a misspelt name.
pub async fn check_listed<T>(admin: &Admin, organisation: &str, listed: &[T]) -> Result<(), Failure> {
    if listed.is_empty()
        && !organisation.is_empty()
        && admin.organisation(organisation).await.map_err(failure)?.is_none()
    {
        return Err(Name::Organisation(organisation).missing(admin).await);
    }
    Ok(())
}

/// Builds a not-found error for `name` that suggests similar `existing` names and points to `meridian <command> list`.
pub fn missing(what: &str, name: &str, others: &[String], command: &str) -> Failure {
    let like = near::among(name, others.iter().map(String::as_str));
    let message =
        format!("{what} does not exist{like}; run `meridian {command} list` to see the names you can access");
    Failure { exit: Exit::Refused, message: human::plain(&message) }
}

/// Converts an SDK error to a `Failure`. The message is escaped, because it may quote untrusted text.
pub fn failure(error: SdkError) -> Failure {
    if let SdkError::Foreign { endpoints, code, .. } = &error
        && code == "Unimplemented"
    {
        let message = format!(
            "{endpoints}: the node runs a release that does not support quotas and billing; upgrade all \
             nodes of the cluster first"
        );
        return Failure { exit: Exit::Refused, message };
    }
    let Failure { exit, message } = error.into();
    Failure { exit, message: human::plain_lines(&message) }
}

/// Converts the result of a request that refers to `names`. If one of them was not found, the error suggests similar
/// names.
pub async fn about<T>(
    admin: &Admin,
    names: impl IntoIterator<Item = Name<'_>>,
    answer: Result<T, SdkError>,
) -> Result<T, Failure> {
    let error = match answer {
        Ok(answer) => return Ok(answer),
        Err(error) => error,
    };
    let reason = error.reason();
    let mut failure = failure(error);
    for name in names {
        let is_of_its_kind = match name {
            Name::Tenant(_) => reason == Some(Reason::TenantNotFound),
            Name::Organisation(_) | Name::RateCard(_) => reason == Some(Reason::BillingNotFound),
        };
        if !is_of_its_kind || name.text().is_empty() || !failure.message.contains(name.text()) {
            continue;
        }
        let others = name.others(admin).await;
        if !others.iter().any(|other| other == name.text()) {
            near::propose(&mut failure, name.text(), &others);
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
    fn an_older_node_is_named_as_that() {
        let older =
            SdkError::Foreign { endpoints: "a:1".into(), code: "Unimplemented".into(), message: "no".into() };
        let said = failure(older);
        assert_eq!(said.exit, Exit::Refused);
        assert!(said.message.starts_with("a:1: ") && said.message.contains("upgrade all nodes"), "{said:?}");
    }

    #[test]
    fn what_a_refusal_quotes_stays_text() {
        let refused = ApiError::new(Reason::BadRateCard, "line 1: \u{1b}[2J").with("request_id", "7f");
        let said = failure(refused.into());
        assert_eq!(said.exit, Exit::BadInput);
        assert_eq!(said.message, "BAD_RATE_CARD: line 1: \\u{1b}[2J\nrequest id: 7f");
    }
}
