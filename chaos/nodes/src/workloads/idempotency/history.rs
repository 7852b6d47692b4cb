//! Records and checks the replies to publishes with idempotency keys.

use std::collections::BTreeMap;

use meridian_sdk::types::Cursor;
use tokio::time::Instant;

use crate::violation::{Invariant, Violation};
use crate::workloads::events::history::Reading;
use crate::workloads::writer::{Position, SentEvent};

/// The scope in which an idempotency key is unique.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    Cluster,
    /// The region that receives the publish.
    Region,
    /// A move was forced without `--survive region`, so each home may have stored the key.
    EachHome,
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
    /// In the order of their arrival.
    pub replies: Vec<Reply>,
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

    /// Within its scope, a key has one content and one position, for all publishers and readers.
    fn find_second_copy<'a>(
        &self,
        scope: Scope,
        readings: impl Iterator<Item = &'a Reading>,
    ) -> Option<String> {
        let mut copies: Vec<(KeyedEvent, Position, String)> = self
            .acknowledgements()
            .map(|(reply, position)| (reply.event, position, format!("a publisher in {}", reply.region)))
            .collect();
        for reading in readings {
            copies.extend(reading.events.iter().filter_map(|event| {
                let key = self.numbers_by_key.iter().position(|numbers| numbers.contains(&event.number))?;
                Some((KeyedEvent { key, number: event.number }, event.position, reading.name.clone()))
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

    /// Describes a wrong `duplicate` flag or a wrong refusal.
    fn find_fault_of(&self, reply: &Reply, scope: Scope) -> Option<String> {
        let KeyedEvent { key, number } = reply.event;
        let mut others = self
            .acknowledgements()
            .filter(|(other, _)| other.event.key == key && !std::ptr::eq(*other, reply));
        let precedes = |other: &Reply| other.received_at < reply.requested_at;
        let shares_scope = |other: &Reply| {
            scope == Scope::Cluster || (scope == Scope::Region && other.region == reply.region)
        };
        let is_wrong = match reply.outcome {
            Outcome::Stored(position) => others
                .any(|(other, at)| at == position && (precedes(other) || other.outcome == reply.outcome)),
            Outcome::Duplicate(_) => false,
            Outcome::Refused => {
                self.numbers_by_key[key].len() == 1
                    || others.any(|(other, _)| {
                        other.event.number == number && precedes(other) && shares_scope(other)
                    })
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
    use std::time::Duration;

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
        History { numbers_by_key: vec![vec![0, 1], vec![2]], replies: replies.into() }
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
