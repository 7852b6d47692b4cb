//! Counts the usage on this node since the last report, by tenant, stream and principal.
//!
//! To avoid lock contention, each thread updates its own set of counters, called a stripe. A stripe's lock is otherwise
//! taken only when the counts are collected.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use meridian_access::PrincipalName;
use meridian_shard::{PublishAck, PublishRejection};
use meridian_types::{StreamId, TenantId};
use parking_lot::Mutex;

use super::caller::{AuthenticatedCaller, Caller};

/// Number of per-thread counter sets (stripes). If there are more threads, they share stripes.
const THREAD_COUNTER_SET_COUNT: usize = 64;
/// Maximum number of per-principal usage entries in one thread's counters. Further usage is attributed to the stream
/// only, because the number of stream-principal pairs is unbounded.
const MAX_PRINCIPAL_ROWS_PER_THREAD: usize = 1 << 16;

/// One principal's usage of one stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UsageRow {
    pub tenant: TenantId,
    /// `None` if the usage does not belong to any of the tenant's streams.
    pub stream: Option<StreamId>,
    /// `None` for anonymous callers and for the node's own work.
    pub principal: Option<PrincipalName>,
    /// Bytes of acknowledged batches, excluding duplicates.
    pub ingress_bytes: u64,
    /// Published bytes in batches whose outcome is unknown, or that an earlier attempt had already stored.
    pub unconfirmed_or_duplicate_bytes: u64,
    pub egress_bytes: u64,
    pub request_count: u64,
}

/// The counters of a [`UsageRow`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UsageAmounts {
    pub ingress_bytes: u64,
    pub unconfirmed_or_duplicate_bytes: u64,
    pub egress_bytes: u64,
    pub request_count: u64,
}

impl UsageAmounts {
    fn add(&mut self, other: Self) {
        self.ingress_bytes = self.ingress_bytes.saturating_add(other.ingress_bytes);
        self.unconfirmed_or_duplicate_bytes =
            self.unconfirmed_or_duplicate_bytes.saturating_add(other.unconfirmed_or_duplicate_bytes);
        self.egress_bytes = self.egress_bytes.saturating_add(other.egress_bytes);
        self.request_count = self.request_count.saturating_add(other.request_count);
    }
}

/// A stream and its tenant.
pub(crate) type UsageKey = (TenantId, StreamId);

#[derive(Default)]
struct ThreadUsage {
    without_principal: BTreeMap<UsageKey, UsageAmounts>,
    by_principal: BTreeMap<PrincipalName, BTreeMap<UsageKey, UsageAmounts>>,
    principal_row_count: usize,
}

impl ThreadUsage {
    fn add(&mut self, key: UsageKey, principal: Option<&PrincipalName>, amounts: UsageAmounts) {
        if let Some(principal) = principal {
            if let Some(row) = self.by_principal.get_mut(principal).and_then(|rows| rows.get_mut(&key)) {
                return row.add(amounts);
            }
            if self.principal_row_count < MAX_PRINCIPAL_ROWS_PER_THREAD {
                self.principal_row_count += 1;
                self.by_principal.entry(principal.clone()).or_default().insert(key, amounts);
                return;
            }
        }
        self.without_principal.entry(key).or_default().add(amounts);
    }
}

/// One thread's counters, aligned to avoid false sharing.
#[derive(Default)]
#[repr(align(128))]
struct ThreadCounterSet(Mutex<ThreadUsage>);

/// The node's usage counters, striped by thread.
pub struct UsageCounters {
    thread_counter_sets: Arc<[ThreadCounterSet]>,
    is_enabled: AtomicBool,
}

impl Default for UsageCounters {
    fn default() -> Self {
        Self {
            thread_counter_sets: (0..THREAD_COUNTER_SET_COUNT).map(|_| ThreadCounterSet::default()).collect(),
            is_enabled: AtomicBool::new(false),
        }
    }
}

impl UsageCounters {
    /// Whether a tenant's usage is counted. `is_metered` is called only until it first returns `true`, because metering
    /// never stops.
    pub fn should_count(&self, tenant: TenantId, is_metered: impl FnOnce() -> bool) -> bool {
        if !self.is_enabled.load(Ordering::Relaxed) {
            if !is_metered() {
                return false;
            }
            self.is_enabled.store(true, Ordering::Relaxed);
        }
        tenant != TenantId::SYSTEM
    }

    /// Adds usage to the current thread's counters.
    pub fn add(&self, key: UsageKey, principal: Option<&PrincipalName>, amounts: UsageAmounts) {
        self.thread_counter_sets[thread_counter_set_index()].0.lock().add(key, principal, amounts);
    }

    /// Starts tracking the usage of a batch of `bytes` bytes that is being submitted to its shard. The node's internal
    /// publishes are not metered as requests.
    pub fn track_batch(&self, usage_key: UsageKey, bytes: u64, caller: &Caller) -> PendingBatchUsage {
        let (authenticated_caller, counts_as_request) = match caller {
            Caller::Internal => (None, false),
            Caller::Anonymous(_) => (None, true),
            Caller::Authenticated(identity) => (Some(identity.clone()), true),
        };
        let amounts = UsageAmounts { unconfirmed_or_duplicate_bytes: bytes, ..UsageAmounts::default() };
        PendingBatchUsage {
            thread_counter_sets: self.thread_counter_sets.clone(),
            usage_key,
            caller: authenticated_caller,
            counts_as_request,
            amounts,
        }
    }

    /// Returns all usage counted since the last call, summed by tenant, stream and principal, and resets the counters.
    pub fn take_usage_rows(&self) -> Vec<UsageRow> {
        let mut totals: BTreeMap<(UsageKey, Option<PrincipalName>), UsageAmounts> = BTreeMap::new();
        for stripe in self.thread_counter_sets.iter() {
            let ThreadUsage { without_principal, by_principal, .. } = std::mem::take(&mut *stripe.0.lock());
            let by_principal = by_principal.into_iter().map(|(principal, rows)| (Some(principal), rows));
            for (principal, rows) in by_principal.chain([(None, without_principal)]) {
                for (key, amounts) in rows {
                    totals.entry((key, principal.clone())).or_default().add(amounts);
                }
            }
        }
        let rows = totals.into_iter().map(|(((tenant, stream), principal), amounts)| {
            let UsageAmounts { ingress_bytes, unconfirmed_or_duplicate_bytes, egress_bytes, request_count } =
                amounts;
            let stream = Some(stream);
            UsageRow {
                tenant,
                stream,
                principal,
                ingress_bytes,
                unconfirmed_or_duplicate_bytes,
                egress_bytes,
                request_count,
            }
        });
        rows.collect()
    }
}

fn thread_counter_set_index() -> usize {
    static NEXT_COUNTER_SET_INDEX: AtomicUsize = AtomicUsize::new(0);
    thread_local! {
        static STRIPE_INDEX: usize = NEXT_COUNTER_SET_INDEX.fetch_add(1, Ordering::Relaxed) % THREAD_COUNTER_SET_COUNT;
    }
    STRIPE_INDEX.with(|index| *index)
}

/// The usage of a batch that was submitted to its shard. The usage is recorded when this value is dropped. If the shard
/// has not responded by then, the batch's bytes count as `unconfirmed_or_duplicate_bytes`.
pub struct PendingBatchUsage {
    thread_counter_sets: Arc<[ThreadCounterSet]>,
    usage_key: UsageKey,
    caller: Option<Arc<AuthenticatedCaller>>,
    counts_as_request: bool,
    amounts: UsageAmounts,
}

impl PendingBatchUsage {
    /// Records the batch's usage according to the shard's response: as ingress if the batch was newly stored, as
    /// `unconfirmed_or_duplicate_bytes` if it is a duplicate or its outcome is unknown, and not at all if it was
    /// rejected.
    pub fn record_outcome(mut self, result: &Result<PublishAck, PublishRejection>) {
        match result {
            Ok(ack) if !ack.is_duplicate => {
                let (ingress_bytes, request_count) =
                    (self.amounts.unconfirmed_or_duplicate_bytes, self.counts_as_request.into());
                self.amounts = UsageAmounts { ingress_bytes, request_count, ..UsageAmounts::default() };
            }
            // Keep counting the bytes as `unconfirmed_or_duplicate_bytes` if the batch was a duplicate, or if the next leader may
            // still commit the batch.
            Ok(_)
            | Err(PublishRejection::NotLeader | PublishRejection::Switching | PublishRejection::LogDamaged) =>
                {}
            Err(_) => self.amounts = UsageAmounts::default(),
        }
    }
}

impl Drop for PendingBatchUsage {
    fn drop(&mut self) {
        if self.amounts != UsageAmounts::default() {
            let principal = self.caller.as_ref().map(|caller| caller.authentication.principal());
            self.thread_counter_sets[thread_counter_set_index()].0.lock().add(
                self.usage_key,
                principal,
                self.amounts,
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const USAGE_KEY: UsageKey = (TenantId::DEFAULT, StreamId(7));

    fn egress_usage(egress_bytes: u64) -> UsageAmounts {
        UsageAmounts { egress_bytes, ..UsageAmounts::default() }
    }

    #[test]
    fn sums_usage_across_threads_per_principal_and_resets_when_taken() {
        let (counters, ada) = (UsageCounters::default(), PrincipalName::new("user:ada").unwrap());
        std::thread::scope(|threads| {
            for _ in 0..4 {
                threads.spawn(|| {
                    counters.add(USAGE_KEY, Some(&ada), egress_usage(10));
                    counters.add(USAGE_KEY, None, egress_usage(1));
                });
            }
        });
        let rows: Vec<_> =
            counters.take_usage_rows().into_iter().map(|row| (row.principal, row.egress_bytes)).collect();
        assert_eq!(rows, [(None, 4), (Some(ada), 40)]);
        assert_eq!(counters.take_usage_rows(), []);
    }

    #[test]
    fn overflow_rows_drop_principal_but_keep_bytes() {
        let (counters, ada) = (UsageCounters::default(), PrincipalName::new("user:ada").unwrap());
        for stream in 0..MAX_PRINCIPAL_ROWS_PER_THREAD as u64 + 5 {
            counters.add((TenantId::DEFAULT, StreamId(stream)), Some(&ada), egress_usage(1));
        }
        let rows = counters.take_usage_rows();
        assert_eq!(rows.iter().filter(|row| row.principal.is_none()).count(), 5);
        assert_eq!(
            rows.iter().map(|row| row.egress_bytes).sum::<u64>(),
            MAX_PRINCIPAL_ROWS_PER_THREAD as u64 + 5
        );
    }

    #[test]
    fn batch_with_unknown_outcome_is_doubtful() {
        let counters = UsageCounters::default();
        drop(counters.track_batch(USAGE_KEY, 1, &Caller::Anonymous(None)));
        counters
            .track_batch(USAGE_KEY, 10, &Caller::Anonymous(None))
            .record_outcome(&Err(PublishRejection::NotLeader));
        counters
            .track_batch(USAGE_KEY, 100, &Caller::Anonymous(None))
            .record_outcome(&Err(PublishRejection::ProducerExpired));
        let row = &counters.take_usage_rows()[0];
        assert_eq!((row.ingress_bytes, row.unconfirmed_or_duplicate_bytes, row.request_count), (0, 11, 0));
    }

    #[test]
    fn skips_system_tenant_and_usage_before_metering() {
        let counters = UsageCounters::default();
        assert!(!counters.should_count(TenantId::DEFAULT, || false));
        assert!(!counters.should_count(TenantId::SYSTEM, || true));
        assert!(counters.should_count(TenantId::DEFAULT, || false));
    }
}
