//! Adapts reads of the events that a stream received while it was ordinary (docs/internals/conversions.md).
//!
//! They are ordered by region, so a key's older event can follow its newer one. A compacted stream hides the older event,
//! as log compaction will, so that a reader that builds a table never keeps an overwritten or deleted value.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use meridian_batch::BatchView;
use meridian_reads::lane_read::{LaneBatch, damaged_batch_error};
use meridian_reads::local_batches::retain_events;
use meridian_types::home::StreamHome;
use meridian_types::settings::CleanupPolicy;
use meridian_types::{Lane, Offset};
use meridian_wire::ApiError;
use tokio::time::{Instant, timeout};

use crate::gateway::Gateway;

/// How long a read waits for a scan. Short, because the reader holds memory and has other lanes to read.
const SCAN_WAIT_TIMEOUT: Duration = Duration::from_millis(25);
/// A read ends early once splitting has enlarged it by this much, because its memory permit covers only the stored size.
const MAX_READ_GROWTH_BYTES: usize = 256 * 1024;
const EXPIRY_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Returns the stream's regional history if a read at `from` can meet events that must be hidden.
fn history_to_filter(gateway: &Gateway, lane: Lane, from: Offset) -> Option<Arc<StreamHome>> {
    let catalog = gateway.catalog().state();
    let history = catalog.homes().regional_history(lane.stream)?;
    (from < history.regional_end(lane.partition, lane.origin)
        && history.is_renumbered(lane.partition, lane.origin)
        && CleanupPolicy::effective(&catalog.stream(lane.stream)?.settings.labels, false).compact)
        .then(|| Arc::clone(history))
}

/// Replaces the superseded events of a read that started at `from` with holes. The result can end before `batches` does.
/// It is `None` while the lanes are being scanned, in which case the caller must read again.
///
/// # Errors
/// DAMAGED, or NOT_READY if the node is stopping.
pub async fn hide_superseded_history(
    gateway: &Gateway,
    lane: Lane,
    from: Offset,
    batches: Vec<LaneBatch>,
) -> Result<Option<Vec<LaneBatch>>, ApiError> {
    let Some(history) = history_to_filter(gateway, lane, from).filter(|_| !batches.is_empty()) else {
        return Ok(Some(batches));
    };
    let mut receiver = gateway.regional_history().get_or_start_scan(gateway.reads(), history, lane);
    let _ = timeout(SCAN_WAIT_TIMEOUT, receiver.wait_for(Option::is_some)).await;
    let Some(hidden) = receiver.borrow().clone() else { return Ok(None) };
    let task = tokio::task::spawn_blocking(move || {
        let (mut visible, mut growth_bytes) = (Vec::with_capacity(batches.len()), 0);
        for batch in batches {
            let mut offsets = batch.base_offset.0..batch.next_offset().0;
            if !offsets.any(|offset| hidden.contains(offset)) || batch.is_marker_or_aborted() {
                visible.push(batch);
                continue;
            }
            let mut parts = retain_events(&batch, from, |offset| !hidden.contains(offset.0))
                .map_err(|error| damaged_batch_error(lane, from, &error))?;
            growth_bytes +=
                parts.iter().map(|part| part.batch.len()).sum::<usize>().saturating_sub(batch.batch.len());
            visible.append(&mut parts);
            if growth_bytes > MAX_READ_GROWTH_BYTES {
                break;
            }
        }
        Ok::<_, ApiError>(Some(visible))
    });
    task.await.map_err(|_| gateway.not_ready_error())?
}

/// Applies [`hide_superseded_history`] to a Kafka fetch. Returns whether the batches still end at the same offset.
///
/// # Errors
/// Same as [`hide_superseded_history`].
pub async fn hide_superseded_kafka_history(
    gateway: &Gateway,
    lane: Lane,
    from: Offset,
    stored: &mut Vec<Bytes>,
) -> Result<bool, ApiError> {
    if stored.is_empty() || history_to_filter(gateway, lane, from).is_none() {
        return Ok(true);
    }
    let mut batches = Vec::with_capacity(stored.len());
    for batch in std::mem::take(stored) {
        let view = BatchView::new(&batch).map_err(|error| damaged_batch_error(lane, from, &error))?;
        let (base_offset, event_count) = (view.base_offset(), view.last_offset_delta().unsigned_abs() + 1);
        batches.push(LaneBatch { event_count, batch, ..LaneBatch::gap_before(base_offset) });
    }
    let end = batches.last().map(LaneBatch::next_offset);
    let visible = Box::pin(hide_superseded_history(gateway, lane, from, batches)).await?.unwrap_or_default();
    let is_complete = visible.last().map(LaneBatch::next_offset) == end;
    stored.extend(visible.into_iter().map(|part| part.batch));
    Ok(is_complete)
}

/// Records that a Kafka fetch has continued past the deleted events of `lane` at the stream offsets `offsets`. The Kafka
/// protocol can report only a gap at the start of a partition.
pub fn report_expired_history(gateway: &Gateway, lane: Lane, offsets: Range<Offset>) {
    gateway.metrics().expired_history_skips.inc();
    let (mut logged_at, catalog) =
        (gateway.regional_history().expiry_logged_at.lock(), gateway.catalog().state());
    logged_at.retain(|_, at| at.elapsed() < EXPIRY_LOG_INTERVAL);
    let Some(row) = catalog.stream(lane.stream).filter(|_| !logged_at.contains_key(&lane)) else { return };
    logged_at.insert(lane, Instant::now());
    tracing::warn!(
        stream = %row.name, partition = %lane.partition, origin = %catalog.origin_name(lane.origin),
        from = %offsets.start, to = %offsets.end,
        "a Kafka consumer continued past deleted events from before the stream's conversion"
    );
}
