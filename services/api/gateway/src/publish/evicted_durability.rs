//! Implements AwaitDurable for an event that the origin has evicted to its bucket.
//!
//! A mirror may have skipped such an event, so its durable position proves nothing. Each region must show the event.

use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use meridian_reads::lane_read::LaneBatch;
use meridian_reads::reads::ReadRouter;
use meridian_reads::routed_read::read_lane_in_region;
use meridian_types::{Lane, Offset, RegionId};
use meridian_wire::{ApiError, v1};
use tokio::time::{Instant, sleep, timeout_at};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Waits until `min_regions` store the event, or until the deadline. Returns `None` if it is not in this region's bucket.
pub(super) async fn await_evicted_event(
    reads: &ReadRouter,
    (lane, offset): (Lane, Offset),
    min_regions: u32,
    deadline: Instant,
) -> Result<Option<v1::Position>, ApiError> {
    if reads.tier().is_none() {
        return Ok(None);
    }
    let (batches, _) = Box::pin(read_lane_in_region(reads, lane, offset, 1)).await?;
    let Some(hlc) = hlc_of_event(reads, lane, offset, &batches) else { return Ok(None) };
    let catalog = reads.catalog().state();
    if catalog.homes().quarantined_ranges(lane).any(|range| range.contains(&offset)) {
        return Ok(None);
    }
    let mut regions = vec![reads.local_node().region.to_string()];
    let mut confirmations = FuturesUnordered::new();
    for row in catalog.event_storing_regions().filter(|row| row.id != lane.origin.region) {
        let (region, name) = (row.id, row.name.to_string());
        confirmations.push(async move {
            while !has_event(reads, region, (lane, offset), hlc).await {
                sleep(POLL_INTERVAL).await;
            }
            name
        });
    }
    while regions.len() < min_regions as usize
        && let Ok(Some(name)) = timeout_at(deadline, confirmations.next()).await
    {
        regions.push(name);
    }
    let missing_regions = min_regions.saturating_sub(regions.len() as u32);
    Ok(Some(v1::Position { lane: Some(lane.into()), offset: offset.0, hlc, regions, missing_regions }))
}

async fn has_event(reads: &ReadRouter, region: RegionId, (lane, offset): (Lane, Offset), hlc: u64) -> bool {
    for node in reads.nodes_in(|other| other == region) {
        if let Ok((batches, _)) = Box::pin(reads.peers().read_lane(node, lane, offset, 1)).await {
            return hlc_of_event(reads, lane, offset, &batches) == Some(hlc);
        }
    }
    false
}

/// The next batch stands in for a compacted event. Offsets of an earlier era may be lost instead.
fn hlc_of_event(reads: &ReadRouter, lane: Lane, offset: Offset, batches: &[LaneBatch]) -> Option<u64> {
    let (batch, horizon) = (batches.first()?, reads.compacted_before(lane));
    let may_be_compacted = offset < horizon && offset.era() == horizon.era();
    let start = if may_be_compacted { batch.previous_end() } else { batch.base_offset };
    (start <= offset).then_some(batch.hlc)
}
