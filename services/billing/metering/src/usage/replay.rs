//! Builds a ledger by reading `system/usage` in chunks. Each lane is read from any node of the region that stores it.

use meridian_batch::{BatchLimits, decode_batch};
use meridian_ledger::{Ledger, LedgerEvent};
use meridian_types::{Lane, Offset, Origin};
use meridian_wire::{ApiError, Reason, v1};

use crate::usage::ledger_files::{ArchivingSchedule, archive_old_data, temporary_ledger};
use crate::usage::meter::UsageMeteringService;
use crate::usage::writing::{METERING_RETRY_INTERVAL, MeteringContext, metering_not_started_error};
use meridian_reads::lane_read::{LaneBatch, damaged_batch_error};
use meridian_reads::local_replicas::run_blocking;
use meridian_reads::routed_read::read_lane_in_region;

/// Bytes read from a lane at a time.
const MAX_BYTES_PER_LANE_READ: usize = 1 << 20;

/// Consecutive batches of a lane, and the range of their offsets to apply.
pub(super) struct LaneChunk {
    lane: Lane,
    batches: Vec<LaneBatch>,
    from_offset: Offset,
    /// The end of the range of offsets to apply (exclusive).
    pub next_offset: Offset,
    /// The lane's end offset at the time of the read.
    pub lane_end_offset: Offset,
}

impl LaneChunk {
    pub fn byte_count(&self) -> usize {
        self.batches.iter().map(|batch| batch.batch.len()).sum()
    }

    /// Passes each event value in the chunk to `apply`, stopping if `apply` returns `false`. Returns whether all values
    /// were accepted. May be slow.
    ///
    /// # Errors
    /// DAMAGED if a batch cannot be decoded.
    pub fn try_for_each_value(
        self,
        mut apply: impl FnMut(Origin, Offset, &[u8]) -> bool,
    ) -> Result<bool, ApiError> {
        for LaneBatch { base_offset, batch, .. } in self.batches {
            let records = decode_batch(batch, &BatchLimits::FOR_STORED_BATCHES)
                .map_err(|error| damaged_batch_error(self.lane, base_offset, &error))?;
            for (offset, record) in (base_offset.0..).map(Offset).zip(records) {
                let value = record.event.value.unwrap_or_default();
                if (self.from_offset..self.next_offset).contains(&offset)
                    && !apply(self.lane.origin, offset, &value)
                {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }
}

impl UsageMeteringService {
    /// Reads the next chunk of usage frames from `lane`, starting at `from_offset`. Returns `None` if `from_offset` has
    /// reached `until` or this region has no more frames.
    ///
    /// # Errors
    /// SHARD_UNREACHABLE, NOT_READY, or DAMAGED if frames are unreadable or missing.
    pub(super) async fn read_usage_chunk(
        &self,
        lane: Lane,
        from_offset: Offset,
        until: Offset,
    ) -> Result<Option<LaneChunk>, ApiError> {
        if from_offset >= until {
            return Ok(None);
        }
        let (batches, lane_end_offset) =
            read_lane_in_region(self.lane_reader(), lane, from_offset, MAX_BYTES_PER_LANE_READ).await?;
        let mut next_offset = from_offset;
        for batch in &batches {
            if batch.base_offset > next_offset {
                let message = format!(
                    "cannot compute invoices: this region is missing usage frames {next_offset} to {} \
                     from origin {}; send the request to another region",
                    batch.base_offset.0 - 1,
                    self.catalog().state().origin_name(lane.origin)
                );
                return Err(ApiError::new(Reason::Damaged, message));
            }
            next_offset = batch.next_offset();
        }
        Ok((next_offset > from_offset).then(|| LaneChunk {
            lane,
            batches,
            from_offset,
            next_offset: next_offset.min(until),
            lane_end_offset,
        }))
    }

    /// Rebuilds the ledger from the start of the usage stream up to `cut`, which has one end offset per lane. `observe`
    /// is called with each ledger event, and `finish` with the complete ledger. The node's snapshot is not used.
    ///
    /// # Errors
    /// NOT_READY if this region does not have all those frames yet. Also NOT_METERED, SHARD_UNREACHABLE and DAMAGED.
    pub(crate) async fn replay_ledger<W: Send + 'static, T: Send + 'static>(
        &self,
        cut: v1::UsageCut,
        observer: W,
        observe: fn(&mut W, LedgerEvent),
        finish: fn(W, &Ledger) -> T,
    ) -> Result<T, ApiError> {
        self.check_serves_reads()?;
        let context =
            MeteringContext::from_catalog(&self.catalog().state()).ok_or_else(metering_not_started_error)?;
        let mut lane_end_offsets = Vec::new();
        for lane in &cut.lanes {
            lane_end_offsets.push((meridian_wire::parse_origin(lane.origin.as_ref())?, Offset(lane.end)));
        }
        // Sort by origin, because a region's incarnations must be applied in order.
        lane_end_offsets.sort_unstable();
        // Keep the lock guard with the ledger, so that the blocking thread still holds the lock if the caller is
        // cancelled.
        let rebuild_guard = self.ledger_state().invoice_replay_lock.clone().lock_owned().await;
        let (data_dir, mut archive_pacer) =
            (self.ledger_state().data_dir.clone(), ArchivingSchedule::default());
        let mut replay_state =
            run_blocking(move || Ok((temporary_ledger(&data_dir), observer, rebuild_guard))).await?;
        for (origin, end) in lane_end_offsets {
            let mut next_offset = Offset::ZERO;
            while let Some(chunk) =
                self.read_usage_chunk(context.usage_lane(origin), next_offset, end).await?
            {
                next_offset = chunk.next_offset;
                let is_archiving_due = archive_pacer.add_bytes_and_check_due(chunk.byte_count());
                let apply_chunk = move || {
                    let (ledger, observer, _) = &mut replay_state;
                    let apply_result = chunk.try_for_each_value(|origin, offset, value| {
                        ledger
                            .apply_with_watcher(origin, offset, value, &mut |entry| observe(observer, entry))
                            .is_ok()
                    });
                    if is_archiving_due {
                        archive_old_data(ledger);
                    }
                    Ok(apply_result.map(|is_in_order| is_in_order.then_some(replay_state)))
                };
                replay_state = run_blocking(apply_chunk).await??.ok_or_else(frames_out_of_order_error)?;
            }
            if next_offset < end {
                return Err(self.incomplete_cut_error(origin, next_offset, end));
            }
        }
        let finish_replay = move || {
            let (ledger, observer, _rebuild_guard) = replay_state;
            Ok(query_ledger(&ledger, |ledger| finish(observer, ledger)))
        };
        run_blocking(finish_replay).await?
    }

    fn incomplete_cut_error(&self, origin: Origin, available_end: Offset, required_end: Offset) -> ApiError {
        let message = format!(
            "cannot compute the invoice yet: it needs {required_end} usage frames from origin {}, but \
             region {} has only {available_end}. Try again, or send the request to the region that \
             sealed the invoice",
            self.catalog().state().origin_name(origin),
            self.local_node().region
        );
        ApiError::new(Reason::NotReady, message).retry_after(METERING_RETRY_INTERVAL)
    }
}

/// Runs `query`, and discards its result if it could not read the ledger's archive.
pub(super) fn query_ledger<T>(ledger: &Ledger, query: impl FnOnce(&Ledger) -> T) -> Result<T, ApiError> {
    let result = query(ledger);
    if ledger.is_damaged() {
        let message = "this node's cache of usage totals is unreadable, and will be rebuilt; try again";
        return Err(ApiError::new(Reason::NotReady, message).retry_after(METERING_RETRY_INTERVAL));
    }
    Ok(result)
}

/// Builds the internal error for usage frames that a ledger rejects as out of order during a replay from the start,
/// which indicates a bug.
pub(super) fn frames_out_of_order_error() -> ApiError {
    ApiError::new(
        Reason::Internal,
        "internal error: valid usage frames were rejected as out of order; please report this as a bug",
    )
}
