//! Checks that a publisher's events are stored in send order within each lane, and therefore for each key.

use std::collections::BTreeMap;

use super::{ScenarioEvidence, parse_event_id};

pub(super) fn check_event_order(evidence: &ScenarioEvidence) -> Vec<String> {
    let mut violations = Vec::new();
    for (region, lanes) in &evidence.final_state.events_by_region_and_lane {
        for (lane, stored_events) in lanes {
            let mut last_number_by_publisher: BTreeMap<&str, u64> = BTreeMap::new();
            for row in stored_events {
                let Some((publisher, number)) = parse_event_id(&row.id) else { continue };
                let previous_number = last_number_by_publisher.insert(publisher, number);
                if let Some(previous_number) =
                    previous_number.filter(|previous_number| *previous_number >= number)
                {
                    violations.push(format!(
                        "order: {} at {} of {lane} in {region} after {previous_number}",
                        row.id, row.offset
                    ));
                }
            }
        }
    }
    violations
}
