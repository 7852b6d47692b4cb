//! Which lanes workers want, where they do not take all: what waits in line for them, and which lanes nobody asks for. Pure.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use meridian_types::{Lane, Offset, Origin};

use super::jobs::Place;

/// Who waits for events asks at least so often.
const ROUND: Duration = Duration::from_secs(1);

/// The lanes whose events a worker takes. None at all stands for all.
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

/// Events in the order in which they came. Whoever wants those of some lanes does not walk past all the others.
#[derive(Debug, Default)]
pub(super) struct Line {
    /// Each with its number in the line. None is empty.
    by_lane: BTreeMap<Lane, VecDeque<(u64, Offset)>>,
    /// The first of each lane.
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

    /// The first of these lanes.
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

/// Which lanes were asked for lately. Time counts in rounds, which pass only while somebody asks: a worker that is busy for long, and then asks
/// for one part of its lanes after the other, has given up none of them.
#[derive(Debug, Default)]
pub(super) struct Demand {
    began: Option<Instant>,
    round: u64,
    /// The last round in which somebody wanted all lanes, and each by itself.
    all: u64,
    by_lane: BTreeMap<Lane, u64>,
    by_origin: BTreeMap<Origin, u64>,
}

impl Demand {
    /// A worker asks. Only lanes that are there are noted, whatever it names.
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

    /// The same as [`Demand::has`] for any lane of an origin, which is a topic to Kafka clients.
    pub fn has_origin(&self, origin: Origin) -> bool {
        self.all.max(self.by_origin.get(&origin).copied().unwrap_or(0)) + 1 >= self.round
    }

    /// Whether somebody has asked for a lane in this round, or in the one before.
    pub fn has(&self, lane: Lane) -> bool {
        self.all.max(self.by_lane.get(&lane).copied().unwrap_or(0)) + 1 >= self.round
    }
}
