//! Extends the copies in the target shards that this node leads.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::try_join_all;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use meridian_mirror::split_frames;
use meridian_reads::local_replicas::run_blocking;
use meridian_shard::{ShardHandle, gap_frame, lane_keys};
use meridian_storage::index::key_page::KeyPage;
use meridian_storage::{Frame, StateRow};
use meridian_types::{Hlc, Lane, NodeId, Offset, ShardId};
use meridian_wire::v1::copy_step::Action;
use meridian_wire::{ApiError, v1};

use super::layout::{LaneRoute, MoveLayout, blocked, parse_shard};
use super::local_reads::read_from;
use super::rules::{Availability, next_available};
use super::step_io::{
    StepBudget, lane_concurrency, local_leader, rows_from_wire, store_rows, wait_until_applied,
};
use super::tier_fill::fill_from_buckets;
use crate::admin::Admin;

/// Returns each lane's range with its progress. Unless the result is partial, it also has a seq for each of the work's
/// shards that covers the copy.
pub(super) async fn append(
    admin: &Admin,
    layout: &MoveLayout,
    work: &v1::CopyWork,
    includes_state: bool,
) -> Result<v1::CopyResult, ApiError> {
    let mut ranges = Vec::new();
    for range in &work.lanes {
        ranges.push((layout.route(range)?, range.clone()));
    }
    if work.refreshes_ends {
        refresh_ends(admin, layout, &mut ranges).boxed().await?;
    }
    ranges.retain(|(_, range)| range.end > 0 || range.last_key_page > 0);
    let (budget, mut copiers) = (StepBudget::new(work.max_bytes), Vec::new());
    for (route, range) in &ranges {
        copiers.push(LaneCopier {
            admin,
            layout,
            range,
            route: *route,
            leader: local_leader(admin, route.target_shard)?,
        });
    }
    let copy = |index: usize| copiers[index].copy(&budget).boxed();
    let (lanes, has_all_keys): (Vec<v1::CopyLane>, Vec<bool>) = futures::stream::iter(0..copiers.len())
        .map(copy)
        .buffer_unordered(lane_concurrency(layout))
        .try_collect()
        .await?;
    let is_partial = lanes.iter().any(|range| range.from < range.end) || has_all_keys.contains(&false);
    let mut result = v1::CopyResult { is_partial, lanes, ..Default::default() };
    if is_partial {
        return Ok(result);
    }
    if includes_state && layout.catalog.homes().get(layout.row.id).is_some_and(|home| home.term > 1) {
        let copy_rows = |index: usize| copiers[index].copy_retry_rows().boxed();
        futures::stream::iter(0..copiers.len())
            .map(copy_rows)
            .buffer_unordered(lane_concurrency(layout))
            .try_collect::<()>()
            .await?;
    }
    let (mut totals, mut writes) = (RowsByShard::new(), Vec::new());
    if layout.switch_revision.is_some() {
        match final_totals(admin, ranges.clone()).await? {
            Ok(rows) => totals = rows,
            Err(lane) => {
                result.mismatch = format!("the copy of lane {lane} lacks the outcome of a transaction")
            }
        }
    }
    for report in &work.shards {
        let (shard, mut rows) = (parse_shard(report)?, rows_from_wire(&report.rows));
        rows.extend(totals.remove(&shard).unwrap_or_default());
        writes.push(finish_shard(admin, layout, shard, rows));
    }
    result.shards = try_join_all(writes).await?;
    Ok(result)
}

type RowsByShard = BTreeMap<ShardId, Vec<StateRow>>;

/// Fences the sources of the lanes that this region keeps writing, and extends their ranges to the fences.
async fn refresh_ends(
    admin: &Admin,
    layout: &MoveLayout,
    ranges: &mut [(LaneRoute, v1::CopyLane)],
) -> Result<(), ApiError> {
    let nodes: BTreeSet<u32> = ranges
        .iter()
        .filter(|(route, _)| route.keeps_writer())
        .filter_map(|(_, range)| range.nodes.first().copied())
        .collect();
    let (mut surveys, mut sources) = (Vec::new(), BTreeMap::new());
    for &node in &nodes {
        surveys.push(read_from(admin, layout, NodeId(node), layout.step(Action::Survey(true), false)));
    }
    let results = try_join_all(surveys).await?;
    for (node, result) in nodes.into_iter().zip(results) {
        for source in result.lanes {
            sources.insert((Some(node), layout.route(&source)?.lane), source);
        }
    }
    for (route, range) in ranges.iter_mut().filter(|(route, _)| route.keeps_writer()) {
        match sources.remove(&(range.nodes.first().copied(), route.lane)) {
            Some(source) => {
                *range =
                    v1::CopyLane { nodes: range.nodes.clone(), producers: range.producers.take(), ..source }
            }
            None if range.end == 0 => {}
            None => return Err(blocked(format!("the leader of shard {} has changed", route.source_shard))),
        }
    }
    Ok(())
}

/// Returns the rows with the billed bytes of finished copies, or else a lane in which a transaction is open that its source
/// has ended. Pages from differently compacted replicas can have a transaction's batches without its marker.
async fn final_totals(
    admin: &Admin,
    ranges: Vec<(LaneRoute, v1::CopyLane)>,
) -> Result<Result<RowsByShard, Lane>, ApiError> {
    let reader = admin.shard_host().reader().stored();
    run_blocking(move || {
        let mut rows = RowsByShard::new();
        for (LaneRoute { lane, target, target_shard, .. }, source) in ranges {
            if let Some(state) = reader.lane_state(target)?
                && reader.last_stable_offset(target, &state)?.0 < source.stable_offset
            {
                return Ok(Err(lane));
            }
            rows.entry(target_shard)
                .or_default()
                .extend(reader.copied_totals_row(target, source.published_bytes)?);
        }
        Ok(Ok(rows))
    })
    .await
}

async fn finish_shard(
    admin: &Admin,
    layout: &MoveLayout,
    shard: ShardId,
    rows: Vec<StateRow>,
) -> Result<v1::CopyShard, ApiError> {
    let leader = local_leader(admin, shard)?;
    store_rows(admin, &leader, layout, &rows).await?;
    // The index can show a frame before the applied seq does.
    let seq = leader.appended_seq().await.ok_or_else(|| blocked(format!("shard {shard} has stopped")))?;
    Ok(v1::CopyShard { shard: Some(shard.into()), seq: seq.0, rows: Vec::new() })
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
    /// Returns the range, whose `from` is the offset up to which the events and their producers are copied. Also returns
    /// whether the idempotency keys are copied.
    async fn copy(&self, budget: &StepBudget) -> Result<(v1::CopyLane, bool), ApiError> {
        let mut producers = self.range.producers.clone().unwrap_or_default();
        let end = self.copy_events(&mut producers, budget).await?;
        while end >= self.range.end && producers.copied_end < self.range.end && !budget.is_spent() {
            self.copy_page_of_producers(&mut producers).await?;
        }
        let has_all_keys = end >= self.range.end && self.copy_key_pages(end, budget).await?;
        let from = end.min(producers.copied_end);
        Ok((v1::CopyLane { from, producers: Some(producers), ..self.range.clone() }, has_all_keys))
    }

    /// Copies the pages up to the first whose batch is not before `end`. Returns `false` if the budget does not suffice.
    async fn copy_key_pages(&self, end: u64, budget: &StepBudget) -> Result<bool, ApiError> {
        if self.range.last_key_page == 0 {
            return Ok(true);
        }
        let (reader, LaneRoute { target, target_shard, .. }) = (self.admin.shard_host().reader(), self.route);
        let mut last_key_page =
            run_blocking(move || Ok(lane_keys(&reader, target_shard, target).last_page_number()?)).await?;
        while last_key_page < self.range.last_key_page {
            if budget.is_spent() {
                return Ok(false);
            }
            let range = v1::CopyLane { lane: self.range.lane, end, last_key_page, ..Default::default() };
            let rows = rows_from_wire(&self.copy_rows(Action::ReadKeyPages(range), &[]).await?.rows);
            let Some(last) = rows.last().and_then(KeyPage::from_row) else { break };
            last_key_page = last.number;
            budget.spend(rows.iter().map(StateRow::encoded_len).sum());
        }
        Ok(true)
    }

    /// Returns the end of the copy.
    async fn copy_events(
        &self,
        producers: &mut v1::CopyProducers,
        budget: &StepBudget,
    ) -> Result<u64, ApiError> {
        let (reader, LaneRoute { lane, target, target_shard, .. }) =
            (self.admin.shard_host().reader().stored(), self.route);
        let mut end =
            run_blocking(move || reader.lane_state(target)).await?.map_or(0, |state| state.end_offset.0);
        let rejected = |problem: String| {
            blocked(format!("shard {target_shard} rejected the copy of lane {lane}: {problem}"))
        };
        while end < self.range.end && !budget.is_spent() {
            self.admin.gateway().check_disk_space(target_shard).map_err(|_| {
                rejected("its disks are full; free some space, or cancel the move".to_owned())
            })?;
            let frames = self.next_frames(end).await?;
            let mut frames = fill_from_buckets(self.admin, self.layout, self.range, frames).boxed().await?;
            frames.retain(|frame| frame.header.previous_end().0 < self.range.end);
            // An unbroken run of whole batches rebuilds the state of its producers. Buckets do not flag compacted ones.
            let compacted_before = self.admin.reads().compacted_before(lane);
            for Frame { header, .. } in
                frames.iter().filter(|frame| frame.header.base_offset >= compacted_before)
            {
                if header.base_offset.0 == producers.copied_end && !header.is_gap() && !header.is_compacted()
                {
                    producers.copied_end = header.next_offset().0;
                }
            }
            budget.spend(frames.iter().map(Frame::encoded_len).sum());
            end = frames.last().map_or(end, |last| last.header.next_offset().0);
            let reply =
                self.leader.begin_copy(target, frames).await.map_err(|error| rejected(error.to_string()))?;
            let result = reply.await.map_err(|_| rejected("it has stopped".to_owned()))?;
            let ack = result.map_err(|rejection| rejected(rejection.to_string()))?;
            wait_until_applied(&self.leader, ack.seq).await?;
        }
        Ok(end)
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
        // No batch will ever follow the last hole of an ended shard, so the copy ends with a gap instead.
        let trailing_hole = if self.layout.catalog.shard_has_ended(self.route.source_shard) {
            0
        } else {
            result.trailing_hole
        };
        let availability = Availability { first_frame, lane_end: result.lane_end, trailing_hole };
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
            // A lagging mirror may still receive the offsets, and keep them for longer than their origin.
            if !self.layout.catalog.shard_has_ended(self.route.source_shard)
                && regions.iter().any(|region| region.first_frame.is_none() && region.lane_end < offset)
            {
                return Err(blocked(format!(
                    "a region has not mirrored lane {lane} yet; check `meridian lag`"
                )));
            }
            let hlc = frames.first().map_or(last_hlc, |next| next.header.received_hlc());
            frames.insert(0, gap_frame(self.layout.row.tenant, lane, Offset(from)..Offset(offset), hlc));
        }
        Ok(frames)
    }

    /// Copies a page of rows, and returns the result with the next page.
    async fn copy_rows(&self, action: Action, page: &[u8]) -> Result<v1::CopyResult, ApiError> {
        let step = v1::CopyStep { page: page.to_vec().into(), ..self.layout.step(action, true) };
        let result = read_from(self.admin, self.layout, self.first_source()?, step).await?;
        store_rows(self.admin, &self.leader, self.layout, &rows_from_wire(&result.rows)).await?;
        Ok(result)
    }

    async fn copy_page_of_producers(&self, producers: &mut v1::CopyProducers) -> Result<(), ApiError> {
        if producers.page.is_empty() {
            producers.scan_end = self.range.end;
        }
        let range = v1::CopyLane { lane: self.range.lane, from: producers.copied_end, ..Default::default() };
        producers.page = self.copy_rows(Action::ReadProducers(range), &producers.page).await?.next_page;
        if producers.page.is_empty() {
            producers.copied_end = producers.scan_end;
        }
        Ok(())
    }

    async fn copy_retry_rows(&self) -> Result<(), ApiError> {
        let action = Action::ReadRetryRows(self.range.clone());
        let mut page = self.copy_rows(action.clone(), &[]).await?.next_page;
        while !page.is_empty() {
            page = self.copy_rows(action.clone(), &page).await?.next_page;
        }
        Ok(())
    }
}
