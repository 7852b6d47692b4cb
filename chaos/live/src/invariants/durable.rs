//! Checks that every acknowledged event is at its acknowledged offset in every region.

use std::collections::HashSet;

use super::Evidence;

/// An event's ID, lane and offset.
type EventPosition<'a> = (&'a str, &'a str, u64);

/// Acknowledged events that are missing from their offsets.
#[derive(Debug, Default)]
pub(super) struct MissingEvents {
    /// A description of each lost event.
    pub lost: Vec<String>,
    /// Number of missing events that are covered by an accepted loss.
    pub accepted: u64,
}

pub(super) fn check(evidence: &Evidence) -> MissingEvents {
    let mut result = MissingEvents::default();
    let positions: Vec<(&str, HashSet<EventPosition<'_>>)> = evidence
        .final_state
        .regions
        .iter()
        .map(|(region, lanes)| {
            let rows = lanes.iter().flat_map(|(lane, rows)| {
                rows.iter().map(move |row| (row.id.as_str(), lane.as_str(), row.offset))
            });
            (region.as_str(), rows.collect())
        })
        .collect();
    for ack in evidence.acks() {
        let missing: Vec<&str> = positions
            .iter()
            .filter(|(_, positions)| !positions.contains(&ack))
            .map(|(region, _)| *region)
            .collect();
        let (id, lane, offset) = ack;
        if missing.len() == positions.len() && evidence.is_accepted_loss(lane, offset) {
            result.accepted += 1;
        } else if !missing.is_empty() {
            result
                .lost
                .push(format!("lost: {id}, acknowledged at {offset} of {lane}, is not there in {missing:?}"));
        }
    }
    result
}
