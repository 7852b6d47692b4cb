//! Checks that the copy has every batch that this node has of the source, and that this region has mirrored the copy.
//! A region that gains the stream has no source, and compares its copy with that of the origin.

use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use meridian_types::home::ORDER_PARTITION;
use meridian_types::{NodeId, Seq};
use meridian_wire::v1::copy_step::Action;
use meridian_wire::{ApiError, v1};
use tokio::time::{Instant, timeout_at};

use super::layout::{MoveLayout, blocked, lag_obstacle, parse_shard};
use super::local_reads::{PAGE_BYTES, read_checksums, read_from};
use super::rules::compare;
use super::step_io::{STEP_DURATION, StepBudget, lane_concurrency, local_leader, wait_until_applied};
use crate::admin::Admin;

enum Verdict {
    /// The batches before this offset match, and this replica has no others in the range.
    Complete(u64),
    Partial(u64),
    Mismatch(u64),
}

pub(super) async fn verify(
    admin: &Admin,
    layout: &MoveLayout,
    work: &v1::CopyWork,
) -> Result<v1::CopyResult, ApiError> {
    let (budget, deadline) = (StepBudget::new(work.max_bytes), Instant::now() + STEP_DURATION);
    let check = |index: usize| verify_lane(admin, layout, &work.lanes[index], &budget).boxed();
    let verdicts: Vec<Verdict> = futures::stream::iter(0..work.lanes.len())
        .map(check)
        .buffered(lane_concurrency(layout))
        .try_collect()
        .await?;
    let (mut result, region) = (v1::CopyResult::default(), &admin.local_node().region);
    for (range, verdict) in work.lanes.iter().zip(verdicts) {
        result.is_partial |= matches!(verdict, Verdict::Partial(_));
        match verdict {
            Verdict::Complete(from) | Verdict::Partial(from) => {
                result.lanes.push(v1::CopyLane { lane: range.lane, from, ..Default::default() })
            }
            Verdict::Mismatch(offset) => {
                result.mismatch = format!(
                    "the copy of lane {} differs from region {region} at offset {offset}",
                    layout.route(range)?.lane
                );
            }
        }
    }
    for shard in &work.shards {
        // A leader applies only what a majority of its region's replicas stores.
        let leader = local_leader(admin, parse_shard(shard)?)?;
        if let Ok(applied) = timeout_at(deadline, wait_until_applied(&leader, Seq(shard.seq))).await {
            applied?;
        } else {
            result.is_partial = true;
            result.obstacle = lag_obstacle(region);
        }
    }
    Ok(result)
}

async fn verify_lane(
    admin: &Admin,
    layout: &MoveLayout,
    range: &v1::CopyLane,
    budget: &StepBudget,
) -> Result<Verdict, ApiError> {
    let (route, mut from) = (layout.route(range)?, range.from);
    let has_source = layout.source_regions.contains(&admin.shard_host().local_origin().region);
    let read_copy = |node: NodeId, from: u64| {
        let wanted = v1::CopyLane { lane: range.lane, from, end: range.end, ..Default::default() };
        read_from(admin, layout, node, layout.step(Action::ReadChecksums(wanted), false))
    };
    let node =
        NodeId(*range.nodes.first().ok_or_else(|| blocked(format!("lane {} has no copy", route.lane)))?);
    let compacted_before = match layout.catalog.compaction_horizon(route.lane.stream) {
        Some(_) if route.lane.partition == ORDER_PARTITION => u64::MAX,
        _ => admin.reads().compacted_before(route.lane).0,
    };
    while from < range.end {
        if budget.is_spent() {
            return Ok(Verdict::Partial(from));
        }
        let (mut source, holder) = if has_source {
            let source = read_checksums(admin, layout, route.source, from).await?;
            local_leader(admin, route.source_shard)?;
            (source.checksums, node)
        } else {
            let original = read_copy(node, from).await?;
            if original.lane_end < range.end {
                return Ok(Verdict::Partial(from));
            }
            (original.checksums, admin.local_node().node)
        };
        source.retain(|batch| batch.offset < range.end);
        let Some(first) = source.first() else { break };
        let copy = read_copy(holder, first.offset).await?;
        if copy.lane_end < range.end {
            return Ok(Verdict::Partial(from));
        }
        match compare(&source, &copy.checksums, compacted_before) {
            Ok(end) => from = end,
            Err(offset) => {
                // The copy may have applied a trim before the source, and before this node knows of it.
                let barrier = Box::pin(admin.catalog().read_barrier(STEP_DURATION)).await;
                barrier.map_err(|error| blocked(error.to_string()))?;
                from = admin.catalog().state().trimmed_before_offset(route.lane).0;
                if source.iter().any(|batch| batch.offset == offset && from < batch.next_offset) {
                    return Ok(Verdict::Mismatch(offset));
                }
            }
        }
        // Only a lane's last page is short.
        budget.spend(if from < range.end { PAGE_BYTES } else { 0 });
    }
    Ok(Verdict::Complete(from))
}
