//! Records the ranges of events that this region has skipped. Every node stores the whole list and shares it with the
//! others.
//!
//! The list is saved to a file, so that it outlives restarts and index rebuilds. Only [`GapRegistry::remove_expired`]
//! removes a gap.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use meridian_types::{Lane, Offset, RegionName, Timestamp};
use meridian_wire::{Message as _, v1};
use parking_lot::Mutex;

/// Persists the encoded list, to be passed to [`GapRegistry::open`] at the next start. Blocks.
pub type SaveGaps = Box<dyn Fn(&[u8]) + Send + Sync>;

/// The reason why the region lacks events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The region never received the events.
    Unread,
    /// The events were dropped because a disk was full. That may last for years, so each period has its own gap, which
    /// expires independently.
    DroppedEarly {
        /// The start of the period. None of the events was received earlier.
        period: Timestamp,
    },
}

/// Offsets of a lane that the region lacks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gap {
    pub lane: Lane,
    /// The first missing offset.
    pub first: Offset,
    /// The offset after the last missing one.
    pub next: Offset,
    /// When the region skipped the events.
    pub since: Timestamp,
    /// When the bus received the last missing event.
    pub newest: Timestamp,
    /// Regions that could not be asked for the events.
    pub unasked: Vec<RegionName>,
    pub cause: Cause,
}

impl Gap {
    /// How many events are missing.
    pub fn events(&self) -> u64 {
        self.next.0.saturating_sub(self.first.0)
    }

    /// Returns a lower bound on when the bus received the missing events.
    pub fn oldest(&self) -> Timestamp {
        match self.cause {
            Cause::Unread => Timestamp(0),
            Cause::DroppedEarly { period } => period,
        }
    }

    /// Encodes the gap for peers and API clients.
    pub fn to_wire(&self) -> v1::RegionGap {
        v1::RegionGap {
            lane: Some(self.lane.into()),
            first: self.first.0,
            next: self.next.0,
            since_ms: self.since.0,
            newest_ms: self.newest.0,
            unasked: self.unasked.iter().map(ToString::to_string).collect(),
            dropped_early: self.cause != Cause::Unread,
            oldest_ms: self.oldest().0,
            ..v1::RegionGap::default()
        }
    }

    /// Decodes a gap. Returns `None` if it has no lane or an empty range.
    fn from_wire(gap: &v1::RegionGap) -> Option<Self> {
        let lane = Lane::try_from(gap.lane.as_ref()?).ok()?;
        let unasked = gap.unasked.iter().filter_map(|name| RegionName::new(name.as_str()).ok()).collect();
        let (first, next) = (Offset(gap.first), Offset(gap.next));
        let (since, newest) = (Timestamp(gap.since_ms), Timestamp(gap.newest_ms));
        let early = Cause::DroppedEarly { period: Timestamp(gap.oldest_ms) };
        let cause = if gap.dropped_early { early } else { Cause::Unread };
        (first < next).then_some(Self { lane, first, next, since, newest, unasked, cause })
    }

    /// Absorbs an overlapping or adjacent gap of the same lane.
    fn join(&mut self, other: Self) {
        self.first = self.first.min(other.first);
        self.next = self.next.max(other.next);
        // For a full disk that keeps dropping events, the latest time counts.
        let is_unread = self.cause == Cause::Unread;
        self.since = if is_unread { self.since.min(other.since) } else { self.since.max(other.since) };
        self.newest = self.newest.max(other.newest);
        self.unasked.extend(other.unasked);
        self.unasked.sort();
        self.unasked.dedup();
    }
}

/// This node's list of the region's gaps.
#[derive(Default)]
pub struct GapBoard {
    gaps: Mutex<BTreeMap<(Lane, Offset), Gap>>,
    save: OnceLock<SaveGaps>,
}

impl GapBoard {
    /// Loads the saved list and persists later changes with `save`. Only the first `save` callback is used.
    pub fn open(&self, saved: &[u8], save: SaveGaps) {
        let saved = v1::RegionGaps::decode(saved).unwrap_or_else(|error| {
            tracing::error!(%error, "failed to read the region's list of gaps; starting with an empty list");
            v1::RegionGaps::default()
        });
        let _ = self.save.set(save);
        self.add(of_wire(&saved));
        let known = self.gaps.lock();
        if known.len() > saved.gaps.len() {
            // Peers reported gaps before the list was loaded.
            self.save(&known);
        }
    }

    /// Adds gaps and returns whether the list changed. Blocks until it is saved.
    pub fn add(&self, gaps: Vec<Gap>) -> bool {
        let mut known = self.gaps.lock();
        let before = known.clone();
        for mut gap in gaps {
            let lane = gap.lane;
            let touching = known.range((lane, Offset::ZERO)..=(lane, gap.next));
            let is_alike = |other: &Gap| other.cause == gap.cause || other.first == gap.first;
            let touching = touching.filter(|(_, other)| other.next >= gap.first && is_alike(other));
            let touching: Vec<Offset> = touching.map(|((_, first), _)| *first).collect();
            for first in touching {
                if let Some(other) = known.remove(&(lane, first)) {
                    gap.join(other);
                }
            }
            known.insert((lane, gap.first), gap);
        }
        let is_news = *known != before;
        if is_news {
            self.save(&known);
        }
        is_news
    }

    /// Removes the gaps for which `is_expired` is true. Blocks until the list is saved.
    pub fn forget(&self, is_over: impl Fn(&Gap) -> bool) {
        let mut known = self.gaps.lock();
        let before = known.len();
        known.retain(|_, gap| !is_over(gap));
        if known.len() < before {
            self.save(&known);
        }
    }

    /// Returns all gaps, ordered by lane.
    pub fn all(&self) -> Vec<Gap> {
        self.gaps.lock().values().cloned().collect()
    }

    fn save(&self, gaps: &BTreeMap<(Lane, Offset), Gap>) {
        if let Some(save) = self.save.get() {
            save(&to_wire(gaps.values()).encode_to_vec());
        }
    }
}

/// Encodes gaps for peers and for the file.
pub(crate) fn to_wire<'a>(gaps: impl IntoIterator<Item = &'a Gap>) -> v1::RegionGaps {
    v1::RegionGaps { gaps: gaps.into_iter().map(Gap::to_wire).collect() }
}

/// Decodes a list of gaps, skipping invalid entries.
pub(crate) fn of_wire(told: &v1::RegionGaps) -> Vec<Gap> {
    told.gaps.iter().filter_map(Gap::from_wire).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use meridian_types::{Origin, Partition, RegionId, StreamId};

    use super::*;

    fn gap(stream: u64, first: u64, next: u64, since: u64) -> Gap {
        let lane =
            Lane { stream: StreamId(stream), partition: Partition(0), origin: Origin::first(RegionId(1)) };
        Gap {
            lane,
            first: Offset(first),
            next: Offset(next),
            since: Timestamp(since),
            newest: Timestamp(since / 2),
            unasked: vec![RegionName::new(format!("r{since}")).unwrap()],
            cause: Cause::Unread,
        }
    }

    fn listed(board: &GapBoard) -> Vec<(u64, u64, u64, u64)> {
        let row = |gap: Gap| (gap.lane.stream.0, gap.first.0, gap.next.0, gap.since.0);
        board.all().into_iter().map(row).collect()
    }

    #[test]
    fn what_touches_is_one_gap_and_what_is_told_again_is_no_news() {
        let board = GapBoard::default();
        assert!(board.add(vec![gap(1, 10, 20, 100), gap(1, 30, 40, 200), gap(2, 20, 30, 300)]));
        assert!(!board.add(vec![gap(1, 10, 20, 100)]));
        assert_eq!(listed(&board), [(1, 10, 20, 100), (1, 30, 40, 200), (2, 20, 30, 300)]);
        assert!(board.add(vec![gap(1, 20, 31, 150)]), "a later node tells of what is between");
        assert_eq!(listed(&board), [(1, 10, 40, 100), (2, 20, 30, 300)]);
        let joined = &board.all()[0];
        assert_eq!((joined.events(), joined.newest, joined.unasked.len()), (30, Timestamp(100), 3));
        assert!(!board.add(vec![gap(1, 12, 13, 150)]), "it is part of one");
    }

    #[test]
    fn what_a_full_disk_drops_is_one_gap_for_each_period() {
        let early = |first, next, since, period| Gap {
            cause: Cause::DroppedEarly { period: Timestamp(period) },
            ..gap(1, first, next, since)
        };
        let board = GapBoard::default();
        board.add(vec![
            gap(1, 0, 10, 50),
            early(10, 20, 100, 5),
            early(20, 30, 200, 5),
            early(30, 40, 300, 6),
        ]);
        assert_eq!(listed(&board), [(1, 0, 10, 50), (1, 10, 30, 200), (1, 30, 40, 300)]);
        assert_eq!(of_wire(&to_wire(&board.all())), board.all());
    }

    #[test]
    fn the_list_outlives_a_node() {
        let saved = Arc::new(Mutex::new(Vec::new()));
        let to = saved.clone();
        let board = GapBoard::default();
        board.add(vec![gap(1, 0, 9, 4)]);
        board.open(&[], Box::new(move |bytes| bytes.clone_into(&mut to.lock())));
        board.add(vec![gap(2, 5, 7, 8)]);
        let after = GapBoard::default();
        after.open(&saved.lock(), Box::new(|_| {}));
        assert_eq!(after.all(), [gap(1, 0, 9, 4), gap(2, 5, 7, 8)]);
        board.forget(|gap| gap.since.0 < 5);
        let after = GapBoard::default();
        after.open(&saved.lock(), Box::new(|_| {}));
        assert_eq!(after.all(), [gap(2, 5, 7, 8)]);
        let damaged = GapBoard::default();
        damaged.open(&[0xff; 7], Box::new(|_| {}));
        assert!(damaged.all().is_empty());
    }
}
