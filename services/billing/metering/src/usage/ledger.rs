//! The node's usage ledger, loaded on first use, kept up to date by one task and shared with callers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use meridian_ledger::Ledger;
use meridian_metadata::catalog::RegionRow;
use meridian_types::{Lane, Offset, RegionId};
use meridian_wire::{ApiError, Reason};
use tokio::sync::RwLock;
use tokio::time::Instant;

use crate::usage::ledger_state::LedgerSync;
use crate::usage::meter::UsageMeter;
use crate::usage::replay::out_of_order_error;
use crate::usage::writing::{METERING_RETRY_INTERVAL, MeteringContext, not_metered_error};
use meridian_reads::local_replicas::run_blocking;

/// How long a caller waits for the ledger to catch up. Long enough to outlast a leader election.
const LEDGER_SYNC_TIMEOUT: Duration = Duration::from_secs(8);
/// How often the ledger is refreshed while a caller is waiting.
const LEDGER_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How often the ledger is refreshed without callers, so that the next caller has little to wait for.
const BACKGROUND_REFRESH_INTERVAL: Duration = Duration::from_secs(10);

impl UsageMeter {
    /// Runs `f` on a blocking thread once the ledger has all usage stored in this region and all billing facts in this
    /// node's catalog.
    ///
    /// # Errors
    /// NOT_METERED if metering is off. NOT_READY if the ledger does not catch up within `LEDGER_SYNC_TIMEOUT`. DAMAGED
    /// if the usage stream is damaged.
    pub(crate) async fn with_fresh_ledger<T: Send + 'static>(
        &self,
        f: impl FnOnce(&Ledger) -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        self.check_readable()?;
        let state = self.catalog().state();
        state.billing().metering().ok_or_else(not_metered_error)?;
        let (required_fact_number, deadline) =
            (state.billing().last_fact_number(), Instant::now() + LEDGER_SYNC_TIMEOUT);
        let mut reason = "this node is still reading the usage stream".to_owned();
        while let Ok(sync_result) = tokio::time::timeout_at(deadline, self.refresh_ledger()).await {
            reason = match sync_result.read_errors.into_values().next() {
                Some(error) if error.reason == Reason::Damaged => return Err(error),
                Some(error) => format!("cannot read the usage stream to its end ({})", error.message),
                None if sync_result.last_fact_number >= required_fact_number => {
                    return self.with_ledger(f).await;
                }
                None => format!(
                    "billing data in region {} is out of date: only {} of {required_fact_number} billing \
                     changes are written to its usage stream. Check that a majority of the region's \
                     nodes is running and has free disk space",
                    self.local_node().region,
                    sync_result.last_fact_number
                ),
            };
            if self.is_draining() {
                return Err(self.not_ready_error());
            }
            tokio::time::sleep(LEDGER_POLL_INTERVAL).await;
        }
        Err(ApiError::new(Reason::NotReady, format!("{reason}; try again"))
            .retry_after(METERING_RETRY_INTERVAL))
    }

    /// Runs `f` on the ledger without refreshing it.
    ///
    /// # Errors
    /// Fails if the node is stopping.
    pub(super) async fn with_ledger<T: Send + 'static>(
        &self,
        f: impl FnOnce(&Ledger) -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        let ledger = self.ledger_state().ledger.clone().read_owned().await;
        run_blocking(move || Ok(f(&ledger))).await
    }

    /// Waits until the ledger has read the usage stream to its end, in a pass that starts after this call. Concurrent
    /// callers share one pass.
    pub(super) async fn refresh_ledger(&self) -> LedgerSync {
        let mut request_id = 0;
        self.ledger_state().sync_requests.send_modify(|count| {
            *count += 1;
            request_id = *count;
        });
        let mut sync_rx = self.ledger_state().last_sync.subscribe();
        // This cannot fail, because `self` owns the sender.
        let sync_result =
            sync_rx.wait_for(|sync_result| sync_result.requests_before_sync >= request_id).await;
        sync_result.map(|sync_result| sync_result.clone()).unwrap_or_default()
    }

    /// Reads the usage stream into the ledger, starting when the ledger is first requested. Never returns.
    pub(super) async fn run_ledger_reader(&self, context: &MeteringContext) {
        let ledger_state = self.ledger_state();
        let mut request_rx = ledger_state.sync_requests.subscribe();
        let _ = request_rx.wait_for(|request_id| *request_id > 0).await;
        loop {
            let request_id = *request_rx.borrow_and_update();
            let errors = match self.read_usage_from_regions(context, &ledger_state.ledger).await {
                Some(errors) => errors,
                None => self.rebuild_ledger(context).await,
            };
            let ledger = ledger_state.ledger.read().await;
            let (last_fact_number, sealed_through) = (
                ledger.billing_history().last_applied_number(),
                ledger.watermark(self.host().local_origin().region),
            );
            drop(ledger);
            ledger_state.last_sync.send_replace(LedgerSync {
                requests_before_sync: request_id,
                last_fact_number,
                sealed_through,
                read_errors: errors,
            });
            let _ = tokio::time::timeout(BACKGROUND_REFRESH_INTERVAL, request_rx.changed()).await;
        }
    }

    /// Rebuilds the ledger after usage frames from a region's past incarnation have arrived late. The new ledger
    /// replaces the old one only when complete, so that callers never see partial totals.
    async fn rebuild_ledger(&self, context: &MeteringContext) -> BTreeMap<RegionId, ApiError> {
        tracing::info!(
            "received late usage frames that predate a region's restore; recomputing the usage totals"
        );
        let rebuilt_ledger = Arc::default();
        let Some(errors) = self.read_usage_from_regions(context, &rebuilt_ledger).await else {
            return [(self.host().local_origin().region, out_of_order_error())].into();
        };
        if errors.is_empty() {
            let mut swapped_ledger_guard = rebuilt_ledger.write_owned().await;
            std::mem::swap(&mut *self.ledger_state().ledger.write().await, &mut *swapped_ledger_guard);
            // Drop the old ledger on a blocking thread, because freeing it is slow.
            tokio::task::spawn_blocking(move || drop(swapped_ledger_guard));
        }
        // If the rebuild failed, report its error for every region, because the whole ledger is stale until a later
        // rebuild succeeds.
        let first_error = errors.values().next().cloned();
        let regions: Vec<RegionId> = self.catalog().state().regions().map(|region| region.id).collect();
        regions.into_iter().filter_map(|region| Some((region, first_error.clone()?))).collect()
    }

    /// Applies every region's lanes of `system/usage` to `ledger`, up to their ends. Returns the error of each region
    /// that could not be read, or `None` if the ledger must be rebuilt.
    async fn read_usage_from_regions(
        &self,
        context: &MeteringContext,
        ledger: &Arc<RwLock<Ledger>>,
    ) -> Option<BTreeMap<RegionId, ApiError>> {
        let regions: Vec<_> = self.catalog().state().regions().cloned().collect();
        let mut errors = BTreeMap::new();
        for region in regions {
            match self.read_region_usage(context, &region, ledger).await {
                Ok(true) => {}
                Ok(false) => return None,
                Err(error) => _ = errors.insert(region.id, error),
            }
        }
        Some(errors)
    }

    /// Reads the lanes of a region's incarnations in order. Returns `false` if the ledger must be rebuilt.
    async fn read_region_usage(
        &self,
        context: &MeteringContext,
        region: &RegionRow,
        ledger: &Arc<RwLock<Ledger>>,
    ) -> Result<bool, ApiError> {
        for lane in region.origins().map(|origin| context.lane(origin)) {
            self.check_reachable(lane)?;
            let (mut next_offset, mut end_offset) =
                (ledger.read().await.next_offset(lane.origin), Offset(u64::MAX));
            while let Some(chunk) = self.read_usage_chunk(lane, next_offset, end_offset).await? {
                // Never raise `end_offset`, so that frames which arrive during this pass are left for the next pass
                // over the stream.
                (next_offset, end_offset) = (chunk.next_offset, end_offset.min(chunk.lane_end));
                let mut ledger = ledger.clone().write_owned().await;
                let apply_chunk = move || {
                    Ok(chunk.apply_all(|origin, offset, value| ledger.apply(origin, offset, value).is_ok()))
                };
                if !run_blocking(apply_chunk).await?? {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// Fails immediately if the lane has no reachable replica, so that the other lanes and the usage writer are not
    /// blocked.
    fn check_reachable(&self, lane: Lane) -> Result<(), ApiError> {
        let Some(shard) = self.reads().shard_of(lane) else { return Ok(()) };
        let replicas = self.region().readable_replicas(shard);
        if replicas.is_locally_readable || !replicas.live_peers.is_empty() {
            Ok(())
        } else {
            Err(self.reads().shard_unreachable_error(shard))
        }
    }
}
