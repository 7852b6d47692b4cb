//! Reports the ranges of events that this region is missing, to callers and as metrics.
//!
//! Events that the region's own retention would have dropped are never reported as lost.

use std::collections::BTreeMap;
use std::time::Duration;

use meridian_region::tier_recovery::record_recovery_gaps;
use meridian_region::{Gap, GapCause, GapStatus};
use meridian_storage::index::TransactionStatus;
use meridian_types::StreamId;
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::MissedTickBehavior;

use crate::admin::Admin;
use crate::gap_holders::GapHolders;
use meridian_reads::local_replicas::run_blocking;
use meridian_reads::routed_read::read_lane_in_region;
use meridian_transport::metrics::RegionLabel;
use meridian_transport::pages::PageCapacity;

const MAX_PAGE_SIZE: usize = 10_000;
/// How often other regions are queried for missing events.
const GAP_POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Limits the bytes that one poll reads to find out whether moves have filled gaps.
const MAX_FILL_CHECK_BYTES: usize = 256 << 20;
const BYTES_PER_READ: usize = 1 << 20;

impl Admin {
    /// Lists the gaps in those of a tenant's streams that the caller may see.
    pub(crate) fn list_gaps(&self, request: &v1::ListGapsRequest) -> Result<v1::ListGapsResponse, ApiError> {
        let principal = self.gateway().authorize_tenant(&request.tenant)?;
        let rows_to_skip = match request.page_token.as_str() {
            "" => 0,
            token => token.parse().map_err(|_| {
                ApiError::new(
                    Reason::InvalidArgument,
                    "invalid page_token: use the token from the previous ListGaps response",
                )
            })?,
        };
        let state = self.catalog().state();
        let name_if_visible = |gap: &Gap| {
            let row = state.stream(gap.lane.stream).filter(|row| row.tenant == principal.tenant)?;
            self.gateway().can_see_stream(&principal.tenant_name, &row.name).then(|| row.name.to_string())
        };
        let gaps = self.reads().active_gaps();
        let rows = gaps.iter().filter_map(|(gap, status)| {
            let origin = state.region(gap.lane.origin.region);
            Some(v1::RegionGap {
                stream: name_if_visible(gap)?,
                origin_region: origin.map(|row| row.name.to_string()).unwrap_or_default(),
                is_expired: *status == GapStatus::Expired,
                held_by: self
                    .regions_by_gap()
                    .reachable_holders(&state, gap)
                    .iter()
                    .map(ToString::to_string)
                    .collect(),
                ..gap.to_wire()
            })
        });
        let (mut budget, region) = (PageCapacity::new(MAX_PAGE_SIZE), self.local_node().region.to_string());
        let mut page = v1::ListGapsResponse { region, ..v1::ListGapsResponse::default() };
        for row in rows.skip(rows_to_skip) {
            if !budget.try_reserve(&row) {
                page.next_page_token = (rows_to_skip + page.gaps.len()).to_string();
                break;
            }
            page.gaps.push(row);
        }
        Ok(page)
    }

    /// Shortens the gaps of moved streams, because a move's copy has the events of every region.
    async fn remove_filled_gaps(&self) {
        let (catalog, mut read_bytes) = (self.catalog().state(), 0);
        for (Gap { lane, start_offset, end_offset, cause, .. }, _) in self.reads().active_gaps() {
            if cause != GapCause::NeverReceived || catalog.active_generation(lane.stream).number == 0 {
                continue;
            }
            let (mut end, mut max_bytes) = (start_offset, 1);
            while end < end_offset && read_bytes < MAX_FILL_CHECK_BYTES {
                let (from, read) =
                    (end, Box::pin(read_lane_in_region(self.reads(), lane, end, max_bytes)).await);
                for batch in read.map(|(batches, _)| batches).unwrap_or_default() {
                    if batch.previous_end() <= end && batch.transaction_status != TransactionStatus::Unknown {
                        (end, read_bytes) = (batch.next_offset(), read_bytes + batch.batch.len());
                    }
                }
                if end <= from {
                    break;
                }
                max_bytes = BYTES_PER_READ;
            }
            if start_offset < end {
                let (region, filled) = (self.region().clone(), start_offset..end.min(end_offset));
                let _ = tokio::task::spawn_blocking(move || region.gaps().remove_filled(lane, filled)).await;
            }
        }
    }

    /// Periodically checks which regions hold the events that are missing in this region's gaps. The check repeats
    /// because an unreachable region may come back. Never returns.
    pub async fn poll_regions_storing_gaps(self) {
        let mut ticker = tokio::time::interval(GAP_POLL_INTERVAL);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticker.tick().await;
            let (region, catalog, now) =
                (self.region().clone(), self.catalog().state(), self.reads().clock().now());
            if !catalog.tiers().is_empty()
                && let Err(error) = run_blocking(move || record_recovery_gaps(&region, &catalog, now)).await
            {
                tracing::debug!(%error, "cannot look for gaps after a restore; retrying");
            }
            self.remove_filled_gaps().await;
            let mut gaps_by_stream: BTreeMap<StreamId, Vec<Gap>> = BTreeMap::new();
            for (gap, _) in self.reads().active_gaps() {
                gaps_by_stream.entry(gap.lane.stream).or_default().push(gap);
            }
            let mut gap_holders_by_stream = BTreeMap::new();
            for (stream, gaps) in gaps_by_stream {
                let shards = gaps.iter().filter_map(|gap| self.reads().shard_of(gap.lane)).collect();
                let (remote_ranges, silent) =
                    self.reads().remote_ranges_and_silent_regions(stream, &shards, None).await;
                let retention_cutoff = self.reads().retention_cutoff_time(stream).unwrap_or_default();
                for gap in gaps {
                    let Gap { lane, start_offset, end_offset, .. } = gap;
                    // If the oldest missing events are past the retention limit, the other region may have dropped
                    // them too. In that case, count a region as a holder if its range includes the end of the gap.
                    let is_expiring = gap.cause != GapCause::NeverReceived
                        && gap.earliest_event_received_at() < retention_cutoff;
                    let required_start = if is_expiring { end_offset } else { start_offset };
                    let ranges = remote_ranges.get(&lane).map_or(&[][..], Vec::as_slice);
                    let holders = GapHolders::new(gap.offsets(), required_start, ranges, silent.clone());
                    gap_holders_by_stream.insert((lane, start_offset), holders);
                }
            }
            self.regions_by_gap().replace_all(gap_holders_by_stream);
        }
    }

    /// Sets the gauge of missing events that readers cannot get from any other region.
    pub(crate) fn update_gap_metrics(&self) {
        let state = self.catalog().state();
        let unrecoverable_gaps = self.reads().active_gaps().into_iter().filter(|(gap, status)| {
            *status == GapStatus::WithinRetention
                && self.regions_by_gap().reachable_holders(&state, gap).is_empty()
        });
        let events: u64 = unrecoverable_gaps.map(|(gap, _)| gap.event_count()).sum();
        let label = RegionLabel { region: self.local_node().region.to_string() };
        self.metrics().gap_events.get_or_create(&label).set(i64::try_from(events).unwrap_or(i64::MAX));
    }
}
