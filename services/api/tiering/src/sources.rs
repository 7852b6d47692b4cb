//! Finds copies of a lane's events on the nodes of this region, and then of the stream's other regions.
//!
//! The serving node checks residency. The pause and the bandwidth limit of the link from its region apply.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use meridian_reads::lane_index::query_local_lane_index;
use meridian_reads::lane_read::{LaneBatch, damaged_batch_error};
use meridian_reads::peers::PeerError;
use meridian_reads::reads::ReadRouter;
use meridian_reads::residency::may_send_stream_to_region;
use meridian_reads::routed_read::read_lane_in_region;
use meridian_types::{Hlc, Lane, NodeId, Offset, RegionId, StreamId};
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::{Instant, sleep};

use crate::batches::{decided_end, first_run, has_unknown_outcome, reopen_skipped_transactions};
use crate::context::{BYTES_PER_READ, TierContext};

/// A node that takes this long to fail is not asked again by the same [`Sources`].
const SLOW_FAILURE_TIME: Duration = Duration::from_secs(2);

/// A lane on one node, or else on any node of this region.
#[derive(Clone, Copy)]
pub(crate) struct LaneSource<'a> {
    pub reads: &'a ReadRouter,
    pub lane: Lane,
    pub node: Option<NodeId>,
}

impl<'a> LaneSource<'a> {
    pub fn in_region(context: &'a TierContext, lane: Lane) -> Self {
        Self { reads: context.gateway.reads(), lane, node: None }
    }

    pub async fn read(self, from: Offset, max_bytes: usize) -> Result<Vec<LaneBatch>, ApiError> {
        let Self { reads, lane, node } = self;
        let Some(node) = node.filter(|node| *node != reads.local_node().node) else {
            return Ok(Box::pin(read_lane_in_region(reads, lane, from, max_bytes)).await?.0);
        };
        Ok(Box::pin(reads.peers().read_lane(node, lane, from, max_bytes as u64))
            .await
            .map_err(to_api_error)?
            .0)
    }

    /// Like [`Self::read`], but an outcome is unknown only if it cannot change.
    async fn read_final(self, from: Offset, max_bytes: usize) -> Result<Vec<LaneBatch>, ApiError> {
        let batches = self.read(from, max_bytes).await?;
        let Some(end) = batches.iter().rfind(|batch| has_unknown_outcome(batch)).map(LaneBatch::next_offset)
        else {
            return Ok(batches);
        };
        let final_end = Box::pin(self.final_end(end)).await?;
        // A marker may have arrived since the first read.
        let mut batches = self.read(from, max_bytes).await?;
        reopen_skipped_transactions(&mut batches, final_end);
        Ok(batches)
    }

    /// Returns the offset, at most `end`, before which no outcome can change. A transaction that readers skip can still
    /// commit, through its marker or through a move of the stream's home.
    pub async fn final_end(self, end: Offset) -> Result<Offset, ApiError> {
        let Self { reads, lane, node } = self;
        let can_commit = reads.skipped_transactions_end_offset(lane) < Offset(u64::MAX);
        let Some(shard) = reads.shard_of(lane).filter(|_| can_commit) else { return Ok(end) };
        let query = &v1::ReadLaneIndexRequest { with_producers: true, ..Default::default() };
        let responses = if let Some(node) = node.filter(|node| *node != reads.local_node().node) {
            vec![reads.peers().query_lane_index(node, lane, query).await.map_err(to_api_error)?]
        } else {
            let query_locally = |_| query_local_lane_index(reads, lane, query);
            let query_remotely = |node, _| async move {
                Ok((reads.peers().query_lane_index(node, lane, query).await?, BTreeSet::new()))
            };
            reads.gather_from_all_shards([shard], query_locally, query_remotely).await?
        };
        let producers = responses.iter().flat_map(|response| &response.producers);
        Ok(producers.filter_map(|producer| producer.transaction_start.map(Offset)).fold(end, Offset::min))
    }

    /// Returns the first batch that ends after `from`, skipping gaps.
    pub async fn batch_at(self, mut from: Offset) -> Result<Option<LaneBatch>, ApiError> {
        loop {
            let batches = self.read(from, 1).await?;
            match batches.into_iter().find(|batch| batch.next_offset() > from) {
                Some(gap) if gap.event_count == 0 => from = gap.base_offset,
                batch => return Ok(batch),
            }
        }
    }

    /// Returns the end of the last batch in `range` whose HLC is old, or the range's start. HLCs increase within a lane.
    pub async fn end_of_old_batches(
        self,
        range: Range<Offset>,
        is_old: impl Fn(Hlc) -> bool,
    ) -> Result<Offset, ApiError> {
        let (mut low, mut high) = (range.start, range.end);
        while low < high {
            let middle = low.plus((high.0 - low.0) / 2);
            match self.batch_at(middle).await? {
                Some(batch) if is_old(Hlc(batch.hlc)) => low = batch.next_offset(),
                batch => high = batch.map_or(middle, |batch| batch.previous_end().min(middle)),
            }
        }
        Ok(low.min(range.end))
    }
}

fn to_api_error(error: PeerError) -> ApiError {
    match error {
        PeerError::Rejected(error) => error,
        PeerError::Unreachable(cause) => ApiError::new(Reason::NotReady, cause),
    }
}

/// The result of asking the nodes for the start of a range.
pub(crate) enum Lookup {
    /// Batches without a gap, from the start of the range to `end`.
    Found { batches: Vec<LaneBatch>, end: Offset, node: NodeId },
    /// No node that responded has an offset before `end`. `obstacle` explains why a region could not be asked.
    Missing { end: Offset, obstacle: Option<String> },
}

pub(crate) struct Sources {
    /// This region's nodes come first.
    nodes: Vec<(RegionId, NodeId)>,
    slow_nodes: BTreeSet<NodeId>,
    /// The node that served the last read, with that read's lane and the end of its range.
    last_source: Option<(NodeId, Lane, Offset)>,
}

impl Sources {
    pub fn new(context: &TierContext, stream: StreamId) -> Self {
        let catalog = context.catalog();
        let mut nodes: Vec<_> = catalog.nodes().map(|node| (node.region, node.id)).collect();
        nodes.retain(|(region, _)| {
            catalog.region(*region).is_some_and(|row| !row.is_removed())
                && may_send_stream_to_region(&catalog, *region, stream)
        });
        nodes.sort_by_key(|(region, _)| *region != context.region());
        Self { nodes, slow_nodes: BTreeSet::new(), last_source: None }
    }

    /// `range` must not be empty. The result's end is after its start.
    pub async fn look_up(&mut self, context: &TierContext, lane: Lane, range: Range<Offset>) -> Lookup {
        let mut nodes = self.nodes.clone();
        nodes.sort_by_key(|(_, node)| self.last_source != Some((*node, lane, range.end)));
        let (mut missing_end, mut with_unknown_outcome, mut obstacles) = (range.end, None, BTreeMap::new());
        for (region, node) in nodes {
            let started_at = Instant::now();
            let (batches, end) = match Box::pin(self.read_run(context, (region, node), lane, &range)).await {
                Ok(run) => run,
                Err(error) => {
                    self.slow_nodes.extend((started_at.elapsed() >= SLOW_FAILURE_TIME).then_some(node));
                    let name =
                        context.catalog().region(region).map(|row| row.name.to_string()).unwrap_or_default();
                    obstacles
                        .entry(region)
                        .or_insert(Some(format!("region {name} cannot serve them ({})", error.message)));
                    continue;
                }
            };
            obstacles.insert(region, None);
            match batches.first() {
                None => missing_end = missing_end.min(end),
                Some(first) if first.previous_end() > range.start => {
                    missing_end = missing_end.min(first.previous_end())
                }
                Some(first) if has_unknown_outcome(first) => {
                    let known = batches.iter().find(|batch| !has_unknown_outcome(batch));
                    missing_end = missing_end.min(known.map_or(end, LaneBatch::previous_end));
                    with_unknown_outcome.get_or_insert((batches, node));
                }
                Some(_) => {
                    self.last_source = Some((node, lane, range.end));
                    return Lookup::Found { batches, end, node };
                }
            }
        }
        // A tiered outcome is final, so an unknown one waits until all other regions have responded.
        let is_final =
            obstacles.iter().all(|(region, obstacle)| *region == context.region() || obstacle.is_none());
        let Some((mut batches, node)) = with_unknown_outcome.filter(|_| is_final) else {
            return Lookup::Missing { end: missing_end, obstacle: obstacles.into_values().flatten().next() };
        };
        // Another node may know the later outcomes.
        batches.retain(|batch| batch.previous_end() < missing_end);
        Lookup::Found { end: batches.last().map_or(missing_end, LaneBatch::next_offset), batches, node }
    }

    /// Returns a node's first batches in `range`, and the offset at which its next read would start.
    async fn read_run(
        &self,
        context: &TierContext,
        (region, node): (RegionId, NodeId),
        lane: Lane,
        range: &Range<Offset>,
    ) -> Result<(Vec<LaneBatch>, Offset), ApiError> {
        let unavailable = |cause: &str| Err(ApiError::new(Reason::NotReady, cause));
        let link = context.catalog().link_settings(region, context.region());
        if link.is_paused(context.gateway.clock().now()) {
            return unavailable("its link is paused");
        } else if self.slow_nodes.contains(&node) {
            return unavailable("it does not respond");
        }
        let source = LaneSource { node: Some(node), ..LaneSource::in_region(context, lane) };
        let max_bytes = link.max_bytes_per_second.unwrap_or(u64::MAX).min(BYTES_PER_READ as u64);
        let batches = source.read_final(range.start, max_bytes as usize).await?;
        if let Some(rate) = link.max_bytes_per_second {
            let bytes: usize = batches.iter().map(|batch| batch.batch.len()).sum();
            sleep(Duration::from_secs_f64(bytes as f64 / rate as f64)).await;
        }
        let read_end = decided_end(&batches).unwrap_or(range.end);
        let run =
            first_run(batches, range).map_err(|error| damaged_batch_error(lane, range.start, &error))?;
        let is_new_source = !run.is_empty() && self.last_source != Some((node, lane, range.end));
        if read_end <= range.start {
            return unavailable("a transaction is still open there");
        } else if is_new_source && region != context.region() && has_diverged(source, range.end).await? {
            return unavailable("its copy has diverged");
        }
        let end = run.last().map_or(read_end, LaneBatch::next_offset);
        Ok((run, end))
    }
}

/// Compares one batch with this region's. The same batch implies the same history before it.
async fn has_diverged(source: LaneSource<'_>, offset: Offset) -> Result<bool, ApiError> {
    let Ok(Some(local)) = (LaneSource { node: None, ..source }).batch_at(offset).await else {
        return Ok(false);
    };
    let remote = match source.batch_at(local.base_offset).await {
        Ok(Some(remote)) => remote,
        Err(error) if error.reason != Reason::Damaged => return Err(error),
        // Damage after the range must not prevent its copy.
        _ => return Ok(false),
    };
    Ok(remote.base_offset <= local.base_offset
        && !local.is_filler()
        && !remote.is_filler()
        && remote.hlc != local.hlc)
}
