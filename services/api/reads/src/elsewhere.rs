//! Finds the offsets of a stream that other regions store, for events that this region deleted early or never received.
//!
//! Nodes that were recently unreachable are skipped, so that they do not delay readers.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;
use meridian_region::Gap;
use meridian_types::{Cursor, Lane, NodeId, Offset, RegionName, ShardId, StreamId, Timestamp};

use crate::extents::{Extent, extents_of};
use crate::reads::Reads;
use meridian_region::Standing;

/// The offset range of a lane that a node of another region stores.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holding {
    pub region: RegionName,
    pub node: NodeId,
    pub start: Offset,
    pub end: Offset,
}

/// The remote ranges of each lane.
pub type Holdings = BTreeMap<Lane, Vec<Holding>>;

/// The events that this region should have before its first stored ones.
#[derive(Debug, Default)]
pub struct Lacking {
    /// Sorted by lane and offset.
    gaps: Vec<Gap>,
    /// The first offset of each lane in any other region.
    elsewhere: BTreeMap<Lane, Offset>,
    /// Events received before this time are ignored.
    since: Timestamp,
    trimmed: Option<Cursor>,
}

impl Lacking {
    /// Returns where a reader starts in a lane that this region has from `start`. The reader gets what other regions
    /// have, and gap notices for the rest.
    pub fn begin(&self, lane: Lane, start: Offset) -> Offset {
        let elsewhere = self.elsewhere.get(&lane).copied();
        let mut begin = start;
        for gap in self.gaps.iter().rev().filter(|gap| gap.lane == lane && gap.newest >= self.since) {
            // If only the end of the gap is needed, another region knows the exact start.
            let is_held = gap.oldest() < self.since && elsewhere.is_some_and(|first| first < gap.next);
            if gap.next >= begin && !is_held {
                begin = begin.min(gap.first);
            }
        }
        let begin = elsewhere.map_or(begin, |first| begin.min(first));
        begin.max(before(self.trimmed.as_ref(), lane)).min(start)
    }

    /// The first offset that can be read, here or in another region, of a lane that this region has from `start` on.
    pub fn first_available(&self, lane: Lane, start: Offset) -> Offset {
        let elsewhere = self.elsewhere.get(&lane).copied().unwrap_or(start);
        elsewhere.max(before(self.trimmed.as_ref(), lane)).min(start)
    }
}

impl Reads {
    /// Returns whether a node is in another region.
    pub fn is_elsewhere(&self, node: NodeId) -> bool {
        let home = self.host().home().region;
        self.catalog().state().node(node).is_some_and(|row| row.region != home)
    }

    /// Returns the ranges of a stream that reachable other regions store in the given shards, optionally only from
    /// `since`.
    pub async fn held_elsewhere(
        &self,
        stream: StreamId,
        shards: &BTreeSet<ShardId>,
        since: Option<Timestamp>,
    ) -> Holdings {
        let (state, home) = (self.catalog().state(), self.host().home().region);
        let shards: Vec<ShardId> = shards.iter().copied().collect();
        let far = state.nodes().filter(|node| node.region != home && !self.silent_nodes().has(node.id));
        let asked = far.filter_map(|node| {
            let (region, shards) = (state.region(node.region)?.name.clone(), &shards);
            Some(async move {
                let answer = self.peers().extents(node.id, stream, shards, since.map(|since| since.0)).await;
                let extents = answer.map_err(|_| ()).and_then(|answer| extents_of(&answer).map_err(|_| ()));
                if extents.is_err() {
                    self.silent_nodes().add(node.id);
                }
                (region, node.id, extents.unwrap_or_default())
            })
        });
        let mut holdings = Holdings::new();
        for (region, node, extents) in join_all(asked).await {
            for Extent { lane, start, end, at, .. } in extents {
                let start = if since.is_some() { start.max(at) } else { start };
                if start < end {
                    let holding = Holding { region: region.clone(), node, start, end };
                    holdings.entry(lane).or_default().push(holding);
                }
            }
        }
        holdings
    }

    /// Returns the missing events that a reader from the start, or from `since`, must receive or be notified of.
    pub async fn lacking_since(&self, stream: StreamId, since: Option<Timestamp>) -> Lacking {
        let (state, gaps) = (self.catalog().state(), self.missed_of(stream));
        let may_lack = self.drops_oldest() || !gaps.is_empty();
        let Some(row) = state.stream(stream).filter(|_| may_lack) else { return Lacking::default() };
        let keeping = state.keeping(stream, self.host().home().region);
        let since = self.kept_since(stream).max(since);
        let held = match keeping.bytes {
            // With a size limit, only this region knows how much of a lane it would retain.
            Some(_) => Holdings::new(),
            None => self.held_elsewhere(stream, &self.shards_of_stream(row), since).await,
        };
        let first = |(lane, holdings): (Lane, Vec<Holding>)| {
            Some((lane, holdings.iter().map(|holding| holding.start).min()?))
        };
        let elsewhere = held.into_iter().filter_map(first).collect();
        Lacking { gaps, elsewhere, since: since.unwrap_or_default(), trimmed: keeping.trimmed }
    }

    /// Returns the time from which this region should retain a stream's events, or `None` if it has no age limit.
    pub fn kept_since(&self, stream: StreamId) -> Option<Timestamp> {
        let age = self.catalog().state().keeping(stream, self.host().home().region).age?;
        Some(Timestamp(
            self.clock().now().0.saturating_sub(u64::try_from(age.as_millis()).unwrap_or(u64::MAX)),
        ))
    }

    /// The first offset of a lane that was not trimmed.
    pub fn first_untrimmed(&self, lane: Lane) -> Offset {
        let keeping = self.catalog().state().keeping(lane.stream, self.host().home().region);
        before(keeping.trimmed.as_ref(), lane)
    }

    /// Returns the gaps that are still relevant, each with its status.
    pub fn standing_gaps(&self) -> Vec<(Gap, Standing)> {
        let (state, home, now) = (self.catalog().state(), self.host().home().region, self.clock().now());
        let standing = |gap: Gap| {
            let standing = Standing::of(&gap, &state, home, now);
            (gap, standing)
        };
        let gaps = self.region().gaps().all().into_iter().map(standing);
        gaps.filter(|(_, standing)| *standing != Standing::Over).collect()
    }

    /// Returns a stream's gaps whose events this region would still retain.
    pub fn missed_of(&self, stream: StreamId) -> Vec<Gap> {
        let is_missed =
            |(gap, standing): &(Gap, Standing)| gap.lane.stream == stream && *standing == Standing::Missed;
        self.standing_gaps().into_iter().filter(is_missed).map(|(gap, _)| gap).collect()
    }
}

fn before(trimmed: Option<&Cursor>, lane: Lane) -> Offset {
    trimmed.map_or(Offset::ZERO, |before| before.next(lane.origin, lane.partition))
}

#[cfg(test)]
mod tests {
    use meridian_region::Cause;
    use meridian_types::{Origin, Partition, RegionId};

    use super::*;

    #[test]
    fn a_reader_begins_where_the_region_was_to_have_events() {
        let lane = Lane { stream: StreamId(1), partition: Partition(0), origin: Origin::first(RegionId(1)) };
        // In this test, an event's receive time equals its offset.
        let early = |first, next| Gap {
            lane,
            first: Offset(first),
            next: Offset(next),
            since: Timestamp(500),
            newest: Timestamp(next - 1),
            unasked: Vec::new(),
            cause: Cause::DroppedEarly { period: Timestamp(first) },
        };
        let begin = |start, since, elsewhere: Option<u64>| {
            let gaps = vec![early(0, 10), early(20, 30), early(30, 40)];
            let elsewhere = elsewhere.map(|first| (lane, Offset(first))).into_iter().collect();
            Lacking { gaps, elsewhere, since: Timestamp(since), trimmed: None }.begin(lane, Offset(start)).0
        };
        assert_eq!(begin(40, 0, None), 20, "it is told of all that was dropped up to here");
        assert_eq!(begin(40, 0, Some(35)), 20, "also where another region has a part");
        assert_eq!(begin(40, 0, Some(5)), 5);
        assert_eq!(begin(50, 0, None), 50, "retention has gone on behind them");
        assert_eq!((begin(40, 25, None), begin(40, 25, Some(25)), begin(40, 30, None)), (20, 25, 30));
        let mut trimmed = Cursor::start(lane.stream);
        trimmed.set(lane.origin, lane.partition, Offset(33));
        let lacking = Lacking { gaps: vec![early(30, 40)], trimmed: Some(trimmed), ..Lacking::default() };
        assert_eq!(lacking.begin(lane, Offset(40)), Offset(33));
    }
}
