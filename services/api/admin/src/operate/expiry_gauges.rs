//! Computes the gauges that show how late time limits delete events on this node.
//!
//! Retention compares an event's receive time, which is its shard's HLC, with the node's retention time. Expiry is late
//! if the HLC is ahead of the clock, because it never goes back, or if the retention time is behind the clock, because
//! it ignores large forward jumps for a day. Producers' timestamps affect neither.

use meridian_shard::ReadError;
use meridian_types::StreamId;
use meridian_types::home::ORDER_PARTITION;

use crate::admin::Admin;

/// Clock skew that is not reported, so that a scrape of a healthy node reads no lanes.
const CLOCK_SKEW_TOLERANCE_MS: u64 = 60_000;

/// Updates the gauges, or keeps their values if the index cannot be read. Blocks the calling thread.
pub(super) fn update_expiry_gauges(admin: &Admin) -> Result<(), ReadError> {
    let (host, metrics, catalog) = (admin.shard_host(), admin.metrics(), admin.catalog().state());
    let (reader, region, now) = (host.reader(), host.local_origin().region, admin.clock().now());
    let has_time_limit = |stream: &StreamId| catalog.retention_policy(*stream, region).max_age.is_some();
    let streams_with_time_limit = || catalog.streams().map(|row| row.id).filter(has_time_limit);

    let retention_time = reader.retention_time()?.filter(|_| streams_with_time_limit().next().is_some());
    let lag_ms = retention_time.map_or(0, |time| now.0.saturating_sub(time.0));
    metrics.retention_clock_lag_seconds.set(Some(lag_ms / 1_000));

    let is_ahead = |time_ms: u64| time_ms.saturating_sub(now.0) > CLOCK_SKEW_TOLERANCE_MS;
    let mut ahead_ms = 0_u64;
    if host.progress_of_all_shards().iter().any(|(_, progress)| is_ahead(progress.applied_hlc.time().0)) {
        for stream in streams_with_time_limit() {
            for (lane, state) in reader.lanes_of(stream)? {
                let has_events = lane.partition != ORDER_PARTITION && state.start_offset < state.end_offset;
                let received_at_ms = state.last_hlc.time().0;
                if has_events && is_ahead(received_at_ms) {
                    ahead_ms = ahead_ms.max(received_at_ms - now.0);
                }
            }
        }
    }
    metrics.retention_events_ahead_seconds.set(Some(ahead_ms / 1_000));
    Ok(())
}
