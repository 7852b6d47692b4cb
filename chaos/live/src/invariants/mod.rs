//! The invariants that every scenario must satisfy, one per file.
//!
//! Each check is a pure function of the [`Evidence`] and returns a description of every violation.

mod ack_gap;
mod consumed;
mod contiguous;
mod durable;
mod ended_incarnation;
mod linearizable;
mod no_duplicates;
mod no_errors;
mod order;
mod same_bytes;
mod time;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use crate::record::{Entry, EntryKind, FinalState, StoredEvent};

pub use ack_gap::{longest_ack_gap, longest_stall};

/// The recorded history and final state against which invariants are checked.
#[derive(Debug)]
pub struct Evidence {
    /// The history of client requests and responses.
    pub history: Vec<Entry>,
    /// The final content of every lane.
    pub final_state: FinalState,
    /// Whether publish errors are acceptable. Set by scenarios that make all storage unavailable.
    pub errors_allowed: bool,
    /// The tolerated data loss of each region incarnation that ended because its disks were lost.
    pub accepted_losses: Vec<AcceptedLoss>,
}

/// The data loss that is accepted when a region loses a majority of its disks: only the events that no other node had.
#[derive(Clone, Debug)]
pub struct AcceptedLoss {
    /// The incarnation that ended, as written in lane names.
    pub origin: String,
    /// The affected region. Only its consumer may have received the lost events.
    pub region: String,
    /// The events that any surviving node had, by lane.
    pub surviving_events: BTreeMap<String, Vec<StoredEvent>>,
    /// Time at which the incarnation ended, in microseconds since the history started.
    pub ended_at_micros: u64,
}

impl AcceptedLoss {
    fn covers_lane(&self, lane: &str) -> bool {
        lane.split_once('@').is_some_and(|(_, origin)| origin == self.origin)
    }
}

/// The counts and violations of one scenario run.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Verdict {
    /// Number of injected faults.
    pub injected: u64,
    /// Number of acknowledged events.
    pub acknowledged: u64,
    /// Number of acknowledged events missing from their offset in at least one region.
    pub lost: u64,
    /// Number of acknowledged events lost with a majority of a region's disks, which is accepted.
    #[serde(default)]
    pub given_up: u64,
    /// Number of events stored more than once.
    pub doubled: u64,
    /// Number of successful linearizable reads.
    #[serde(default)]
    pub reads: u64,
    /// Longest time that a publisher waited without an ack in one lane, in milliseconds.
    pub silence_ms: u64,
    /// A description of each invariant violation.
    pub breaches: Vec<String>,
}

impl Evidence {
    /// Returns the ID, lane and offset of each acknowledged event, in ack order.
    fn acks(&self) -> impl Iterator<Item = (&str, &str, u64)> {
        self.history.iter().filter_map(|entry| match &entry.what {
            EntryKind::Ack { id, lane, offset, .. } => Some((id.as_str(), lane.as_str(), *offset)),
            _ => None,
        })
    }

    /// Returns whether an offset may be missing: no surviving node had it, and it is past the lane's end in every
    /// region.
    fn is_accepted_loss(&self, lane: &str, offset: u64) -> bool {
        let surviving_len = |loss: &AcceptedLoss| loss.surviving_events.get(lane).map_or(0, Vec::len) as u64;
        let final_len =
            |lanes: &BTreeMap<String, Vec<StoredEvent>>| lanes.get(lane).map_or(0, Vec::len) as u64;
        self.accepted_losses.iter().any(|loss| loss.covers_lane(lane) && offset >= surviving_len(loss))
            && self.final_state.regions.values().all(|lanes| offset >= final_len(lanes))
    }

    /// Returns whether the consumer in `region` may have received this event although it was later lost.
    fn is_accepted_loss_in(&self, region: &str, lane: &str, offset: u64) -> bool {
        self.accepted_losses.iter().any(|loss| loss.region == region && loss.covers_lane(lane))
            && self.is_accepted_loss(lane, offset)
    }

    /// Counts the events that consumers received, excluding accepted losses.
    pub fn consumed_count(&self) -> u64 {
        let consumed_entries = self.history.iter().filter(|entry| match &entry.what {
            EntryKind::Seen { consumer, lane, offset, .. } => {
                !self.is_accepted_loss_in(consumer, lane, *offset)
            }
            _ => false,
        });
        consumed_entries.count() as u64
    }

    /// Checks all invariants.
    pub fn evaluate(&self) -> Verdict {
        let (durable::MissingEvents { loss_messages, accepted_count }, duplicates) =
            (durable::check(self), no_duplicates::check(self));
        let (stale_reads, reads) = linearizable::check(self);
        let other_violations = [
            stale_reads,
            order::check(self),
            contiguous::check(self),
            same_bytes::check(self),
            consumed::check(self),
            time::check(self),
            no_errors::check(self),
            ended_incarnation::check(self),
        ];
        let injected_faults =
            self.history.iter().filter(|entry| matches!(entry.what, EntryKind::Fault { counts: true, .. }));
        Verdict {
            injected: injected_faults.count() as u64,
            acknowledged: self.acks().count() as u64,
            lost: loss_messages.len() as u64,
            given_up: accepted_count,
            doubled: duplicates.len() as u64,
            reads,
            silence_ms: longest_ack_gap(&self.history).as_millis() as u64,
            breaches: loss_messages
                .into_iter()
                .chain(duplicates)
                .chain(other_violations.into_iter().flatten())
                .collect(),
        }
    }
}

/// Splits an event ID into the publisher's name and the event number.
fn parse_event_id(id: &str) -> Option<(&str, u64)> {
    let (publisher, number) = id.rsplit_once('/')?;
    Some((publisher, number.parse().ok()?))
}
