//! Verifies suspect objects, and replaces damaged ones with events from replicas or other regions.
//!
//! An object without a complete copy stays listed, so that reads fail, until it is restored or its loss is accepted.

use std::collections::BTreeSet;
use std::ops::Range;

use meridian_bucket::Bucket;
use meridian_region::tier_coverage::subtract_ranges;
use meridian_segments::{Manifest, ObjectName, Seek, Segment, SegmentError, TieredBatch};
use meridian_types::{Lane, Offset, StreamId};

use crate::context::{Progress, TierContext};
use crate::edit::TierEdit;
use crate::error::TierError;
use crate::pieces::{download, uncached_store};
use crate::plan::ranges::unlisted_ranges;
use crate::sources::{Lookup, Sources};

/// A reason to verify the manifest, and perhaps segments.
pub(crate) enum Suspicion {
    Manifest,
    Object(ObjectName),
    FailedRead(Seek),
    AllSegments,
}

#[derive(Default)]
pub(crate) struct Repairer {
    pub suspicions: Vec<Suspicion>,
    /// The objects that could not be repaired. A root stands for its whole manifest.
    pub damaged: BTreeSet<ObjectName>,
    unverified: BTreeSet<ObjectName>,
    /// The reason for an object in `damaged`. It is reported once the other objects are verified.
    failure: Option<TierError>,
}

impl Repairer {
    pub fn is_verifying(&self) -> bool {
        !self.suspicions.is_empty() || !self.unverified.is_empty()
    }

    pub async fn run(&mut self, context: &TierContext, stream: StreamId) -> Result<Progress, TierError> {
        if context.row(stream).is_none_or(|row| !row.has_segments())
            || (!self.is_verifying() && self.damaged.is_empty())
        {
            *self = Self::default();
            return Ok(Progress::Done);
        }
        let mut edit = Box::pin(TierEdit::open_without_manifest(context, stream)).await?;
        let root = edit.root.clone().ok_or(TierError::Conflict)?;
        let store = uncached_store(context.access().bucket().clone());
        if let Some(manifest) = unless_damaged(Box::pin(store.load_manifest(&root)).await)? {
            edit.draft.manifest = manifest;
            self.queue_suspects(edit.manifest());
            Box::pin(self.verify_segments(edit)).await?;
        } else {
            // The cache may still have the lost parts.
            let segments = Box::pin(context.access().store().load_readable_segments(&root)).await?;
            edit.draft.manifest = Manifest::new(segments);
            let (pieces, mut lost) = (edit.manifest().pieces_by_lane(), Vec::new());
            for (lane, tier) in &edit.row().lanes {
                lost.extend(unlisted_ranges(tier, pieces.get(lane)).into_iter().map(|range| (*lane, range)));
            }
            Box::pin(self.replace(edit, root.name, Salvage { batches: Vec::new(), lost })).await?;
            if self.damaged.contains(&root.name) {
                (self.suspicions, self.unverified) = Default::default();
            }
        }
        if self.is_verifying() {
            return Ok(Progress::Unfinished);
        }
        self.failure.take().filter(|_| !self.damaged.is_empty()).map_or(Ok(Progress::Done), Err)
    }

    fn queue_suspects(&mut self, manifest: &Manifest) {
        if self.unverified.is_empty() {
            self.unverified.extend(&self.damaged);
        }
        let listed: BTreeSet<_> = manifest.segments.iter().map(|segment| segment.object.name).collect();
        let pieces = manifest.pieces_by_lane();
        for suspicion in self.suspicions.drain(..) {
            match suspicion {
                Suspicion::Manifest => {}
                Suspicion::Object(name) => self.unverified.extend([name]),
                Suspicion::AllSegments => self.unverified.extend(&listed),
                Suspicion::FailedRead(seek) => {
                    let read = pieces
                        .get(&seek.lane)
                        .into_iter()
                        .flatten()
                        .find(|(_, piece)| seek.may_be_in(&piece.summary));
                    self.unverified.extend(read.map(|(segment, _)| segment.object.name));
                }
            }
        }
        self.unverified.retain(|name| listed.contains(name));
        self.damaged.retain(|name| listed.contains(name));
    }

    /// Verifies segments until one needs a repair, or the step's time is over.
    async fn verify_segments(&mut self, mut edit: TierEdit<'_>) -> Result<(), TierError> {
        let mut segments = edit.manifest().segments.clone();
        segments.retain(|segment| self.unverified.contains(&segment.object.name));
        for segment in segments {
            let name = segment.object.name;
            let salvage = Box::pin(salvage_segment(edit.context.access().bucket(), &segment)).await?;
            if !salvage.lost.is_empty() {
                for piece in &segment.pieces {
                    edit.remove(piece.lane, piece.summary.start..piece.summary.end);
                }
                return Box::pin(self.replace(edit, name, salvage)).await;
            }
            self.unverified.remove(&name);
            self.damaged.remove(&name);
            if edit.is_full() {
                break;
            }
        }
        Ok(())
    }

    async fn replace(
        &mut self,
        mut edit: TierEdit<'_>,
        name: ObjectName,
        salvage: Salvage,
    ) -> Result<(), TierError> {
        let (context, path) = (edit.context, name.path());
        let (catalog, stream) = (context.current_catalog().await?, context.stream_name(name.stream));
        if catalog
            .tiers()
            .get(name.stream, context.region())
            .is_none_or(|row| row.version != edit.row().version)
        {
            // A later commit may have deleted the object.
            return Err(TierError::Conflict);
        }
        if self.damaged.insert(name) {
            tracing::error!(
                stream,
                object = path,
                "an object of the bucket is lost or damaged; looking for another copy"
            );
        }
        let fill = catalog.tiers().fill(name.stream, context.region());
        let accepts_loss = fill.is_some_and(|fill| fill.accept_loss && fill.finished_at_ms.is_none());
        let (mut sources, mut abandoned) = (Sources::new(context, name.stream), Vec::new());
        for (lane, mut range) in salvage.lost {
            while !range.is_empty() {
                range.start = match sources.look_up(context, lane, range.clone()).await {
                    Lookup::Found { batches, end, .. } => edit.add(lane, batches).await.map(|()| end)?,
                    Lookup::Missing { end, .. } if end <= catalog.trimmed_before_offset(lane) => end,
                    Lookup::Missing { end, .. } if accepts_loss => {
                        abandoned.push((lane, range.start..end));
                        end
                    }
                    Lookup::Missing { end, .. } => {
                        self.unverified.remove(&name);
                        self.failure = Some(TierError::NoCopy { path, lane, offsets: range.start..end });
                        return Ok(());
                    }
                };
            }
        }
        for (lane, batch) in salvage.batches {
            edit.draft.write(lane, batch).await?;
        }
        edit.commit().await?;
        self.unverified.remove(&name);
        self.damaged.remove(&name);
        if abandoned.is_empty() {
            context.gateway.metrics().tier_repaired_objects.inc();
            tracing::info!(stream, object = path, "replaced the damaged object");
        }
        for (lane, Range { start, end }) in abandoned {
            tracing::warn!(stream, object = path, %lane, %start, %end, "lost events are now a gap, as --accept-loss requested");
        }
        Ok(())
    }
}

/// The readable and the unreadable parts of an object.
#[derive(Default)]
pub(crate) struct Salvage {
    pub batches: Vec<(Lane, TieredBatch)>,
    pub lost: Vec<(Lane, Range<Offset>)>,
}

/// Reads every listed block of a segment.
pub(crate) async fn salvage_segment(bucket: &Bucket, segment: &Segment) -> Result<Salvage, SegmentError> {
    let copy = unless_damaged(download(bucket, std::slice::from_ref(segment)).await)?;
    let (copy, mut salvage) =
        (copy.unwrap_or_else(|| uncached_store(Bucket::in_memory())), Salvage::default());
    for piece in &segment.pieces {
        let (lane, range, mut readable) = (piece.lane, piece.summary.start..piece.summary.end, Vec::new());
        let mut blocks =
            unless_damaged(copy.block_summaries(&segment.object, piece).await)?.unwrap_or_default();
        blocks.retain(|block| range.start < block.end && block.start < range.end);
        for block in blocks {
            let read = copy.read_piece(&segment.object, piece, Seek::offset(lane, block.start), 1).await;
            if let Some(batches) = unless_damaged(read)? {
                readable.push(block.start..block.end);
                salvage.batches.extend(batches.into_iter().map(|batch| (lane, batch)));
            }
        }
        salvage.lost.extend(subtract_ranges(Some(range), &readable).into_iter().map(|range| (lane, range)));
    }
    Ok(salvage)
}

fn unless_damaged<T>(result: Result<T, SegmentError>) -> Result<Option<T>, SegmentError> {
    match result {
        Err(error) if error.is_damage() => Ok(None),
        result => result.map(Some),
    }
}
