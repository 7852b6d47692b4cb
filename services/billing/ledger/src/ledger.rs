//! The usage ledger, built by applying the frames of `system/usage`.
//!
//! The same cut always yields the same ledger, because each region's frames are applied independently of other regions'
//! frames, and frames refer to ids rather than names.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use meridian_rating::{Meter, Month, UsageQuantity};
use meridian_types::{Offset, Origin, RegionId, StreamId, TenantId, Timestamp};
use meridian_wire::v1::usage_frame::Frame;
use meridian_wire::{Message as _, v1};
use xxhash_rust::xxh3::xxh3_64;

use crate::archive::LedgerArchive;
use crate::codec::{LedgerDecoder, Persist};
use crate::events::{LedgerEvent, LedgerWatcher, SealedUsage, UsageFramePosition};
use crate::facts::BillingHistory;
use crate::region::RegionLedger;
use crate::time::UsageWindowSchedule;

/// A usage frame from an older incarnation of a region arrived after frames from a newer incarnation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "usage frames are out of order: origin {origin} came after origin {later_origin}; replay the frames in \
     ascending order of origin"
)]
pub struct FrameOutOfOrderError {
    /// The origin of the rejected frame.
    pub origin: Origin,
    /// The later incarnation of the same region, whose frames the ledger had already started to apply.
    pub later_origin: Origin,
}

/// A tenant's usage of one meter in one region, for each day of a month.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DailyUsage {
    pub region: RegionId,
    pub meter: Meter,
    /// The usage on each day of the month, indexed by [`Day::index_in_month`](meridian_rating::Day::index_in_month).
    pub daily_quantities: [UsageQuantity; 31],
}

/// One row of the breakdown of a tenant's monthly usage.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamPrincipalUsage {
    pub region: RegionId,
    /// The stream that the usage belongs to. `None` if there is no such stream, or the month is too old to have
    /// per-stream usage.
    pub stream: Option<StreamId>,
    /// `None` if the usage is not attributed to a principal.
    pub principal: Option<Arc<str>>,
    pub meter: Meter,
    /// The usage in the meter's unit. Always greater than 0.
    pub quantity: UsageQuantity,
}

/// The usage and billing history built from the events of `system/usage` applied so far. Includes usage that is not
/// final yet.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Ledger {
    next_offsets: BTreeMap<Origin, Offset>,
    /// The checksum of the last frame applied from each lane.
    last_frame_checksums: BTreeMap<Origin, u64>,
    billing_history: BillingHistory,
    pub(crate) regions: BTreeMap<RegionId, RegionLedger>,
    pub(crate) archive: Option<LedgerArchive>,
}

impl Ledger {
    /// Returns an empty ledger that can move old data to `archive`.
    pub fn with_archive(archive: LedgerArchive) -> Self {
        Self { archive: Some(archive), ..Self::default() }
    }

    /// Moves invoices and old usage from memory to the archive, if the ledger has one. A region's last two months stay
    /// in memory. The results of queries do not change.
    ///
    /// # Errors
    /// The archive cannot be written. The ledger remains valid.
    pub fn archive_old_data(&mut self) -> io::Result<()> {
        let Some(archive) = &self.archive else { return Ok(()) };
        for region in self.regions.values_mut() {
            let end = Month::of(region.watermark()).previous();
            region.accounts.archive_before(end, archive)?;
            region.usage_by_stream.archive_before(end, archive)?;
        }
        self.billing_history.archive_invoices(archive)
    }

    /// Whether a read from the archive has failed. Check this after querying a ledger that has an archive: if it is
    /// set, discard the results and build a new ledger.
    pub fn is_damaged(&self) -> bool {
        self.archive.as_ref().is_some_and(LedgerArchive::is_damaged)
    }

    /// Estimates the memory that the ledger uses. Visits the whole ledger, but not its archive.
    pub fn estimated_memory_bytes(&self) -> u64 {
        self.heap_bytes() as u64
    }

    /// Returns the lanes from which frames have been applied.
    pub fn origins(&self) -> impl Iterator<Item = Origin> {
        self.next_offsets.keys().copied()
    }

    /// Whether `value` equals the last frame applied from the lane of `origin`.
    pub fn matches_last_applied_frame(&self, origin: Origin, value: &[u8]) -> bool {
        self.last_frame_checksums.get(&origin) == Some(&xxh3_64(value))
    }

    /// Applies one event of the `system/usage` stream. An offset that was already applied is ignored, and an
    /// undecodable value is recorded as a reconciliation difference.
    ///
    /// # Errors
    /// [`FrameOutOfOrderError`], leaving the ledger unchanged.
    pub fn apply(
        &mut self,
        origin: Origin,
        offset: Offset,
        value: &[u8],
    ) -> Result<(), FrameOutOfOrderError> {
        self.apply_frame(UsageFramePosition { origin, offset }, value, &mut LedgerWatcher(None))
    }

    /// Like [`Ledger::apply`], but reports the frame's effects to `watcher`.
    ///
    /// # Errors
    /// [`FrameOutOfOrderError`], in which case `watcher` is not called.
    pub fn apply_with_watcher(
        &mut self,
        origin: Origin,
        offset: Offset,
        value: &[u8],
        watcher: &mut dyn FnMut(LedgerEvent),
    ) -> Result<(), FrameOutOfOrderError> {
        self.apply_frame(UsageFramePosition { origin, offset }, value, &mut LedgerWatcher(Some(watcher)))
    }

    fn apply_frame(
        &mut self,
        position: UsageFramePosition,
        value: &[u8],
        watcher: &mut LedgerWatcher<'_>,
    ) -> Result<(), FrameOutOfOrderError> {
        let UsageFramePosition { origin, offset } = position;
        if offset < self.next_offset(origin) {
            return Ok(());
        }
        let region = self.regions.entry(origin.region).or_default();
        if origin.is_past(region.last_frame_position.origin) {
            return Err(FrameOutOfOrderError { origin, later_origin: region.last_frame_position.origin });
        }
        self.next_offsets.insert(origin, Offset(offset.0.saturating_add(1)));
        self.last_frame_checksums.insert(origin, xxh3_64(value));
        region.advance_to_frame(position);
        match v1::UsageFrame::decode(value).ok().and_then(|frame| frame.frame) {
            Some(Frame::Facts(frame)) => {
                let invoice_count = self.billing_history.invoices().len();
                frame.facts.into_iter().for_each(|fact| self.billing_history.receive_fact(fact));
                for invoice in &self.billing_history.invoices()[invoice_count..] {
                    watcher.notify(|| LedgerEvent::InvoiceSealed(invoice.load()));
                }
            }
            Some(Frame::Counts(counts)) => region.apply_node_counts(counts, value.len(), watcher),
            Some(Frame::Readings(readings)) => region.apply_readings(readings, value.len(), watcher),
            Some(Frame::Lives(lifecycle_frame)) => region.apply_stream_lifecycle(&lifecycle_frame, watcher),
            Some(Frame::Seal(seal)) => region.apply_seal(&seal, watcher),
            None => region.record_unreadable_frame(),
        }
        Ok(())
    }

    /// Reports the storage and stream usage that open windows have accrued so far, as [`LedgerEvent::UsageAdded`]. This
    /// usage grows with time, so no usage frame has reported it yet.
    pub fn emit_unsealed_accrued_usage(&self, watcher: &mut dyn FnMut(LedgerEvent)) {
        for region in self.regions.values() {
            region.emit_unsealed_accrued_usage(watcher);
        }
    }

    /// Returns the end offset applied so far on each lane.
    pub fn applied_cut(&self) -> v1::UsageCut {
        let lane = |(origin, end): (&Origin, &Offset)| v1::UsageCutLane {
            origin: Some((*origin).into()),
            end: end.0,
        };
        v1::UsageCut { lanes: self.next_offsets.iter().map(lane).collect() }
    }

    /// Returns the first offset of a lane that has not been applied.
    pub fn next_offset(&self, origin: Origin) -> Offset {
        self.next_offsets.get(&origin).copied().unwrap_or_default()
    }

    /// Returns the billing facts recorded by the catalog.
    pub fn billing_history(&self) -> &BillingHistory {
        &self.billing_history
    }

    /// Returns the time through which the region's usage windows are sealed, or 0 if none is sealed.
    pub fn watermark(&self, region: RegionId) -> Timestamp {
        self.regions.get(&region).map(RegionLedger::watermark).unwrap_or_default()
    }

    /// Returns the time before which the region's usage windows can receive no more usage. This is the region's
    /// watermark or, for a region that was added later, at least the start of its first window.
    pub fn usage_complete_through(&self, region: RegionId) -> Timestamp {
        let history = &self.billing_history;
        let first_window = history.metering_config().and_then(|metering| {
            let added_at = history.region_metered_since(region).filter(|time| time.0 > metering.since_ms)?;
            Some(UsageWindowSchedule::new(metering.window_ms).unwrap_or_default().window_start_of(added_at))
        });
        self.watermark(region).max(first_window.unwrap_or_default())
    }

    /// Returns the usage that removed regions had not sealed, each with the lane that the region wrote last. No frame
    /// will seal this usage, so it is final once that lane has been applied to its end.
    pub fn final_usage_of_removed_regions(&self) -> Vec<(Origin, Vec<SealedUsage>)> {
        let removed = self.regions.iter().filter(|(id, _)| self.billing_history.is_region_removed(**id));
        let final_usage = removed.map(|(id, region)| {
            (region.last_frame_position.origin, region.accounts.unsealed_usage(*id, region.accrued_through()))
        });
        final_usage.collect()
    }

    /// Returns the time through which every region that was not removed has sealed its usage windows. Regions without
    /// nodes count too, because the ledger does not know which regions have nodes.
    pub fn sealed_through(&self) -> Timestamp {
        let regions = self.billing_history.regions().map(|(id, _)| id).chain(self.regions.keys().copied());
        let regions = regions.filter(|region| !self.billing_history.is_region_removed(*region));
        regions.map(|region| self.usage_complete_through(region)).min().unwrap_or_default()
    }

    /// Returns every tenant that has ever had usage.
    pub fn tenants(&self) -> BTreeSet<TenantId> {
        self.regions.values().flat_map(|region| region.accounts.tenants()).collect()
    }

    /// Returns a tenant's usage in `month` by region and meter, omitting rows that are 0 on every day.
    pub fn daily_usage(&self, tenant: TenantId, month: Month) -> Vec<DailyUsage> {
        let mut daily_usage_rows = Vec::new();
        for (&region, region_ledger) in &self.regions {
            let usage_by_meter = region_ledger
                .accounts
                .daily_usage(tenant, month, region_ledger.accrued_through())
                .into_iter()
                .flatten();
            let usage_by_meter = Meter::ALL
                .into_iter()
                .zip(usage_by_meter)
                .filter(|(_, daily_quantities)| daily_quantities.iter().any(|counted| *counted > 0));
            daily_usage_rows.extend(usage_by_meter.map(|(meter, daily_quantities)| DailyUsage {
                region,
                meter,
                daily_quantities,
            }));
        }
        daily_usage_rows
    }

    /// Returns a tenant's usage in `month` by region, stream, principal and meter. The totals match `daily_usage`.
    pub fn usage_by_stream_and_principal(&self, tenant: TenantId, month: Month) -> Vec<StreamPrincipalUsage> {
        let mut daily_usage_rows = Vec::new();
        for (&region, region_ledger) in &self.regions {
            let mut push_row = |stream, principal, meter, quantity| {
                if quantity > 0 {
                    daily_usage_rows.push(StreamPrincipalUsage {
                        region,
                        stream,
                        principal,
                        meter,
                        quantity,
                    });
                }
            };
            if region_ledger.usage_by_stream.retains_month(month) {
                region_ledger.usage_by_stream.for_each_usage_row(
                    tenant,
                    month,
                    region_ledger.accrued_through(),
                    &mut push_row,
                );
            } else {
                let usage_by_meter = region_ledger
                    .accounts
                    .daily_usage(tenant, month, region_ledger.accrued_through())
                    .into_iter()
                    .flatten();
                for (meter, days) in Meter::ALL.into_iter().zip(usage_by_meter) {
                    push_row(None, None, meter, days.iter().sum());
                }
            }
        }
        daily_usage_rows
    }

    /// Returns the bytes that `region` stores for a tenant, including tiered bytes, according to its latest readings.
    pub fn stored_bytes(&self, tenant: TenantId, region: RegionId) -> u64 {
        self.regions.get(&region).map_or(0, |region| region.accounts.stored_bytes(tenant))
    }

    /// Returns the bytes of a tenant's streams that all regions fetched in `month`.
    pub fn transferred_bytes(&self, tenant: TenantId, month: Month) -> UsageQuantity {
        self.regions.values().map(|region| region.accounts.transferred_bytes(tenant, month)).sum()
    }
}

impl Persist for Ledger {
    fn persist(&self, out: &mut Vec<u8>) {
        self.next_offsets.persist(out);
        self.last_frame_checksums.persist(out);
        self.billing_history.persist(out);
        self.regions.persist(out);
    }

    fn restore(input: &mut LedgerDecoder<'_>) -> Option<Self> {
        Some(Self {
            next_offsets: Persist::restore(input)?,
            last_frame_checksums: Persist::restore(input)?,
            billing_history: Persist::restore(input)?,
            regions: Persist::restore(input)?,
            archive: Some(input.archive.clone()),
        })
    }

    fn heap_bytes(&self) -> usize {
        self.billing_history.heap_bytes() + self.regions.heap_bytes()
    }
}
