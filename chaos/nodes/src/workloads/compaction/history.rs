//! Records the writes to a compacted stream, and checks what readers receive of them.

use std::collections::{BTreeMap, BTreeSet};

use meridian_sdk::types::Cursor;

use crate::kafka::TopicPartition;
use crate::violation::Invariant::*;
use crate::violation::Violation;
use crate::workloads::writer::Position;

/// The name of the transactional producer. Native publishers have their region's name.
pub const PRODUCER: &str = "producer";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Outcome {
    /// The event is part of a transaction whose commit has not been requested.
    Uncommitted,
    #[default]
    Unknown,
    Acknowledged,
}

/// A write's number is its index in [`History::writes`]. Each writer sends in that order.
#[derive(Clone, Debug, Default)]
pub struct Write {
    pub writer: &'static str,
    pub key: String,
    pub is_tombstone: bool,
    pub outcome: Outcome,
    /// From the acknowledgement, or else from the first native reader.
    pub position: Option<Position>,
    /// From the first Kafka reader.
    pub kafka_offset: Option<(TopicPartition, i64)>,
}

#[derive(Default)]
pub struct History {
    pub writes: Vec<Write>,
    /// Whether a forced move may have stored an event twice, or moved it in its partition's order.
    pub may_have_late_events: bool,
    pub may_exclude_commits: bool,
}

impl History {
    pub fn record_position(&mut self, number: usize, position: Position) -> Result<(), Violation> {
        let first = *self.writes[number].position.get_or_insert(position);
        if first == position || (self.may_have_late_events && first.lane != position.lane) {
            return Ok(());
        }
        Err(EventsKeepTheirOffsets.violated(format!("event {number} was at {first}, and is at {position}")))
    }

    pub fn record_kafka_offset(&mut self, number: usize, at: (TopicPartition, i64)) -> Result<(), Violation> {
        let first = self.writes[number].kafka_offset.get_or_insert_with(|| at.clone());
        if *first == at || self.may_have_late_events {
            return Ok(());
        }
        Err(EventsKeepTheirOffsets.violated(format!("event {number} was at {first:?}, and is at {at:?}")))
    }

    fn is_durable(&self, number: usize) -> bool {
        let write = &self.writes[number];
        write.outcome == Outcome::Acknowledged && !(write.writer == PRODUCER && self.may_exclude_commits)
    }

    /// Whether the clients know that `older` comes before `newer`.
    fn precedes(&self, older: usize, newer: usize) -> bool {
        let (first, second) = (&self.writes[older], &self.writes[newer]);
        match (&first.kafka_offset, &second.kafka_offset) {
            (Some(a), Some(b)) if a.0 == b.0 && !self.may_have_late_events => a.1 < b.1,
            _ => first.writer == second.writer && first.outcome == Outcome::Acknowledged && older < newer,
        }
    }

    /// Checks the table that a reader builds from the events `received`. For a reader that has stopped before the end,
    /// this covers the keys whose writes are all before its cursor.
    pub fn check_table(&self, received: &[usize], stopped_at: Option<&Cursor>) -> Result<(), Violation> {
        let table: BTreeMap<&str, usize> =
            received.iter().map(|&number| (self.writes[number].key.as_str(), number)).collect();
        let mut numbers_by_key = BTreeMap::<&str, Vec<usize>>::new();
        for (number, write) in self.writes.iter().enumerate() {
            if write.outcome != Outcome::Uncommitted {
                numbers_by_key.entry(&write.key).or_default().push(number);
            }
        }
        let is_passed = |number: &usize| {
            stopped_at
                .is_none_or(|cursor| self.writes[*number].position.is_some_and(|at| at.is_before(cursor)))
        };
        for (key, numbers) in numbers_by_key.into_iter().filter(|(_, numbers)| numbers.iter().all(is_passed))
        {
            let is_superseded = |older: usize| {
                numbers.iter().any(|&newer| self.is_durable(newer) && self.precedes(older, newer))
            };
            let latest: Vec<usize> =
                numbers.iter().copied().filter(|&number| !is_superseded(number)).collect();
            let may_be_deleted = latest.iter().any(|&number| self.writes[number].is_tombstone);
            let value = table.get(key).filter(|number| !self.writes[**number].is_tombstone);
            let is_correct = match value {
                Some(number) => latest.contains(number),
                None => may_be_deleted || !numbers.iter().any(|&number| self.is_durable(number)),
            };
            if !is_correct {
                let invariant = if may_be_deleted { DeletedKeysStayDeleted } else { LatestValuesSurvive };
                let found =
                    value.map_or("no value".to_owned(), |number| format!("the value of event {number}"));
                return Err(
                    invariant.violated(format!("key {key} has {found}, but ends with one of {latest:?}"))
                );
            }
        }
        Ok(())
    }

    /// Checks that each Kafka partition has a key at most once, and a tombstone only if another has a value of its key.
    pub fn check_compacted(&self, partitions: &[Vec<usize>]) -> Result<(), Violation> {
        let writes = partitions.iter().flatten().map(|&number| &self.writes[number]);
        let keys_with_values: BTreeSet<&String> =
            writes.filter(|write| !write.is_tombstone).map(|write| &write.key).collect();
        for numbers in partitions {
            let mut newer_keys = BTreeSet::new();
            for &number in numbers.iter().rev() {
                let key = &self.writes[number].key;
                if !newer_keys.insert(key) || !keys_with_values.contains(key) {
                    let detail = format!("event {number} of key {key} is still readable");
                    return Err(SupersededEventsAreRemoved.violated(detail));
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::Outcome::*;
    use super::*;

    /// An acknowledged value, and a second write of its key.
    fn history(is_tombstone: bool, outcome: Outcome) -> History {
        let first = Write { outcome: Acknowledged, ..Write::default() };
        History {
            writes: vec![first, Write { is_tombstone, outcome, ..Write::default() }],
            ..History::default()
        }
    }

    #[test]
    fn reports_lost_stale_and_revived_values() {
        for (is_tombstone, outcome, received, expected) in [
            (false, Acknowledged, vec![1], None),
            (false, Acknowledged, vec![0], Some(LatestValuesSurvive)),
            (false, Unknown, vec![0], None),
            (false, Unknown, vec![], Some(LatestValuesSurvive)),
            (true, Uncommitted, vec![], Some(LatestValuesSurvive)),
            (true, Acknowledged, vec![], None),
            (true, Acknowledged, vec![0], Some(DeletedKeysStayDeleted)),
        ] {
            let violation = history(is_tombstone, outcome).check_table(&received, None).err();
            assert_eq!(violation.map(|violation| violation.invariant), expected, "{outcome:?}, {received:?}");
        }
    }

    #[test]
    fn a_tombstone_stays_only_for_a_value_in_another_partition() {
        let history = history(true, Acknowledged);
        assert!(history.check_compacted(&[vec![0], vec![1]]).is_ok());
        assert!(history.check_compacted(&[vec![0, 1]]).is_err());
        assert!(history.check_compacted(&[vec![1]]).is_err());
    }
}
