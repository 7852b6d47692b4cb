//! Checks that publishers saw no errors, because the SDK must retry through every transient failure.

use super::Evidence;
use crate::record::EntryKind;

pub(super) fn check(evidence: &Evidence) -> Vec<String> {
    if evidence.errors_allowed {
        return Vec::new();
    }
    let errors = evidence.history.iter().filter_map(|entry| match &entry.what {
        EntryKind::Error { id, error } => Some(format!("error: {id} was answered: {error}")),
        _ => None,
    });
    errors.collect()
}
