//! Reads and writes segments and manifests in a bucket, and caches their roots, pages and indexes.

use std::any::Any;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use meridian_bucket::Bucket;
use meridian_types::{Hlc, Lane, Offset, StreamId, Timestamp};
use parking_lot::Mutex;
use tokio::sync::OnceCell;

use crate::cache::LruCache;
use crate::codec::Encoding;
use crate::error::{FormatError, SegmentError};
use crate::manifest::{Manifest, PageEntry};
use crate::object::{ObjectName, ObjectRef, ObjectWriter};
use crate::segment::{Block, Piece, Segment, SegmentBuilder, TieredBatch};
use crate::summary::RangeSummary;

/// The most that one request reads back of a new object, unless a single part is larger.
const MAX_READ_BACK_BYTES: usize = 4 << 20;
/// The memory that the cache needs for an entry, besides the decoded part.
const CACHE_ENTRY_OVERHEAD_BYTES: u64 = 256;

/// Selects the first batch of a lane that meets all three conditions.
#[derive(Clone, Copy, Debug, Default)]
pub struct Seek {
    pub lane: Lane,
    /// The batch ends after this offset.
    pub offset: Offset,
    /// The batch has an event at or after this time.
    pub timestamp: Timestamp,
    /// The batch has at least this HLC.
    pub hlc: Hlc,
}

impl Seek {
    pub fn offset(lane: Lane, offset: Offset) -> Self {
        Self { lane, offset, ..Self::default() }
    }

    pub fn may_be_in(&self, range: &RangeSummary) -> bool {
        range.end > self.offset && range.max_timestamp >= self.timestamp && range.last_hlc >= self.hlc
    }
}

/// A decoded part. Concurrent readers share one request for it.
type CachedPart = Arc<OnceCell<Arc<dyn Any + Send + Sync>>>;

/// Cheap to clone.
#[derive(Clone)]
pub struct SegmentStore {
    bucket: Bucket,
    cache: Arc<Mutex<LruCache<(ObjectName, u64), CachedPart>>>,
}

impl SegmentStore {
    pub fn new(bucket: Bucket, metadata_cache_bytes: u64) -> Self {
        Self { bucket, cache: Arc::new(Mutex::new(LruCache::new(metadata_cache_bytes))) }
    }

    pub fn bucket(&self) -> &Bucket {
        &self.bucket
    }

    /// Stores a segment, which must not be empty, and reads all of it back.
    pub async fn upload(&self, builder: SegmentBuilder, now: Timestamp) -> Result<Segment, SegmentError> {
        assert!(!builder.is_empty(), "a segment has at least one batch");
        let (writer, pieces) = builder.finish();
        Ok(Segment { object: self.put(writer).await?, written_at: now, dead_since: Timestamp(0), pieces })
    }

    async fn put(&self, ObjectWriter { object, parts }: ObjectWriter) -> Result<ObjectRef, SegmentError> {
        Box::pin(self.bucket.put(&object.name.path(), parts.clone())).await?;
        let (mut position, mut remaining) = (0, &parts[..]);
        while !remaining.is_empty() {
            let (group, later) =
                remaining.split_at(count_within(remaining.iter().map(Bytes::len), MAX_READ_BACK_BYTES));
            let end = position + group.iter().map(|part| part.len() as u64).sum::<u64>();
            let mut stored = self.get(&object, position..end).await?;
            if !group.iter().all(|part| take_bytes(&mut stored, part.len() as u64) == *part) {
                return Err(object.corrupt(FormatError::NotAuthentic));
            }
            (position, remaining) = (end, later);
        }
        Ok(object)
    }

    async fn get(&self, object: &ObjectRef, range: Range<u64>) -> Result<VecDeque<Bytes>, SegmentError> {
        let buffers = Box::pin(self.bucket.get_buffers(&object.name.path(), range.clone())).await?;
        if buffers.iter().map(|buffer| buffer.len() as u64).sum::<u64>() == range.end - range.start {
            Ok(buffers.into())
        } else {
            Err(object.corrupt(FormatError::Malformed))
        }
    }

    async fn cached_list<T: Encoding + Send + Sync + 'static>(
        &self,
        object: &ObjectRef,
        range: Range<u64>,
    ) -> Result<Arc<Vec<T>>, SegmentError> {
        let bytes = range.end - range.start + CACHE_ENTRY_OVERHEAD_BYTES;
        let cell = self.cache.lock().get_or_insert_with((object.name, range.start), bytes, Arc::default);
        let load = || async {
            let part = take_bytes(&mut self.get(object, range.clone()).await?, range.end - range.start);
            let mut list: Vec<T> = object.open_part(range.start, part)?;
            list.shrink_to_fit();
            Ok::<Arc<dyn Any + Send + Sync>, SegmentError>(Arc::new(list))
        };
        let part = cell.get_or_try_init(load).await?.clone();
        part.downcast().map_err(|_| object.corrupt(FormatError::Malformed))
    }

    /// Loads the root and all pages.
    pub async fn load_manifest(&self, root: &ObjectRef) -> Result<Manifest, SegmentError> {
        let mut manifest = Manifest { root: Some(root.clone()), ..Manifest::default() };
        for page in self.cached_list::<PageEntry>(root, 0..root.len).await?.iter() {
            let segments = self.cached_list::<Segment>(&page.object, 0..page.object.len).await?;
            manifest.segments.extend_from_slice(&segments);
            manifest.pages.push((page.clone(), segments));
        }
        Ok(manifest)
    }

    /// Returns the segments that a damaged manifest still lists.
    pub async fn load_readable_segments(&self, root: &ObjectRef) -> Result<Vec<Segment>, SegmentError> {
        fn empty_if_damaged<T>(error: SegmentError) -> Result<Arc<Vec<T>>, SegmentError> {
            if error.is_damage() { Ok(Arc::default()) } else { Err(error) }
        }
        let mut segments = Vec::new();
        for page in self.cached_list::<PageEntry>(root, 0..root.len).await.or_else(empty_if_damaged)?.iter() {
            let page = self.cached_list::<Segment>(&page.object, 0..page.object.len).await;
            segments.extend_from_slice(&page.or_else(empty_if_damaged)?);
        }
        Ok(segments)
    }

    /// Drops the segments that have no pieces, stores the changed pages and a new root, and returns the root.
    /// If `version` is then not committed, the caller must discard `manifest`, because its new objects are orphans.
    pub async fn write_manifest(
        &self,
        stream: StreamId,
        version: u64,
        manifest: &mut Manifest,
    ) -> Result<ObjectRef, SegmentError> {
        let put_list = |list| {
            let mut writer = ObjectWriter::new(stream, version);
            writer.append(list);
            self.put(writer)
        };
        manifest.segments.retain(|segment| !segment.pieces.is_empty());
        let (mut pages, new_pages) = manifest.paginate();
        for segments in new_pages {
            pages.push((PageEntry::new(put_list(segments.encode()).await?, &segments), Arc::new(segments)));
        }
        let entries: Vec<_> = pages.iter().map(|(entry, _)| entry.clone()).collect();
        let root = put_list(entries.encode()).await?;
        (manifest.root, manifest.pages) = (Some(root.clone()), pages);
        Ok(root)
    }

    /// Returns the first piece whose summary meets the conditions, and its segment.
    pub async fn find_piece(
        &self,
        root: &ObjectRef,
        seek: Seek,
    ) -> Result<Option<(ObjectRef, Piece)>, SegmentError> {
        let pages = self.cached_list::<PageEntry>(root, 0..root.len).await?;
        let mut candidates: Vec<_> = pages
            .iter()
            .filter_map(|page| {
                Some((page.lane(seek.lane).filter(|range| seek.may_be_in(range))?.start, &page.object))
            })
            .collect();
        candidates.sort_unstable_by_key(|(start, _)| *start);
        // Healing and rewriting put old offsets into new pages, so the pages' ranges can overlap.
        let mut first: Option<(ObjectRef, Piece)> = None;
        for (page_start, page) in candidates {
            if first.as_ref().is_some_and(|(_, piece)| piece.summary.start <= page_start.max(seek.offset)) {
                break;
            }
            for segment in self.cached_list::<Segment>(page, 0..page.len).await?.iter() {
                for piece in &segment.pieces {
                    if piece.lane == seek.lane
                        && seek.may_be_in(&piece.summary)
                        && first.as_ref().is_none_or(|(_, first)| piece.summary.start < first.summary.start)
                    {
                        first = Some((segment.object.clone(), piece.clone()));
                    }
                }
            }
        }
        Ok(first)
    }

    /// Returns the selected batch and the next ones of the same piece. Empty only if no batch meets the conditions.
    /// Reads whole blocks: at least one, and further ones within `max_bytes`.
    pub async fn read(
        &self,
        root: &ObjectRef,
        mut seek: Seek,
        max_bytes: usize,
    ) -> Result<Vec<TieredBatch>, SegmentError> {
        while let Some((segment, piece)) = self.find_piece(root, seek).await? {
            let batches = self.read_piece(&segment, &piece, seek, max_bytes).await?;
            if !batches.is_empty() {
                return Ok(batches);
            }
            seek.offset = piece.summary.end;
        }
        Ok(Vec::new())
    }

    /// Returns the offsets of a piece's blocks. Reads that start at these offsets fetch no byte twice.
    pub async fn block_summaries(
        &self,
        segment: &ObjectRef,
        piece: &Piece,
    ) -> Result<Vec<RangeSummary>, SegmentError> {
        let index = self.cached_list::<Block>(segment, piece.index.clone()).await?;
        Ok(index.iter().map(|block| block.summary).collect())
    }

    /// Like [`Self::read`], within one piece.
    pub async fn read_piece(
        &self,
        segment: &ObjectRef,
        piece: &Piece,
        mut seek: Seek,
        max_bytes: usize,
    ) -> Result<Vec<TieredBatch>, SegmentError> {
        let index = self.cached_list::<Block>(segment, piece.index.clone()).await?;
        let index = &index[..index.partition_point(|block| block.summary.start < piece.summary.end)];
        seek.offset = seek.offset.max(piece.summary.start);
        while let Some(first) = index.iter().position(|block| seek.may_be_in(&block.summary)) {
            let sizes = index[first..].iter().map(|block| block.summary.bytes as usize);
            let blocks = &index[first..first + count_within(sizes, max_bytes)];
            let mut batches = self.read_blocks(segment, blocks).await?;
            batches.retain(|batch| batch.next_offset() <= piece.summary.end);
            if let Some(selected) = batches.iter().position(|batch| seek.may_be_in(&batch.summary())) {
                batches.drain(..selected);
                let first = &mut batches[0];
                first.hole_len =
                    first.hole_len.min(first.base_offset.0.saturating_sub(piece.summary.start.0));
                return Ok(batches);
            }
            seek.offset = blocks[blocks.len() - 1].summary.end;
        }
        Ok(Vec::new())
    }

    async fn read_blocks(
        &self,
        segment: &ObjectRef,
        blocks: &[Block],
    ) -> Result<Vec<TieredBatch>, SegmentError> {
        let positions: Vec<_> = blocks.iter().map(|block| block.position.clone()).collect();
        let mut stored = self.get(segment, positions[0].start..positions[positions.len() - 1].end).await?;
        let segment = segment.clone();
        let decrypt = move || {
            let mut batches = Vec::new();
            for Range { start, end } in positions {
                // Each block gets its own allocation, so that a slow reader's batch does not keep the whole response alive.
                let part = take_bytes(&mut stored, end - start);
                batches.extend(segment.open_part::<Vec<TieredBatch>>(start, part)?);
            }
            Ok(batches)
        };
        tokio::task::spawn_blocking(decrypt).await.map_err(|_| SegmentError::NodeStopping)?
    }
}

/// Removes up to `len` bytes from the front of `buffers`.
fn take_bytes(buffers: &mut VecDeque<Bytes>, len: u64) -> Vec<u8> {
    let len = len as usize;
    let mut taken = Vec::with_capacity(len);
    while taken.len() < len
        && let Some(first) = buffers.front_mut()
    {
        let count = first.len().min(len - taken.len());
        taken.extend_from_slice(&first.split_to(count));
        if first.is_empty() {
            buffers.pop_front();
        }
    }
    taken
}

/// Returns how many of the sizes fit into `max_bytes` together, but at least one.
fn count_within(sizes: impl Iterator<Item = usize>, max_bytes: usize) -> usize {
    let totals = sizes.scan(0, |total, size| {
        *total += size;
        Some(*total)
    });
    totals.take_while(|total| *total <= max_bytes).count().max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_can_span_received_buffers() {
        let mut buffers = VecDeque::from(["abc", "", "d", "efg"].map(Bytes::from));
        let parts = [1, 4, 0, 9].map(|len| String::from_utf8(take_bytes(&mut buffers, len)).unwrap());
        assert_eq!(parts, ["a", "bcde", "", "fg"]);
    }
}
