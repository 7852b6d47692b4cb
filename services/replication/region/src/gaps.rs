//! Stores the region's list of gaps: ranges of events that the region never received, or dropped early because a disk
//! was full. Every node stores the whole list and shares it with the others.
//!
//! The list is saved to a file, so that it outlives restarts and index rebuilds. A gap is removed only when it
//! expires, or when a stream's move has filled it.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use meridian_types::{Lane, Offset, RegionName, Timestamp};
use meridian_wire::{Message as _, v1};
use parking_lot::Mutex;

use crate::tier_coverage::subtract_ranges;

/// A blocking callback that persists the encoded list of gaps, to be passed to [`GapRegistry::open`] at the next start.
pub type SaveGapsCallback = Box<dyn Fn(&[u8]) + Send + Sync>;

/// The reason why the region lacks events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GapCause {
    /// The region never received the events.
    NeverReceived,
    /// The events were dropped before their retention ended, because a disk was full. Such drops are recorded as one
    /// gap per time period, so that old gaps can expire even if the disk stays full for years.
    DroppedBeforeExpiry {
        /// The start of the period in which the dropped events were received. No dropped event was received before this
        /// time.
        earliest_received_at: Timestamp,
    },
}

/// A range of offsets in a lane whose events this region lacks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gap {
    pub lane: Lane,
    /// The first missing offset.
    pub start_offset: Offset,
    /// The offset after the last missing event.
    pub end_offset: Offset,
    /// When the region skipped the events.
    pub skipped_at: Timestamp,
    /// When Meridian received the last missing event from its publisher.
    pub newest_event_received_at: Timestamp,
    /// Regions that could not be asked for the events.
    pub unreachable_regions: Vec<RegionName>,
    pub cause: GapCause,
}

impl Gap {
    /// How many events are missing.
    pub fn event_count(&self) -> u64 {
        self.end_offset.count_since(self.start_offset)
    }

    pub fn offsets(&self) -> std::ops::Range<Offset> {
        self.start_offset..self.end_offset
    }

    /// Returns a lower bound on when Meridian received the missing events.
    pub fn earliest_event_received_at(&self) -> Timestamp {
        match self.cause {
            GapCause::NeverReceived => Timestamp(0),
            GapCause::DroppedBeforeExpiry { earliest_received_at } => earliest_received_at,
        }
    }

    /// Encodes the gap for peers and API clients.
    pub fn to_wire(&self) -> v1::RegionGap {
        v1::RegionGap {
            lane: Some(self.lane.into()),
            first: self.start_offset.0,
            next: self.end_offset.0,
            since_ms: self.skipped_at.0,
            newest_ms: self.newest_event_received_at.0,
            unasked: self.unreachable_regions.iter().map(ToString::to_string).collect(),
            dropped_early: self.cause != GapCause::NeverReceived,
            oldest_ms: self.earliest_event_received_at().0,
            ..v1::RegionGap::default()
        }
    }

    /// Decodes a gap. Returns `None` if it has no lane or an empty range.
    pub fn from_wire(gap: &v1::RegionGap) -> Option<Self> {
        let lane = Lane::try_from(gap.lane.as_ref()?).ok()?;
        let unreachable_regions =
            gap.unasked.iter().filter_map(|name| RegionName::new(name.as_str()).ok()).collect();
        let (start_offset, end_offset) = (Offset(gap.first), Offset(gap.next));
        let (skipped_at, newest_event_received_at) = (Timestamp(gap.since_ms), Timestamp(gap.newest_ms));
        let early_drop = GapCause::DroppedBeforeExpiry { earliest_received_at: Timestamp(gap.oldest_ms) };
        let cause = if gap.dropped_early { early_drop } else { GapCause::NeverReceived };
        (start_offset < end_offset).then_some(Self {
            lane,
            start_offset,
            end_offset,
            skipped_at,
            newest_event_received_at,
            unreachable_regions,
            cause,
        })
    }

    /// Absorbs an overlapping or adjacent gap of the same lane.
    fn merge(&mut self, other: Self) {
        self.start_offset = self.start_offset.min(other.start_offset);
        self.end_offset = self.end_offset.max(other.end_offset);
        // If the events were never received, keep the earlier `skipped_at`. If a full disk caused the gap, keep the
        // later one, because the disk continues to drop events.
        let never_received = self.cause == GapCause::NeverReceived;
        self.skipped_at = if never_received {
            self.skipped_at.min(other.skipped_at)
        } else {
            self.skipped_at.max(other.skipped_at)
        };
        self.newest_event_received_at = self.newest_event_received_at.max(other.newest_event_received_at);
        self.unreachable_regions.extend(other.unreachable_regions);
        self.unreachable_regions.sort();
        self.unreachable_regions.dedup();
    }
}

/// This node's list of the region's gaps.
#[derive(Default)]
pub struct GapRegistry {
    gaps: Mutex<BTreeMap<(Lane, Offset), Gap>>,
    save_callback: OnceLock<SaveGapsCallback>,
}

impl GapRegistry {
    /// Loads the gaps encoded in `saved_list`, and registers `save` to persist later changes. If `open` is called
    /// again, the first `save` callback stays in use.
    pub fn open(&self, saved_list: &[u8], save: SaveGapsCallback) {
        let saved_list = v1::RegionGaps::decode(saved_list).unwrap_or_else(|error| {
            tracing::error!(%error, "failed to read the region's list of gaps; starting with an empty list");
            v1::RegionGaps::default()
        });
        let _ = self.save_callback.set(save);
        self.add(gaps_from_wire(&saved_list));
        let stored_gaps = self.gaps.lock();
        if stored_gaps.len() > saved_list.gaps.len() {
            // Save the list now, because it includes gaps that peers reported before it was loaded.
            self.save_gaps(&stored_gaps);
        }
    }

    /// Adds `gaps` to the registry, and returns whether the registry changed. Blocks until the change is saved.
    pub fn add(&self, gaps: Vec<Gap>) -> bool {
        let mut stored_gaps = self.gaps.lock();
        let previous_gaps = stored_gaps.clone();
        for mut gap in gaps {
            let lane = gap.lane;
            let adjacent_gaps = stored_gaps.range((lane, Offset::ZERO)..=(lane, gap.end_offset));
            let is_mergeable =
                |other: &Gap| other.cause == gap.cause || other.start_offset == gap.start_offset;
            let adjacent_gaps = adjacent_gaps
                .filter(|(_, other)| other.end_offset >= gap.start_offset && is_mergeable(other));
            let adjacent_gap_starts: Vec<Offset> =
                adjacent_gaps.map(|((_, start_offset), _)| *start_offset).collect();
            for start_offset in adjacent_gap_starts {
                if let Some(other) = stored_gaps.remove(&(lane, start_offset)) {
                    gap.merge(other);
                }
            }
            stored_gaps.insert((lane, gap.start_offset), gap);
        }
        let gaps_changed = *stored_gaps != previous_gaps;
        if gaps_changed {
            self.save_gaps(&stored_gaps);
        }
        gaps_changed
    }

    /// Removes the gaps for which `is_expired` is true. Blocks until the list is saved.
    pub fn remove_expired(&self, is_expired: impl Fn(&Gap) -> bool) {
        let mut stored_gaps = self.gaps.lock();
        let previous_count = stored_gaps.len();
        stored_gaps.retain(|_, gap| !is_expired(gap));
        if stored_gaps.len() < previous_count {
            self.save_gaps(&stored_gaps);
        }
    }

    /// Removes offsets that the region has received after all. Blocks until the list is saved.
    pub fn remove_filled(&self, lane: Lane, filled: std::ops::Range<Offset>) {
        let mut stored_gaps = self.gaps.lock();
        let gaps = stored_gaps.range((lane, Offset::ZERO)..(lane, filled.end)).map(|(_, gap)| gap.clone());
        for gap in Vec::from_iter(gaps) {
            stored_gaps.remove(&(lane, gap.start_offset));
            for part in subtract_ranges(Some(gap.offsets()), std::slice::from_ref(&filled)) {
                let rest = Gap { start_offset: part.start, end_offset: part.end, ..gap.clone() };
                stored_gaps
                    .entry((lane, part.start))
                    .and_modify(|other| other.merge(rest.clone()))
                    .or_insert(rest);
            }
        }
        self.save_gaps(&stored_gaps);
    }

    /// Returns all gaps, ordered by lane.
    pub fn all_gaps(&self) -> Vec<Gap> {
        self.gaps.lock().values().cloned().collect()
    }

    fn save_gaps(&self, gaps: &BTreeMap<(Lane, Offset), Gap>) {
        if let Some(save) = self.save_callback.get() {
            save(&gaps_to_wire(gaps.values()).encode_to_vec());
        }
    }
}

/// Encodes a list of gaps, to be sent to peers or saved to disk.
pub(crate) fn gaps_to_wire<'a>(gaps: impl IntoIterator<Item = &'a Gap>) -> v1::RegionGaps {
    v1::RegionGaps { gaps: gaps.into_iter().map(Gap::to_wire).collect() }
}

/// Decodes a list of gaps, skipping invalid entries.
pub(crate) fn gaps_from_wire(message: &v1::RegionGaps) -> Vec<Gap> {
    message.gaps.iter().filter_map(Gap::from_wire).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use meridian_types::{Origin, Partition, RegionId, StreamId};

    use super::*;

    fn make_gap(stream: u64, start_offset: u64, end_offset: u64, skipped_at_ms: u64) -> Gap {
        let lane =
            Lane { stream: StreamId(stream), partition: Partition(0), origin: Origin::first(RegionId(1)) };
        Gap {
            lane,
            start_offset: Offset(start_offset),
            end_offset: Offset(end_offset),
            skipped_at: Timestamp(skipped_at_ms),
            newest_event_received_at: Timestamp(skipped_at_ms / 2),
            unreachable_regions: vec![RegionName::new(format!("r{skipped_at_ms}")).unwrap()],
            cause: GapCause::NeverReceived,
        }
    }

    fn summarise_gaps(registry: &GapRegistry) -> Vec<(u64, u64, u64, u64)> {
        let to_tuple = |gap: Gap| (gap.lane.stream.0, gap.start_offset.0, gap.end_offset.0, gap.skipped_at.0);
        registry.all_gaps().into_iter().map(to_tuple).collect()
    }

    #[test]
    fn merges_adjacent_gaps_and_ignores_duplicates() {
        let registry = GapRegistry::default();
        assert!(registry.add(vec![
            make_gap(1, 10, 20, 100),
            make_gap(1, 30, 40, 200),
            make_gap(2, 20, 30, 300)
        ]));
        assert!(!registry.add(vec![make_gap(1, 10, 20, 100)]));
        assert_eq!(summarise_gaps(&registry), [(1, 10, 20, 100), (1, 30, 40, 200), (2, 20, 30, 300)]);
        assert!(registry.add(vec![make_gap(1, 20, 31, 150)]), "a later node tells of what is between");
        assert_eq!(summarise_gaps(&registry), [(1, 10, 40, 100), (2, 20, 30, 300)]);
        let merged_gap = &registry.all_gaps()[0];
        assert_eq!(
            (
                merged_gap.event_count(),
                merged_gap.newest_event_received_at,
                merged_gap.unreachable_regions.len()
            ),
            (30, Timestamp(100), 3)
        );
        assert!(!registry.add(vec![make_gap(1, 12, 13, 150)]), "it is part of one");
    }

    #[test]
    fn keeps_one_gap_per_period_of_dropping_events_early() {
        let make_early_drop_gap = |start_offset, end_offset, skipped_at_ms, period| Gap {
            cause: GapCause::DroppedBeforeExpiry { earliest_received_at: Timestamp(period) },
            ..make_gap(1, start_offset, end_offset, skipped_at_ms)
        };
        let registry = GapRegistry::default();
        registry.add(vec![
            make_gap(1, 0, 10, 50),
            make_early_drop_gap(10, 20, 100, 5),
            make_early_drop_gap(20, 30, 200, 5),
            make_early_drop_gap(30, 40, 300, 6),
        ]);
        assert_eq!(summarise_gaps(&registry), [(1, 0, 10, 50), (1, 10, 30, 200), (1, 30, 40, 300)]);
        assert_eq!(gaps_from_wire(&gaps_to_wire(&registry.all_gaps())), registry.all_gaps());
    }

    #[test]
    fn gaps_survive_restart() {
        let saved_list = Arc::new(Mutex::new(Vec::new()));
        let save_target = saved_list.clone();
        let registry = GapRegistry::default();
        registry.add(vec![make_gap(1, 0, 9, 4)]);
        registry.open(&[], Box::new(move |bytes| bytes.clone_into(&mut save_target.lock())));
        registry.add(vec![make_gap(2, 5, 7, 8)]);
        let reopened_registry = GapRegistry::default();
        reopened_registry.open(&saved_list.lock(), Box::new(|_| {}));
        assert_eq!(reopened_registry.all_gaps(), [make_gap(1, 0, 9, 4), make_gap(2, 5, 7, 8)]);
        registry.remove_expired(|gap| gap.skipped_at.0 < 5);
        let reopened_registry = GapRegistry::default();
        reopened_registry.open(&saved_list.lock(), Box::new(|_| {}));
        assert_eq!(reopened_registry.all_gaps(), [make_gap(2, 5, 7, 8)]);
        let damaged_registry = GapRegistry::default();
        damaged_registry.open(&[0xff; 7], Box::new(|_| {}));
        assert!(damaged_registry.all_gaps().is_empty());
    }

    #[test]
    fn filled_offsets_split_a_gap() {
        let registry = GapRegistry::default();
        registry.add(vec![make_gap(1, 0, 10, 7), make_gap(1, 20, 50, 8), make_gap(2, 20, 50, 9)]);
        registry.remove_filled(registry.all_gaps()[0].lane, Offset(30)..Offset(40));
        assert_eq!(
            summarise_gaps(&registry),
            [(1, 0, 10, 7), (1, 20, 30, 8), (1, 40, 50, 8), (2, 20, 50, 9)]
        );
    }
}
