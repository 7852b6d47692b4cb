//! Lets a worker lease events from a subset of a work queue's lanes. Provides lane filters, a FIFO list that can be
//! filtered by lane, and a record of the lanes that workers have requested.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use meridian_types::{Lane, Offset, Origin};

use super::jobs::EventPosition;

/// Minimum length of a poll period: a period in which every waiting worker polls at least once.
const MIN_POLL_PERIOD_DURATION: Duration = Duration::from_secs(1);

/// The lanes from which a worker leases events. An empty set matches all lanes.
#[derive(Clone, Debug, Default)]
pub struct LaneFilter(pub BTreeSet<Lane>);

impl LaneFilter {
    pub fn matches_all(&self) -> bool {
        self.0.is_empty()
    }

    pub fn matches(&self, lane: Lane) -> bool {
        self.matches_all() || self.0.contains(&lane)
    }
}

/// A FIFO list of events. It is indexed by lane, so that a filtered pop does not scan the events of other lanes.
#[derive(Debug, Default)]
pub(super) struct ReadyEventList {
    /// Each lane's ready offsets in insertion order, each paired with a counter value that orders insertions across all
    /// lanes. A lane without ready offsets has no entry.
    entries_by_lane: BTreeMap<Lane, VecDeque<(u64, Offset)>>,
    /// The lanes, keyed by the insertion number of their oldest entry.
    lanes_by_oldest_entry: BTreeMap<u64, Lane>,
    last_insertion_number: u64,
}

impl ReadyEventList {
    pub fn push(&mut self, position: EventPosition) {
        self.last_insertion_number += 1;
        let entries = self.entries_by_lane.entry(position.lane).or_default();
        if entries.is_empty() {
            self.lanes_by_oldest_entry.insert(self.last_insertion_number, position.lane);
        }
        entries.push_back((self.last_insertion_number, position.offset));
    }

    /// Removes the oldest event in any of the given lanes.
    pub fn pop(&mut self, lanes: &LaneFilter) -> Option<EventPosition> {
        let lane = *self.lanes_by_oldest_entry.values().find(|lane| lanes.matches(**lane))?;
        let entries = self.entries_by_lane.get_mut(&lane)?;
        let (ticket, offset) = entries.pop_front()?;
        self.lanes_by_oldest_entry.remove(&ticket);
        if let Some((next_ticket, _)) = entries.front() {
            self.lanes_by_oldest_entry.insert(*next_ticket, lane);
        } else {
            self.entries_by_lane.remove(&lane);
        }
        Some(EventPosition { lane, offset })
    }

    /// Returns the number of entries in the given lanes.
    pub fn count(&self, lanes: &LaneFilter) -> usize {
        self.entries_by_lane
            .iter()
            .filter(|(lane, _)| lanes.matches(**lane))
            .map(|(_, entries)| entries.len())
            .sum()
    }

    pub fn is_empty(&self) -> bool {
        self.lanes_by_oldest_entry.is_empty()
    }
}

/// Tracks the lanes that workers have requested recently.
///
/// Time is counted in poll periods. A period lasts at least a second and ends only when a request arrives, so a lane
/// still counts as requested while its worker is too busy to poll.
#[derive(Debug, Default)]
pub(super) struct RequestedLanes {
    poll_period_started_at: Option<Instant>,
    poll_period_number: u64,
    /// The value of `poll_period_number` when a worker last requested all lanes.
    last_unfiltered_poll_period: u64,
    last_poll_period_by_lane: BTreeMap<Lane, u64>,
    last_poll_period_by_origin: BTreeMap<Origin, u64>,
}

impl RequestedLanes {
    /// Records a worker's request. Lanes that do not exist are ignored.
    pub fn record_request(&mut self, lanes: &LaneFilter, exists: impl Fn(&Lane) -> bool, now: Instant) {
        if self.poll_period_started_at.is_none_or(|round_start| round_start + MIN_POLL_PERIOD_DURATION <= now)
        {
            (self.poll_period_started_at, self.poll_period_number) = (Some(now), self.poll_period_number + 1);
        }
        if lanes.matches_all() {
            self.last_unfiltered_poll_period = self.poll_period_number;
        }
        for lane in lanes.0.iter().filter(|lane| exists(lane)) {
            self.last_poll_period_by_lane.insert(*lane, self.poll_period_number);
            self.last_poll_period_by_origin.insert(lane.origin, self.poll_period_number);
        }
    }

    /// Whether a worker has requested any lane of `origin` in the current or the previous poll period. Tracked per
    /// origin because Kafka clients see each origin as a topic.
    pub fn is_origin_requested(&self, origin: Origin) -> bool {
        self.last_unfiltered_poll_period
            .max(self.last_poll_period_by_origin.get(&origin).copied().unwrap_or(0))
            + 1
            >= self.poll_period_number
    }

    /// Whether a worker has requested the lane in the current or the previous poll period.
    pub fn is_requested(&self, lane: Lane) -> bool {
        self.last_unfiltered_poll_period.max(self.last_poll_period_by_lane.get(&lane).copied().unwrap_or(0))
            + 1
            >= self.poll_period_number
    }
}
