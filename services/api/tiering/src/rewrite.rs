//! Rewrites segments to erase their deleted events or to merge them, and manifests whose tenant key is being rotated.

use std::collections::BTreeSet;
use std::time::Duration;

use meridian_bucket::Bucket;
use meridian_segments::{Manifest, ObjectName, Seek, Segment};
use meridian_types::{StreamId, Timestamp};

use crate::context::{BYTES_PER_READ, Progress, TierContext};
use crate::draft::Draft;
use crate::edit::TierEdit;
use crate::error::TierError;
use crate::pieces::download;
use crate::plan::objects::{next_rewrite, oldest_deletion};

#[derive(Default)]
pub(crate) struct Rewriter {
    pub oldest_deletion: Option<Timestamp>,
    /// The last version of the row that needed no rewrite.
    checked_version: u64,
}

impl Rewriter {
    /// Leaves out the `damaged` segments.
    pub async fn run(
        &mut self,
        context: &TierContext,
        stream: StreamId,
        damaged: &BTreeSet<ObjectName>,
    ) -> Result<Progress, TierError> {
        let Some(row) = context.row(stream).filter(|row| row.has_segments()) else {
            self.oldest_deletion = None;
            return Ok(Progress::Done);
        };
        let (now, settings) = (context.gateway.clock().now(), context.settings);
        // Most segments expire whole within half of the time. A time in the future came from a wrong clock.
        let is_due =
            |time: Timestamp| Duration::from_millis(now.0.abs_diff(time.0)) >= settings.erase_within / 2;
        let newest_key =
            context.catalog().tiers().current_tenant_key(row.region, row.tenant).map(|key| key.version);
        let has_old_key = newest_key != Some(row.key_version);
        let has_due_erasure = self.oldest_deletion.is_some_and(is_due);
        if row.version == self.checked_version && !has_old_key && !has_due_erasure {
            return Ok(Progress::Done);
        }
        let mut edit = TierEdit::open(context, stream).await?;
        self.oldest_deletion = oldest_deletion(&edit.manifest().segments);
        if !has_old_key {
            let mut segments = edit.manifest().segments.clone();
            segments.retain(|segment| !damaged.contains(&segment.object.name));
            let segments = next_rewrite(&segments, settings.segment_bytes, is_due);
            if segments.is_empty() {
                self.checked_version = edit.row().version;
                return Ok(Progress::Done);
            }
            Box::pin(rewrite_segments(&mut edit.draft, context.access().bucket(), segments)).await?;
        }
        edit.commit().await?;
        Ok(Progress::Unfinished)
    }
}

/// Writes the segments' listed batches again, lane by lane, which joins adjacent pieces.
pub(crate) async fn rewrite_segments(
    draft: &mut Draft,
    bucket: &Bucket,
    segments: Vec<Segment>,
) -> Result<(), TierError> {
    let (copies, manifest) = (download(bucket, &segments).await?, Manifest::new(segments));
    for (lane, pieces) in manifest.pieces_by_lane() {
        for (segment, piece) in pieces {
            let mut from = piece.summary.start;
            while from < piece.summary.end {
                let batches = copies
                    .read_piece(&segment.object, piece, Seek::offset(lane, from), BYTES_PER_READ)
                    .await?;
                from = batches.last().ok_or(TierError::Misaligned(lane, from))?.next_offset();
                for batch in batches {
                    draft.write(lane, batch).await?;
                }
            }
        }
    }
    Ok(())
}
