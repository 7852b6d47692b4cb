//! Decides from the regions' receipts how much of a shard a failover domain has confirmed. Performs no I/O.
//!
//! A write is *confirmed* once every possible cut contains it (docs/internals/failover-domains.md).

use std::collections::BTreeMap;

use meridian_metadata::catalog::{Catalog, FailoverDomain, regions_of_shard};
use meridian_types::mutant::NodeMutant;
use meridian_types::{Hlc, Origin, Seq, ShardId, TenantId};
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};

/// A region's statement that it stored a shard up to `seq` before it knew of any change after `domain_revision`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Receipt {
    pub seq: Seq,
    pub domain_revision: u64,
    /// A restored shard reuses the seqs of its lost frames, so receipts of earlier eras are void.
    pub shard_era: u32,
    /// The issuer's last applied frame. Its HLC is zero if unknown.
    pub last_applied: (Seq, Hlc),
}

/// Whether `frame` is from a history that the origin had lost when it wrote `other`. In one log, HLCs increase with seqs.
fn is_from_lost_history(frame: (Seq, Hlc), other: (Seq, Hlc)) -> bool {
    frame.0 >= other.0 && frame.1 < other.1 && frame.1 != Hlc::ZERO
}

/// Receipts by shard and issuer.
pub type ReceiptMap = BTreeMap<(ShardId, Origin), Receipt>;

#[derive(Default)]
struct ShardReceipts {
    era: u32,
    /// Receipts with a lower HLC are void, because they may be from a diverged mirror.
    min_hlc: Hlc,
    by_issuer: BTreeMap<Origin, Receipt>,
    /// Each domain's term and highest confirmed seq. A newer receipt may not count yet, but must not undo the older one.
    confirmed: BTreeMap<TenantId, (u64, Seq)>,
    /// By the number of copies and the seq that they wait for.
    waiters: BTreeMap<(u32, Seq), Vec<oneshot::Sender<()>>>,
    changed: watch::Sender<()>,
}

/// The newest receipts that this node knows.
#[derive(Default)]
pub struct Receipts {
    shards: Mutex<BTreeMap<ShardId, ShardReceipts>>,
    /// The receipts that this node has issued.
    pub(crate) issued: watch::Sender<ReceiptMap>,
}

/// Returns the highest seq that `copies` of the `seqs` reach.
fn seq_with_copies(seqs: impl Iterator<Item = Seq>, copies: u32) -> Option<Seq> {
    let mut seqs: Vec<Seq> = seqs.collect();
    seqs.sort_unstable();
    seqs.into_iter().nth_back(copies.saturating_sub(1) as usize)
}

impl ShardReceipts {
    /// If a receipt contradicts `frame`, voids the older of the two histories.
    fn compare_with(&mut self, frame: (Seq, Hlc)) {
        let min_hlc = self
            .by_issuer
            .values()
            .map(|receipt| receipt.last_applied)
            .filter(|known| is_from_lost_history(*known, frame) || is_from_lost_history(frame, *known))
            .map(|known| known.1.max(frame.1))
            .min();
        if let Some(min_hlc) = min_hlc.filter(|_| frame.1 >= self.min_hlc) {
            self.min_hlc = min_hlc;
            self.by_issuer.retain(|_, receipt| receipt.last_applied.1 >= min_hlc);
            self.confirmed.clear();
        }
    }

    fn seq_of(&self, issuer: Origin, max_revision: u64) -> Option<Seq> {
        self.by_issuer
            .get(&issuer)
            .filter(|receipt| receipt.domain_revision <= max_revision)
            .map(|receipt| receipt.seq)
    }

    /// The origin's own receipt is always needed, so that a planned move can ask the old home alone.
    fn stored_seq(
        &self,
        origin: Origin,
        issuers: impl Iterator<Item = Origin>,
        copies: u32,
        max_revision: u64,
    ) -> Option<Seq> {
        let mirrors = issuers.filter(|issuer| issuer.region != origin.region);
        let seqs = mirrors.chain([origin]).filter_map(|issuer| self.seq_of(issuer, max_revision));
        seq_with_copies(seqs, copies).min(self.seq_of(origin, max_revision))
    }
}

fn issuers(catalog: &Catalog, tenant: TenantId, shard: ShardId) -> impl Iterator<Item = Origin> {
    regions_of_shard(catalog, shard.no)
        .filter(move |region| catalog.counts_for_domain(tenant, region.id))
        .map(|region| region.origin())
}

impl Receipts {
    /// Returns whether the receipt is new.
    pub(crate) fn record(&self, shard: ShardId, issuer: Origin, receipt: Receipt) -> bool {
        let mut shards = self.shards.lock();
        let receipts = shards.entry(shard).or_default();
        if receipt.shard_era < receipts.era {
            return false;
        }
        if receipt.shard_era > receipts.era {
            (receipts.era, receipts.min_hlc) = (receipt.shard_era, Hlc::ZERO);
            receipts.by_issuer.clear();
            receipts.confirmed.clear();
        }
        receipts.compare_with(receipt.last_applied);
        let ShardReceipts { min_hlc, by_issuer, waiters, changed, .. } = receipts;
        if receipt.last_applied.1 < *min_hlc
            || by_issuer.get(&issuer).is_some_and(|known| known.seq >= receipt.seq)
        {
            return false;
        }
        by_issuer.insert(issuer, receipt);
        for copies in 1..=by_issuer.len() as u32 {
            let seq =
                seq_with_copies(by_issuer.values().map(|receipt| receipt.seq), copies).unwrap_or_default();
            waiters.extract_if((copies, Seq::ZERO)..=(copies, seq), |_, _| true).for_each(drop);
        }
        changed.send_replace(());
        true
    }

    /// Voids the receipts that cover the seq of `frame`, but are from a history that the origin has lost. Returns
    /// whether any receipt of this era has ever been voided.
    pub(crate) fn void_lost_history(&self, shard: ShardId, frame: (Seq, Hlc)) -> bool {
        let mut shards = self.shards.lock();
        let Some(receipts) = shards.get_mut(&shard) else { return false };
        if receipts.by_issuer.values().any(|receipt| is_from_lost_history(receipt.last_applied, frame)) {
            receipts.compare_with(frame);
        }
        receipts.min_hlc != Hlc::ZERO
    }

    pub(crate) fn all(&self) -> ReceiptMap {
        let mut all = ReceiptMap::new();
        for (shard, receipts) in self.shards.lock().iter() {
            all.extend(receipts.by_issuer.iter().map(|(issuer, receipt)| ((*shard, *issuer), *receipt)));
        }
        all
    }

    /// Returns the issuers whose receipts cover a frame.
    pub fn issuers_with(&self, shard: ShardId, seq: Seq) -> Vec<Origin> {
        let shards = self.shards.lock();
        let receipts = shards.get(&shard).into_iter().flat_map(|receipts| &receipts.by_issuer);
        receipts.filter(|(_, receipt)| receipt.seq >= seq).map(|(issuer, _)| *issuer).collect()
    }

    /// Returns how far `copies` of a domain's regions store a shard. A cut of a home stream can still exclude those frames.
    pub fn stored_seq(
        &self,
        catalog: &Catalog,
        tenant: TenantId,
        shard: ShardId,
        copies: u32,
    ) -> Option<Seq> {
        let shards = self.shards.lock();
        let receipts = shards.get(&shard).filter(|receipts| receipts.era == catalog.shard_era(shard))?;
        receipts.stored_seq(shard.origin, issuers(catalog, tenant, shard), copies, u64::MAX)
    }

    /// Returns the seq up to which every cut that can end the domain's term contains a shard of its home. It never
    /// decreases within a term and era, unless a mirror diverges. Returns `None` if this node does not know yet.
    /// `domain` must be from `catalog`.
    pub fn confirmed_seq(&self, catalog: &Catalog, domain: &FailoverDomain, shard: ShardId) -> Option<Seq> {
        let mut shards = self.shards.lock();
        let receipts = shards.get_mut(&shard).filter(|receipts| receipts.era == catalog.shard_era(shard))?;
        let copies = if NodeMutant::ConfirmedByHomeAlone.is_enabled() { 1 } else { domain.required_copies };
        // A move that `catalog` does not show begins at a later revision, and so finds these frames.
        let max_revision = if NodeMutant::ReceiptsNotFenced.is_enabled() {
            u64::MAX
        } else {
            catalog.homes().domain_revision()
        };
        if domain.is_active_in(shard.origin)
            && let Some(seq) = receipts.stored_seq(
                shard.origin,
                issuers(catalog, domain.tenant, shard),
                copies,
                max_revision,
            )
        {
            let confirmed = receipts.confirmed.entry(domain.tenant).or_default();
            *confirmed = (domain.term, seq).max(*confirmed);
        }
        receipts.confirmed.get(&domain.tenant).filter(|(term, _)| *term == domain.term).map(|(_, seq)| *seq)
    }

    /// Signals each new receipt for the shard, and each change of a domain.
    pub fn watch(&self, shard: ShardId) -> watch::Receiver<()> {
        self.shards.lock().entry(shard).or_default().changed.subscribe()
    }

    /// Resolves at the next receipt that leaves `seq` with enough copies, or at the next [`Receipts::wake_waiters`].
    pub(crate) fn next_chance(&self, shard: ShardId, copies: u32, seq: Seq) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        self.shards.lock().entry(shard).or_default().waiters.entry((copies, seq)).or_default().push(sender);
        receiver
    }

    /// Makes all waiters check again, which also removes the cancelled ones.
    pub(crate) fn wake_waiters(&self, has_domain_changed: bool) {
        for receipts in self.shards.lock().values_mut() {
            receipts.waiters.clear();
            receipts.changed.send_if_modified(|()| has_domain_changed);
        }
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::RegionId;

    use super::*;

    /// The first receipt is the origin's. The reader knows revision 5.
    fn stored(receipts: &[(u64, u64)], copies: u32) -> Option<u64> {
        let origins = (1..=5).map(|id| Origin::first(RegionId(id)));
        let receipts = receipts.iter().map(|&(seq, domain_revision)| Receipt {
            seq: Seq(seq),
            domain_revision,
            ..Receipt::default()
        });
        let shard =
            ShardReceipts { by_issuer: origins.clone().zip(receipts).collect(), ..Default::default() };
        shard.stored_seq(Origin::first(RegionId(1)), origins, copies, 5).map(|seq| seq.0)
    }

    #[test]
    fn needs_the_origin_and_enough_mirrors() {
        assert_eq!(stored(&[(9, 5), (3, 5), (7, 4)], 2), Some(7));
        assert_eq!(stored(&[(9, 5), (3, 5), (7, 4)], 3), Some(3));
        assert_eq!(stored(&[(2, 5), (8, 5), (8, 5)], 2), Some(2));
        assert_eq!(stored(&[(9, 5)], 2), None);
        assert_eq!(stored(&[(9, 5)], 1), Some(9));
    }

    #[test]
    fn ignores_receipts_from_after_an_unknown_change() {
        assert_eq!(stored(&[(9, 5), (9, 6), (4, 5)], 2), Some(4));
        assert_eq!(stored(&[(9, 6), (9, 5), (9, 5)], 2), None);
    }

    #[test]
    fn receipts_of_a_lost_history_cover_no_new_frame() {
        let (shard, [us, eu]) = (ShardId::default(), [1, 2].map(|id| Origin::first(RegionId(id))));
        let at =
            |seq, hlc| Receipt { seq: Seq(seq), last_applied: (Seq(seq), Hlc(hlc)), ..Receipt::default() };
        // The origin has lost frames 5 to 9. Its new frame 5 comes as a receipt, or first as an acknowledgement.
        for is_acknowledged in [false, true] {
            let receipts = Receipts::default();
            assert!(receipts.record(shard, us, at(9, 90)) && receipts.record(shard, eu, at(8, 80)));
            assert!(!receipts.void_lost_history(shard, (Seq(4), Hlc(40))));
            if is_acknowledged {
                assert!(receipts.void_lost_history(shard, (Seq(5), Hlc(100))));
                assert!(receipts.issuers_with(shard, Seq(5)).is_empty());
            }
            assert!(receipts.record(shard, us, at(5, 100)) && receipts.record(shard, us, at(20, 200)));
            assert!(!receipts.record(shard, eu, at(9, 90)));
            assert_eq!(receipts.issuers_with(shard, Seq(5)), [us]);
            assert!(receipts.record(shard, eu, at(5, 100)));
        }
    }

    #[test]
    fn shard_restore_voids_earlier_receipts() {
        let (receipts, shard) = (Receipts::default(), ShardId::default());
        let are_new = [(9, 0), (4, 1), (9, 0)].map(|(seq, shard_era)| {
            receipts.record(shard, shard.origin, Receipt { seq: Seq(seq), shard_era, ..Receipt::default() })
        });
        assert_eq!(are_new, [true, true, false]);
        assert!(receipts.issuers_with(shard, Seq(5)).is_empty());
    }
}
