//! Records and checks the events that the readers of a stream received.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use meridian_sdk::types::{Cursor, Hlc, Lane, Offset, Timestamp};

use crate::violation::{Invariant, Violation};
use crate::workloads::content::Verdict;
use crate::workloads::filter_failures::FilterFailures;
use crate::workloads::writer::{Position, SentEvent, acknowledged_events};

#[derive(Clone, Copy)]
pub struct ReadEvent {
    pub number: usize,
    pub position: Position,
    pub stream_offset: Option<Offset>,
    /// The time at which the event's batch was stored.
    pub hlc: Hlc,
    pub timestamp: Timestamp,
    /// Whether the event is marked as appended after a forced move.
    pub is_late: bool,
}

/// A check reports the first kind that occurs, so that a known failure does not hide a duplicate with another cause.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum DuplicateKind {
    WithinOneHome,
    AcrossMove,
    DeletedAcrossMove,
}

/// The events that one reader has received, except for those that it was told to read again.
#[derive(Default)]
pub struct Reading {
    pub name: String,
    /// The stream to read instead of the writer's.
    pub other_stream: Option<String>,
    /// Whether the reader receives events that were published after a restore, or by a merge. They can start a later era.
    pub may_skip_ahead: bool,
    pub is_latest_by_key: bool,
    /// Set if the reader has a filter.
    pub filter_failures: Option<FilterFailures>,
    /// Whether the reader falls behind during the faults.
    pub is_slow: bool,
    /// A reader without an initial cursor starts at the oldest retained event, and needs no gap for older ones.
    pub has_initial_cursor: bool,
    /// The earliest event timestamp that the reader asks for.
    pub start_time: Option<Timestamp>,
    pub events: Vec<ReadEvent>,
    pub gaps: Vec<(Lane, Range<Offset>)>,
    pub cursor: Option<Cursor>,
    pub has_caught_up: bool,
    /// Whether the reader was ever told that it had read past a cut.
    pub has_rewound: bool,
    /// Whether two homes may have stored one batch. Readers then receive only the first copy in the stream's order.
    pub may_have_hidden_retries: bool,
}

impl Reading {
    pub fn new(name: String) -> Self {
        Self { name, ..Self::default() }
    }

    pub fn from_cursor(name: String, cursor: &Cursor) -> Self {
        Self { cursor: Some(cursor.clone()), has_initial_cursor: true, ..Self::new(name) }
    }

    pub fn filtered_if(self, has_filter: bool) -> Self {
        Self { filter_failures: has_filter.then(FilterFailures::default), ..self }
    }

    pub fn numbers(&self) -> BTreeSet<usize> {
        self.events.iter().map(|event| event.number).collect()
    }

    pub fn has_reached(&self, end: &Cursor) -> bool {
        self.cursor.as_ref().is_some_and(|cursor| cursor.has_reached(end))
    }

    /// Forgets the events past a cut. Fails if the events so far were out of order, which no cut excuses.
    pub fn rewind(&mut self, cursor: Cursor) -> Result<(), Violation> {
        let reordered = self.find_reordered_offset();
        self.events.retain(|event| event.position.is_before(&cursor));
        self.cursor = Some(cursor);
        self.has_rewound = true;
        let reordered = reordered.filter(|_| !self.is_latest_by_key);
        reordered.map_or(Ok(()), |detail| Err(Invariant::ReadersAgree.violated(detail)))
    }

    pub fn has_gap_at(&self, position: Position) -> bool {
        self.gaps.iter().any(|(lane, gap)| *lane == position.lane && gap.contains(&position.offset))
    }

    pub fn has_passed(&self, position: Position) -> bool {
        self.cursor.as_ref().is_some_and(|cursor| position.is_before(cursor))
    }

    fn missing_events(
        &self,
        sent: &[SentEvent],
        deletable_before: Option<&Cursor>,
    ) -> Vec<(usize, Position)> {
        let received: BTreeSet<_> = self.events.iter().map(|event| (event.number, event.position)).collect();
        let is_deletable = |at: Position| deletable_before.is_some_and(|cursor| at.is_before(cursor));
        let has_copy_from_other_home = |number: usize, at: Position| {
            self.may_have_hidden_retries
                && self
                    .events
                    .iter()
                    .any(|event| event.number == number && event.position.lane.origin != at.lane.origin)
        };
        acknowledged_events(sent)
            .filter(|&(number, _)| {
                self.filter_failures.is_none() || sent[number].content.verdict() == Verdict::Match
            })
            .filter(|&(number, at)| !received.contains(&(number, at)) && !is_deletable(at))
            .filter(|&(number, at)| !has_copy_from_other_home(number, at))
            .collect()
    }

    fn find_lost_event(&self, sent: &[SentEvent], deletable_before: Option<&Cursor>) -> Option<String> {
        let (number, position) = *self.missing_events(sent, deletable_before).first()?;
        let verb = if self.has_passed(position) { "did not find" } else { "never reached" };
        Some(format!("{} {verb} event {number}, which was acknowledged at {position}", self.name))
    }

    fn find_withdrawn_event(&self, sent: &[SentEvent], deletable_before: Option<&Cursor>) -> Option<String> {
        sent.iter().enumerate().find_map(|(number, event)| {
            let at = event.received_at.filter(|_| event.was_received_during_faults)?;
            let is_missing = !deletable_before.is_some_and(|cursor| at.is_before(cursor))
                && !self.events.iter().any(|event| (event.number, event.position) == (number, at));
            is_missing.then(|| format!("{} lacks event {number}, which a reader received at {at}", self.name))
        })
    }

    fn find_silent_skip(&self, sent: &[SentEvent], deletable_before: Option<&Cursor>) -> Option<String> {
        let mut missing =
            self.missing_events(sent, deletable_before.filter(|_| !self.has_initial_cursor)).into_iter();
        let (number, position) = missing.find(|&(_, at)| self.has_passed(at) && !self.has_gap_at(at))?;
        Some(format!("{} skipped event {number} at {position}, and received no gap", self.name))
    }

    fn find_rejected_event(&self, sent: &[SentEvent]) -> Option<String> {
        let number = self.events.iter().find(|event| sent[event.number].is_rejected)?.number;
        Some(format!("{} received event {number}, which was reported as not stored", self.name))
    }

    fn duplicates(&self, deletable_before: Option<&Cursor>) -> Vec<(DuplicateKind, String)> {
        let is_deletable = |at: Position| deletable_before.is_some_and(|cursor| at.is_before(cursor));
        let mut copies = BTreeMap::new();
        let duplicates = self.events.iter().filter_map(|&ReadEvent { number, position, is_late, .. }| {
            let (first, was_late) =
                copies.insert(number, (position, is_late)).filter(|(at, _)| *at != position)?;
            let (kind, note) = if first.lane.origin == position.lane.origin && !was_late && !is_late {
                (DuplicateKind::WithinOneHome, "")
            } else if is_deletable(first) || is_deletable(position) {
                (DuplicateKind::DeletedAcrossMove, ", across a move, and a copy may be deleted")
            } else {
                (DuplicateKind::AcrossMove, ", across a move")
            };
            Some((kind, format!("{} received event {number} at {first} and at {position}{note}", self.name)))
        });
        duplicates.collect()
    }

    /// Late events and those with an unknown outcome may follow newer ones. Duplicates have their own rule.
    pub fn find_reordered_key(&self, sent: &[SentEvent]) -> Option<String> {
        let (mut numbers, mut last_by_key) = (BTreeSet::new(), BTreeMap::new());
        self.events.iter().find_map(|&ReadEvent { number, is_late, .. }| {
            let SentEvent { key, acknowledged_at, .. } = &sent[number];
            if !numbers.insert(number) || is_late || acknowledged_at.is_none() {
                return None;
            }
            let newer = last_by_key.insert(key, number).filter(|last| *last > number)?;
            Some(format!("{} received event {number} of key {key} after event {newer}", self.name))
        })
    }

    fn find_reordered_offset(&self) -> Option<String> {
        let (mut lanes, mut partitions) = (BTreeMap::new(), BTreeMap::new());
        self.events.iter().find_map(|&ReadEvent { position, stream_offset, .. }| {
            let is_reordered = lanes.insert(position.lane, position.offset) >= Some(position.offset)
                || stream_offset.is_some_and(|at| partitions.insert(position.lane.partition, at) >= Some(at));
            is_reordered.then(|| format!("{} received {position} twice or out of order", self.name))
        })
    }

    fn last_by_key<'a>(&self, sent: &'a [SentEvent]) -> BTreeMap<&'a str, ReadEvent> {
        self.events.iter().map(|event| (sent[event.number].key.as_str(), *event)).collect()
    }

    fn find_stale_key(&self, table: &Self, sent: &[SentEvent]) -> Option<String> {
        let rows = table.last_by_key(sent);
        self.last_by_key(sent).into_iter().find_map(|(key, last)| {
            let found = match rows.get(key) {
                // An unacknowledged event can arrive between the two reads.
                Some(row) if row.number == last.number || !self.has_passed(row.position) => return None,
                Some(row) => format!("event {}", row.number),
                None => "no event".to_owned(),
            };
            let late = if last.is_late { "late " } else { "" };
            Some(format!(
                "{} has {found} for key {key}, which ends with {late}event {}",
                table.name, last.number
            ))
        })
    }
}

pub struct History {
    pub live: Vec<Reading>,
    /// Each region's final read, which reached the end or ran out of time, and its latest-by-key read if that finished.
    pub replays: Vec<(Reading, Option<Reading>)>,
    /// The events before this cursor may have been trimmed, or may have expired.
    pub deletable_before: Option<Cursor>,
}

impl History {
    pub fn check(&self, sent: &[SentEvent]) -> Vec<Violation> {
        let deletable_before = self.deletable_before.as_ref();
        let lost_event =
            self.replays.iter().find_map(|(reading, _)| reading.find_lost_event(sent, deletable_before));
        let withdrawn_event =
            self.replays.iter().find_map(|(reading, _)| reading.find_withdrawn_event(sent, deletable_before));
        let stale_key =
            self.replays.iter().find_map(|(reading, table)| reading.find_stale_key(table.as_ref()?, sent));
        let duplicate = self
            .readings()
            .flat_map(|reading| reading.duplicates(deletable_before))
            .min_by_key(|(kind, _)| *kind);
        let findings = [
            (Invariant::AcknowledgedEventsSurvive, lost_event),
            (Invariant::ReceivedEventsSurvive, withdrawn_event),
            (
                Invariant::EventsAreGenuine,
                self.readings().find_map(|reading| reading.find_rejected_event(sent)),
            ),
            (Invariant::RetriesAreStoredOnce, duplicate.map(|(_, detail)| detail)),
            (
                Invariant::KeysStayInOrder,
                self.readings().find_map(|reading| reading.find_reordered_key(sent)),
            ),
            (Invariant::ReadersAgree, self.find_disagreement()),
            (
                Invariant::LossesAreReported,
                self.readings().find_map(|reading| reading.find_silent_skip(sent, deletable_before)),
            ),
            (Invariant::TablesAreCurrent, stale_key),
        ];
        findings.into_iter().filter_map(|(invariant, detail)| Some(invariant.violated(detail?))).collect()
    }

    pub fn readings(&self) -> impl Iterator<Item = &Reading> {
        self.replays.iter().map(|(reading, _)| reading).chain(&self.live)
    }

    fn find_disagreement(&self) -> Option<String> {
        let mut first_reads = BTreeMap::new();
        for Reading { name, events, .. } in self.readings() {
            for event in events {
                let found = (event.number, event.stream_offset.map(Offset::get));
                let (other, expected) = *first_reads.entry(event.position).or_insert((name, found));
                if found != expected {
                    return Some(format!(
                        "the event and stream offset at {} are {found:?} for {name}, but {expected:?} for {other}",
                        event.position
                    ));
                }
            }
        }
        self.readings().find_map(Reading::find_reordered_offset)
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use crate::violation::Invariant::*;

    /// Returns a reading of these event numbers, at consecutive offsets.
    pub fn reading(numbers: &[usize]) -> Reading {
        let lane = Lane::default();
        let mut cursor = Cursor::start(lane.stream);
        cursor.set(lane.origin, lane.partition, Offset(numbers.len() as u64));
        let events = numbers.iter().zip(0..).map(|(&number, offset)| ReadEvent {
            number,
            position: Position::at(offset),
            stream_offset: None,
            hlc: Hlc(offset),
            timestamp: Timestamp(0),
            is_late: false,
        });
        Reading { events: events.collect(), cursor: Some(cursor), ..Reading::default() }
    }

    /// Returns a reading of consecutive events with these stream offsets.
    pub fn reading_at(stream_offsets: [u64; 3]) -> Reading {
        let mut reading = reading(&[0, 1, 2]);
        for (event, offset) in reading.events.iter_mut().zip(stream_offsets) {
            event.stream_offset = Some(Offset(offset));
        }
        reading
    }

    /// Checks a legal history of two events with one key, after applying `change`.
    fn violated(change: impl FnOnce(&mut History, &mut [SentEvent])) -> Vec<Invariant> {
        let mut sent = [0, 1].map(SentEvent::acknowledged);
        let mut history = History {
            live: vec![reading(&[0, 1])],
            replays: vec![(reading(&[0, 1]), Some(reading(&[1])))],
            deletable_before: None,
        };
        change(&mut history, &mut sent);
        history.check(&sent).iter().map(|violation| violation.invariant).collect()
    }

    fn reorder(history: &mut History, sent: &mut [SentEvent], is_late: bool) {
        sent.reverse();
        *history = History { live: vec![reading(&[1, 0])], replays: Vec::new(), deletable_before: None };
        history.live[0].events[1].is_late = is_late;
    }

    #[test]
    fn accepts_lag_late_events_and_reported_gaps() {
        assert!(violated(|history, _| history.live[0] = reading(&[0])).is_empty());
        assert!(violated(|history, sent| reorder(history, sent, true)).is_empty());
        let with_gap = violated(|history, _| {
            history.live[0].events.remove(0);
            history.live[0].gaps.push((Lane::default(), Offset(0)..Offset(1)));
        });
        assert!(with_gap.is_empty());
    }

    #[test]
    fn a_trim_excuses_only_its_own_events_and_no_missing_gap() {
        for (missing, has_initial_cursor, expected) in [
            (0, false, vec![]),
            (0, true, vec![LossesAreReported]),
            (1, false, vec![AcknowledgedEventsSurvive, LossesAreReported]),
        ] {
            let found = violated(|history, _| {
                history.deletable_before = reading(&[0]).cursor;
                history.replays[0] = (Reading { has_initial_cursor, ..reading(&[0, 1]) }, None);
                history.replays[0].0.events.remove(missing);
            });
            assert_eq!(found, expected);
        }
    }

    #[test]
    fn a_received_event_must_stay_even_without_an_acknowledgement() {
        for (was_received_during_faults, expected) in [(true, vec![ReceivedEventsSurvive]), (false, vec![])] {
            let found = violated(|history, sent| {
                sent[1].received_at = sent[1].acknowledged_at.take();
                sent[1].was_received_during_faults = was_received_during_faults;
                history.replays[0] = (reading(&[0]), None);
            });
            assert_eq!(found, expected);
        }
    }

    #[test]
    fn a_cut_does_not_excuse_a_repeated_stream_offset() {
        for (stream_offsets, is_legal) in [([0, 1, 2], true), ([0, 1, 1], false)] {
            let mut live = reading_at(stream_offsets);
            assert_eq!(live.rewind(reading(&[0, 1]).cursor.unwrap()).is_ok(), is_legal);
            assert_eq!(live.events.len(), 2);
        }
    }

    #[test]
    fn a_deleted_retry_hides_no_other_duplicate() {
        for (numbers, ending) in
            [(&[0, 1, 0][..], "a copy may be deleted"), (&[0, 1, 0, 1][..], "across a move")]
        {
            let mut live = reading(numbers);
            live.events[2..].iter_mut().for_each(|event| event.is_late = true);
            let history =
                History { live: vec![live], replays: Vec::new(), deletable_before: reading(&[0]).cursor };
            let violations = history.check(&[0, 1].map(SentEvent::acknowledged));
            assert!(violations[0].detail.ends_with(ending), "{}", violations[0].detail);
        }
    }

    #[test]
    fn reports_each_broken_rule() {
        for (expected, found) in [
            (AcknowledgedEventsSurvive, violated(|history, _| history.replays[0] = (reading(&[0]), None))),
            (EventsAreGenuine, violated(|_, sent| sent[0].is_rejected = true)),
            (RetriesAreStoredOnce, violated(|history, _| history.live[0] = reading(&[0, 1, 0]))),
            (KeysStayInOrder, violated(|history, sent| reorder(history, sent, false))),
            (ReadersAgree, violated(|history, _| history.live[0].events[0].stream_offset = Some(Offset(7)))),
            (ReadersAgree, violated(|history, _| history.live[0].events.extend_from_within(1..))),
            (LossesAreReported, violated(|history, _| history.live[0].events.truncate(1))),
            (TablesAreCurrent, violated(|history, _| history.replays[0].1 = Some(reading(&[0])))),
        ] {
            assert_eq!(found, [expected]);
        }
    }
}
