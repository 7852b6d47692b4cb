//! Checks that a publisher's events are stored in send order within each lane, and therefore for each key.

use std::collections::BTreeMap;

use super::{Evidence, parse_event_id};

pub(super) fn check(evidence: &Evidence) -> Vec<String> {
    let mut violations = Vec::new();
    for (region, lanes) in &evidence.final_state.regions {
        for (lane, rows) in lanes {
            let mut last: BTreeMap<&str, u64> = BTreeMap::new();
            for row in rows {
                let Some((publisher, number)) = parse_event_id(&row.id) else { continue };
                let previous = last.insert(publisher, number);
                if let Some(previous) = previous.filter(|previous| *previous >= number) {
                    violations.push(format!(
                        "order: {} at {} of {lane} in {region} after {previous}",
                        row.id, row.offset
                    ));
                }
            }
        }
    }
    violations
}
