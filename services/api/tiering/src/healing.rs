//! Copies the retained events that a region lacks into its tier, automatically or for a fill request.
//!
//! A *pass* looks for every missing range once. If all regions responded, it is repeated only when its inputs change.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use meridian_metadata::catalog::{RegionState, TierChange};
use meridian_reads::gather::SHARD_QUERY_TIMEOUT;
use meridian_reads::lane_read::LaneBatch;
use meridian_region::tier_coverage::subtract_ranges;
use meridian_types::{Hlc, Lane, NodeId, Offset, StreamId, Timestamp};
use meridian_wire::{ApiError, Reason, v1};

use crate::context::{Progress, TierContext};
use crate::edit::TierEdit;
use crate::error::TierError;
use crate::history::find_skipped_divergence;
use crate::order_lanes::{is_order_lane, order_lanes_to_heal, reset_order_expiry};
use crate::plan::ranges::{first_stored_offset, possible_gaps, ranges_of};
use crate::plan::retention::{age_cutoff, skipped_before};
use crate::sources::{LaneSource, Lookup, Sources};

type LaneRange = (Lane, Range<Offset>);

/// The locally known state that determines whether a pass could find more events.
#[derive(Default, PartialEq, Eq)]
struct PassInputs {
    gaps: Vec<LaneRange>,
    bytes_filled_elsewhere: u64,
}

impl PassInputs {
    fn read(context: &TierContext, stream: StreamId) -> Self {
        let (catalog, region, mut gaps) = (context.catalog(), context.region(), Vec::new());
        let other_rows = || catalog.tiers().of_stream(stream).filter(|row| row.region != region);
        if catalog.tiering_policy(stream, region).is_some() {
            for (lane, tier) in catalog.tiers().get(stream, region).into_iter().flat_map(|row| &row.lanes) {
                gaps.extend(possible_gaps(tier).map(|gap| (*lane, gap)));
            }
        } else if other_rows().any(|row| row.has_segments()) {
            // Mirroring does not send the events that were evicted while the stream was tiered.
            gaps = recorded_gaps(context, stream);
        }
        gaps.retain(|(lane, gap)| gap.end > catalog.trimmed_before_offset(*lane));
        let other_lanes = other_rows().flat_map(|row| row.lanes.values());
        Self { gaps, bytes_filled_elsewhere: other_lanes.map(|lane| lane.filled_bytes).sum() }
    }
}

fn recorded_gaps(context: &TierContext, stream: StreamId) -> Vec<LaneRange> {
    let gaps = context.gateway.region().gaps().all_gaps().into_iter().filter(|gap| gap.lane.stream == stream);
    gaps.map(|gap| (gap.lane, gap.start_offset..gap.end_offset)).collect()
}

struct Pass {
    inputs: PassInputs,
    is_fill: bool,
    ranges: VecDeque<LaneRange>,
    sources: Sources,
    /// The number of offsets that readers should receive, but no region has.
    missing_offsets: u64,
    /// The reason why a range was skipped. It is reported once the other ranges are copied.
    failure: Option<TierError>,
}

#[derive(Default)]
pub(crate) struct Healer {
    pass: Option<Pass>,
    finished_inputs: PassInputs,
}

impl Healer {
    /// Repeats the last pass, in case a region has regained events without copying them.
    pub fn look_again(&mut self) {
        self.finished_inputs = PassInputs::default();
    }

    /// Heals a stream without a request.
    pub async fn run(&mut self, context: &TierContext, stream: StreamId) -> Result<Progress, TierError> {
        let inputs = PassInputs::read(context, stream);
        if self.pass.is_none() && (inputs.gaps.is_empty() || inputs == self.finished_inputs) {
            return Ok(Progress::Done);
        }
        Box::pin(self.step(context, stream, false, &mut v1::CatalogFillProgress::default())).await
    }

    /// Continues a fill whose objects have been verified, and records its progress. `damage` describes an object that
    /// could not be repaired.
    pub async fn fill(
        &mut self,
        context: &TierContext,
        stream: StreamId,
        fill: &v1::StreamFill,
        damage: Option<String>,
    ) -> Result<Progress, TierError> {
        let mut progress = v1::CatalogFillProgress::default();
        let result = Box::pin(self.step(context, stream, true, &mut progress)).await;
        (progress.is_finished, progress.error) = match (&result, damage) {
            (Ok(Progress::Unfinished) | Err(TierError::Conflict), _) => (false, String::new()),
            (_, Some(damage)) => (true, damage),
            (Ok(Progress::Done), None) => (true, String::new()),
            (Err(error), None) => (false, error.to_string()),
        };
        record_fill(context, stream, fill, progress).await?;
        result
    }

    async fn step(
        &mut self,
        context: &TierContext,
        stream: StreamId,
        is_fill: bool,
        progress: &mut v1::CatalogFillProgress,
    ) -> Result<Progress, TierError> {
        let (unfinished, inputs) = (self.pass.take(), PassInputs::read(context, stream));
        let mut edit = TierEdit::open(context, stream).await?;
        if is_fill && reset_order_expiry(&mut edit) {
            return edit.commit_if_changed().await.map(|()| Progress::Unfinished);
        }
        let mut pass = match unfinished {
            Some(pass) => pass,
            None => {
                let (ranges, failure) = Box::pin(find_missing_ranges(&edit, is_fill)).await?;
                Pass {
                    inputs,
                    is_fill,
                    ranges,
                    sources: Sources::new(context, stream),
                    missing_offsets: 0,
                    failure,
                }
            }
        };
        let policy = edit.catalog.retention_policy(stream, context.region());
        let (cutoff, mut events, mut bytes) = (age_cutoff(&policy, context.retention_time().await?), 0, 0);
        while let Some((lane, mut range)) = pass.ranges.pop_front() {
            let tier = edit.row().lanes.get(&lane).cloned().unwrap_or_default();
            range.start = range.start.max(tier.expired_before);
            let is_at_size_limit =
                !is_order_lane(lane) && policy.max_bytes_per_lane.is_some_and(|limit| tier.bytes >= limit);
            if range.is_empty() {
                continue;
            } else if is_at_size_limit
                && range.end <= first_stored_offset(&tier)
                && range.end >= policy.size_counts_from
            {
                edit.draft.expire_before(lane, range.end);
                continue;
            }
            let (batches, is_remote) = Box::pin(pass.read_next(&mut edit, lane, &mut range, cutoff)).await?;
            if is_remote {
                let batch_bytes: u64 = batches.iter().map(|batch| batch.batch.len() as u64).sum();
                edit.draft.lane_mut(lane).filled_bytes += batch_bytes;
                bytes += batch_bytes;
                events += if is_order_lane(lane) { 0 } else { count_events(&batches) };
            }
            edit.add(lane, batches).await?;
            pass.ranges.push_front((lane, range));
            if edit.is_full() {
                break;
            }
        }
        edit.commit_if_changed().await?;
        if bytes > 0 {
            context.gateway.metrics().tier_filled_bytes.inc_by(bytes);
            tracing::info!(
                stream = context.stream_name(stream),
                events,
                "copied missing events from another region"
            );
        }
        (progress.added_events, progress.missing_offsets) = (events, pass.missing_offsets);
        if !pass.ranges.is_empty() {
            self.pass = Some(pass);
            return Ok(Progress::Unfinished);
        }
        pass.failure.map_or(Ok(()), Err)?;
        self.finished_inputs = pass.inputs;
        Ok(Progress::Done)
    }
}

fn count_events(batches: &[LaneBatch]) -> u64 {
    batches
        .iter()
        .filter(|batch| !batch.is_marker_or_aborted())
        .map(|batch| u64::from(batch.event_count))
        .sum()
}

/// Updates a fill in the catalog, unless there is no news.
pub(crate) async fn record_fill(
    context: &TierContext,
    stream: StreamId,
    fill: &v1::StreamFill,
    progress: v1::CatalogFillProgress,
) -> Result<(), TierError> {
    if !progress.is_finished
        && progress.added_events == 0
        && progress.error.is_empty() == fill.error.is_empty()
    {
        return Ok(());
    }
    context
        .propose(TierChange::RecordFill(v1::CatalogFillProgress {
            stream_id: stream.0,
            fill_id: fill.id,
            ..progress
        }))
        .await
}

impl Pass {
    /// Advances the start of `range`. Returns the batches to store, and whether they come from another region.
    async fn read_next(
        &mut self,
        edit: &mut TierEdit<'_>,
        lane: Lane,
        range: &mut Range<Offset>,
        cutoff: Option<Timestamp>,
    ) -> Result<(Vec<LaneBatch>, bool), TierError> {
        let context = edit.context;
        match self.sources.look_up(context, lane, range.clone()).await {
            Lookup::Found { batches, end, node } => {
                let skipped_end =
                    self.skip_old_events(edit, (node, lane), range, Hlc(batches[0].hlc), cutoff).await?;
                range.start = skipped_end.unwrap_or(end);
                if skipped_end.is_none() {
                    return Ok((batches, context.gateway.reads().is_node_in_other_region(node)));
                }
            }
            Lookup::Missing { end, obstacle } => {
                let start = range.start.max(edit.catalog.trimmed_before_offset(lane));
                if let Some(obstacle) = obstacle {
                    self.failure = Some(TierError::SourceUnavailable(lane, obstacle));
                } else if self.is_fill && !is_order_lane(lane) && is_reported_gap(edit, lane, start..end) {
                    self.missing_offsets += end.count_since(start);
                }
                range.start = end;
            }
        }
        Ok((Vec::new(), false))
    }

    /// If a node's first batch in `range` has expired or belongs to skipped history, returns the end of such batches.
    async fn skip_old_events(
        &self,
        edit: &mut TierEdit<'_>,
        (node, lane): (NodeId, Lane),
        range: &Range<Offset>,
        first_hlc: Hlc,
        cutoff: Option<Timestamp>,
    ) -> Result<Option<Offset>, TierError> {
        let source = LaneSource { node: Some(node), ..LaneSource::in_region(edit.context, lane) };
        let history_start = skipped_before(&edit.catalog, lane.stream, edit.context.region())
            .filter(|_| !self.is_fill && source.reads.is_node_in_other_region(node));
        let has_expired = Some(first_hlc.time()) <= cutoff;
        let is_old = |hlc: Hlc| {
            if has_expired { Some(hlc.time()) <= cutoff } else { Some(hlc.time()) < history_start }
        };
        if is_order_lane(lane) || !is_old(first_hlc) {
            return Ok(None);
        }
        let end = source.end_of_old_batches(range.clone(), is_old).await?;
        if end == range.start {
            // The node has deleted the batch since.
            return Err(TierError::Conflict);
        } else if has_expired
            && edit.row().lanes.get(&lane).is_some_and(|tier| end <= first_stored_offset(tier))
        {
            edit.draft.expire_before(lane, end);
        }
        Ok(Some(end))
    }
}

/// Whether readers are told of missing offsets. Other offsets before a lane's first event have simply expired.
fn is_reported_gap(edit: &TierEdit<'_>, lane: Lane, range: Range<Offset>) -> bool {
    let recorded = edit.context.gateway.reads().gaps_within_retention(lane.stream);
    edit.row().lanes.get(&lane).is_some_and(|tier| !tier.is_empty() && range.end > tier.start)
        || recorded
            .iter()
            .any(|gap| gap.lane == lane && gap.start_offset < range.end && range.start < gap.end_offset)
}

/// Returns the offsets that uploads have passed over, and the later ones that the region's replicas lack too. Also
/// returns the error of a lane that could not be examined.
async fn find_missing_ranges(
    edit: &TierEdit<'_>,
    is_fill: bool,
) -> Result<(VecDeque<LaneRange>, Option<TierError>), TierError> {
    let (context, stream) = (edit.context, edit.row().stream);
    let (reads, is_tiered) =
        (context.gateway.reads(), edit.catalog.tiering_policy(stream, context.region()).is_some());
    let shards = reads.shards_of_stream(edit.catalog.stream(stream).ok_or(TierError::Conflict)?);
    let gathered = Box::pin(reads.reachable_lane_extents(stream, shards, None, SHARD_QUERY_TIMEOUT)).await?;
    let mut failure = gathered.unreachable_shards.first().map(|shard| reads.shard_unreachable_error(*shard));
    let (pieces, recorded, mut missing) =
        (edit.manifest().pieces_by_lane(), recorded_gaps(context, stream), VecDeque::new());
    // The order records come first, so that each copied event is readable.
    let order_lanes = order_lanes_to_heal(edit, is_fill, !recorded.is_empty()).await;
    let mut extents = order_lanes.map_err(|error| failure = Some(error)).unwrap_or_default();
    extents.extend(gathered.responses.concat());
    if is_fill && edit.catalog.region(context.region()).is_some_and(|row| row.state == RegionState::Joining) {
        let message =
            "the region is still joining, and may skip more events; the fill finishes once it is active";
        failure = Some(ApiError::new(Reason::NotReady, message));
    }
    let local_ends: BTreeMap<_, _> = extents.iter().map(|extent| (extent.lane, extent.end_offset)).collect();
    // Mirroring may yet skip these offsets, so a fill must not finish.
    let unmirrored =
        edit.catalog.tiers().of_stream(stream).flat_map(|row| &row.lanes).find(|(lane, tier)| {
            is_fill
                && !tier.is_empty()
                && !is_order_lane(**lane)
                && lane.origin.region != context.region()
                && reads.has_live_origin(**lane)
                && local_ends.get(*lane) < Some(&tier.end)
        });
    let mut lag = unmirrored
        .map(|(lane, _)| TierError::SourceUnavailable(*lane, "this region's mirror is behind".into()));
    for extent in extents {
        let lane = extent.lane;
        let (tier, covered) =
            (edit.row().lanes.get(&lane).cloned().unwrap_or_default(), ranges_of(pieces.get(&lane)));
        let uploaded_end = if is_tiered { tier.end } else { tier.expired_before };
        missing.extend(
            subtract_ranges(Some(tier.expired_before..uploaded_end), &covered)
                .into_iter()
                .map(|range| (lane, range)),
        );
        let divergence = Box::pin(find_skipped_divergence(context, lane, &tier, extent.end_offset)).await;
        if !matches!(divergence, Ok(None)) {
            lag = Some(divergence.err().unwrap_or(TierError::Conflict));
            continue;
        }
        for mut untiered in subtract_ranges(Some(uploaded_end..extent.end_offset), &covered) {
            let starts: BTreeSet<_> = recorded
                .iter()
                .filter(|gap| gap.0 == lane)
                .map(|gap| gap.1.start)
                .chain([untiered.start])
                .collect();
            for start in starts {
                if !untiered.contains(&start) {
                    continue;
                }
                match LaneSource::in_region(context, lane).batch_at(start).await {
                    Ok(next) => {
                        untiered.start =
                            next.map_or(untiered.end, |next| next.previous_end().clamp(start, untiered.end));
                        missing.push_back((lane, start..untiered.start));
                    }
                    Err(error) => failure = Some(error),
                }
            }
        }
    }
    missing.retain(|(lane, range)| range.end > edit.catalog.trimmed_before_offset(*lane).max(range.start));
    Ok((missing, failure.map(TierError::from).or(lag)))
}
