//! What all commands on billing do alike: whom they ask, and what they say of a refusal.

use std::time::Duration;

use meridian_connect::target::Anywhere;
use meridian_sdk::{Admin, Client, Reason, SdkError};
use meridian_terminal::exit::{Exit, Failure, Outcome};
use meridian_terminal::near::{self, MayBeRefusal as _};
use meridian_terminal::{human, question};
use meridian_types::TenantName;

/// Whom to ask, and for how long.
#[derive(Debug, clap::Args)]
pub struct Asked {
    /// Fail if no node responds within this time.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = human::parse_time)]
    timeout: Duration,
    #[command(flatten)]
    whom: Anywhere,
}

impl Asked {
    /// Any node: bills are the same everywhere.
    pub fn admin(&self) -> Result<Admin, Failure> {
        Ok(self.client()?.admin())
    }

    /// A node of that region.
    pub fn admin_in(&self, region: String) -> Result<Admin, Failure> {
        Ok(self.whom.region(Some(region), self.timeout)?.admin())
    }

    /// For the streams that the cluster writes itself.
    pub fn client(&self) -> Result<Client, Failure> {
        self.whom.client_of(TenantName::system(), self.timeout)
    }

    /// The same, as that region has them, if one is named.
    pub fn client_in(&self, region: Option<String>) -> Result<Client, Failure> {
        region.map_or_else(
            || self.client(),
            |region| self.whom.region_of(TenantName::system(), region, self.timeout),
        )
    }
}

/// For what cannot be undone.
#[derive(Debug, clap::Args)]
pub struct Sure {
    /// Skip the confirmation prompt. Without a terminal, the command proceeds unless standard input is "no".
    #[arg(long, short)]
    yes: bool,
}

impl Sure {
    /// Goes on unless somebody says no.
    pub fn ask(&self, question: &str) -> Result<(), Failure> {
        match self.yes {
            true => Ok(()),
            false if question::can_ask() => question::confirm(&human::plain(question)),
            false => question::heed_no(),
        }
    }
}

/// For what is deleted.
#[derive(Debug, clap::Args)]
pub struct IfThere {
    /// Succeed even if the object does not exist.
    #[arg(long)]
    ignore_not_found: bool,
}

impl IfThere {
    /// What becomes of deleting a thing that is not there: it may be misspelt.
    pub fn is_not(&self, missing: Failure) -> Outcome {
        if !self.ignore_not_found {
            return Err(missing);
        }
        eprintln!("{}", missing.message);
        Ok(Exit::Ok)
    }
}

/// A name that was typed.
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

    /// Those of its kind that the caller sees, as far as they are told at once.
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

    /// Says so, if it was typed and there is none of this name.
    pub async fn note_if_missing(self, admin: &Admin) {
        if !self.text().is_empty() && !self.others(admin).await.iter().any(|other| other == self.text()) {
            eprintln!("meridian: {}", self.missing(admin).await.message);
        }
    }

    /// That there is none of this name.
    pub async fn missing(self, admin: &Admin) -> Failure {
        let (kind, command) = match self {
            Self::Organisation(_) => ("organisation", "organisation"),
            Self::Tenant(_) => ("tenant", "tenant"),
            Self::RateCard(_) => ("rate card", "rate-card"),
        };
        missing(&format!("{kind} {}", self.text()), self.text(), &self.others(admin).await, command)
    }
}

/// An empty list of an organisation's things may be that of a misspelt name.
pub async fn check_listed<T>(admin: &Admin, organisation: &str, listed: &[T]) -> Result<(), Failure> {
    if listed.is_empty()
        && !organisation.is_empty()
        && admin.organisation(organisation).await.map_err(failure)?.is_none()
    {
        return Err(Name::Organisation(organisation).missing(admin).await);
    }
    Ok(())
}

/// That there is no `what`, which is called `name`; `command` lists the `others`.
pub fn missing(what: &str, name: &str, others: &[String], command: &str) -> Failure {
    let like = near::among(name, others.iter().map(String::as_str));
    let message =
        format!("{what} does not exist{like}; run `meridian {command} list` to see the names you can access");
    Failure { exit: Exit::Refused, message: human::plain(&message) }
}

/// What is said of an error. A refusal may quote anybody's text.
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

/// What was asked about things of these names: where one is not there, the refusal has those of like names.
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
