//! The task that keeps the node's ledger up to date: it loads the snapshot, reads `system/usage` and saves snapshots.
//!
//! After loading a snapshot, the task checks that each lane contains the last frame that the snapshot applied from it.
//! Until then, the lane does not count as read.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use meridian_ledger::Ledger;
use meridian_metadata::catalog::RegionRow;
use meridian_reads::local_replicas::run_blocking;
use meridian_types::{Lane, Offset, Origin, RegionId};
use meridian_wire::ApiError;
use tokio::sync::RwLock;
use tokio::time::Instant;

use crate::usage::ledger_files::{ArchivingSchedule, LedgerFiles, archive_old_data};
use crate::usage::ledger_state::LedgerSyncResult;
use crate::usage::meter::UsageMeteringService;
use crate::usage::replay::frames_out_of_order_error;
use crate::usage::writing::{METERING_RETRY_INTERVAL, MeteringContext};

/// A node loads its ledger after this delay even if no caller needs it, so that it has a recent snapshot if it becomes
/// the usage writer.
const LEDGER_PRELOAD_DELAY: Duration = Duration::from_secs(600);
/// How often the ledger is refreshed without callers, so that the next caller has little to wait for.
const BACKGROUND_REFRESH_INTERVAL: Duration = Duration::from_secs(10);
/// How long to wait for a ledger snapshot's last usage frame to appear in its lane, because a replica may still be
/// catching up. After this time, the snapshot counts as stale.
const REPLICA_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);
const SNAPSHOT_INTERVAL: Duration = Duration::from_secs(3600);
/// A ledger snapshot is taken early after this many bytes of usage frames, or after the last snapshot's size if that is
/// larger.
const SNAPSHOT_INTERVAL_BYTES: usize = 16 << 20;
const MEMORY_MEASUREMENT_INTERVAL: Duration = Duration::from_secs(60);
/// The number of ledgers counted in the `memory_bound_bytes` metric: the node's ledger, its replacement or snapshot,
/// and one for an invoice replay.
const MAX_LEDGER_COPIES_IN_MEMORY: i64 = 3;

type ReadErrorsByRegion = BTreeMap<RegionId, ApiError>;

pub(super) struct LedgerReader<'a> {
    metering_service: &'a UsageMeteringService,
    context: &'a MeteringContext,
    files: LedgerFiles,
    /// The lanes of the loaded snapshot that have not been compared with the usage stream yet.
    unverified_snapshot_origins: BTreeSet<Origin>,
    must_rebuild_ledger: bool,
    /// Whether this region's usage lanes have been read to the end at least once. Callers may be using the ledger from
    /// then on.
    is_ledger_in_use: bool,
    archiving_schedule: ArchivingSchedule,
    /// Bytes of frames applied since the last snapshot.
    bytes_since_snapshot: usize,
    last_snapshot_bytes: usize,
    next_snapshot_at: Instant,
    next_memory_measurement_at: Instant,
}

impl<'a> LedgerReader<'a> {
    /// Reads the usage stream into the ledger, starting when the ledger is first requested. Returns only if the node is
    /// stopping.
    pub async fn run(meter: &'a UsageMeteringService, context: &'a MeteringContext) {
        let ledger_state = meter.ledger_state();
        let mut request_rx = ledger_state.sync_request_count.subscribe();
        let _ =
            tokio::time::timeout(LEDGER_PRELOAD_DELAY, request_rx.wait_for(|requested| *requested > 0)).await;
        let Ok(mut reader) = Self::load(meter, context).await else { return };
        loop {
            let request_id = *request_rx.borrow_and_update();
            let read_errors = reader.catch_up().await;
            reader.is_ledger_in_use |= !read_errors.contains_key(&reader.local_region());
            let ledger = ledger_state.ledger.read().await;
            let (last_fact_number, sealed_through) = (
                ledger.billing_history().last_applied_fact_number(),
                ledger.watermark(reader.local_region()),
            );
            drop(ledger);
            ledger_state.last_sync.send_replace(LedgerSyncResult {
                satisfied_sync_requests: request_id,
                last_fact_number,
                sealed_through,
                read_errors,
            });
            reader.save_snapshot_if_due().await;
            reader.measure_memory_if_due().await;
            let _ = tokio::time::timeout(BACKGROUND_REFRESH_INTERVAL, request_rx.changed()).await;
        }
    }

    async fn load(
        metering_service: &'a UsageMeteringService,
        context: &'a MeteringContext,
    ) -> Result<Self, ApiError> {
        let cluster =
            metering_service.catalog().state().cluster().map(|uuid| uuid.to_string()).unwrap_or_default();
        let stream = format!("stream {} of cluster {cluster}", context.usage_stream.id);
        let files = LedgerFiles::new(&metering_service.ledger_state().data_dir, &stream);
        let files_to_load = files.clone();
        let ledger = run_blocking(move || Ok(files_to_load.load_or_create())).await?;
        let unverified_snapshot_origins: BTreeSet<Origin> = ledger.origins().collect();
        let known_origins: BTreeSet<Origin> =
            metering_service.catalog().state().regions().flat_map(|region| region.origins()).collect();
        *metering_service.ledger_state().ledger.write().await = ledger;
        Ok(Self {
            metering_service,
            context,
            files,
            must_rebuild_ledger: !unverified_snapshot_origins.is_subset(&known_origins),
            unverified_snapshot_origins,
            is_ledger_in_use: false,
            archiving_schedule: ArchivingSchedule::default(),
            bytes_since_snapshot: 0,
            last_snapshot_bytes: 0,
            next_snapshot_at: Instant::now(),
            next_memory_measurement_at: Instant::now(),
        })
    }

    fn local_region(&self) -> RegionId {
        self.metering_service.shard_host().local_origin().region
    }

    fn ledger(&self) -> Arc<RwLock<Ledger>> {
        self.metering_service.ledger_state().ledger.clone()
    }

    /// Reads the usage stream to its end, and returns the error of each region that could not be read.
    async fn catch_up(&mut self) -> ReadErrorsByRegion {
        let ledger = self.ledger();
        let is_damaged = ledger.read().await.is_damaged();
        if is_damaged && !self.must_rebuild_ledger {
            tracing::warn!("the ledger's archive is unreadable or corrupt; recomputing the usage totals");
            self.must_rebuild_ledger = true;
        }
        if !self.must_rebuild_ledger
            && let Some(errors) = self.read_regions(&ledger).await
        {
            return errors;
        }
        self.must_rebuild_ledger = true;
        self.rebuild().await.unwrap_or_else(|error| {
            // Report the error for every region, because the whole ledger is stale until a later rebuild succeeds.
            self.metering_service
                .catalog()
                .state()
                .regions()
                .map(|region| (region.id, error.clone()))
                .collect()
        })
    }

    /// Builds a new ledger from the first frame. It replaces a ledger that is in use only when complete, so that
    /// callers never see partial totals.
    async fn rebuild(&mut self) -> Result<ReadErrorsByRegion, ApiError> {
        self.unverified_snapshot_origins.clear();
        let files = self.files.clone();
        let rebuilt_ledger =
            Arc::new(RwLock::new(run_blocking(move || Ok(files.delete_and_create_empty())).await?));
        let errors = self.read_regions(&rebuilt_ledger).await.ok_or_else(frames_out_of_order_error)?;
        if let Some(error) = errors.values().next().filter(|_| self.is_ledger_in_use) {
            return Err(error.clone());
        }
        let mut swapped_ledger = rebuilt_ledger.write_owned().await;
        let mut ledger = self.ledger().write_owned().await;
        std::mem::swap(&mut *ledger, &mut *swapped_ledger);
        // Drop the old ledger on a blocking thread, because freeing it is slow.
        tokio::task::spawn_blocking(move || drop(swapped_ledger));
        (self.must_rebuild_ledger, self.next_snapshot_at) = (false, Instant::now());
        Ok(errors)
    }

    /// Applies every region's lanes of `system/usage` to `ledger`, up to their ends. Returns `None` if the ledger must
    /// be rebuilt.
    async fn read_regions(&mut self, ledger: &Arc<RwLock<Ledger>>) -> Option<ReadErrorsByRegion> {
        let regions: Vec<_> = self.metering_service.catalog().state().regions().cloned().collect();
        let mut errors = BTreeMap::new();
        for region in regions {
            match self.read_region(&region, ledger).await {
                Ok(true) => {}
                Ok(false) => return None,
                Err(error) => _ = errors.insert(region.id, error),
            }
        }
        Some(errors)
    }

    /// Reads the lanes of a region's incarnations in order. Returns `false` if the ledger must be rebuilt.
    async fn read_region(
        &mut self,
        region: &RegionRow,
        ledger: &Arc<RwLock<Ledger>>,
    ) -> Result<bool, ApiError> {
        for origin in region.origins() {
            let lane = self.context.usage_lane(origin);
            self.check_lane_reachable(lane)?;
            if self.unverified_snapshot_origins.contains(&origin)
                && !self.lane_has_last_applied_frame(lane).await?
            {
                tracing::info!(%origin, "the ledger snapshot does not match the usage stream; recomputing the usage totals");
                return Ok(false);
            }
            self.unverified_snapshot_origins.remove(&origin);
            let (mut next_offset, mut end_offset) =
                (ledger.read().await.next_offset(origin), Offset(u64::MAX));
            while let Some(chunk) =
                self.metering_service.read_usage_chunk(lane, next_offset, end_offset).await?
            {
                // Never raise `end_offset`, so that frames which arrive during this pass are left for the next pass
                // over the stream.
                (next_offset, end_offset) = (chunk.next_offset, end_offset.min(chunk.lane_end_offset));
                self.bytes_since_snapshot += chunk.byte_count();
                let is_archiving_due = self.archiving_schedule.add_bytes_and_check_due(chunk.byte_count());
                let mut ledger = ledger.clone().write_owned().await;
                let apply_chunk = move || {
                    let result = chunk.try_for_each_value(|origin, offset, value| {
                        ledger.apply(origin, offset, value).is_ok()
                    });
                    if is_archiving_due {
                        archive_old_data(&mut ledger);
                    }
                    Ok(result)
                };
                if !run_blocking(apply_chunk).await?? {
                    tracing::info!(
                        "received late usage frames that predate a region's restore; recomputing the usage totals"
                    );
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// Returns whether `lane` contains the last frame that the node's ledger has applied from it. A restore can shorten
    /// a lane, and a data directory that was rolled back can continue it with other frames.
    async fn lane_has_last_applied_frame(&self, lane: Lane) -> Result<bool, ApiError> {
        let ledger = self.ledger().read_owned().await;
        let (end, deadline) = (ledger.next_offset(lane.origin), Instant::now() + REPLICA_CATCH_UP_TIMEOUT);
        while Instant::now() < deadline {
            if let Some(chunk) =
                self.metering_service.read_usage_chunk(lane, Offset(end.0.saturating_sub(1)), end).await?
            {
                let compare = move || {
                    Ok(chunk.try_for_each_value(|origin, _, value| {
                        ledger.matches_last_applied_frame(origin, value)
                    }))
                };
                return run_blocking(compare).await?;
            }
            tokio::time::sleep(METERING_RETRY_INTERVAL).await;
        }
        Ok(false)
    }

    /// Fails immediately if the lane has no reachable replica, so that the other lanes and the usage writer are not
    /// blocked.
    fn check_lane_reachable(&self, lane: Lane) -> Result<(), ApiError> {
        let Some(shard) = self.metering_service.lane_reader().shard_of(lane) else { return Ok(()) };
        let replicas = self.metering_service.region().readable_replicas(shard);
        if replicas.is_locally_readable || !replicas.live_peers.is_empty() {
            Ok(())
        } else {
            Err(self.metering_service.lane_reader().shard_unreachable_error(shard))
        }
    }

    async fn save_snapshot_if_due(&mut self) {
        let is_due = Instant::now() >= self.next_snapshot_at
            || self.bytes_since_snapshot >= SNAPSHOT_INTERVAL_BYTES.max(self.last_snapshot_bytes);
        if !is_due || self.bytes_since_snapshot == 0 || self.must_rebuild_ledger {
            return;
        }
        let (files, mut ledger) = (self.files.clone(), self.ledger().write_owned().await);
        let save = move || {
            archive_old_data(&mut ledger);
            Ok(files.save(&ledger.downgrade()))
        };
        match run_blocking(save).await {
            Ok(Ok(snapshot_bytes)) => self.last_snapshot_bytes = snapshot_bytes,
            Ok(Err(error)) => {
                tracing::warn!(%error, "cannot save the ledger snapshot in the data directory; the next start reads more usage frames");
            }
            Err(_) => {}
        }
        self.bytes_since_snapshot = 0;
        (self.next_snapshot_at, self.next_memory_measurement_at) =
            (Instant::now() + SNAPSHOT_INTERVAL, Instant::now());
    }

    /// Updates the `ledger_memory_bytes` metric, and the ledger's contribution to the `memory_bound_bytes` metric.
    async fn measure_memory_if_due(&mut self) {
        if Instant::now() < self.next_memory_measurement_at {
            return;
        }
        self.next_memory_measurement_at = Instant::now() + MEMORY_MEASUREMENT_INTERVAL;
        let ledger = self.ledger().read_owned().await;
        if let Ok(bytes) = run_blocking(move || Ok(ledger.estimated_memory_bytes() as i64)).await {
            let metrics = self.metering_service.metrics();
            let growth = bytes - metrics.ledger_memory_bytes.set(bytes);
            metrics.memory_bound_bytes.inc_by(growth * MAX_LEDGER_COPIES_IN_MEMORY);
        }
    }
}
