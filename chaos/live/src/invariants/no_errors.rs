//! Checks that publishers saw no errors, because the SDK must retry through every transient failure.

use super::ScenarioEvidence;
use crate::record::HistoryEntryKind;

pub(super) fn check_no_publish_errors(evidence: &ScenarioEvidence) -> Vec<String> {
    if evidence.publish_errors_allowed {
        return Vec::new();
    }
    let errors = evidence.history.iter().filter_map(|entry| match &entry.kind {
        HistoryEntryKind::PublishFailed { event_id, error } => {
            Some(format!("error: {event_id} was answered: {error}"))
        }
        _ => None,
    });
    errors.collect()
}
