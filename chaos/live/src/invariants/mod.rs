//! The invariants that every scenario must satisfy, one per file.
//!
//! Each check is a pure function of the [`ScenarioEvidence`] and returns a description of every violation.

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

use crate::record::{FinalState, HistoryEntry, HistoryEntryKind, StoredEvent};

pub use ack_gap::{longest_ack_gap, longest_publisher_stall};

/// The recorded history and final state against which invariants are checked.
#[derive(Debug)]
pub struct ScenarioEvidence {
    /// The history of client requests and responses.
    pub history: Vec<HistoryEntry>,
    /// The final content of every lane.
    pub final_state: FinalState,
    /// Whether publish errors are acceptable. Set by scenarios that make all storage unavailable.
    pub publish_errors_allowed: bool,
    /// The data loss that the invariants tolerate, with one entry for each region incarnation that ended because its
    /// disks were lost.
    pub accepted_losses: Vec<AcceptedLoss>,
}

/// The data loss that the invariants accept when a region loses a majority of its disks: only the events that no
/// surviving node had.
#[derive(Clone, Debug)]
pub struct AcceptedLoss {
    /// The origin (region and incarnation) that ended, in the form that follows `@` in a lane name.
    pub origin: String,
    /// The region that lost the events. Only the consumer in this region is allowed to have received them.
    pub region: String,
    /// The events that were stored on at least one surviving node, by lane.
    pub surviving_events: BTreeMap<String, Vec<StoredEvent>>,
    /// Time at which the incarnation ended, in microseconds since the history started.
    pub incarnation_ended_at_micros: u64,
}

impl AcceptedLoss {
    fn covers_lane(&self, lane: &str) -> bool {
        lane.split_once('@').is_some_and(|(_, origin)| origin == self.origin)
    }
}

/// The counts and violations of one scenario run.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct ScenarioVerdict {
    /// Number of injected faults.
    #[serde(rename = "injected")]
    pub injected_fault_count: u64,
    /// Number of acknowledged events.
    #[serde(rename = "acknowledged")]
    pub acked_event_count: u64,
    /// Number of acknowledged events missing from their offset in at least one region.
    #[serde(rename = "lost")]
    pub lost_event_count: u64,
    /// Number of acknowledged events that were lost because a majority of a region's disks was lost. Such a loss is not
    /// a violation.
    #[serde(rename = "given_up", default)]
    pub accepted_loss_count: u64,
    /// Number of events stored more than once.
    #[serde(rename = "doubled")]
    pub duplicate_event_count: u64,
    /// Number of successful linearizable reads.
    #[serde(rename = "reads", default)]
    pub linearizable_read_count: u64,
    /// Longest time that a publisher waited without an ack in one lane, in milliseconds.
    #[serde(rename = "silence_ms")]
    pub longest_ack_gap_ms: u64,
    /// A description of each invariant violation.
    #[serde(rename = "breaches")]
    pub violations: Vec<String>,
}

impl ScenarioEvidence {
    /// Returns the ID, lane and offset of each acknowledged event, in ack order.
    fn acks(&self) -> impl Iterator<Item = (&str, &str, u64)> {
        self.history.iter().filter_map(|entry| match &entry.kind {
            HistoryEntryKind::PublishAcked { event_id, lane, offset, .. } => {
                Some((event_id.as_str(), lane.as_str(), *offset))
            }
            _ => None,
        })
    }

    /// Returns whether the loss of the event at `offset` is acceptable: no surviving node had the event, and the offset
    /// is past the lane's final end in every region.
    fn is_accepted_loss(&self, lane: &str, offset: u64) -> bool {
        let count_surviving_events =
            |loss: &AcceptedLoss| loss.surviving_events.get(lane).map_or(0, Vec::len) as u64;
        let final_lane_len =
            |lanes: &BTreeMap<String, Vec<StoredEvent>>| lanes.get(lane).map_or(0, Vec::len) as u64;
        self.accepted_losses
            .iter()
            .any(|loss| loss.covers_lane(lane) && offset >= count_surviving_events(loss))
            && self
                .final_state
                .events_by_region_and_lane
                .values()
                .all(|lanes| offset >= final_lane_len(lanes))
    }

    /// Returns whether the event is an accepted loss of `region`. The consumer in that region may have received such an
    /// event before the event was lost.
    fn is_accepted_loss_in_region(&self, region: &str, lane: &str, offset: u64) -> bool {
        self.accepted_losses.iter().any(|loss| loss.region == region && loss.covers_lane(lane))
            && self.is_accepted_loss(lane, offset)
    }

    /// Counts the events that consumers received, excluding events that the scenario is allowed to lose.
    pub fn consumed_event_count(&self) -> u64 {
        let consumed_entries = self.history.iter().filter(|entry| match &entry.kind {
            HistoryEntryKind::EventConsumed { consumer, lane, offset, .. } => {
                !self.is_accepted_loss_in_region(consumer, lane, *offset)
            }
            _ => false,
        });
        consumed_entries.count() as u64
    }

    /// Checks all invariants.
    pub fn evaluate(&self) -> ScenarioVerdict {
        let (durable::MissingEvents { loss_messages, accepted_loss_count }, duplicates) =
            (durable::check_acked_events_durable(self), no_duplicates::check_no_duplicates(self));
        let (stale_reads, linearizable_read_count) = linearizable::check_linearizable_reads(self);
        let other_violations = [
            stale_reads,
            order::check_event_order(self),
            contiguous::check_contiguous_offsets(self),
            same_bytes::check_regions_identical(self),
            consumed::check_consumed_events(self),
            time::check_monotonic_hlc(self),
            no_errors::check_no_publish_errors(self),
            ended_incarnation::check_past_incarnations(self),
        ];
        let injected_faults = self.history.iter().filter(|entry| {
            matches!(entry.kind, HistoryEntryKind::FaultOrScenarioStep { counts_as_fault: true, .. })
        });
        ScenarioVerdict {
            injected_fault_count: injected_faults.count() as u64,
            acked_event_count: self.acks().count() as u64,
            lost_event_count: loss_messages.len() as u64,
            accepted_loss_count,
            duplicate_event_count: duplicates.len() as u64,
            linearizable_read_count,
            longest_ack_gap_ms: longest_ack_gap(&self.history).as_millis() as u64,
            violations: loss_messages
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
