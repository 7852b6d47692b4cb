//! The invariants that every scenario must satisfy, one per file.
//!
//! Each check is a pure function of the [`Evidence`] and returns a description of every violation.

mod consumed;
mod contiguous;
mod doubled;
mod durable;
mod ended;
mod fresh;
mod order;
mod same_bytes;
mod silence;
mod time;
mod unbothered;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use crate::record::{Entry, Finals, Row, What};

pub use silence::{longest_silence, longest_stall};

/// The recorded history and final state against which invariants are checked.
#[derive(Debug)]
pub struct Evidence {
    /// The history of client requests and responses.
    pub entries: Vec<Entry>,
    /// The final content of every lane.
    pub finals: Finals,
    /// Whether publish errors are acceptable. Set by scenarios that make all storage unavailable.
    pub errors_allowed: bool,
    /// One entry for each incarnation that ended because its disks were lost.
    pub given_up: Vec<GivenUp>,
}

/// The data loss that is accepted when a region loses a majority of its disks: only the events that no other node had.
#[derive(Clone, Debug)]
pub struct GivenUp {
    /// The incarnation that ended, as written in lane names.
    pub origin: String,
    /// The affected region. Only its consumer may have received the lost events.
    pub region: String,
    /// The events that any surviving node had, by lane.
    pub held: BTreeMap<String, Vec<Row>>,
    /// Time at which the incarnation ended, in microseconds since the history started.
    pub at: u64,
}

impl GivenUp {
    fn is_of(&self, lane: &str) -> bool {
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
        self.entries.iter().filter_map(|entry| match &entry.what {
            What::Ack { id, lane, offset, .. } => Some((id.as_str(), lane.as_str(), *offset)),
            _ => None,
        })
    }

    /// Returns whether an offset may be missing: no surviving node had it, and it is past the lane's end in every
    /// region.
    fn is_given_up(&self, lane: &str, offset: u64) -> bool {
        let held = |gone: &GivenUp| gone.held.get(lane).map_or(0, Vec::len) as u64;
        let ends = |lanes: &BTreeMap<String, Vec<Row>>| lanes.get(lane).map_or(0, Vec::len) as u64;
        self.given_up.iter().any(|gone| gone.is_of(lane) && offset >= held(gone))
            && self.finals.regions.values().all(|lanes| offset >= ends(lanes))
    }

    /// Returns whether the consumer in `region` may have received this event although it was later lost.
    fn was_given_up_in(&self, region: &str, lane: &str, offset: u64) -> bool {
        self.given_up.iter().any(|gone| gone.region == region && gone.is_of(lane))
            && self.is_given_up(lane, offset)
    }

    /// Counts the events that consumers received, excluding accepted losses.
    pub fn seen(&self) -> u64 {
        let seen = self.entries.iter().filter(|entry| match &entry.what {
            What::Seen { consumer, lane, offset, .. } => !self.was_given_up_in(consumer, lane, *offset),
            _ => false,
        });
        seen.count() as u64
    }

    /// Checks all invariants.
    pub fn judge(&self) -> Verdict {
        let (durable::Missing { lost, given_up }, doubled) = (durable::check(self), doubled::check(self));
        let (stale, reads) = fresh::check(self);
        let others = [
            stale,
            order::check(self),
            contiguous::check(self),
            same_bytes::check(self),
            consumed::check(self),
            time::check(self),
            unbothered::check(self),
            ended::check(self),
        ];
        let injected =
            self.entries.iter().filter(|entry| matches!(entry.what, What::Fault { counts: true, .. }));
        Verdict {
            injected: injected.count() as u64,
            acknowledged: self.acks().count() as u64,
            lost: lost.len() as u64,
            given_up,
            doubled: doubled.len() as u64,
            reads,
            silence_ms: longest_silence(&self.entries).as_millis() as u64,
            breaches: lost.into_iter().chain(doubled).chain(others.into_iter().flatten()).collect(),
        }
    }
}

/// Splits an event ID into the publisher's name and the event number.
fn parts(id: &str) -> Option<(&str, u64)> {
    let (publisher, number) = id.rsplit_once('/')?;
    Some((publisher, number.parse().ok()?))
}
