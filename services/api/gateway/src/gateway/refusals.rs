//! Aggregates and rate-limits denied requests for the audit stream.
//!
//! Similar denials are counted together and writes are limited over time, so a client that retries in a loop fills
//! neither memory nor disk.

use std::collections::BTreeMap;

use meridian_access::AuditEvent;
use meridian_types::Timestamp;

/// Maximum number of audit events written in a burst.
const AT_ONCE: u64 = 100;
/// One more event is allowed per interval, which amounts to at most 10 MB a day.
const ONE_IN_MS: u64 = 6_000;
/// After an event is written, further denials with the same key are only counted for this long.
const COUNT_FOR_MS: u64 = 60_000;
/// Maximum number of distinct keys. Denials beyond that share one catch-all entry.
const KINDS: usize = 500;

/// The fields by which denials are grouped.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Kind {
    principal: Option<String>,
    host: Option<String>,
    call: Option<String>,
    on: Option<String>,
    outcome: Option<String>,
}

impl Kind {
    fn of(event: &AuditEvent) -> Self {
        let host =
            event.from.as_ref().and_then(|from| from.rsplit_once(':')).map(|(host, _)| host.to_owned());
        let AuditEvent { principal, call, on, outcome, .. } = event.clone();
        Self { principal, host, call, on, outcome }
    }
}

/// The latest denial with a given key, and the number of occurrences.
#[derive(Debug)]
struct Seen {
    event: AuditEvent,
    /// Denials since the last written event.
    count: u64,
    /// When the last event for this key was written.
    written: Option<Timestamp>,
}

impl Seen {
    fn is_due(&self, now: Timestamp) -> bool {
        self.count > 0 && self.rests(now)
    }

    /// Whether no event for this key was written within the aggregation window.
    fn rests(&self, now: Timestamp) -> bool {
        // The clock may have been set back.
        self.written.is_none_or(|written| now < written || now.0 >= written.0.saturating_add(COUNT_FOR_MS))
    }
}

/// Denials that are waiting to be written to the audit stream.
#[derive(Debug, Default)]
pub(crate) struct Refusals {
    kinds: BTreeMap<Kind, Seen>,
    /// Tokens of the burst allowance that are used up, as of `refilled_at`.
    spent: u64,
    since: Timestamp,
}

impl Refusals {
    /// Records an event, which may stand for several denials.
    pub fn note(&mut self, mut event: AuditEvent) {
        let mut kind = Kind::of(&event);
        if self.kinds.len() >= KINDS && !self.kinds.contains_key(&kind) {
            kind = Kind::default();
            let AuditEvent { id, stage, time_ms, node, region, count, .. } = event;
            event = AuditEvent { id, stage, time_ms, node, region, count, ..AuditEvent::default() };
        }
        let (count, written) = self.kinds.get(&kind).map_or((0, None), |seen| (seen.count, seen.written));
        let count = count + event.count;
        self.kinds.insert(kind, Seen { event, count, written });
    }

    /// Takes the events that are due. The caller must record them again if the write fails.
    pub fn take(&mut self, now: Timestamp) -> Vec<AuditEvent> {
        self.since = self.since.min(now);
        let passed = (now.0 - self.since.0) / ONE_IN_MS;
        self.spent = self.spent.saturating_sub(passed);
        self.since = if self.spent == 0 { now } else { Timestamp(self.since.0 + passed * ONE_IN_MS) };
        let mut due: Vec<&mut Seen> = self.kinds.values_mut().filter(|seen| seen.is_due(now)).collect();
        // New keys come first, then those that have waited longest.
        due.sort_by_key(|seen| seen.written);
        let room = usize::try_from(AT_ONCE - self.spent).unwrap_or(0);
        let events = due.into_iter().take(room).map(|seen| {
            seen.written = Some(now);
            AuditEvent { count: std::mem::take(&mut seen.count), ..seen.event.clone() }
        });
        let events: Vec<AuditEvent> = events.collect();
        self.spent += events.len() as u64;
        self.kinds.retain(|_, seen| seen.count > 0 || !seen.rests(now));
        events
    }

    /// Like [`Self::take_due`], but ignores the aggregation window. Used at shutdown.
    pub fn take_last(&mut self, now: Timestamp) -> Vec<AuditEvent> {
        self.take(Timestamp(now.0.saturating_add(COUNT_FOR_MS)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(who: usize, port: u16) -> AuditEvent {
        let (principal, from) = (Some(format!("service:{who}")), Some(format!("10.0.0.1:{port}")));
        AuditEvent { principal, from, ..AuditEvent::default() }
    }

    fn counts(events: &[AuditEvent]) -> Vec<u64> {
        events.iter().map(|event| event.count).collect()
    }

    #[test]
    fn the_first_is_written_and_the_next_are_counted() {
        let mut refusals = Refusals::default();
        let mut now = Timestamp(1_000_000_000);
        assert_eq!(refusals.take(now), []);
        refusals.note(refusal(1, 1));
        assert_eq!(refusals.take(now), [refusal(1, 1)]);
        for port in 0..1000 {
            refusals.note(refusal(1, port));
        }
        refusals.note(refusal(2, 1));
        assert_eq!(refusals.take(now), [refusal(2, 1)], "another one is news");
        now.0 += COUNT_FOR_MS;
        assert_eq!(refusals.take(now), [AuditEvent { count: 1000, ..refusal(1, 999) }]);
        refusals.note(refusal(1, 1));
        assert_eq!((refusals.take(now), refusals.take_last(now)), (vec![], vec![refusal(1, 1)]));
        now.0 += 2 * COUNT_FOR_MS;
        assert_eq!(refusals.take(now), []);
        assert!(refusals.kinds.is_empty(), "nothing is left of it");
    }

    #[test]
    fn however_much_is_refused_little_is_written_and_all_is_counted() {
        let mut refusals = Refusals::default();
        let begun = Timestamp(1_000_000_000);
        let (mut noted, mut written, mut counted) = (0, 0, 0);
        let hours = 2;
        for second in 0..hours * 3600 {
            // Every denial has a different key.
            for who in 0..50 {
                refusals.note(refusal(second * 50 + who, 1));
                noted += 1;
            }
            assert!(refusals.kinds.len() <= KINDS + 1);
            let events = refusals.take(Timestamp(begun.0 + second as u64 * 1000));
            written += events.len() as u64;
            counted += counts(&events).iter().sum::<u64>();
        }
        let allowed = AT_ONCE + hours as u64 * 3_600_000 / ONE_IN_MS;
        assert!((allowed / 2..=allowed).contains(&written), "{written} of {allowed}");
        // The remaining denials are still pending.
        let waiting: u64 = refusals.kinds.values().map(|seen| seen.count).sum();
        assert_eq!(counted + waiting, noted);
    }

    #[test]
    fn what_could_not_be_written_is_counted_again() {
        let mut refusals = Refusals::default();
        let now = Timestamp(1_000_000_000);
        refusals.note(refusal(1, 1));
        let events = refusals.take(now);
        refusals.note(refusal(1, 2));
        events.into_iter().for_each(|event| refusals.note(event));
        assert_eq!(counts(&refusals.take(Timestamp(now.0 + COUNT_FOR_MS))), [2]);
    }

    #[test]
    fn a_clock_that_is_set_back_stops_nothing_for_good() {
        let mut refusals = Refusals::default();
        let note = |refusals: &mut Refusals| (0..200).for_each(|who| refusals.note(refusal(who, 1)));
        note(&mut refusals);
        assert_eq!(refusals.take(Timestamp(1_000_000_000)).len(), 100);
        note(&mut refusals);
        assert_eq!(refusals.take(Timestamp(5)).len(), 0);
        assert_eq!(refusals.take(Timestamp(5 + ONE_IN_MS)).len(), 1);
    }
}
