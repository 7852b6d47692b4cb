//! Compares [`Selector`] with a naive model, on random streams.

use meridian_types::{Hlc, Origin, Partition, RegionId};
use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

/// Two origins with two partitions each.
const LANE_COUNT: usize = 4;
const MAX_EVENTS: u64 = 40;
const LARGE_TABLE_BYTES: usize = 1 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Committed,
    Aborted,
    /// Only latest-by-key readers receive the event.
    Uncertain,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Event {
    /// Both the event's rank and its offset.
    time: u64,
    lane: usize,
    key: Option<u8>,
    is_tombstone: bool,
    outcome: Outcome,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Stream {
    events: Vec<Event>,
    has_order: bool,
}

fn lane_horizon(index: usize, compact_before: u64, purge_before: u64) -> LaneHorizon {
    let (origin, partition) = (Origin::first(RegionId(index as u16 / 2)), Partition(index as u32 % 2));
    LaneHorizon {
        lane: Lane { origin, partition, ..Lane::default() },
        compact_before: Offset(compact_before),
        purge_before: Offset(purge_before),
        is_local: true,
    }
}

impl Stream {
    fn scope(&self, event: &Event) -> usize {
        if self.has_order { event.lane % 2 } else { event.lane }
    }

    fn filtered(&self, keep: impl FnMut(&Event) -> bool) -> Self {
        Self { events: self.events.iter().copied().filter(keep).collect(), ..*self }
    }

    /// Returns the value of each key in each scope, and under `None` for latest-by-key readers.
    fn tables(&self) -> BTreeMap<(Option<usize>, Option<u8>), Event> {
        let mut tables = BTreeMap::new();
        for event in self.events.iter().filter(|event| event.outcome != Outcome::Aborted) {
            tables.insert((None, event.key), *event);
            if event.outcome == Outcome::Committed {
                tables.insert((Some(self.scope(event)), event.key), *event);
            }
        }
        tables.retain(|_, event| !event.is_tombstone);
        tables
    }

    fn expected(&self, compact_before: u64, purge_before: u64) -> Self {
        let with_key =
            |key| self.events.iter().filter(move |event| event.key == key && event.time < compact_before);
        let is_current = |event: &Event| match event.outcome {
            Outcome::Committed if event.key.is_some() => !with_key(event.key).any(|other| {
                other.outcome == Outcome::Committed
                    && self.scope(other) == self.scope(event)
                    && other.time > event.time
            }),
            outcome => outcome != Outcome::Aborted,
        };
        let is_purged = |event: &Event| {
            event.is_tombstone
                && event.key.is_some()
                && event.outcome == Outcome::Committed
                && event.time < purge_before
                && !with_key(event.key)
                    .any(|other| !other.is_tombstone && other.time < event.time && is_current(other))
        };
        self.filtered(|event| event.time >= compact_before || (is_current(event) && !is_purged(event)))
    }

    /// Runs a pass on a node that stores the lanes in `lane_mask`. Also returns whether it deferred tombstones.
    fn compacted(
        &self,
        compact_before: u64,
        purge_before: u64,
        lane_mask: u8,
        table_bytes: usize,
    ) -> (Self, bool) {
        let horizons: Vec<_> = (0..LANE_COUNT)
            .map(|index| LaneHorizon {
                is_local: lane_mask & (1 << index) != 0,
                ..lane_horizon(index, compact_before, purge_before)
            })
            .collect();
        let visible = self.filtered(|event| event.time < compact_before && event.outcome != Outcome::Aborted);
        let mut selector = Selector::new(horizons.clone(), self.has_order, table_bytes);
        while let Some(lanes) = selector.next_scan() {
            for (index, horizon) in lanes {
                selector.cover(index, Offset::ZERO..horizon.compact_before);
                for event in visible.events.iter().filter(|event| event.lane == index) {
                    let event = ScannedEvent {
                        offset: Offset(event.time),
                        rank: Rank::from(Hlc(event.time)),
                        key: event.key.as_ref().map(std::slice::from_ref),
                        is_tombstone: event.is_tombstone,
                        is_uncertain: event.outcome == Outcome::Uncertain,
                    };
                    selector.add_event(index, event);
                }
            }
            selector.finish_scan();
        }
        let selection = selector.into_selection();
        let remaining = self.filtered(|event| {
            let lane = selection.lanes.iter().find(|lane| lane.lane == horizons[event.lane].lane);
            lane.is_none_or(|lane| event.time >= lane.before.0 || lane.survivors.contains(event.time))
        });
        (remaining, selection.has_deferred_tombstones)
    }
}

fn streams() -> impl Strategy<Value = Stream> {
    let outcome = prop_oneof![8 => Just(Outcome::Committed), 1 => Just(Outcome::Aborted), 1 => Just(Outcome::Uncertain)];
    let event = (0..LANE_COUNT, proptest::option::weighted(0.9, 0..5_u8), any::<bool>(), outcome);
    (vec(event, 0..MAX_EVENTS as usize), any::<bool>()).prop_map(|(events, has_order)| {
        let events = events.into_iter().zip(0..);
        let events = events.map(|((lane, key, is_tombstone, outcome), time)| Event {
            time,
            lane,
            key,
            is_tombstone,
            outcome,
        });
        Stream { events: events.collect(), has_order }
    })
}

proptest! {
    /// Each earlier pass has its own horizon and lanes, and is interrupted after removing a random subset.
    #[test]
    fn earlier_passes_change_neither_tables_nor_survivors(
        original in streams(),
        (first, second) in (0..=MAX_EVENTS, 0..=MAX_EVENTS),
        earlier_passes in vec((0..=MAX_EVENTS, 0..=MAX_EVENTS, any::<u8>(), any::<u64>()), 0..6),
        table_entries in prop_oneof![1..8_usize, Just(1000_usize)],
    ) {
        let (compact_before, purge_before) = (first.max(second), first.min(second));
        let (mut stream, table_bytes) = (original.clone(), table_entries * size_of::<Entry>());
        for (compact, purge, lane_mask, kept_mask) in earlier_passes {
            let compact = compact.min(compact_before);
            let (finished, _) = stream.compacted(compact, purge.min(purge_before).min(compact), lane_mask, table_bytes);
            stream = stream.filtered(|event| finished.events.contains(event) || kept_mask & (1 << event.time) != 0);
            prop_assert_eq!(stream.tables(), original.tables());
        }
        let mut result = stream.compacted(compact_before, purge_before, u8::MAX, table_bytes);
        if result.1 {
            result = result.0.compacted(compact_before, purge_before, u8::MAX, table_bytes);
        }
        prop_assert_eq!(result.0.tables(), original.tables());
        prop_assert_eq!(result, (original.expected(compact_before, purge_before), false));
    }
}

#[test]
fn uncovered_offsets_and_their_markers_stay() {
    let mut selector = Selector::new(vec![lane_horizon(0, 20, 8)], false, LARGE_TABLE_BYTES);
    selector.cover(0, Offset(2)..Offset(4));
    selector.add_marker(0, Offset(3), ProducerId(1));
    selector.add_untouched_transaction(0, ProducerId(1));
    selector.cover(0, Offset(6)..Offset(9));
    for (offset, producer) in [(6, 2), (7, 1), (8, 2)] {
        selector.add_marker(0, Offset(offset), ProducerId(producer));
    }
    selector.finish_scan();
    let lane = selector.into_selection().lanes.remove(0);
    assert_eq!(lane.untouched, [Offset(0)..Offset(2), Offset(4)..Offset(6), Offset(9)..Offset(20)]);
    assert_eq!(Vec::from_iter(lane.survivors), [7, 8]);
}

/// The ratio of keys to memory is that of 20 million keys in a node's table.
#[test]
fn full_table_needs_few_scans() {
    let (key_count, mut scan_count) = (20_000_000_u64 / 2048, 0);
    let table_bytes = (120 << 20) / 2048;
    let mut selector = Selector::new(vec![lane_horizon(0, 2 * key_count, 0)], false, table_bytes);
    while selector.next_scan().is_some() {
        for offset in (0..2 * key_count).map(Offset) {
            let (key, rank) = ((offset.0 % key_count).to_le_bytes(), Rank::default());
            selector.add_event(
                0,
                ScannedEvent { offset, rank, key: Some(&key), is_tombstone: false, is_uncertain: false },
            );
        }
        selector.finish_scan();
        scan_count += 1;
    }
    // A scan ends with 1,120 to 1,280 keys, depending on their random hashes.
    assert!((8..=9).contains(&scan_count), "{scan_count} scans");
    assert!(selector.into_selection().lanes[0].survivors.iter().eq(key_count..2 * key_count));
}

#[test]
fn tombstone_that_is_newer_than_the_purge_survives() {
    let mut selector = Selector::new(vec![lane_horizon(0, 2, 2)], false, 1 << 20);
    selector.cover(0, Offset(0)..Offset(2));
    selector.end_purge_at(0, Offset(1));
    for (offset, key) in [(0, "old"), (1, "new")] {
        let (offset, rank, key) = (Offset(offset), Rank::default(), Some(key.as_bytes()));
        selector.add_event(0, ScannedEvent { offset, rank, key, is_tombstone: true, is_uncertain: false });
    }
    selector.finish_scan();
    assert_eq!(Vec::from_iter(selector.into_selection().lanes.remove(0).survivors), [1]);
}

#[test]
fn tombstone_that_the_source_purges_between_two_scans_does_not_survive() {
    let other = LaneHorizon { is_local: false, ..lane_horizon(1, 1, 1) };
    let mut selector = Selector::new(vec![lane_horizon(0, 1, 1), other], false, 1 << 20);
    let (offset, rank, key) = (Offset(0), Rank::default(), Some("key".as_bytes()));
    selector.add_event(0, ScannedEvent { offset, rank, key, is_tombstone: true, is_uncertain: false });
    while let Some(lanes) = selector.next_scan() {
        lanes.iter().for_each(|(index, _)| selector.cover(*index, Offset(0)..Offset(1)));
        selector.finish_scan();
    }
    let lane = selector.into_selection().lanes.remove(0);
    assert!(lane.survivors.is_empty() && lane.untouched.is_empty(), "{lane:?}");
}
