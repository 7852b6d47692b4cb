//! Extends the copies in the target shards that this node leads.

use futures::future::try_join_all;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use meridian_mirror::split_frames;
use meridian_reads::local_replicas::run_blocking;
use meridian_shard::{ShardHandle, gap_frame};
use meridian_storage::Frame;
use meridian_types::{Hlc, Lane, NodeId, Offset};
use meridian_wire::v1::copy_step::Action;
use meridian_wire::{ApiError, v1};

use super::layout::{LaneRoute, MoveLayout, blocked, parse_shard};
use super::local_reads::read_from;
use super::rules::{Availability, next_available};
use super::step_io::{
    MAX_CONCURRENT_LANES, StepBudget, check_switch, local_leader, rows_from_wire, store_rows,
    wait_until_applied,
};
use crate::admin::Admin;
use crate::operate::tier_drain::check_move_keeps_tiered_events;

/// Unless the result is partial, it has a seq for each of the work's shards that covers the copy.
pub(super) async fn append(
    admin: &Admin,
    layout: &MoveLayout,
    work: &v1::CopyWork,
    includes_state: bool,
) -> Result<v1::CopyResult, ApiError> {
    let (budget, mut copiers) = (StepBudget::new(work.max_bytes), Vec::new());
    for range in &work.lanes {
        let route = layout.route(range)?;
        copiers.push(LaneCopier {
            admin,
            layout,
            range,
            route,
            leader: local_leader(admin, route.target_shard)?,
        });
    }
    let copy_events = |index: usize| copiers[index].copy_events(&budget).boxed();
    let finished: Vec<bool> = futures::stream::iter(0..copiers.len())
        .map(copy_events)
        .buffer_unordered(MAX_CONCURRENT_LANES)
        .try_collect()
        .await?;
    let mut result = v1::CopyResult { is_partial: finished.contains(&false), ..Default::default() };
    if result.is_partial {
        return Ok(result);
    }
    if includes_state {
        let copy_state = |index: usize| copiers[index].copy_state().boxed();
        futures::stream::iter(0..copiers.len())
            .map(copy_state)
            .buffer_unordered(MAX_CONCURRENT_LANES)
            .try_collect::<()>()
            .await?;
    }
    if layout.switch_revision.is_some() {
        // Pages from differently compacted replicas can have a transaction's batches without its marker.
        let closed: Vec<LaneRoute> = copiers
            .iter()
            .filter(|copier| !copier.range.has_open_transaction)
            .map(|copier| copier.route)
            .collect();
        if let Some(lane) = find_open_transaction(admin, closed).await? {
            result.mismatch = format!("the copy of lane {lane} lacks the outcome of a transaction");
        }
    }
    for shard in &work.shards {
        let leader = local_leader(admin, parse_shard(shard)?)?;
        store_rows(&leader, layout.row.tenant, &rows_from_wire(&shard.rows)).await?;
        // The index can show a frame before the applied seq does.
        let seq =
            leader.appended_seq().await.ok_or_else(|| blocked(format!("shard {} has stopped", leader.id)))?;
        result.shards.push(v1::CopyShard { shard: shard.shard, seq: seq.0, rows: Vec::new() });
    }
    Ok(result)
}

async fn find_open_transaction(admin: &Admin, routes: Vec<LaneRoute>) -> Result<Option<Lane>, ApiError> {
    let reader = admin.shard_host().reader().stored();
    run_blocking(move || {
        for LaneRoute { lane, target, .. } in routes {
            if let Some(state) = reader.lane_state(target)?
                && reader.last_stable_offset(target, &state)? < state.end_offset
            {
                return Ok(Some(lane));
            }
        }
        Ok(None)
    })
    .await
}

struct LaneCopier<'a> {
    admin: &'a Admin,
    layout: &'a MoveLayout,
    range: &'a v1::CopyLane,
    route: LaneRoute,
    leader: ShardHandle,
}

struct SourcePage {
    frames: Vec<Frame>,
    availability: Availability,
    last_hlc: Hlc,
}

impl LaneCopier<'_> {
    /// Returns whether the copy has reached the end of the range.
    async fn copy_events(&self, budget: &StepBudget) -> Result<bool, ApiError> {
        let (reader, LaneRoute { lane, target, target_shard, .. }) =
            (self.admin.shard_host().reader().stored(), self.route);
        let mut end =
            run_blocking(move || reader.lane_state(target)).await?.map_or(0, |state| state.end_offset.0);
        let rejected = |problem: String| {
            blocked(format!("shard {target_shard} rejected the copy of lane {lane}: {problem}"))
        };
        while end < self.range.end && !budget.is_spent() {
            self.admin.gateway().check_disk_space(target_shard)?;
            let frames = self.next_frames(end).await?;
            budget.spend(frames.iter().map(Frame::encoded_len).sum());
            end = frames.last().map_or(end, |last| last.header.next_offset().0);
            let reply =
                self.leader.begin_copy(target, frames).await.map_err(|error| rejected(error.to_string()))?;
            let result = reply.await.map_err(|_| rejected("it has stopped".to_owned()))?;
            let ack = result.map_err(|rejection| rejected(rejection.to_string()))?;
            wait_until_applied(&self.leader, ack.seq).await?;
        }
        Ok(end >= self.range.end)
    }

    fn first_source(&self) -> Result<NodeId, ApiError> {
        self.range
            .nodes
            .first()
            .copied()
            .map(NodeId)
            .ok_or_else(|| blocked(format!("lane {} has no source", self.route.lane)))
    }

    async fn read_page(&self, node: NodeId, from: u64) -> Result<SourcePage, ApiError> {
        let range = v1::CopyLane { lane: self.range.lane, from, ..Default::default() };
        let result =
            read_from(self.admin, self.layout, node, self.layout.step(Action::ReadFrames(range), false))
                .await?;
        let frames = match result.frame_count {
            0 => Vec::new(),
            count => split_frames(result.frames, count)
                .map_err(|error| blocked(format!("node {node} sent invalid frames: {error}")))?,
        };
        let first_frame = frames.first().map(|first| first.header.previous_end().0);
        let availability =
            Availability { first_frame, lane_end: result.lane_end, trailing_hole: result.trailing_hole };
        Ok(SourcePage { frames, availability, last_hlc: Hlc(result.last_hlc) })
    }

    /// Returns frames that continue the copy at `from`. They skip offsets only if every region has said that it lacks them.
    async fn next_frames(&self, from: u64) -> Result<Vec<Frame>, ApiError> {
        let (lane, first) = (self.route.lane, self.read_page(self.first_source()?, from).await?);
        if first.availability.first_frame == Some(from) {
            return Ok(first.frames);
        }
        let deleted_end = first.availability.first_frame.unwrap_or(first.availability.lane_end);
        let reads: Vec<_> =
            self.range.nodes.iter().skip(1).map(|node| self.read_page(NodeId(*node), from)).collect();
        let mut pages = try_join_all(reads).await?;
        pages.insert(0, first);
        let regions: Vec<Availability> = pages.iter().map(|page| page.availability).collect();
        let (index, offset) = next_available(from, &regions)
            .ok_or_else(|| blocked(format!("lane {lane} has no batch after offset {from} yet")))?;
        let SourcePage { mut frames, last_hlc, .. } = pages.swap_remove(index);
        if index > 0 {
            frames.retain(|frame| frame.header.previous_end().0 < deleted_end);
        }
        if from < offset {
            // Every gap passes this check before it is written, so the other offsets count as copied.
            let others = [Offset::ZERO..Offset(from), Offset(offset)..Offset(u64::MAX)];
            check_move_keeps_tiered_events(&self.admin.catalog().state(), lane, &others).map_err(blocked)?;
            let hlc = frames.first().map_or(last_hlc, |next| next.header.event_hlc());
            frames.insert(0, gap_frame(self.layout.row.tenant, lane, Offset(from)..Offset(offset), hlc));
        }
        Ok(frames)
    }

    /// Copies what the frames do not rebuild: the producers of deleted batches, the retry rows and the billing baseline.
    async fn copy_state(&self) -> Result<(), ApiError> {
        let (tenant, mut actions) = (self.layout.row.tenant, Vec::new());
        if self.range.from < self.range.end {
            actions.push(Action::ReadProducers(self.range.clone()));
        }
        if self.layout.catalog.homes().get(self.route.lane.stream).is_some_and(|home| home.term > 1) {
            actions.push(Action::ReadRetryRows(self.range.clone()));
        }
        for action in actions {
            let mut step = self.layout.step(action, true);
            loop {
                let result = read_from(self.admin, self.layout, self.first_source()?, step.clone()).await?;
                store_rows(&self.leader, tenant, &rows_from_wire(&result.rows)).await?;
                step.page = result.next_page;
                if step.page.is_empty() {
                    break;
                }
            }
        }
        if self.layout.switch_revision.is_some() {
            let (reader, target, bytes) =
                (self.admin.shard_host().reader(), self.route.target, self.range.published_bytes);
            let totals = run_blocking(move || reader.copied_totals_row(target, bytes)).await?;
            // After the switch, the totals would include new events.
            check_switch(self.admin, self.layout)?;
            store_rows(&self.leader, tenant, totals.as_slice()).await?;
        }
        Ok(())
    }
}
