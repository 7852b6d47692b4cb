//! Publishes usage frames to this region's lane of `system/usage`, and checks whether a second region has mirrored
//! them.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use meridian_batch::Event;
use meridian_metadata::catalog::{Catalog, RegionState, StreamRow};
use meridian_types::{Lane, Offset, Origin, Partition, Timestamp};
use meridian_wire::{ApiError, Message as _, Reason, v1};
use prometheus_client::metrics::gauge::Gauge;
use tokio::time::Instant;

use crate::usage::meter::UsageMeteringService;
use meridian_gateway::publish::durability::FramePosition;
use meridian_gateway::system_events::publish_system_events;

/// Maximum size of a batch, unless it consists of a single larger frame.
const MAX_USAGE_BATCH_BYTES: usize = 512 << 10;
/// Timeout for writing usage frames. Deliberately long, because an abandoned write may still be stored and the retry
/// then duplicates it.
const USAGE_WRITE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long sealing an invoice waits for a second region to mirror the invoice's usage frames.
const MIRROR_WAIT_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay before a failed metering operation is retried.
pub(super) const METERING_RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum time between checks for due usage frames.
const MAX_USAGE_POLL_INTERVAL_MS: u64 = 1000;
/// Minimum number of checks for due usage frames in each usage window.
const MIN_POLLS_PER_USAGE_WINDOW: u64 = 4;

/// The metering settings and usage stream, which do not change once metering has started.
pub(super) struct MeteringContext {
    /// When metering started, and the length of its usage windows.
    pub metering_config: v1::Metering,
    /// The `system/usage` stream.
    pub usage_stream: Arc<StreamRow>,
}

impl MeteringContext {
    /// Returns `None` if metering has not been started.
    pub fn from_catalog(state: &Catalog) -> Option<Self> {
        Some(Self {
            metering_config: *state.billing().metering_settings()?,
            usage_stream: state.usage_stream()?.clone(),
        })
    }

    /// Returns an origin's lane of the usage stream.
    pub fn usage_lane(&self, origin: Origin) -> Lane {
        Lane { stream: self.usage_stream.id, partition: Partition(0), origin }
    }

    /// Returns the time until the next check of whether usage frames must be written. The checks are timed so that one
    /// always occurs at the end of each usage window.
    pub fn time_until_next_poll(&self, now: Timestamp) -> Duration {
        let poll_interval_ms = (self.metering_config.window_ms / MIN_POLLS_PER_USAGE_WINDOW)
            .clamp(1, MAX_USAGE_POLL_INTERVAL_MS);
        let window_ms = self.metering_config.window_ms.max(1);
        Duration::from_millis(
            (poll_interval_ms - now.0 % poll_interval_ms).min(window_ms - now.0 % window_ms),
        )
    }
}

/// Builds the error for a cluster in which metering has not been started.
pub(crate) fn metering_not_started_error() -> ApiError {
    ApiError::new(Reason::NotMetered, "usage is not metered; start metering with `meridian billing start`")
}

/// Encodes frames as event values.
pub(super) fn encode_usage_frames(
    frames: impl IntoIterator<Item = v1::UsageFrame>,
) -> impl Iterator<Item = Bytes> {
    frames.into_iter().map(|frame| frame.encode_to_vec().into())
}

/// Returns as many usage frames from the start of `frames` as fit in one batch. The first frame is always included.
pub(super) fn frames_for_next_batch<'a>(frames: impl IntoIterator<Item = &'a Bytes>) -> Vec<Bytes> {
    let mut batch_bytes = 0;
    let fits_in_batch = |frame: &&Bytes| {
        let is_first = batch_bytes == 0;
        batch_bytes += frame.len();
        is_first || batch_bytes <= MAX_USAGE_BATCH_BYTES
    };
    frames.into_iter().take_while(fits_in_batch).cloned().collect()
}

fn last_offset_in_cut(cut: &v1::UsageCut, origin: Origin) -> Option<Offset> {
    let origin = Some(v1::Origin::from(origin));
    cut.lanes.iter().find(|lane| lane.origin == origin)?.end.checked_sub(1).map(Offset)
}

/// Raises a gauge by a number of waiting frames, and lowers the gauge again when dropped.
struct PendingFramesGaugeGuard<'a>(&'a Gauge, i64);

impl<'a> PendingFramesGaugeGuard<'a> {
    fn new(gauge: &'a Gauge, frames: usize) -> Self {
        let frames = i64::try_from(frames).unwrap_or(0);
        gauge.inc_by(frames);
        Self(gauge, frames)
    }
}

impl Drop for PendingFramesGaugeGuard<'_> {
    fn drop(&mut self) {
        self.0.dec_by(self.1);
    }
}

impl UsageMeteringService {
    /// Writes frames as one batch.
    ///
    /// # Errors
    /// Fails if the region has no disk space or no leader. The batch may have been stored anyway.
    pub(super) async fn write_usage(
        &self,
        context: &MeteringContext,
        batch: &[Bytes],
    ) -> Result<FramePosition, ApiError> {
        let timestamp = self.clock().now();
        let to_event = |frame: &Bytes| Event { value: Some(frame.clone()), timestamp, ..Event::default() };
        publish_system_events(
            self.gateway(),
            &context.usage_stream,
            batch.iter().map(to_event).collect(),
            USAGE_WRITE_TIMEOUT,
        )
        .await
    }

    /// Like `write_usage`, but retries until it succeeds. While it retries, the waiting-reports gauge includes
    /// `pending_frames`.
    pub(super) async fn write_usage_with_retry(
        &self,
        context: &MeteringContext,
        batch: &[Bytes],
        pending_frames: usize,
    ) -> FramePosition {
        let mut gauge_guard = None;
        loop {
            match self.write_usage(context, batch).await {
                Ok(position) => return position,
                Err(error) => tracing::debug!(%error, "failed to report usage; will retry"),
            }
            gauge_guard.get_or_insert_with(|| {
                PendingFramesGaugeGuard::new(&self.metrics().usage_reports_waiting, pending_frames)
            });
            tokio::time::sleep(METERING_RETRY_INTERVAL).await;
        }
    }

    /// Returns whether a second region has `frame`, or no other region is active.
    pub(super) fn is_mirrored_or_only_region(&self, frame: FramePosition) -> bool {
        !self.mirrored_positions().regions_with_frame(frame.shard, frame.seq).is_empty()
            || self.is_only_region()
    }

    fn is_only_region(&self) -> bool {
        let (local_region, state) = (self.shard_host().local_origin().region, self.catalog().state());
        let mut other_regions = state.active_regions().filter(|region| region.id != local_region);
        other_regions.all(|region| state.nodes().all(|node| node.region != region.id))
    }

    /// Whether this region is being removed, so that usage must be reported without delay.
    pub(super) fn is_region_draining(&self) -> bool {
        let (local_region, state) = (self.shard_host().local_origin().region, self.catalog().state());
        state.region(local_region).is_some_and(|region| region.state == RegionState::Draining)
    }

    /// Waits until a second region has mirrored this region's usage lane up to its end offset in `cut`. The other lanes
    /// in `cut` need no wait, because they came from other regions or predate a restore.
    ///
    /// # Errors
    /// NOT_READY if no other region has the lane within `MIRROR_WAIT_TIMEOUT`. Also NOT_METERED and SHARD_UNREACHABLE.
    pub(crate) async fn wait_until_cut_mirrored(&self, cut: Option<&v1::UsageCut>) -> Result<(), ApiError> {
        let local_origin = self.shard_host().local_origin();
        let last_offset =
            cut.and_then(|cut| last_offset_in_cut(cut, local_origin)).filter(|_| !self.is_only_region());
        let Some(last_offset) = last_offset else { return Ok(()) };
        let lane = MeteringContext::from_catalog(&self.catalog().state())
            .ok_or_else(metering_not_started_error)?
            .usage_lane(local_origin);
        let region = &self.local_node().region;
        let reason = match self.gateway().find_frame(lane, last_offset).await? {
            Some((frame, _)) => {
                self.gateway().wait_for_regions(frame, 2, Instant::now() + MIRROR_WAIT_TIMEOUT).await;
                if self.is_mirrored_or_only_region(frame) {
                    return Ok(());
                }
                format!(
                    "cannot seal the invoice: its usage must be mirrored to a second region, but is \
                     complete only in region {region}. Run `meridian lag` to see why the other regions \
                     are not mirroring"
                )
            }
            None => format!("some nodes of region {region} do not have the latest usage yet; wait"),
        };
        Err(ApiError::new(Reason::NotReady, format!("{reason}, and try again"))
            .retry_after(METERING_RETRY_INTERVAL))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_respects_size_limit_but_is_never_empty() {
        let first_batch_len = |sizes: &[usize]| {
            let frames: Vec<Bytes> = sizes.iter().map(|size| vec![0; *size].into()).collect();
            frames_for_next_batch(&frames).len()
        };
        assert_eq!(first_batch_len(&[]), 0);
        assert_eq!(first_batch_len(&[1, 2, 3]), 3);
        assert_eq!(first_batch_len(&[MAX_USAGE_BATCH_BYTES - 1, 1, 1]), 2);
        assert_eq!(first_batch_len(&[MAX_USAGE_BATCH_BYTES + 1, 1]), 1);
    }
}
