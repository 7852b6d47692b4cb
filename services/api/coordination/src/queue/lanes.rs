//! Support for workers that lease from only some lanes: lane filters, a FIFO list that can be filtered by lane, and
//! tracking of the requested lanes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use meridian_types::{Lane, Offset, Origin};

use super::jobs::Place;

/// A worker that is waiting for events polls at least once in this interval.
const ROUND: Duration = Duration::from_secs(1);

/// The lanes from which a worker leases events. An empty set matches all lanes.
#[derive(Clone, Debug, Default)]
pub struct Lanes(pub BTreeSet<Lane>);

impl Lanes {
    pub fn are_all(&self) -> bool {
        self.0.is_empty()
    }

    pub fn have(&self, lane: Lane) -> bool {
        self.are_all() || self.0.contains(&lane)
    }
}

/// A FIFO list of events. It is indexed by lane, so that a filtered pop does not scan the events of other lanes.
#[derive(Debug, Default)]
pub(super) struct Line {
    /// Each lane's offsets with their tickets, which give the order of insertion. No list is empty.
    by_lane: BTreeMap<Lane, VecDeque<(u64, Offset)>>,
    /// The ticket of each lane's first entry.
    heads: BTreeMap<u64, Lane>,
    last: u64,
}

impl Line {
    pub fn push(&mut self, place: Place) {
        self.last += 1;
        let of_lane = self.by_lane.entry(place.lane).or_default();
        if of_lane.is_empty() {
            self.heads.insert(self.last, place.lane);
        }
        of_lane.push_back((self.last, place.offset));
    }

    /// Removes the oldest event in any of the given lanes.
    pub fn pop(&mut self, lanes: &Lanes) -> Option<Place> {
        let lane = *self.heads.values().find(|lane| lanes.have(**lane))?;
        let of_lane = self.by_lane.get_mut(&lane)?;
        let (number, offset) = of_lane.pop_front()?;
        self.heads.remove(&number);
        if let Some((next, _)) = of_lane.front() {
            self.heads.insert(*next, lane);
        } else {
            self.by_lane.remove(&lane);
        }
        Some(Place { lane, offset })
    }

    pub fn is_empty(&self) -> bool {
        self.heads.is_empty()
    }
}

/// Tracks the lanes that workers have requested recently. Time is counted in rounds, which advance only on requests, so
/// a worker that is busy for long and then requests its lanes in parts loses none of them.
#[derive(Debug, Default)]
pub(super) struct Demand {
    began: Option<Instant>,
    round: u64,
    /// The last round in which a worker requested all lanes. The maps below hold that round per lane and per origin.
    all: u64,
    by_lane: BTreeMap<Lane, u64>,
    by_origin: BTreeMap<Origin, u64>,
}

impl Demand {
    /// Records a worker's request. Lanes that do not exist are ignored.
    pub fn note(&mut self, lanes: &Lanes, is_there: impl Fn(&Lane) -> bool, now: Instant) {
        if self.began.is_none_or(|began| began + ROUND <= now) {
            (self.began, self.round) = (Some(now), self.round + 1);
        }
        if lanes.are_all() {
            self.all = self.round;
        }
        for lane in lanes.0.iter().filter(|lane| is_there(lane)) {
            self.by_lane.insert(*lane, self.round);
            self.by_origin.insert(lane.origin, self.round);
        }
    }

    /// Like [`LaneDemand::is_requested`], for any lane of an origin. Kafka clients see each origin as a topic.
    pub fn has_origin(&self, origin: Origin) -> bool {
        self.all.max(self.by_origin.get(&origin).copied().unwrap_or(0)) + 1 >= self.round
    }

    /// Whether a worker has requested the lane in this round or the previous one.
    pub fn has(&self, lane: Lane) -> bool {
        self.all.max(self.by_lane.get(&lane).copied().unwrap_or(0)) + 1 >= self.round
    }
}
