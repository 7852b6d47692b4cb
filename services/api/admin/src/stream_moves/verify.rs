//! Checks that the copy has every batch that this node has of the source, and that this region has mirrored the copy.

use std::time::Duration;

use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use meridian_types::home::ORDER_PARTITION;
use meridian_types::{NodeId, Seq};
use meridian_wire::v1::copy_step::Action;
use meridian_wire::{ApiError, v1};
use tokio::time::{Instant, sleep, timeout_at};

use super::layout::{MoveLayout, blocked, parse_shard};
use super::local_reads::{PAGE_BYTES, read_checksums, read_from};
use super::rules::compare;
use super::step_io::{MAX_CONCURRENT_LANES, STEP_DURATION, StepBudget, local_leader, wait_until_applied};
use crate::admin::Admin;

const MIRROR_POLL_INTERVAL: Duration = Duration::from_millis(10);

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
        .buffered(MAX_CONCURRENT_LANES)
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
            result.obstacle = format!("region {region} has not mirrored the copy yet; check `meridian lag`");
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
        let mut source = read_checksums(admin, route.source, from).await?.checksums;
        local_leader(admin, route.source_shard)?;
        source.retain(|batch| batch.offset < range.end);
        let Some(first) = source.first() else { break };
        let wanted = v1::CopyLane { lane: range.lane, from: first.offset, ..Default::default() };
        let copy = read_from(admin, layout, node, layout.step(Action::ReadChecksums(wanted), false)).await?;
        if copy.lane_end < range.end {
            sleep(MIRROR_POLL_INTERVAL).await;
            continue;
        }
        match compare(&source, &copy.checksums, compacted_before) {
            Ok(end) => from = end,
            Err(offset) => return Ok(Verdict::Mismatch(offset)),
        }
        // Only a lane's last page is short.
        budget.spend(if from < range.end { PAGE_BYTES } else { 0 });
    }
    Ok(Verdict::Complete(from))
}
