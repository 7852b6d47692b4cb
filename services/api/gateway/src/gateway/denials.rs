//! Aggregates and rate-limits denied requests for the audit stream.
//!
//! Similar denials are counted together and writes are limited over time, so a client that retries in a loop fills
//! neither memory nor disk.

use std::collections::BTreeMap;

use meridian_access::AuditEvent;
use meridian_types::Timestamp;

/// Maximum number of audit events written in a burst.
const MAX_DENIAL_AUDIT_BURST: u64 = 100;
/// The interval after which the rate limiter allows one more audit event for a denial. This rate limits those events to
/// 10 MB a day.
const DENIAL_AUDIT_REFILL_INTERVAL_MS: u64 = 6_000;
/// After an audit event is written, further denials with the same `DenialKey` are only counted for this long.
const DENIAL_AGGREGATION_WINDOW_MS: u64 = 60_000;
/// Maximum number of distinct `DenialKey`s tracked. Denials beyond that share one catch-all entry.
const MAX_DISTINCT_DENIALS: usize = 500;

/// The fields by which denials are grouped.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct DenialKey {
    principal: Option<String>,
    client_host: Option<String>,
    rpc_method: Option<String>,
    resource: Option<String>,
    outcome_code: Option<String>,
}

impl DenialKey {
    fn from_event(event: &AuditEvent) -> Self {
        let client_host = event
            .remote_address
            .as_ref()
            .and_then(|from| from.rsplit_once(':'))
            .map(|(client_host, _)| client_host.to_owned());
        let AuditEvent { principal, call_name: call, target: resource, outcome, .. } = event.clone();
        Self { principal, client_host, rpc_method: call, resource, outcome_code: outcome }
    }
}

/// Aggregates repetitions of the same access denial: holds the latest audit event and a count.
#[derive(Debug)]
struct DenialEntry {
    event: AuditEvent,
    /// Number of denials since the last audit event was written for this entry.
    unaudited_denial_count: u64,
    /// When the last audit event for this entry was written.
    last_audited_at: Option<Timestamp>,
}

impl DenialEntry {
    fn is_audit_write_due(&self, now: Timestamp) -> bool {
        self.unaudited_denial_count > 0 && self.has_aggregation_period_ended(now)
    }

    /// Whether a full aggregation window has passed since this entry's last audit event.
    fn has_aggregation_period_ended(&self, now: Timestamp) -> bool {
        // The aggregation period also ends if the last write appears to be in the future, which means that the clock
        // was set back.
        self.last_audited_at.is_none_or(|last_write_time| {
            now < last_write_time || now.0 >= last_write_time.0.saturating_add(DENIAL_AGGREGATION_WINDOW_MS)
        })
    }
}

/// Denials that are waiting to be written to the audit stream.
#[derive(Debug, Default)]
pub(crate) struct DenialAggregator {
    entries: BTreeMap<DenialKey, DenialEntry>,
    /// Tokens used from the token bucket that limits bursts of audit records, as of `tokens_refilled_at`.
    spent_rate_limit_tokens: u64,
    tokens_refilled_at: Timestamp,
}

impl DenialAggregator {
    /// Queues an audit event, which may stand for several denials.
    pub fn record(&mut self, mut event: AuditEvent) {
        let mut key = DenialKey::from_event(&event);
        if self.entries.len() >= MAX_DISTINCT_DENIALS && !self.entries.contains_key(&key) {
            key = DenialKey::default();
            let AuditEvent {
                id, stage, time_ms, node, region, occurrence_count: unaudited_denial_count, ..
            } = event;
            event = AuditEvent {
                id,
                stage,
                time_ms,
                node,
                region,
                occurrence_count: unaudited_denial_count,
                ..AuditEvent::default()
            };
        }
        let (unaudited_denial_count, last_audited_at) = self
            .entries
            .get(&key)
            .map_or((0, None), |entry| (entry.unaudited_denial_count, entry.last_audited_at));
        let unaudited_denial_count = unaudited_denial_count + event.occurrence_count;
        self.entries.insert(key, DenialEntry { event, unaudited_denial_count, last_audited_at });
    }

    /// Takes the audit events that are due to be written. The caller must record them again if the write fails.
    pub fn take_due(&mut self, now: Timestamp) -> Vec<AuditEvent> {
        self.tokens_refilled_at = self.tokens_refilled_at.min(now);
        let refilled_tokens = (now.0 - self.tokens_refilled_at.0) / DENIAL_AUDIT_REFILL_INTERVAL_MS;
        self.spent_rate_limit_tokens = self.spent_rate_limit_tokens.saturating_sub(refilled_tokens);
        self.tokens_refilled_at = if self.spent_rate_limit_tokens == 0 {
            now
        } else {
            Timestamp(self.tokens_refilled_at.0 + refilled_tokens * DENIAL_AUDIT_REFILL_INTERVAL_MS)
        };
        let mut due_entries: Vec<&mut DenialEntry> =
            self.entries.values_mut().filter(|entry| entry.is_audit_write_due(now)).collect();
        // Sort by the time of the last audit write, oldest first. Entries that were never written sort before all
        // others.
        due_entries.sort_by_key(|entry| entry.last_audited_at);
        let available_tokens =
            usize::try_from(MAX_DENIAL_AUDIT_BURST - self.spent_rate_limit_tokens).unwrap_or(0);
        let events = due_entries.into_iter().take(available_tokens).map(|entry| {
            entry.last_audited_at = Some(now);
            AuditEvent {
                occurrence_count: std::mem::take(&mut entry.unaudited_denial_count),
                ..entry.event.clone()
            }
        });
        let events: Vec<AuditEvent> = events.collect();
        self.spent_rate_limit_tokens += events.len() as u64;
        self.entries
            .retain(|_, entry| entry.unaudited_denial_count > 0 || !entry.has_aggregation_period_ended(now));
        events
    }

    /// Like [`Self::take_due`], but ignores the aggregation window. Used at shutdown.
    pub fn take_all_at_shutdown(&mut self, now: Timestamp) -> Vec<AuditEvent> {
        self.take_due(Timestamp(now.0.saturating_add(DENIAL_AGGREGATION_WINDOW_MS)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn denial(principal_id: usize, port: u16) -> AuditEvent {
        let (principal, remote_address) =
            (Some(format!("service:{principal_id}")), Some(format!("10.0.0.1:{port}")));
        AuditEvent { principal, remote_address, ..AuditEvent::default() }
    }

    fn denial_counts(events: &[AuditEvent]) -> Vec<u64> {
        events.iter().map(|event| event.occurrence_count).collect()
    }

    #[test]
    fn writes_first_denial_and_aggregates_repeats() {
        let mut denials = DenialAggregator::default();
        let mut now = Timestamp(1_000_000_000);
        assert_eq!(denials.take_due(now), []);
        denials.record(denial(1, 1));
        assert_eq!(denials.take_due(now), [denial(1, 1)]);
        for port in 0..1000 {
            denials.record(denial(1, port));
        }
        denials.record(denial(2, 1));
        assert_eq!(denials.take_due(now), [denial(2, 1)], "another one is news");
        now.0 += DENIAL_AGGREGATION_WINDOW_MS;
        assert_eq!(denials.take_due(now), [AuditEvent { occurrence_count: 1000, ..denial(1, 999) }]);
        denials.record(denial(1, 1));
        assert_eq!((denials.take_due(now), denials.take_all_at_shutdown(now)), (vec![], vec![denial(1, 1)]));
        now.0 += 2 * DENIAL_AGGREGATION_WINDOW_MS;
        assert_eq!(denials.take_due(now), []);
        assert!(denials.entries.is_empty(), "nothing is left of it");
    }

    #[test]
    fn bounds_audit_writes_without_losing_denial_counts() {
        let mut denials = DenialAggregator::default();
        let start = Timestamp(1_000_000_000);
        let (mut recorded_denials, mut written_events, mut reported_denials) = (0, 0, 0);
        let simulated_hours = 2;
        for second in 0..simulated_hours * 3600 {
            // Every denial has a different key.
            for principal_id in 0..50 {
                denials.record(denial(second * 50 + principal_id, 1));
                recorded_denials += 1;
            }
            assert!(denials.entries.len() <= MAX_DISTINCT_DENIALS + 1);
            let events = denials.take_due(Timestamp(start.0 + second as u64 * 1000));
            written_events += events.len() as u64;
            reported_denials += denial_counts(&events).iter().sum::<u64>();
        }
        let max_events =
            MAX_DENIAL_AUDIT_BURST + simulated_hours as u64 * 3_600_000 / DENIAL_AUDIT_REFILL_INTERVAL_MS;
        assert!((max_events / 2..=max_events).contains(&written_events), "{written_events} of {max_events}");
        // The remaining denials are still pending.
        let pending_denials: u64 = denials.entries.values().map(|entry| entry.unaudited_denial_count).sum();
        assert_eq!(reported_denials + pending_denials, recorded_denials);
    }

    #[test]
    fn requeued_events_keep_their_counts() {
        let mut denials = DenialAggregator::default();
        let now = Timestamp(1_000_000_000);
        denials.record(denial(1, 1));
        let events = denials.take_due(now);
        denials.record(denial(1, 2));
        events.into_iter().for_each(|event| denials.record(event));
        assert_eq!(denial_counts(&denials.take_due(Timestamp(now.0 + DENIAL_AGGREGATION_WINDOW_MS))), [2]);
    }

    #[test]
    fn recovers_after_clock_moves_back() {
        let mut denials = DenialAggregator::default();
        let record_many = |denials: &mut DenialAggregator| {
            (0..200).for_each(|principal_id| denials.record(denial(principal_id, 1)))
        };
        record_many(&mut denials);
        assert_eq!(denials.take_due(Timestamp(1_000_000_000)).len(), 100);
        record_many(&mut denials);
        assert_eq!(denials.take_due(Timestamp(5)).len(), 0);
        assert_eq!(denials.take_due(Timestamp(5 + DENIAL_AUDIT_REFILL_INTERVAL_MS)).len(), 1);
    }
}
