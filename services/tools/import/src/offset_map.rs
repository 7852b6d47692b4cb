//! Records the original Kafka offset of each imported event. Imported events are numbered consecutively from 0 in each
//! partition.
//!
//! ```text
//! in Kafka   7 8 9 . . 12 13 .  15      holes: compaction, aborted transactions, markers
//! number     0 1 2     3  4     5       runs: (0, 7) (3, 12) (5, 15)
//! ```

use serde::{Deserialize, Serialize};

/// How an import assigns offsets in the destination stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OffsetMode {
    /// Offsets start at 0 and are contiguous.
    #[default]
    Renumber,
    /// Every event has its Kafka offset.
    Keep,
}

/// An offset of a partition in Kafka.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct KafkaOffset(pub u64);

impl KafkaOffset {
    /// Converts a protocol offset. Returns `None` for a negative value, which means no offset.
    pub fn from_wire(offset: i64) -> Option<Self> {
        u64::try_from(offset).ok().map(Self)
    }

    pub fn plus(self, events: u64) -> Self {
        Self(self.0.saturating_add(events))
    }

    /// Returns how many offsets `self` is behind `later_offset`, or 0 if it is ahead.
    pub fn distance_to(self, later_offset: Self) -> u64 {
        later_offset.0.saturating_sub(self.0)
    }
}

/// The start of a run of consecutive Kafka offsets, as (index among the copied events, Kafka offset). A run extends to
/// the start of the next run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KafkaOffsetRun(pub u64, pub KafkaOffset);

impl KafkaOffsetRun {
    pub fn kafka_offset_of(self, event_number: u64) -> KafkaOffset {
        self.1.plus(event_number.saturating_sub(self.0))
    }

    /// Appends this run to `runs`, unless the last run in `runs` already gives the same offsets.
    pub fn append_to(self, runs: &mut Vec<Self>) {
        if runs.last().is_none_or(|last_event_index| last_event_index.kafka_offset_of(self.0) != self.1) {
            runs.push(self);
        }
    }
}

/// Maps a partition's copied events to their Kafka offsets. Offsets are recorded before the events are stored, so the
/// last runs may describe events that were never stored.
#[derive(Debug, Default)]
pub(crate) struct KafkaOffsetMap {
    runs: Vec<KafkaOffsetRun>,
    /// State for undoing the last `apply_runs`: the number of runs that it kept, and the runs that it removed.
    last_apply_undo_state: Option<(usize, Vec<KafkaOffsetRun>)>,
}

impl KafkaOffsetMap {
    /// Returns the Kafka offset of the event with index `event_number` among the copied events. For the next event to
    /// copy, the result is the offset at which to resume reading.
    pub fn offset_of(&self, event_number: u64) -> Option<KafkaOffset> {
        self.runs[..self.count_runs_up_to(event_number)].last().map(|run| run.kafka_offset_of(event_number))
    }

    /// Returns the index, among the copied events, of the first event whose Kafka offset is at least `offset`.
    pub fn event_number_at(&self, offset: KafkaOffset) -> u64 {
        let (earlier_runs, later_runs) = self.runs.split_at(self.runs.partition_point(|run| run.1 <= offset));
        let event_number =
            earlier_runs.last().map_or(0, |run| run.0.saturating_add(run.1.distance_to(offset)));
        later_runs.first().map_or(event_number, |next| event_number.min(next.0))
    }

    /// Returns whether the map agrees with `runs` for every event from the start of the first run up to
    /// `last_event_number`.
    pub fn matches_runs(&self, runs: &[KafkaOffsetRun], last_event_number: u64) -> bool {
        let Some((first_run, other_runs)) = runs.split_first() else { return true };
        self.offset_of(first_run.0) == Some(first_run.1)
            && self.runs.get(self.count_runs_up_to(first_run.0)..self.count_runs_up_to(last_event_number))
                == Some(other_runs)
    }

    /// Replaces the end of the map with `runs`: existing runs that start at or after the first of `runs` are removed.
    /// `undo_last_apply` reverts the change.
    pub fn apply_runs(&mut self, runs: &[KafkaOffsetRun]) {
        let Some(first_run) = runs.first() else { return };
        let kept_run_count = self.runs.partition_point(|run| run.0 < first_run.0);
        self.last_apply_undo_state = Some((kept_run_count, self.runs.split_off(kept_run_count)));
        runs.iter().for_each(|run| run.append_to(&mut self.runs));
    }

    /// Reverts the last `apply_runs`.
    pub fn undo_last_apply(&mut self) {
        if let Some((kept_run_count, removed_runs)) = self.last_apply_undo_state.take() {
            self.runs.truncate(kept_run_count);
            self.runs.extend(removed_runs);
        }
    }

    /// Counts the runs of consecutive Kafka offsets that start at or before `event_number`.
    fn count_runs_up_to(&self, event_number: u64) -> usize {
        self.runs.partition_point(|run| run.0 <= event_number)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn runs_from(first_event_number: u64, offsets: &[u64]) -> Vec<KafkaOffsetRun> {
        let mut runs = Vec::new();
        (first_event_number..).zip(offsets).for_each(|(event_number, offset)| {
            KafkaOffsetRun(event_number, KafkaOffset(*offset)).append_to(&mut runs)
        });
        runs
    }

    #[test]
    fn contiguous_offsets_need_no_new_entries() {
        let mut offset_map = KafkaOffsetMap::default();
        assert!(!offset_map.matches_runs(&runs_from(0, &[7, 8]), 1));
        offset_map.apply_runs(&runs_from(0, &[7, 8]));
        assert!(offset_map.matches_runs(&runs_from(100, &[107, 108]), 101));
        assert!(!offset_map.matches_runs(&runs_from(100, &[107, 109]), 101));
    }

    #[test]
    fn overwrites_unstored_runs_and_can_undo() {
        let mut offset_map = KafkaOffsetMap::default();
        offset_map.apply_runs(&runs_from(0, &[0, 1, 5, 9]));
        // Offset 5 has since been compacted away.
        assert!(!offset_map.matches_runs(&runs_from(2, &[9, 10]), 3));
        offset_map.apply_runs(&runs_from(2, &[9, 10]));
        assert_eq!(offset_map.runs, runs_from(0, &[0, 1, 9, 10]));
        offset_map.undo_last_apply();
        assert_eq!(offset_map.runs, runs_from(0, &[0, 1, 5, 9]));
    }

    proptest! {
        #[test]
        fn maps_every_position_to_the_same_event(
            offsets in prop::collection::btree_set(0_u64..80, 2..50),
            chunk_size in 1_usize..9,
        ) {
            let offsets: Vec<u64> = offsets.into_iter().collect();
            let mut offset_map = KafkaOffsetMap::default();
            for first in (0..offsets.len() - 1).step_by(chunk_size) {
                let last_event_index = (first + chunk_size).min(offsets.len() - 1);
                let runs = runs_from(first as u64, &offsets[first..=last_event_index]);
                if !offset_map.matches_runs(&runs, last_event_index as u64) {
                    offset_map.apply_runs(&runs);
                }
            }
            for (event_number, offset) in (0..).zip(&offsets) {
                prop_assert_eq!(offset_map.offset_of(event_number), Some(KafkaOffset(*offset)));
            }
            for position in 0..=offsets[offsets.len() - 1] {
                let events_before_position = offsets.iter().filter(|offset| **offset < position).count();
                prop_assert_eq!(offset_map.event_number_at(KafkaOffset(position)), events_before_position as u64);
            }
        }
    }
}
