//! Checks that every acknowledged event is at its acknowledged offset in every region.

use std::collections::HashSet;

use super::ScenarioEvidence;

/// An event's ID, lane and offset.
type EventPosition<'a> = (&'a str, &'a str, u64);

/// Acknowledged events that are missing from their offsets.
#[derive(Debug, Default)]
pub(super) struct MissingEvents {
    /// A description of each lost event.
    pub loss_messages: Vec<String>,
    /// Number of acknowledged events that are missing in every region, but whose loss was explicitly accepted.
    pub accepted_loss_count: u64,
}

pub(super) fn check_acked_events_durable(evidence: &ScenarioEvidence) -> MissingEvents {
    let mut result = MissingEvents::default();
    let positions: Vec<(&str, HashSet<EventPosition<'_>>)> = evidence
        .final_state
        .events_by_region_and_lane
        .iter()
        .map(|(region, lanes)| {
            let stored_events = lanes.iter().flat_map(|(lane, rows)| {
                rows.iter().map(move |row| (row.id.as_str(), lane.as_str(), row.offset))
            });
            (region.as_str(), stored_events.collect())
        })
        .collect();
    for ack in evidence.acks() {
        let regions_missing_event: Vec<&str> = positions
            .iter()
            .filter(|(_, positions)| !positions.contains(&ack))
            .map(|(region, _)| *region)
            .collect();
        let (id, lane, offset) = ack;
        if regions_missing_event.len() == positions.len() && evidence.is_accepted_loss(lane, offset) {
            result.accepted_loss_count += 1;
        } else if !regions_missing_event.is_empty() {
            result.loss_messages.push(format!(
                "lost: {id}, acknowledged at {offset} of {lane}, is not there in {regions_missing_event:?}"
            ));
        }
    }
    result
}
