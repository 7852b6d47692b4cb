//! Records and checks the replies to publishes with idempotency keys.

use std::collections::BTreeMap;
use std::time::Duration;

use meridian_sdk::types::{Cursor, Timestamp};
use tokio::time::Instant;

use crate::violation::{Invariant, Violation};
use crate::workloads::events::history::Reading;
use crate::workloads::writer::{Position, SentEvent};

/// A key must be forgotten this long after its window has ended.
pub const EXPIRY_MARGIN: Duration = Duration::from_secs(2);

/// The scope in which an idempotency key is unique.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    Cluster,
    /// The region that receives the publish.
    Region,
    /// A move was forced without `--survive region`, so each home may have stored the key.
    EachHome,
    /// The stream changes its kind. Each region may have stored the key, but forgets no key that it has acknowledged.
    Converted,
}

/// One content of an idempotency key.
#[derive(Clone, Copy, Debug)]
pub struct KeyedEvent {
    /// An index in [`History::numbers_by_key`].
    pub key: usize,
    pub number: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    Stored(Position),
    Duplicate(Position),
    /// The key was used with other content.
    Refused,
}

pub struct Reply {
    pub event: KeyedEvent,
    pub region: &'static str,
    pub requested_at: Instant,
    pub received_at: Instant,
    pub outcome: Outcome,
}

#[derive(Default)]
pub struct History {
    /// The numbers of the one or two events that use each idempotency key.
    pub numbers_by_key: Vec<Vec<usize>>,
    /// For each key, a time before its first use, on the clocks of replies and of events.
    pub created_at: Vec<(Instant, Timestamp)>,
    /// In the order of their arrival.
    pub replies: Vec<Reply>,
    /// The stream's idempotency window, unless it outlasts the run.
    pub window: Option<Duration>,
    /// From this time, a converted stream has a home, which must know the keys of all regions.
    pub has_home_since: Option<Instant>,
}

impl History {
    pub fn acknowledgements(&self) -> impl Iterator<Item = (&Reply, Position)> {
        self.replies.iter().filter_map(|reply| match reply.outcome {
            Outcome::Stored(position) | Outcome::Duplicate(position) => Some((reply, position)),
            Outcome::Refused => None,
        })
    }

    pub fn check<'a>(&self, scope: Scope, readings: impl Iterator<Item = &'a Reading>) -> Vec<Violation> {
        let copy = self.find_second_copy(scope, readings);
        let reply = self.replies.iter().find_map(|reply| self.find_fault_of(reply, scope));
        let findings =
            [(Invariant::IdempotencyKeysAreUnique, copy), (Invariant::RepeatsAreRecognised, reply)];
        findings.into_iter().filter_map(|(invariant, detail)| Some(invariant.violated(detail?))).collect()
    }

    fn is_in_first_window(&self, reply: &Reply) -> bool {
        self.window.is_none_or(|window| reply.received_at < self.created_at[reply.event.key].0 + window)
    }

    /// Within its scope and first window, a key has one content and one position, for all publishers and readers.
    fn find_second_copy<'a>(
        &self,
        scope: Scope,
        readings: impl Iterator<Item = &'a Reading>,
    ) -> Option<String> {
        let mut copies: Vec<(KeyedEvent, Position, String)> = self
            .acknowledgements()
            .filter(|(reply, _)| self.is_in_first_window(reply))
            .map(|(reply, position)| (reply.event, position, format!("a publisher in {}", reply.region)))
            .collect();
        for reading in readings {
            copies.extend(reading.events.iter().filter_map(|event| {
                let key = self.numbers_by_key.iter().position(|numbers| numbers.contains(&event.number))?;
                let age =
                    || Duration::from_millis(event.hlc.time().0.saturating_sub(self.created_at[key].1.0));
                let copy = (KeyedEvent { key, number: event.number }, event.position, reading.name.clone());
                self.window.is_none_or(|window| age() < window).then_some(copy)
            }));
        }
        let mut first_copies = BTreeMap::new();
        copies.iter().find_map(|(KeyedEvent { key, number }, position, client)| {
            let region = (scope != Scope::Cluster).then_some(position.lane.origin.region);
            let (first_number, first_position, first_client) =
                *first_copies.entry((key, region)).or_insert((number, position, client));
            ((first_number, first_position) != (number, position)).then(|| {
                format!(
                    "idempotency key {key} is event {first_number} at {first_position} for {first_client}, but \
                     event {number} at {position} for {client}"
                )
            })
        })
    }

    /// Describes a wrong `duplicate` flag, a wrong refusal, or a key that was forgotten too early or too late.
    fn find_fault_of(&self, reply: &Reply, scope: Scope) -> Option<String> {
        let KeyedEvent { key, number } = reply.event;
        let mut others = self
            .acknowledgements()
            .filter(|(other, _)| other.event.key == key && !std::ptr::eq(*other, reply));
        let precedes = |other: &Reply| other.received_at < reply.requested_at;
        let shares_scope = |other: &Reply| {
            scope == Scope::Cluster || (scope == Scope::Region && other.region == reply.region)
        };
        let is_forgotten_in_conversion = |other: &Reply| {
            let has_home = self.has_home_since.is_some_and(|since| since <= reply.requested_at);
            scope == Scope::Converted && precedes(other) && (has_home || other.region == reply.region)
        };
        // Each copy of an event starts a new window for its key.
        let is_stored_in_same_window = |other: &Reply| {
            let time = reply.received_at.max(other.received_at) - reply.requested_at.min(other.requested_at);
            matches!(other.outcome, Outcome::Stored(_))
                && other.event.number == number
                && shares_scope(other)
                && self.window.is_some_and(|window| time < window)
        };
        let has_expired = |other: &Reply| {
            self.window.is_some_and(|window| other.received_at + window + EXPIRY_MARGIN <= reply.requested_at)
        };
        let is_wrong = match reply.outcome {
            Outcome::Stored(position) => others.any(|(other, at)| {
                (at == position && (precedes(other) || other.outcome == reply.outcome))
                    || is_forgotten_in_conversion(other)
                    || is_stored_in_same_window(other)
            }),
            Outcome::Duplicate(position) => others.any(|(other, at)| at == position && has_expired(other)),
            Outcome::Refused => {
                self.numbers_by_key[key].len() == 1
                    || (self.is_in_first_window(reply)
                        && others.any(|(other, _)| {
                            other.event.number == number && precedes(other) && shares_scope(other)
                        }))
            }
        };
        is_wrong.then(|| {
            format!(
                "{} answered a repeat of key {key} (event {number}) with {:?}",
                reply.region, reply.outcome
            )
        })
    }

    /// `reading` has reached the end of the stream. The events before `trimmed` may have been deleted.
    pub fn find_lost_event(
        &self,
        reading: &Reading,
        sent: &[SentEvent],
        trimmed: &Cursor,
        is_compacted: bool,
    ) -> Option<Violation> {
        let (reply, position) = self.acknowledgements().find(|&(reply, position)| {
            let number = reply.event.number;
            let is_present = reading.events.iter().any(|event| {
                (event.number == number && (event.position == position || reading.may_have_hidden_retries))
                    || (is_compacted && sent[event.number].key == sent[number].key)
            });
            !is_present && !position.is_before(trimmed)
        })?;
        Some(Invariant::AcknowledgedEventsSurvive.violated(format!(
            "{} lacks {:?}, which {} acknowledged at {position}",
            reading.name, reply.event, reply.region
        )))
    }
}

#[cfg(test)]
mod tests {
    use meridian_sdk::types::{Origin, RegionId};

    use super::Outcome::{Duplicate, Refused, Stored};
    use super::*;
    use crate::violation::Invariant::{IdempotencyKeysAreUnique, RepeatsAreRecognised};
    use crate::workloads::events::history::tests::reading;

    /// Key 0 has the events 0 and 1, and key 1 has event 2. The first reply stores event 0 at offset 0. The second answers
    /// a later request.
    fn history(number: usize, region: &'static str, outcome: Outcome) -> History {
        let start = Instant::now();
        let replies = [(0_u64, 0_usize, "us", Stored(Position::at(0))), (2, number, region, outcome)].map(
            |(second, number, region, outcome)| Reply {
                event: KeyedEvent { key: number / 2, number },
                region,
                requested_at: start + Duration::from_secs(second),
                received_at: start + Duration::from_secs(second + 1),
                outcome,
            },
        );
        History {
            numbers_by_key: vec![vec![0, 1], vec![2]],
            created_at: vec![(start, Timestamp(0)); 2],
            replies: replies.into(),
            ..History::default()
        }
    }

    fn violated(history: &History, scope: Scope, numbers: &[usize]) -> Vec<Invariant> {
        history.check(scope, [&reading(numbers)].into_iter()).iter().map(|found| found.invariant).collect()
    }

    #[test]
    fn reports_each_wrong_reply() {
        let (first, mut elsewhere) = (Position::at(0), Position::at(0));
        elsewhere.lane.origin = Origin::first(RegionId(2));
        for (number, region, outcome, scope, expected) in [
            (0, "eu", Duplicate(first), Scope::Cluster, None),
            (1, "eu", Refused, Scope::Cluster, None),
            (1, "eu", Stored(elsewhere), Scope::Region, None),
            (0, "us", Stored(elsewhere), Scope::EachHome, None),
            (0, "eu", Refused, Scope::Region, None),
            (0, "eu", Stored(elsewhere), Scope::Converted, None),
            (0, "us", Stored(elsewhere), Scope::Converted, Some(RepeatsAreRecognised)),
            (0, "eu", Stored(elsewhere), Scope::Cluster, Some(IdempotencyKeysAreUnique)),
            (0, "us", Duplicate(Position::at(1)), Scope::EachHome, Some(IdempotencyKeysAreUnique)),
            (1, "us", Duplicate(first), Scope::Region, Some(IdempotencyKeysAreUnique)),
            (0, "us", Stored(first), Scope::Region, Some(RepeatsAreRecognised)),
            (0, "us", Refused, Scope::Region, Some(RepeatsAreRecognised)),
            (2, "us", Refused, Scope::EachHome, Some(RepeatsAreRecognised)),
        ] {
            let found = violated(&history(number, region, outcome), scope, &[0]);
            assert_eq!(found, Vec::from_iter(expected), "event {number}: {outcome:?} with {scope:?}");
        }
    }

    #[test]
    fn a_key_is_remembered_for_its_window_and_no_longer() {
        let (first, second) = (Duplicate(Position::at(0)), Stored(Position::at(1)));
        // The two replies are delayed by these seconds. The key's first window ends in second 10.
        for (delays, outcome, is_legal) in [
            ([0_u64, 6], first, true),
            ([0, 6], second, false),
            ([0, 6], Refused, false),
            ([0, 7], second, true),
            ([0, 7], Refused, true),
            ([0, 10], first, true),
            ([0, 11], first, false),
            ([20, 26], second, false),
            ([20, 27], second, true),
        ] {
            let mut history = History { window: Some(Duration::from_secs(10)), ..history(0, "us", outcome) };
            for (reply, delay) in history.replies.iter_mut().zip(delays.map(Duration::from_secs)) {
                reply.requested_at += delay;
                reply.received_at += delay;
            }
            assert_eq!(
                violated(&history, Scope::Cluster, &[]).is_empty(),
                is_legal,
                "{outcome:?} after {delays:?}"
            );
        }
    }

    #[test]
    fn the_home_of_a_converted_stream_knows_the_keys_of_all_regions() {
        let mut elsewhere = Position::at(0);
        elsewhere.lane.origin = Origin::first(RegionId(2));
        let mut history = history(0, "eu", Stored(elsewhere));
        history.has_home_since = Some(history.replies[1].requested_at);
        assert_eq!(violated(&history, Scope::Converted, &[0]), [RepeatsAreRecognised]);
    }

    #[test]
    fn reports_a_copy_that_only_a_reader_has_seen() {
        let history = history(1, "us", Refused);
        assert!(violated(&history, Scope::Cluster, &[0, 2, 3]).is_empty());
        for numbers in [[0_usize, 0], [0, 1]] {
            assert_eq!(violated(&history, Scope::Cluster, &numbers), [IdempotencyKeysAreUnique]);
        }
    }

    #[test]
    fn only_a_deletion_excuses_a_missing_event() {
        let (history, sent) = (history(1, "us", Refused), [0, 1, 2].map(SentEvent::acknowledged));
        let cases: [(&[usize], &[usize], bool, bool); 5] = [
            (&[0], &[], false, true),
            (&[], &[0], false, true),
            (&[2], &[], true, true),
            (&[2], &[], false, false),
            (&[], &[], true, false),
        ];
        for (numbers, trimmed, is_compacted, is_legal) in cases {
            let trimmed = reading(trimmed).cursor.unwrap();
            let found = history.find_lost_event(&reading(numbers), &sent, &trimmed, is_compacted);
            assert_eq!(found.is_none(), is_legal, "{numbers:?}: {found:?}");
        }
    }
}
