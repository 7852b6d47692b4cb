//! Checks that each lane's offsets are contiguous from 0.

use super::ScenarioEvidence;

pub(super) fn check_contiguous_offsets(evidence: &ScenarioEvidence) -> Vec<String> {
    let mut violations = Vec::new();
    for (region, lanes) in &evidence.final_state.events_by_region_and_lane {
        for (lane, stored_events) in lanes {
            let first_misplaced_event = stored_events
                .iter()
                .zip(0..)
                .find(|(event, expected_offset)| event.offset != *expected_offset);
            if let Some((event, expected_offset)) = first_misplaced_event {
                violations.push(format!(
                    "hole: {lane} in {region} continues at {}, expected {expected_offset}",
                    event.offset
                ));
            }
        }
    }
    violations
}
