//! Checks that restoring a region closes its old incarnation safely. The old incarnation must keep every event that a
//! surviving node had, and must acknowledge no new events.

use super::{AcceptedLoss, ScenarioEvidence};
use crate::record::HistoryEntryKind;

pub(super) fn check_past_incarnations(evidence: &ScenarioEvidence) -> Vec<String> {
    evidence.accepted_losses.iter().flat_map(|loss| check_past_incarnation(evidence, loss)).collect()
}

fn check_past_incarnation(evidence: &ScenarioEvidence, loss: &AcceptedLoss) -> Vec<String> {
    let mut violations = Vec::new();
    for (region, lanes) in &evidence.final_state.events_by_region_and_lane {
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
        let HistoryEntryKind::PublishAcked { event_id, lane, offset, duplicate, .. } = &entry.kind else {
            continue;
        };
        // An ack that is marked as a duplicate is allowed after the incarnation has ended, because it only reports
        // where a retried event was stored earlier.
        if entry.elapsed_micros > loss.incarnation_ended_at_micros && !duplicate && loss.covers_lane(lane) {
            violations.push(format!(
                "ended: {event_id} was acknowledged at {offset} of {lane}, {:.1} s after its incarnation ended",
                (entry.elapsed_micros - loss.incarnation_ended_at_micros) as f64 / 1e6
            ));
        }
    }
    violations
}
