//! Adds "did you mean" suggestions to not-found errors. Only names that the caller can see are suggested.

use std::time::Duration;

use meridian_sdk::v1::Grant;
use meridian_sdk::{Admin, ConsumeError, GroupError, PublishError, Reason, SdkError};

pub use meridian_types::did_you_mean;

use crate::exit::CommandFailure;

/// The minimum similarity, from 0 to 1, at which a name counts as a typo of a keyword. It allows about one wrong letter
/// in seven.
const MIN_TYPO_SIMILARITY: f64 = 0.8;
/// Timeout for looking up suggestions to add to an error message. The error is not shown until the lookup ends.
pub const SUGGESTION_LOOKUP_TIMEOUT: Duration = Duration::from_millis(900);

/// An error that may carry a node's rejection reason.
pub trait HasReason: Into<CommandFailure> {
    /// Returns the reason if a node rejected the request.
    fn reason(&self) -> Option<Reason>;
}

impl HasReason for SdkError {
    fn reason(&self) -> Option<Reason> {
        match self {
            Self::Refused(error) => Some(error.reason),
            _ => None,
        }
    }
}

impl HasReason for PublishError {
    fn reason(&self) -> Option<Reason> {
        match self {
            Self::Client(error) => error.reason(),
            _ => None,
        }
    }
}

impl HasReason for ConsumeError {
    fn reason(&self) -> Option<Reason> {
        match self {
            Self::Client(error) => error.reason(),
            _ => None,
        }
    }
}

impl HasReason for GroupError {
    fn reason(&self) -> Option<Reason> {
        match self {
            Self::Client(error) => error.reason(),
            Self::Consume(error) => error.reason(),
            _ => None,
        }
    }
}

/// Returns whether `word` is probably a misspelling of `intended`.
pub fn is_typo(word: &str, intended: &str) -> bool {
    word != intended
        && strsim::normalized_damerau_levenshtein(&word.to_lowercase(), intended) >= MIN_TYPO_SIMILARITY
}

/// Builds the error for a region that does not exist.
pub fn unknown_region_error(name: &str, regions: &[&str]) -> CommandFailure {
    meridian_sdk::settings::cluster_file::unknown_region_error(name, regions).into()
}

/// Converts a stream request's error into a `CommandFailure` that suggests similar names if the stream does not exist.
pub async fn with_stream_suggestions<T>(
    admin: &Admin,
    name: &str,
    result: Result<T, impl HasReason>,
) -> Result<T, CommandFailure> {
    match result {
        Ok(result) => Ok(result),
        Err(error) => Err(failure_with_stream_suggestions(admin, name, error).await),
    }
}

/// Converts an error about a stream, and suggests similar names if the stream does not exist.
pub async fn failure_with_stream_suggestions(
    admin: &Admin,
    name: &str,
    error: impl HasReason,
) -> CommandFailure {
    let is_missing = error.reason() == Some(Reason::StreamNotFound);
    let mut failure: CommandFailure = error.into();
    if is_missing
        && let Ok(Ok(streams)) = tokio::time::timeout(SUGGESTION_LOOKUP_TIMEOUT, admin.list_streams()).await
    {
        let names: Vec<String> = streams.into_iter().filter_map(|stream| Some(stream.name?.stream)).collect();
        add_suggestions(&mut failure, name, &names);
    }
    failure
}

/// Converts the error of a request about a consumer group into a `CommandFailure`. If the group or stream was not found, the
/// failure suggests similar names.
pub async fn with_group_suggestions<T>(
    admin: &Admin,
    stream: &str,
    name: &str,
    result: Result<T, SdkError>,
) -> Result<T, CommandFailure> {
    let error = match result {
        Ok(result) => return Ok(result),
        Err(error) if error.reason() == Some(Reason::GroupNotFound) => error,
        Err(error) => return Err(failure_with_stream_suggestions(admin, stream, error).await),
    };
    let mut failure = CommandFailure::from(error);
    if let Ok(Ok(groups)) =
        tokio::time::timeout(SUGGESTION_LOOKUP_TIMEOUT, admin.list_groups(Some(stream))).await
    {
        let names: Vec<String> = groups.into_iter().map(|group| group.group).collect();
        add_suggestions(&mut failure, name, &names);
    }
    Err(failure)
}

/// Converts the result of a request about a grant or an API key, and suggests similar names for an unknown service
/// account or tenant.
pub async fn with_grant_suggestions<T>(
    admin: &Admin,
    grant: &Grant,
    result: Result<T, SdkError>,
) -> Result<T, CommandFailure> {
    let error = match result {
        Ok(result) => return Ok(result),
        Err(error) => error,
    };
    let candidates = async {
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
    let candidates = tokio::time::timeout(SUGGESTION_LOOKUP_TIMEOUT, candidates).await.ok().flatten();
    let mut failure = CommandFailure::from(error);
    if let Some((name, candidates)) =
        candidates.filter(|(name, candidates)| !candidates.iter().any(|candidates| candidates == name))
    {
        add_suggestions(&mut failure, name, &candidates);
    }
    Err(failure)
}

/// Adds the candidates that resemble `name` to the failure's message.
pub fn add_suggestions(failure: &mut CommandFailure, name: &str, candidates: &[String]) {
    // Insert the suggestion at the end of the message's first line, because the request ID follows on its own line.
    let line_end = failure.message.find('\n').unwrap_or(failure.message.len());
    failure.message.insert_str(line_end, &did_you_mean(name, candidates.iter().map(String::as_str)));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggests_only_similar_names() {
        let streams = ["flights", "flights.eu", "Orders", "orders-eu", "payments", "us"];
        let suggest = |name: &str| did_you_mean(name, streams);
        assert_eq!(suggest("flihgts"), " (did you mean flights?)");
        assert_eq!(suggest("orders"), " (did you mean Orders or orders-eu?)");
        assert_eq!(suggest("orders.eu"), " (did you mean orders-eu or Orders?)");
        assert_eq!(suggest("fli"), " (did you mean flights or flights.eu?)");
        assert_eq!(suggest("paymnet"), " (did you mean payments?)");
        for unrelated_word in ["clicks", "x", "", "eu"] {
            assert_eq!(suggest(unrelated_word), "", "{unrelated_word:?}");
        }
    }

    #[test]
    fn distinguishes_typos_from_other_words() {
        for typo in ["clustr", "clsuter", "Cluster", "clusters", "custer"] {
            assert!(is_typo(typo, "cluster"), "{typo}");
        }
        for unrelated_word in ["cluster", "customers", "cluster-events", "clicks", "clu", "muster"] {
            assert!(!is_typo(unrelated_word, "cluster"), "{unrelated_word}");
        }
    }

    #[test]
    fn unknown_region_lists_available_regions() {
        let message = unknown_region_error("uss", &["us", "eu"]).message;
        assert_eq!(
            message,
            "region \"uss\" does not exist in this cluster (did you mean us?); available regions: us, eu"
        );
    }
}
