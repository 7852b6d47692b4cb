//! Reads an ordered stream's events or cuts from other regions, when this region does not have them.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use meridian_storage::index::TransactionStatus;
use meridian_types::{Lane, Offset};

use crate::lane_read::LaneBatch;
use crate::reads::ReadRouter;
use crate::residency::may_send_stream_to_region;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The result of reading a lane from the other regions.
#[derive(Default)]
pub struct RemoteRead {
    /// The batches that start closest to the requested offset. None is part of an open transaction.
    pub batches: Vec<LaneBatch>,
    /// The lane's highest end offset in any other region. Set only if every region responded and none has the requested
    /// offset.
    pub highest_lane_end: Option<Offset>,
}

/// Asks the nodes of all other regions for a lane's batches, and returns as soon as one node has the batch at offset
/// `from`.
pub async fn read_from_other_regions(
    reads: &ReadRouter,
    lane: Lane,
    from: Offset,
    max_bytes: usize,
) -> RemoteRead {
    let (catalog, local_region) = (reads.catalog().state(), reads.shard_host().local_origin().region);
    let nodes = catalog.nodes().filter(|node| {
        node.region != local_region && may_send_stream_to_region(&catalog, node.region, lane.stream)
    });
    let nodes: Vec<_> = nodes.map(|node| (node.id, node.region)).collect();
    let mut undecided_regions: BTreeSet<_> = nodes.iter().map(|(_, region)| *region).collect();
    let read = |(node, region)| async move {
        let response = tokio::time::timeout(
            RESPONSE_TIMEOUT,
            reads.peers().read_lane(node, lane, from, max_bytes as u64),
        );
        (region, response.await)
    };
    let mut responses: FuturesUnordered<_> = nodes.into_iter().map(read).collect();
    let (mut closest, mut highest_end): (Vec<LaneBatch>, _) = (Vec::new(), Offset::ZERO);
    while let Some((region, response)) = responses.next().await {
        let Ok(Ok((batches, end))) = response else { continue };
        undecided_regions.remove(&region);
        highest_end = highest_end.max(end);
        let is_usable =
            |batch: &LaneBatch| batch.event_count > 0 && batch.transaction_status != TransactionStatus::Open;
        let batches: Vec<LaneBatch> = batches.into_iter().take_while(is_usable).collect();
        let Some(first_offset) = batches.first().map(LaneBatch::previous_end) else { continue };
        if first_offset <= from {
            return RemoteRead { batches, highest_lane_end: None };
        }
        if closest.first().is_none_or(|first| first_offset < first.previous_end()) {
            closest = batches;
        }
    }
    RemoteRead {
        batches: closest,
        highest_lane_end: (highest_end <= from && undecided_regions.is_empty()).then_some(highest_end),
    }
}
