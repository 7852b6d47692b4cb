//! Checks that each lane's offsets are contiguous from 0.

use super::Evidence;

pub(super) fn check(evidence: &Evidence) -> Vec<String> {
    let mut violations = Vec::new();
    for (region, lanes) in &evidence.final_state.regions {
        for (lane, rows) in lanes {
            let gap = rows.iter().zip(0..).find(|(row, expected)| row.offset != *expected);
            if let Some((row, expected)) = gap {
                violations.push(format!(
                    "hole: {lane} in {region} continues at {}, expected {expected}",
                    row.offset
                ));
            }
        }
    }
    violations
}
