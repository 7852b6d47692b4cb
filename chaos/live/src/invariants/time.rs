//! Checks that hybrid logical time never decreases within a lane.

use super::Evidence;

pub(super) fn check(evidence: &Evidence) -> Vec<String> {
    let mut violations = Vec::new();
    for (region, lanes) in &evidence.final_state.regions {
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
