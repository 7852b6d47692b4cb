//! Maps the number of each copied event to its offset in Kafka.
//!
//! ```text
//! in Kafka   7 8 9 . . 12 13 .  15      holes: compaction, aborted transactions, markers
//! number     0 1 2     3  4     5       runs: (0, 7) (3, 12) (5, 15)
//! ```

use serde::{Deserialize, Serialize};

/// An offset of a partition in Kafka.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct KafkaOffset(pub u64);

impl KafkaOffset {
    /// Converts a protocol offset. Returns `None` for a negative value, which means no offset.
    pub fn of(offset: i64) -> Option<Self> {
        u64::try_from(offset).ok().map(Self)
    }

    pub fn plus(self, events: u64) -> Self {
        Self(self.0.saturating_add(events))
    }

    /// Returns how many offsets this is behind `later`, or 0 if it is ahead.
    pub fn until(self, later: Self) -> u64 {
        later.0.saturating_sub(self.0)
    }
}

/// The start of a run of consecutive offsets, as (event number, Kafka offset). The run extends to the start of the next
/// one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Step(pub u64, pub KafkaOffset);

impl Step {
    fn offset_of(self, number: u64) -> KafkaOffset {
        self.1.plus(number.saturating_sub(self.0))
    }

    /// Appends this run, unless the last one already implies it.
    pub fn add_to(self, steps: &mut Vec<Self>) {
        if steps.last().is_none_or(|last| last.offset_of(self.0) != self.1) {
            steps.push(self);
        }
    }
}

/// The offset runs of a partition. They are recorded before their events are stored, so the last ones may describe
/// events that never were.
#[derive(Debug, Default)]
pub(crate) struct OffsetMap {
    steps: Vec<Step>,
    /// The number of runs that the last change kept, and the runs that it removed.
    before: Option<(usize, Vec<Step>)>,
}

impl OffsetMap {
    /// Returns the Kafka offset of an event. For the next event to copy, this is where to resume reading.
    pub fn offset_of(&self, number: u64) -> Option<KafkaOffset> {
        self.steps[..self.up_to(number)].last().map(|step| step.offset_of(number))
    }

    /// Returns the number of the first event at or after `offset`.
    pub fn number_at(&self, offset: KafkaOffset) -> u64 {
        let (before, after) = self.steps.split_at(self.steps.partition_point(|step| step.1 <= offset));
        let number = before.last().map_or(0, |step| step.0.saturating_add(step.1.until(offset)));
        after.first().map_or(number, |next| number.min(next.0))
    }

    /// Returns whether the map equals `runs` from their start up to event number `last`.
    pub fn agrees(&self, steps: &[Step], last: u64) -> bool {
        let Some((first, rest)) = steps.split_first() else { return true };
        self.offset_of(first.0) == Some(first.1)
            && self.steps.get(self.up_to(first.0)..self.up_to(last)) == Some(rest)
    }

    /// Replaces the map from the start of `runs` onwards.
    pub fn change(&mut self, steps: &[Step]) {
        let Some(first) = steps.first() else { return };
        let kept = self.steps.partition_point(|step| step.0 < first.0);
        self.before = Some((kept, self.steps.split_off(kept)));
        steps.iter().for_each(|step| step.add_to(&mut self.steps));
    }

    /// Reverts the last change.
    pub fn undo(&mut self) {
        if let Some((kept, gone)) = self.before.take() {
            self.steps.truncate(kept);
            self.steps.extend(gone);
        }
    }

    /// Counts the runs that start at or before `number`.
    fn up_to(&self, number: u64) -> usize {
        self.steps.partition_point(|step| step.0 <= number)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn steps(first: u64, offsets: &[u64]) -> Vec<Step> {
        let mut steps = Vec::new();
        (first..).zip(offsets).for_each(|(number, at)| Step(number, KafkaOffset(*at)).add_to(&mut steps));
        steps
    }

    #[test]
    fn offsets_without_holes_need_no_more_notes() {
        let mut map = OffsetMap::default();
        assert!(!map.agrees(&steps(0, &[7, 8]), 1));
        map.change(&steps(0, &[7, 8]));
        assert!(map.agrees(&steps(100, &[107, 108]), 101));
        assert!(!map.agrees(&steps(100, &[107, 109]), 101));
    }

    #[test]
    fn what_was_never_stored_is_noted_anew_and_that_can_be_taken_back() {
        let mut map = OffsetMap::default();
        map.change(&steps(0, &[0, 1, 5, 9]));
        // Offset 5 has since been compacted away.
        assert!(!map.agrees(&steps(2, &[9, 10]), 3));
        map.change(&steps(2, &[9, 10]));
        assert_eq!(map.steps, steps(0, &[0, 1, 9, 10]));
        map.undo();
        assert_eq!(map.steps, steps(0, &[0, 1, 5, 9]));
    }

    proptest! {
        #[test]
        fn a_position_is_before_the_same_event(
            offsets in prop::collection::btree_set(0_u64..80, 2..50),
            at_once in 1_usize..9,
        ) {
            let offsets: Vec<u64> = offsets.into_iter().collect();
            let mut map = OffsetMap::default();
            for first in (0..offsets.len() - 1).step_by(at_once) {
                let last = (first + at_once).min(offsets.len() - 1);
                let steps = steps(first as u64, &offsets[first..=last]);
                if !map.agrees(&steps, last as u64) {
                    map.change(&steps);
                }
            }
            for (number, offset) in (0..).zip(&offsets) {
                prop_assert_eq!(map.offset_of(number), Some(KafkaOffset(*offset)));
            }
            for position in 0..=offsets[offsets.len() - 1] {
                let before = offsets.iter().filter(|offset| **offset < position).count();
                prop_assert_eq!(map.number_at(KafkaOffset(position)), before as u64);
            }
        }
    }
}
