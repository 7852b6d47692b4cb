//! Checks that hybrid logical time never decreases within a lane.

use super::ScenarioEvidence;

pub(super) fn check_monotonic_hlc(evidence: &ScenarioEvidence) -> Vec<String> {
    let mut violations = Vec::new();
    for (region, lanes) in &evidence.final_state.events_by_region_and_lane {
        for (lane, rows) in lanes {
            let decreasing_hlc_pair = rows.windows(2).find(|pair| pair[1].hlc < pair[0].hlc);
            if let Some([earlier_event, later_event]) = decreasing_hlc_pair {
                violations.push(format!(
                    "time: {lane} in {region} falls from {} at {} to {} at {}",
                    earlier_event.hlc, earlier_event.offset, later_event.hlc, later_event.offset
                ));
            }
        }
    }
    violations
}
