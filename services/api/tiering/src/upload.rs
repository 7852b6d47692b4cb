//! Uploads the stable, visible events that follow each lane's end in the row.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use meridian_reads::extents::StoredLaneExtent;
use meridian_reads::gather::SHARD_QUERY_TIMEOUT;
use meridian_reads::lane_read::{LaneBatch, damaged_batch_error};
use meridian_region::tier_coverage::{intersect_ranges, ranges_tiered_elsewhere};
use meridian_types::{Lane, Offset, StreamId};
use meridian_wire::ApiError;
use tokio::time::Instant;

use crate::batches::{decided_end, first_run, leave_unknown_outcomes_to_healing};
use crate::context::{BYTES_PER_READ, Progress, TierContext};
use crate::edit::TierEdit;
use crate::error::TierError;
use crate::history::{reports_loss, truncate_if_diverged};
use crate::order_lanes::OrderUploadLimits;
use crate::plan::ranges::advance_end;
use crate::plan::schedule::UploadLimits;
use crate::sources::LaneSource;

#[derive(Default)]
pub(crate) struct Uploader {
    pub backlog_bytes: u64,
    /// When the upload became due that has not finished yet.
    pub due_since: Option<Instant>,
    /// When the last upload started, or nothing awaited one. Unknown to a new owner, which does not wait.
    caught_up_at: Option<Instant>,
    /// The lanes that the due upload has yet to finish, with their stable ends when it started.
    targets: BTreeMap<Lane, Offset>,
    /// The end of each lane when its history was last compared with the tier's.
    compared_ends: BTreeMap<Lane, Offset>,
    /// The error of a lane that was skipped. It is reported once the other lanes are uploaded.
    lane_failure: Option<TierError>,
    order_limits: OrderUploadLimits,
}

impl Uploader {
    pub async fn run(&mut self, context: &TierContext, stream: StreamId) -> Result<Progress, TierError> {
        let (catalog, reads) = (context.catalog(), context.gateway.reads());
        let is_tiered = catalog.tiering_policy(stream, context.region()).is_some();
        let has_segments = context.row(stream).is_some_and(|row| row.has_segments());
        let Some(row) = catalog.stream(stream).filter(|_| is_tiered || has_segments) else {
            *self = Self::default();
            return Ok(Progress::Done);
        };
        let shards = reads.shards_of_stream(row);
        let gathered =
            Box::pin(reads.reachable_lane_extents(stream, shards, None, SHARD_QUERY_TIMEOUT)).await?;
        if let Some(shard) = gathered.unreachable_shards.first() {
            self.lane_failure = Some(reads.shard_unreachable_error(*shard).into());
        }
        let mut extents = BTreeMap::new();
        for mut extent in gathered.responses.concat() {
            let tier_end =
                catalog.tiers().lane(extent.lane, context.region()).map_or(Offset::ZERO, |tier| tier.end);
            let stable_end = extent.last_stable_offset;
            if !is_tiered {
                // Only the history is compared.
                extent.last_stable_offset = Offset::ZERO;
            } else if reads.skipped_transactions_end_offset(extent.lane).min(stable_end) > tier_end {
                extent.last_stable_offset =
                    Box::pin(LaneSource::in_region(context, extent.lane).final_end(stable_end)).await?;
            }
            extents.insert(extent.lane, extent);
        }
        if let Err(error) = Box::pin(self.order_limits.add_extents(context, stream, &mut extents)).await {
            self.lane_failure = Some(error.into());
        }
        self.plan(context, stream, &extents);
        if !self.targets.is_empty() {
            Box::pin(self.upload(context, stream, &extents)).await?;
        }
        if !self.targets.is_empty() {
            return Ok(Progress::Unfinished);
        } else if let Some(error) = self.lane_failure.take() {
            return Err(error);
        }
        // Another segment may have filled up during a large upload.
        let is_busy = self.due_since.take().is_some()
            && self.backlog_bytes >= context.settings.segment_bytes
            && context.row(stream).as_ref() != catalog.tiers().get(stream, context.region());
        Ok(if is_busy { Progress::Unfinished } else { Progress::Done })
    }

    fn plan(&mut self, context: &TierContext, stream: StreamId, extents: &BTreeMap<Lane, StoredLaneExtent>) {
        let (catalog, region, now) = (context.catalog(), context.region(), Instant::now());
        let (mut pending, mut lane_bytes, mut uncompared) = (BTreeMap::new(), Vec::new(), Vec::new());
        for (&lane, extent) in extents {
            let tier = catalog.tiers().lane(lane, region).cloned().unwrap_or_default();
            if extent.last_stable_offset > tier.end {
                pending.insert(lane, extent.last_stable_offset);
                lane_bytes.push(extent.retained_bytes.saturating_sub(tier.bytes));
            } else if tier.end > Offset::ZERO
                && self.compared_ends.get(&lane) != Some(&extent.end_offset.min(tier.end))
            {
                uncompared.push((lane, Offset::ZERO));
            }
        }
        self.backlog_bytes = lane_bytes.iter().sum();
        self.targets.retain(|lane, _| extents.contains_key(lane));
        if !self.targets.is_empty() {
            return;
        }
        self.targets.extend(uncompared);
        if pending.is_empty() {
            self.caught_up_at = Some(now);
        } else if self.due_since.is_some() || self.is_due(context, stream, &lane_bytes) {
            self.targets.append(&mut pending);
            self.caught_up_at = Some(now);
            self.due_since.get_or_insert(now);
        }
    }

    fn is_due(&self, context: &TierContext, stream: StreamId, lane_bytes: &[u64]) -> bool {
        let (catalog, region, settings) = (context.catalog(), context.region(), context.settings);
        let Some(local) = catalog.tiering_policy(stream, region) else { return false };
        let total = catalog.retention_policy(stream, region);
        let waited = self.caught_up_at.map_or(Duration::MAX, |time| time.elapsed());
        UploadLimits::new(settings.upload_within, settings.segment_bytes, &local, &total)
            .are_reached(waited, lane_bytes)
            || catalog
                .nodes()
                .any(|node| node.region == region && context.gateway.region().is_disk_full(node.id))
    }

    /// Commits one edit. Skips the lanes that cannot be read.
    async fn upload(
        &mut self,
        context: &TierContext,
        stream: StreamId,
        extents: &BTreeMap<Lane, StoredLaneExtent>,
    ) -> Result<(), TierError> {
        // After an error, the next round plans afresh.
        let mut targets = std::mem::take(&mut self.targets);
        let mut edit = TierEdit::open(context, stream).await?;
        let mut compared_ends = Vec::new();
        while let Some((lane, target)) = targets.pop_first() {
            let extent = &extents[&lane];
            let from = edit.row().lanes.get(&lane).map_or(Offset::ZERO, |tier| tier.end);
            let mut range = from..target.min(extent.last_stable_offset);
            match Box::pin(truncate_if_diverged(&mut edit, lane, extent.end_offset)).await {
                Ok(true) => self.caught_up_at = None,
                Ok(false) => {
                    let read_error = Box::pin(upload_range(&mut edit, lane, &mut range)).await?;
                    if let Some(error) = read_error {
                        self.lane_failure = Some(error.into());
                    } else if !range.is_empty() && range.start > from && edit.is_full() {
                        targets.insert(lane, target);
                    }
                    compared_ends.push((lane, extent.end_offset.min(range.start)));
                }
                Err(error) => self.lane_failure = Some(error),
            }
            if edit.is_full() {
                break;
            }
        }
        edit.commit_if_changed().await?;
        self.compared_ends.extend(compared_ends);
        self.targets = targets;
        Ok(())
    }
}

/// Advances the start of `range` until the edit is full. A failed read leaves the edit usable, and is returned as `Ok`.
async fn upload_range(
    edit: &mut TierEdit<'_>,
    lane: Lane,
    range: &mut Range<Offset>,
) -> Result<Option<ApiError>, TierError> {
    let source = LaneSource::in_region(edit.context, lane);
    while !range.is_empty() {
        let started_at = std::time::Instant::now();
        let read = source.read(range.start, BYTES_PER_READ).await.and_then(|mut batches| {
            // Lost events that have survived in another region's bucket must stay a gap, so that they are filled.
            for marker in batches.iter_mut().filter(|batch| reports_loss(batch)) {
                let survivors = ranges_tiered_elsewhere(&edit.catalog, lane, edit.context.region());
                if !intersect_ranges(Some(marker.previous_end()..marker.base_offset), &survivors).is_empty() {
                    marker.hole_len = 0;
                }
            }
            let read_end = decided_end(&batches).unwrap_or(range.start).min(range.end);
            let run =
                first_run(batches, range).map_err(|error| damaged_batch_error(lane, range.start, &error))?;
            Ok((run.last().map_or(read_end, LaneBatch::next_offset), run))
        });
        let (end, mut run) = match read {
            Ok((end, _)) if end <= range.start => break,
            Ok(read) => read,
            Err(error) => return Ok(Some(error)),
        };
        let bytes = run.iter().map(|batch| batch.batch.len()).sum();
        source.reads.shard_host().reader().yield_after_read(bytes, started_at).await;
        leave_unknown_outcomes_to_healing(&mut run, edit.draft.lane_mut(lane));
        edit.add(lane, run).await?;
        advance_end(edit.draft.lane_mut(lane), end);
        range.start = end;
        if edit.is_full() {
            break;
        }
    }
    Ok(None)
}
