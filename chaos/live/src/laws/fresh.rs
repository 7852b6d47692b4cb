//! Checks linearizable reads: the lane ends that a node reports must cover every event acknowledged in its region
//! before the request.

use std::collections::BTreeMap;

use super::Evidence;
use crate::record::What;

/// The next offset of each lane, by lane name.
type Ends = BTreeMap<String, u64>;

/// Returns the violations and the number of responses checked.
pub(super) fn check(evidence: &Evidence) -> (Vec<String>, u64) {
    let (mut breaches, mut answers) = (Vec::new(), 0);
    let mut acked = Ends::new();
    // For each node, the acknowledged lane ends at the time of its pending request.
    let mut asked: BTreeMap<&str, Ends> = BTreeMap::new();
    for entry in &evidence.entries {
        match &entry.what {
            What::Ack { lane, offset, .. } if !evidence.is_given_up(lane, *offset) => {
                let end = acked.entry(lane.clone()).or_default();
                *end = (*end).max(offset + 1);
            }
            What::Asked { node } => drop(asked.insert(node, acked.clone())),
            What::Told { node, region, ends } => {
                answers += 1;
                let of_region = format!("@r{region}.");
                let before = asked.remove(node.as_str()).unwrap_or_default();
                for (lane, end) in before.iter().filter(|(lane, _)| lane.contains(&of_region)) {
                    let told = ends.get(lane).copied().unwrap_or_default();
                    if told < *end {
                        breaches.push(format!(
                            "stale: {node} said at {:.3} s that {lane} ends at {told}, and {} was acknowledged before it was asked",
                            entry.at as f64 / 1e6,
                            end - 1
                        ));
                    }
                }
            }
            _ => {}
        }
    }
    (breaches, answers)
}
