//! Adds "did you mean" suggestions to not-found errors. Only names that the caller can see are suggested.

use std::time::Duration;

use meridian_sdk::v1::Grant;
use meridian_sdk::{Admin, ConsumeError, GroupError, PublishError, Reason, SdkError};

pub use meridian_types::did_you_mean as among;

use crate::exit::Failure;

/// The minimum similarity, from 0 to 1, at which a valid word counts as a typo of a keyword: about one wrong letter in seven.
const SLIP: f64 = 0.8;
/// Maximum time that an error is delayed to look up suggestions.
pub const ANSWER_WITHIN: Duration = Duration::from_millis(900);

/// An error that may carry a node's rejection reason.
pub trait MayBeRefusal: Into<Failure> {
    /// Returns the reason if a node rejected the request.
    fn reason(&self) -> Option<Reason>;
}

impl MayBeRefusal for SdkError {
    fn reason(&self) -> Option<Reason> {
        match self {
            Self::Refused(error) => Some(error.reason),
            _ => None,
        }
    }
}

impl MayBeRefusal for PublishError {
    fn reason(&self) -> Option<Reason> {
        match self {
            Self::Client(error) => error.reason(),
            _ => None,
        }
    }
}

impl MayBeRefusal for ConsumeError {
    fn reason(&self) -> Option<Reason> {
        match self {
            Self::Client(error) => error.reason(),
            _ => None,
        }
    }
}

impl MayBeRefusal for GroupError {
    fn reason(&self) -> Option<Reason> {
        match self {
            Self::Client(error) => error.reason(),
            Self::Consume(error) => error.reason(),
            _ => None,
        }
    }
}

/// Returns whether `word` is probably a misspelling of `intended`.
pub fn is_slip(word: &str, meant: &str) -> bool {
    word != meant && strsim::normalized_damerau_levenshtein(&word.to_lowercase(), meant) >= SLIP
}

/// Builds the error for a region that does not exist.
pub fn no_region(name: &str, regions: &[&str]) -> Failure {
    meridian_sdk::settings::cluster_file::unknown_region(name, regions).into()
}

/// Converts the result of a request about a stream; see [`stream_failure`].
pub async fn stream<T>(
    admin: &Admin,
    name: &str,
    answer: Result<T, impl MayBeRefusal>,
) -> Result<T, Failure> {
    match answer {
        Ok(answer) => Ok(answer),
        Err(error) => Err(refused(admin, name, error).await),
    }
}

/// Converts an error about a stream, and suggests similar names if the stream does not exist.
pub async fn refused(admin: &Admin, name: &str, error: impl MayBeRefusal) -> Failure {
    let is_missing = error.reason() == Some(Reason::StreamNotFound);
    let mut failure: Failure = error.into();
    if is_missing && let Ok(Ok(streams)) = tokio::time::timeout(ANSWER_WITHIN, admin.list_streams()).await {
        let names: Vec<String> = streams.into_iter().filter_map(|stream| Some(stream.name?.stream)).collect();
        propose(&mut failure, name, &names);
    }
    failure
}

/// Converts the result of a request about a consumer group, and suggests similar group or stream names.
pub async fn group<T>(
    admin: &Admin,
    stream: &str,
    name: &str,
    answer: Result<T, SdkError>,
) -> Result<T, Failure> {
    let error = match answer {
        Ok(answer) => return Ok(answer),
        Err(error) if error.reason() == Some(Reason::GroupNotFound) => error,
        Err(error) => return Err(refused(admin, stream, error).await),
    };
    let mut failure = Failure::from(error);
    if let Ok(Ok(groups)) = tokio::time::timeout(ANSWER_WITHIN, admin.list_groups(Some(stream))).await {
        let names: Vec<String> = groups.into_iter().map(|group| group.group).collect();
        propose(&mut failure, name, &names);
    }
    Err(failure)
}

/// Converts the result of a request about a grant or an API key, and suggests similar names for an unknown service
/// account or tenant.
pub async fn grant<T>(admin: &Admin, grant: &Grant, answer: Result<T, SdkError>) -> Result<T, Failure> {
    let error = match answer {
        Ok(answer) => return Ok(answer),
        Err(error) => error,
    };
    let known = async {
        Some(match error.reason()? {
            Reason::CatalogRefused if grant.principal.starts_with("service:") => {
                let accounts = admin.list_service_accounts().await.ok()?;
                (grant.principal.as_str(), accounts.into_iter().map(|account| account.name).collect())
            }
            Reason::TenantNotFound => {
                let tenants = admin.list_tenants().await.ok()?;
                let (tenant, _) = grant.resource.split_once('/')?;
                (tenant, tenants.into_iter().map(|tenant| tenant.name).collect::<Vec<String>>())
            }
            _ => return None,
        })
    };
    let known = tokio::time::timeout(ANSWER_WITHIN, known).await.ok().flatten();
    let mut failure = Failure::from(error);
    if let Some((name, known)) = known.filter(|(name, known)| !known.iter().any(|known| known == name)) {
        propose(&mut failure, name, &known);
    }
    Err(failure)
}

/// Adds the candidates that resemble `name` to the failure's message.
pub fn propose(failure: &mut Failure, name: &str, known: &[String]) {
    // Append to the first line, because the request ID follows on its own line.
    let first = failure.message.find('\n').unwrap_or(failure.message.len());
    failure.message.insert_str(first, &among(name, known.iter().map(String::as_str)));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_nearly_that_is_proposed_and_nothing_else() {
        let streams = ["flights", "flights.eu", "Orders", "orders-eu", "payments", "us"];
        let near = |name: &str| among(name, streams);
        assert_eq!(near("flihgts"), " (did you mean flights?)");
        assert_eq!(near("orders"), " (did you mean Orders or orders-eu?)");
        assert_eq!(near("orders.eu"), " (did you mean orders-eu or Orders?)");
        assert_eq!(near("fli"), " (did you mean flights or flights.eu?)");
        assert_eq!(near("paymnet"), " (did you mean payments?)");
        for other in ["clicks", "x", "", "eu"] {
            assert_eq!(near(other), "", "{other:?}");
        }
    }

    #[test]
    fn a_word_that_may_be_meant_is_no_slip() {
        for slip in ["clustr", "clsuter", "Cluster", "clusters", "custer"] {
            assert!(is_slip(slip, "cluster"), "{slip}");
        }
        for other in ["cluster", "customers", "cluster-events", "clicks", "clu", "muster"] {
            assert!(!is_slip(other, "cluster"), "{other}");
        }
    }

    #[test]
    fn a_region_is_one_of_few() {
        let said = no_region("uss", &["us", "eu"]).message;
        assert_eq!(
            said,
            "region \"uss\" does not exist in this cluster (did you mean us?); available regions: us, eu"
        );
    }
}
