//! Builds the next version of a stream's manifest and row. Uses the bucket, but not the catalog.
//!
//! A draft holds at most two segments in memory: one that it fills, and one that it uploads.

use std::collections::BTreeMap;
use std::mem;
use std::ops::Range;

use meridian_metadata::catalog::{StreamTier, TierLane};
use meridian_region::tier_coverage::subtract_ranges;
use meridian_segments::{
    Manifest, ObjectRef, Piece, RangeSummary, Segment, SegmentBuilder, SegmentError, SegmentStore,
    TieredBatch,
};
use meridian_types::{Hlc, Lane, Offset, Timestamp};
use tokio::task::JoinSet;

use crate::error::TierError;
use crate::pieces::summarise_blocks;
use crate::plan::ranges::summarise_lane;

pub(crate) struct Draft {
    /// Writes and removals reach the row and the manifest only in [`Self::finish`].
    pub row: StreamTier,
    pub manifest: Manifest,
    store: SegmentStore,
    segment_bytes: u64,
    now: Timestamp,
    removed: BTreeMap<Lane, Vec<Range<Offset>>>,
    builder: SegmentBuilder,
    uploading: JoinSet<Result<Segment, SegmentError>>,
    uploaded: Vec<Segment>,
}

impl Draft {
    pub fn new(
        store: SegmentStore,
        row: StreamTier,
        manifest: Manifest,
        segment_bytes: u64,
        now: Timestamp,
    ) -> Self {
        let builder = SegmentBuilder::new(row.stream, row.version + 1);
        let (removed, uploading, uploaded) = Default::default();
        Self { row, manifest, store, segment_bytes, now, removed, builder, uploading, uploaded }
    }

    pub fn lane_mut(&mut self, lane: Lane) -> &mut TierLane {
        self.row.lanes.entry(lane).or_default()
    }

    pub fn uploaded_bytes(&self) -> u64 {
        self.uploaded.iter().map(|segment| segment.object.len).sum()
    }

    pub fn changes_segments(&self) -> bool {
        !(self.removed.is_empty() && self.builder.is_empty() && self.uploading.is_empty())
    }

    /// Turns offsets into a gap, unless this draft also writes them. The range must not split a batch.
    pub fn remove(&mut self, lane: Lane, range: Range<Offset>) {
        self.removed.entry(lane).or_default().push(range);
    }

    pub fn expire_before(&mut self, lane: Lane, offset: Offset) {
        let summary = self.lane_mut(lane);
        summary.expired_before = summary.expired_before.max(offset);
        self.remove(lane, Offset::ZERO..offset);
    }

    /// Moves the lane's end back, so that the later offsets are uploaded again.
    pub fn truncate(&mut self, lane: Lane, end: Offset) {
        let summary = self.lane_mut(lane);
        (summary.start, summary.expired_before) = (summary.start.min(end), summary.expired_before.min(end));
        (summary.end, summary.last_hlc) = (end, Hlc::ZERO);
        self.remove(lane, end..Offset(u64::MAX));
    }

    /// Replaces whatever the tier has at the offsets of a batch and its hole. After an error, drop the draft.
    pub async fn write(&mut self, lane: Lane, batch: TieredBatch) -> Result<(), SegmentError> {
        self.builder.push(lane, batch);
        if self.builder.bytes() >= self.segment_bytes {
            self.start_upload().await?;
        }
        Ok(())
    }

    async fn start_upload(&mut self) -> Result<(), SegmentError> {
        self.finish_upload().await?;
        let builder =
            mem::replace(&mut self.builder, SegmentBuilder::new(self.row.stream, self.row.version + 1));
        let (store, now) = (self.store.clone(), self.now);
        self.uploading.spawn(async move { store.upload(builder, now).await });
        Ok(())
    }

    async fn finish_upload(&mut self) -> Result<(), SegmentError> {
        if let Some(result) = self.uploading.join_next().await {
            self.uploaded.push(result.map_err(|_| SegmentError::NodeStopping)??);
        }
        Ok(())
    }

    /// Stores the segments and the manifest, and updates the row's lanes. Returns the root, unless the tier is empty.
    pub async fn finish(&mut self) -> Result<Option<ObjectRef>, TierError> {
        if !self.builder.is_empty() {
            self.start_upload().await?;
        }
        self.finish_upload().await?;
        for segment in &self.uploaded {
            for Piece { lane, summary, .. } in &segment.pieces {
                self.removed.entry(*lane).or_default().push(summary.start..summary.end);
                self.row.lanes.entry(*lane).or_default();
            }
        }
        self.apply_removals().await?;
        self.manifest.segments.extend_from_slice(&self.uploaded);
        self.summarise()?;
        if !self.row.has_segments() {
            self.manifest = Manifest::default();
            return Ok(None);
        }
        let (stream, version) = (self.row.stream, self.row.version + 1);
        Ok(Some(Box::pin(self.store.write_manifest(stream, version, &mut self.manifest)).await?))
    }

    async fn apply_removals(&mut self) -> Result<(), TierError> {
        for segment in &mut self.manifest.segments {
            let mut kept = Vec::with_capacity(segment.pieces.len());
            for piece in &segment.pieces {
                let removed = self.removed.get(&piece.lane).map_or(&[][..], Vec::as_slice);
                for range in subtract_ranges(Some(piece.summary.start..piece.summary.end), removed) {
                    kept.push(narrow(&self.store, &segment.object, piece, range).await?);
                }
            }
            if kept != segment.pieces && segment.dead_since == Timestamp(0) {
                segment.dead_since = self.now;
            }
            segment.pieces = kept;
        }
        self.manifest.segments.retain(|segment| !segment.pieces.is_empty());
        Ok(())
    }

    fn summarise(&mut self) -> Result<(), TierError> {
        let pieces = self.manifest.pieces_by_lane();
        for (lane, summary) in &mut self.row.lanes {
            let pieces: Vec<_> =
                pieces.get(lane).into_iter().flatten().map(|(_, piece)| piece.summary).collect();
            if let Some(pair) = pieces.windows(2).find(|pair| pair[0].end > pair[1].start) {
                return Err(TierError::Misaligned(*lane, pair[1].start));
            }
            *summary = summarise_lane(summary, &pieces);
        }
        self.row.object_bytes = self.manifest.segments.iter().map(|segment| segment.object.len).sum();
        Ok(())
    }
}

/// Returns a part of a piece, with an exact summary.
async fn narrow(
    store: &SegmentStore,
    segment: &ObjectRef,
    piece: &Piece,
    range: Range<Offset>,
) -> Result<Piece, TierError> {
    if range == (piece.summary.start..piece.summary.end) {
        return Ok(piece.clone());
    }
    let blocks = Box::pin(summarise_blocks(store, segment, piece, range.clone())).await?;
    match blocks.into_iter().reduce(RangeSummary::merge) {
        Some(summary) if range == (summary.start..summary.end) => Ok(Piece { summary, ..piece.clone() }),
        Some(summary) if summary.start != range.start => Err(TierError::Misaligned(piece.lane, range.start)),
        _ => Err(TierError::Misaligned(piece.lane, range.end)),
    }
}
