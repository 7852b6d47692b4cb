//! Checks that consumers received each lane from its start without gaps or duplicates, and that those events match the
//! final state.

use std::collections::BTreeMap;

use super::ScenarioEvidence;
use crate::record::HistoryEntryKind;

pub(super) fn check_consumed_events(evidence: &ScenarioEvidence) -> Vec<String> {
    let mut violations = Vec::new();
    let mut next_offsets: BTreeMap<(&str, &str), u64> = BTreeMap::new();
    for entry in &evidence.history {
        match &entry.kind {
            HistoryEntryKind::EventConsumed { consumer, lane, offset, event_id } => {
                let expected_offset = next_offsets.entry((consumer, lane)).or_default();
                if offset != expected_offset {
                    violations.push(format!(
                        "consumer {consumer} was given {offset} of {lane} where {expected_offset} should come"
                    ));
                }
                *expected_offset = offset + 1;
                if evidence.is_accepted_loss_in_region(consumer, lane, *offset) {
                    continue;
                }
                for (region, lanes) in &evidence.final_state.events_by_region_and_lane {
                    let stored_events = lanes.get(lane).map_or(&[][..], Vec::as_slice);
                    if stored_events.get(*offset as usize).is_none_or(|row| row.id != *event_id) {
                        violations.push(format!(
                            "consumer {consumer} was given {event_id} at {offset} of {lane}, and {region} does not hold it there"
                        ));
                    }
                }
            }
            HistoryEntryKind::ConsumerGapOrError { consumer, reason } => {
                violations.push(format!("consumer {consumer}: {reason}"))
            }
            _ => {}
        }
    }
    violations
}
