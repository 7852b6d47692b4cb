//! Checks that consumers received each lane from its start without gaps or duplicates, and that those events match the
//! final state.

use std::collections::BTreeMap;

use super::Evidence;
use crate::record::EntryKind;

pub(super) fn check(evidence: &Evidence) -> Vec<String> {
    let mut violations = Vec::new();
    let mut next_offsets: BTreeMap<(&str, &str), u64> = BTreeMap::new();
    for entry in &evidence.history {
        match &entry.what {
            EntryKind::Seen { consumer, lane, offset, id } => {
                let expected_offset = next_offsets.entry((consumer, lane)).or_default();
                if offset != expected_offset {
                    violations.push(format!(
                        "consumer {consumer} was given {offset} of {lane} where {expected_offset} should come"
                    ));
                }
                *expected_offset = offset + 1;
                if evidence.is_accepted_loss_in(consumer, lane, *offset) {
                    continue;
                }
                for (region, lanes) in &evidence.final_state.regions {
                    let stored_events = lanes.get(lane).map_or(&[][..], Vec::as_slice);
                    if stored_events.get(*offset as usize).is_none_or(|row| row.id != *id) {
                        violations.push(format!(
                            "consumer {consumer} was given {id} at {offset} of {lane}, and {region} does not hold it there"
                        ));
                    }
                }
            }
            EntryKind::Missing { consumer, reason } => {
                violations.push(format!("consumer {consumer}: {reason}"))
            }
            _ => {}
        }
    }
    violations
}
