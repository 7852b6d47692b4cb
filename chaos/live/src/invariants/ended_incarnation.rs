//! Checks that an ended incarnation keeps every event that a surviving node had, and acknowledges no new ones.

use super::{AcceptedLoss, Evidence};
use crate::record::EntryKind;

pub(super) fn check_ended_incarnations(evidence: &Evidence) -> Vec<String> {
    evidence.accepted_losses.iter().flat_map(|loss| check_incarnation(evidence, loss)).collect()
}

fn check_incarnation(evidence: &Evidence, loss: &AcceptedLoss) -> Vec<String> {
    let mut violations = Vec::new();
    for (region, lanes) in &evidence.final_state.regions {
        for (lane, surviving) in &loss.surviving_events {
            if !lanes.get(lane).is_some_and(|rows| rows.starts_with(surviving)) {
                violations.push(format!(
                    "ended: {region} does not hold what was left of {lane} when {} ended, {} events",
                    loss.origin,
                    surviving.len()
                ));
            }
        }
    }
    for entry in &evidence.history {
        let EntryKind::Ack { id, lane, offset, duplicate, .. } = &entry.what else { continue };
        // An ack that is marked as a duplicate is allowed after the incarnation has ended, because it only reports
        // where a retried event was stored earlier.
        if entry.at > loss.ended_at_micros && !duplicate && loss.covers_lane(lane) {
            violations.push(format!(
                "ended: {id} was acknowledged at {offset} of {lane}, {:.1} s after that was over",
                (entry.at - loss.ended_at_micros) as f64 / 1e6
            ));
        }
    }
    violations
}
