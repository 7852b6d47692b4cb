//! Counts the usage on this node since the last report, by tenant, stream and principal.
//!
//! Each thread updates its own stripe, whose lock is otherwise taken only by the collector.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use meridian_access::PrincipalName;
use meridian_shard::{Ack, Reject};
use meridian_types::{StreamId, TenantId};
use parking_lot::Mutex;

use super::caller::{Caller, Known};

/// Number of stripes. Any further threads share them.
const SHEETS: usize = 64;
/// Maximum number of per-principal rows in a stripe. Further usage is attributed to the stream only, as streams are
/// bounded but stream-principal pairs are not.
const NAMED_ROWS: usize = 1 << 16;

/// One principal's usage of one stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tallied {
    pub tenant: TenantId,
    /// `None` if the usage does not belong to any of the tenant's streams.
    pub stream: Option<StreamId>,
    /// `None` for anonymous callers and for the node's own work.
    pub principal: Option<PrincipalName>,
    /// Bytes of acknowledged batches, excluding duplicates.
    pub ingress_bytes: u64,
    /// Bytes of batches with an unknown outcome, or already stored by an earlier attempt.
    pub doubtful_bytes: u64,
    pub egress_bytes: u64,
    pub requests: u64,
}

/// The counters of a [`UsageRow`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Used {
    pub ingress_bytes: u64,
    pub doubtful_bytes: u64,
    pub egress_bytes: u64,
    pub requests: u64,
}

impl Used {
    fn add(&mut self, more: Self) {
        self.ingress_bytes = self.ingress_bytes.saturating_add(more.ingress_bytes);
        self.doubtful_bytes = self.doubtful_bytes.saturating_add(more.doubtful_bytes);
        self.egress_bytes = self.egress_bytes.saturating_add(more.egress_bytes);
        self.requests = self.requests.saturating_add(more.requests);
    }
}

/// A stream and its tenant.
pub(crate) type Place = (TenantId, StreamId);

#[derive(Default)]
struct Rows {
    nameless: BTreeMap<Place, Used>,
    named: BTreeMap<PrincipalName, BTreeMap<Place, Used>>,
    named_rows: usize,
}

impl Rows {
    fn add(&mut self, place: Place, principal: Option<&PrincipalName>, used: Used) {
        if let Some(principal) = principal {
            if let Some(row) = self.named.get_mut(principal).and_then(|rows| rows.get_mut(&place)) {
                return row.add(used);
            }
            if self.named_rows < NAMED_ROWS {
                self.named_rows += 1;
                self.named.entry(principal.clone()).or_default().insert(place, used);
                return;
            }
        }
        self.nameless.entry(place).or_default().add(used);
    }
}

/// One thread's counters, aligned to avoid false sharing.
#[derive(Default)]
#[repr(align(128))]
struct Sheet(Mutex<Rows>);

/// The node's usage counters, striped by thread.
pub struct Tally {
    sheets: Arc<[Sheet]>,
    is_on: AtomicBool,
}

impl Default for Tally {
    fn default() -> Self {
        Self { sheets: (0..SHEETS).map(|_| Sheet::default()).collect(), is_on: AtomicBool::new(false) }
    }
}

impl Tally {
    /// Whether a tenant's usage is counted. `is_metered` is called only until it first returns `true`, because metering
    /// never stops.
    pub fn counts(&self, tenant: TenantId, is_metered: impl FnOnce() -> bool) -> bool {
        if !self.is_on.load(Ordering::Relaxed) {
            if !is_metered() {
                return false;
            }
            self.is_on.store(true, Ordering::Relaxed);
        }
        tenant != TenantId::SYSTEM
    }

    /// Adds usage to the current thread's stripe.
    pub fn add(&self, place: Place, principal: Option<&PrincipalName>, used: Used) {
        self.sheets[own_sheet()].0.lock().add(place, principal, used);
    }

    /// Starts tracking a batch of `bytes` that is submitted to its shard. The node's own publishes do not count as
    /// requests.
    pub fn hand(&self, place: Place, bytes: u64, caller: &Caller) -> Handed {
        let (by, is_request) = match caller {
            Caller::Nobody => (None, false),
            Caller::Anyone(_) => (None, true),
            Caller::Known(known) => (Some(known.clone()), true),
        };
        let used = Used { doubtful_bytes: bytes, ..Used::default() };
        Handed { sheets: self.sheets.clone(), place, by, is_request, used }
    }

    /// Takes all usage counted since the last call, merged across stripes.
    pub fn take(&self) -> Vec<Tallied> {
        let mut all: BTreeMap<(Place, Option<PrincipalName>), Used> = BTreeMap::new();
        for sheet in self.sheets.iter() {
            let Rows { nameless, named, .. } = std::mem::take(&mut *sheet.0.lock());
            let named = named.into_iter().map(|(principal, rows)| (Some(principal), rows));
            for (principal, rows) in named.chain([(None, nameless)]) {
                for (place, used) in rows {
                    all.entry((place, principal.clone())).or_default().add(used);
                }
            }
        }
        let rows = all.into_iter().map(|(((tenant, stream), principal), used)| {
            let Used { ingress_bytes, doubtful_bytes, egress_bytes, requests } = used;
            let stream = Some(stream);
            Tallied { tenant, stream, principal, ingress_bytes, doubtful_bytes, egress_bytes, requests }
        });
        rows.collect()
    }
}

fn own_sheet() -> usize {
    static NEXT: AtomicUsize = AtomicUsize::new(0);
    thread_local! {
        static OWN: usize = NEXT.fetch_add(1, Ordering::Relaxed) % SHEETS;
    }
    OWN.with(|own| *own)
}

/// The usage of a batch submitted to its shard. It is counted on drop, as doubtful unless the shard has responded.
pub struct Handed {
    sheets: Arc<[Sheet]>,
    place: Place,
    by: Option<Arc<Known>>,
    is_request: bool,
    used: Used,
}

impl Handed {
    /// Classifies the batch by the shard's response and counts it.
    pub fn answered(mut self, answer: &Result<Ack, Reject>) {
        match answer {
            Ok(ack) if !ack.duplicate => {
                let (ingress_bytes, requests) = (self.used.doubtful_bytes, self.is_request.into());
                self.used = Used { ingress_bytes, requests, ..Used::default() };
            }
            // A duplicate stays doubtful, as does a batch that the next leader may still commit after this one stepped
            // down.
            Ok(_) | Err(Reject::NotLeader | Reject::Damaged) => {}
            Err(_) => self.used = Used::default(),
        }
    }
}

impl Drop for Handed {
    fn drop(&mut self) {
        if self.used != Used::default() {
            let principal = self.by.as_ref().map(|known| &known.principal);
            self.sheets[own_sheet()].0.lock().add(self.place, principal, self.used);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLACE: Place = (TenantId::DEFAULT, StreamId(7));

    fn egress(egress_bytes: u64) -> Used {
        Used { egress_bytes, ..Used::default() }
    }

    #[test]
    fn what_threads_count_is_taken_once_and_by_principal() {
        let (tally, ada) = (Tally::default(), PrincipalName::new("user:ada").unwrap());
        std::thread::scope(|threads| {
            for _ in 0..4 {
                threads.spawn(|| {
                    tally.add(PLACE, Some(&ada), egress(10));
                    tally.add(PLACE, None, egress(1));
                });
            }
        });
        let rows: Vec<_> = tally.take().into_iter().map(|row| (row.principal, row.egress_bytes)).collect();
        assert_eq!(rows, [(None, 4), (Some(ada), 40)]);
        assert_eq!(tally.take(), []);
    }

    #[test]
    fn too_many_rows_lose_their_principal_and_no_byte() {
        let (tally, ada) = (Tally::default(), PrincipalName::new("user:ada").unwrap());
        for stream in 0..NAMED_ROWS as u64 + 5 {
            tally.add((TenantId::DEFAULT, StreamId(stream)), Some(&ada), egress(1));
        }
        let rows = tally.take();
        assert_eq!(rows.iter().filter(|row| row.principal.is_none()).count(), 5);
        assert_eq!(rows.iter().map(|row| row.egress_bytes).sum::<u64>(), NAMED_ROWS as u64 + 5);
    }

    #[test]
    fn a_batch_is_doubtful_unless_its_shard_says_what_became_of_it() {
        let tally = Tally::default();
        drop(tally.hand(PLACE, 1, &Caller::Anyone(None)));
        tally.hand(PLACE, 10, &Caller::Anyone(None)).answered(&Err(Reject::NotLeader));
        tally.hand(PLACE, 100, &Caller::Anyone(None)).answered(&Err(Reject::ProducerExpired));
        let row = &tally.take()[0];
        assert_eq!((row.ingress_bytes, row.doubtful_bytes, row.requests), (0, 11, 0));
    }

    #[test]
    fn nothing_counts_before_metering_and_the_own_tenant_never() {
        let tally = Tally::default();
        assert!(!tally.counts(TenantId::DEFAULT, || false));
        assert!(!tally.counts(TenantId::SYSTEM, || true));
        assert!(tally.counts(TenantId::DEFAULT, || false));
    }
}
