//! Records and checks the deliveries and completions of a group or queue.

use std::collections::{BTreeMap, BTreeSet};

use tokio::time::Instant;

use crate::violation::{Invariant, Violation};
use crate::workloads::content::Verdict;
use crate::workloads::filter_failures::FilterFailures;
use crate::workloads::writer::{Position, SentEvent, acknowledged_events};

pub struct Delivery {
    pub number: usize,
    pub position: Position,
    pub region: &'static str,
    /// When the member began to join, or the worker sent its request.
    pub requested_at: Instant,
    /// Whether an earlier inexact takeover excuses the delivery of a finished event.
    pub may_repeat: bool,
}

#[derive(Default)]
pub struct History {
    pub deliveries: Vec<Delivery>,
    /// When and in which region the server first confirmed that an event is committed or acknowledged.
    pub confirmations: BTreeMap<Position, (Instant, &'static str)>,
    /// The numbers of the events that the server need not deliver again.
    pub handled: BTreeSet<usize>,
    /// Whether instances have run since the faults ended. Until then, unhandled events prove nothing.
    pub has_started_draining: bool,
    /// The events that a group's members were told of instead of receiving them.
    pub filter_failures: FilterFailures,
    /// Whether two homes may have stored one batch, of which the group receives only one copy.
    pub may_have_hidden_retries: bool,
}

impl History {
    pub fn has_confirmation_since(&self, time: Instant) -> bool {
        self.confirmations.values().any(|&(confirmed_at, _)| confirmed_at > time)
    }

    /// Omits the events that do not match the filter, or that are due after the run.
    pub fn unhandled_events(&self, sent: &[SentEvent]) -> Vec<(usize, Position)> {
        let is_reported = |position: Position| {
            self.filter_failures.contains(position)
                || (self.may_have_hidden_retries && self.filter_failures.may_contain_retry_of(position, sent))
        };
        let is_expected = |event: &SentEvent, position: Position| match event.content.verdict() {
            Verdict::Match => !event.is_distant,
            Verdict::NoMatch => false,
            Verdict::Failure => !is_reported(position),
        };
        acknowledged_events(sent)
            .filter(|&(number, position)| {
                !self.handled.contains(&number) && is_expected(&sent[number], position)
            })
            .collect()
    }

    /// Returns the unhandled events that precede a handled event of their lane. The others show only a lack of progress.
    pub fn skipped_events(&self, sent: &[SentEvent]) -> Vec<(usize, Position)> {
        let mut events = self.unhandled_events(sent);
        events.retain(|&(_, position)| {
            self.has_started_draining
                && self.deliveries.iter().any(|other| {
                    other.position.lane == position.lane
                        && other.position >= position
                        && self.handled.contains(&other.number)
                })
        });
        events
    }

    /// Checks that a group first delivers a key's events in the order of their lane. Between lanes, the manual allows
    /// faults to change the order.
    pub fn check_key_order(&self, sent: &[SentEvent]) -> Option<Violation> {
        let (mut positions, mut last_offsets) = (BTreeSet::new(), BTreeMap::new());
        let mut first_deliveries =
            self.deliveries.iter().filter(|delivery| positions.insert(delivery.position));
        first_deliveries.find_map(|&Delivery { number, position, .. }| {
            let key = &sent[number].key;
            let later = last_offsets
                .insert((key, position.lane), position.offset)
                .filter(|last| *last > position.offset)?;
            let detail =
                format!("event {number} of key {key} at {position} was delivered after offset {later}");
            Some(Invariant::KeysStayInOrder.violated(detail))
        })
    }

    pub fn check(&self, sent: &[SentEvent]) -> Vec<Violation> {
        let skipped = self.skipped_events(sent).first().map(|&(number, position)| {
            let count = self.deliveries.iter().filter(|delivery| delivery.number == number).count();
            let SentEvent { content, deliver_at, .. } = &sent[number];
            let detail = format!(
                "event {number} at {position} ({content:?}, due at {deliver_at:?}) was skipped after {count} deliveries"
            );
            Invariant::LossesAreReported.violated(detail)
        });
        let repeated = self.deliveries.iter().find_map(|delivery| {
            let &Delivery { number, position, region, requested_at, .. } = delivery;
            let &(confirmed_at, confirmed_in) = self.confirmations.get(&position)?;
            (requested_at > confirmed_at && !delivery.may_repeat).then(|| {
                Invariant::FinishedWorkStaysFinished.violated(format!(
                    "event {number} at {position} was finished in {confirmed_in}, and {region} delivered it to a \
                     request made {:.1?} later",
                    requested_at - confirmed_at
                ))
            })
        });
        skipped
            .into_iter()
            .chain(repeated)
            .chain(self.filter_failures.find_false_report("the group", sent))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::workloads::content::Content;

    #[test]
    fn waits_for_due_matches_and_unreported_failures() {
        for (content, is_distant, reported, is_expected) in [
            (Content::LargeRefund, false, &[0_u64][..], true),
            (Content::LargeRefund, true, &[], false),
            (Content::Sale, false, &[], false),
            (Content::NotJson, false, &[1], true),
            (Content::NotJson, false, &[0], false),
        ] {
            let history = History { filter_failures: FilterFailures::at(reported), ..History::default() };
            let sent = [SentEvent { content, is_distant, ..SentEvent::acknowledged(0) }];
            assert_eq!(!history.unhandled_events(&sent).is_empty(), is_expected, "{content:?}");
        }
    }

    #[test]
    fn only_redeliveries_may_be_out_of_key_order() {
        let sent = [0, 1].map(SentEvent::acknowledged);
        for (numbers, is_legal) in [([0_usize, 1, 0], true), ([1, 0, 1], false)] {
            let deliveries = numbers.map(|number| Delivery {
                number,
                position: Position::at(number as u64),
                region: "us",
                requested_at: Instant::now(),
                may_repeat: false,
            });
            let history = History { deliveries: deliveries.into(), ..History::default() };
            assert_eq!(history.check_key_order(&sent).is_none(), is_legal, "{numbers:?}");
        }
    }

    #[test]
    fn reports_skipped_and_repeated_work() {
        let (start, sent) = (Instant::now(), [0, 1].map(SentEvent::acknowledged));
        let at = |second| start + Duration::from_secs(second);
        // Each delivery is an event number and the second of its request. Event 0 is confirmed in second 5.
        for (deliveries, may_repeat, expected) in [
            ([(0_usize, 0), (1, 9)], false, None),
            ([(0, 0), (0, 4)], false, None),
            ([(0, 0), (0, 6)], true, None),
            ([(0, 0), (0, 6)], false, Some(Invariant::FinishedWorkStaysFinished)),
            ([(1, 0), (1, 6)], true, Some(Invariant::LossesAreReported)),
        ] {
            let mut history = History { has_started_draining: true, ..History::default() };
            history.confirmations.insert(Position::at(0), (at(5), "us"));
            for (number, second) in deliveries {
                let (position, requested_at) = (Position::at(number as u64), at(second));
                history.deliveries.push(Delivery {
                    number,
                    position,
                    region: "eu",
                    requested_at,
                    may_repeat,
                });
                history.handled.insert(number);
            }
            let found: Vec<_> = history.check(&sent).iter().map(|violation| violation.invariant).collect();
            assert_eq!(found, Vec::from_iter(expected), "{deliveries:?}");
        }
    }
}
