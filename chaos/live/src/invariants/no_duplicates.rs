//! Checks that each event is stored once, and that only published events are stored.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use super::ScenarioEvidence;
use crate::record::HistoryEntryKind;

pub(super) fn check_no_duplicates(evidence: &ScenarioEvidence) -> Vec<String> {
    let published_ids: HashSet<&str> = evidence
        .history
        .iter()
        .filter_map(|entry| match &entry.kind {
            HistoryEntryKind::PublishRequested { event_id, .. } => Some(event_id.as_str()),
            _ => None,
        })
        .collect();
    let mut violations = BTreeSet::new();
    for lanes in evidence.final_state.events_by_region_and_lane.values() {
        let mut position_by_id: BTreeMap<&str, (&str, u64)> = BTreeMap::new();
        for (lane, stored_events) in lanes {
            for row in stored_events {
                if let Some((other_lane, offset)) = position_by_id.insert(&row.id, (lane, row.offset)) {
                    violations.insert(format!(
                        "doubled: {} is at {offset} of {other_lane} and at {} of {lane}",
                        row.id, row.offset
                    ));
                }
                if !published_ids.contains(row.id.as_str()) {
                    violations.insert(format!("{} at {} of {lane} was never published", row.id, row.offset));
                }
            }
        }
    }
    violations.into_iter().collect()
}
