//! Support for workers that lease from only some lanes: lane filters, a FIFO list that can be filtered by lane, and
//! tracking of the requested lanes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use meridian_types::{Lane, Offset, Origin};

use super::jobs::EventPosition;

/// Minimum length of a polling round: the period in which every waiting worker polls at least once.
const POLL_ROUND_DURATION: Duration = Duration::from_secs(1);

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
pub(super) struct ReadyList {
    /// Each lane's offsets, paired with their insertion numbers. No list is empty.
    by_lane: BTreeMap<Lane, VecDeque<(u64, Offset)>>,
    /// The lanes, keyed by the insertion number of their oldest entry.
    lanes_by_oldest_entry: BTreeMap<u64, Lane>,
    last_insertion_number: u64,
}

impl ReadyList {
    pub fn push(&mut self, position: EventPosition) {
        self.last_insertion_number += 1;
        let entries = self.by_lane.entry(position.lane).or_default();
        if entries.is_empty() {
            self.lanes_by_oldest_entry.insert(self.last_insertion_number, position.lane);
        }
        entries.push_back((self.last_insertion_number, position.offset));
    }

    /// Removes the oldest event in any of the given lanes.
    pub fn pop(&mut self, lanes: &LaneFilter) -> Option<EventPosition> {
        let lane = *self.lanes_by_oldest_entry.values().find(|lane| lanes.matches(**lane))?;
        let entries = self.by_lane.get_mut(&lane)?;
        let (ticket, offset) = entries.pop_front()?;
        self.lanes_by_oldest_entry.remove(&ticket);
        if let Some((next_ticket, _)) = entries.front() {
            self.lanes_by_oldest_entry.insert(*next_ticket, lane);
        } else {
            self.by_lane.remove(&lane);
        }
        Some(EventPosition { lane, offset })
    }

    pub fn is_empty(&self) -> bool {
        self.lanes_by_oldest_entry.is_empty()
    }
}

/// Tracks the lanes that workers have requested recently. Time is counted in polling rounds of at least a second, which
/// advance only on requests, so a lane stays requested while its worker is busy.
#[derive(Debug, Default)]
pub(super) struct LaneDemand {
    round_start: Option<Instant>,
    poll_round: u64,
    /// The last polling round in which a worker requested all lanes.
    all_lanes_round: u64,
    last_round_by_lane: BTreeMap<Lane, u64>,
    last_round_by_origin: BTreeMap<Origin, u64>,
}

impl LaneDemand {
    /// Records a worker's request. Lanes that do not exist are ignored.
    pub fn record(&mut self, lanes: &LaneFilter, exists: impl Fn(&Lane) -> bool, now: Instant) {
        if self.round_start.is_none_or(|round_start| round_start + POLL_ROUND_DURATION <= now) {
            (self.round_start, self.poll_round) = (Some(now), self.poll_round + 1);
        }
        if lanes.matches_all() {
            self.all_lanes_round = self.poll_round;
        }
        for lane in lanes.0.iter().filter(|lane| exists(lane)) {
            self.last_round_by_lane.insert(*lane, self.poll_round);
            self.last_round_by_origin.insert(lane.origin, self.poll_round);
        }
    }

    /// Like [`LaneDemand::is_requested`], for any lane of an origin. Kafka clients see each origin as a topic.
    pub fn is_origin_requested(&self, origin: Origin) -> bool {
        self.all_lanes_round.max(self.last_round_by_origin.get(&origin).copied().unwrap_or(0)) + 1
            >= self.poll_round
    }

    /// Whether a worker has requested the lane in the current or the previous polling round.
    pub fn is_requested(&self, lane: Lane) -> bool {
        self.all_lanes_round.max(self.last_round_by_lane.get(&lane).copied().unwrap_or(0)) + 1
            >= self.poll_round
    }
}
