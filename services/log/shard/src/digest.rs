//! Computes digests of lane ranges for `verify`, many in one pass, reading frames in their order on disk.
//!
//! Each frame is read once, bypassing this process's caches and, where possible, the page cache. A pass reads at most
//! [`MAX_GAP_BYTES`] of unrelated data between two frames, and buffers at most one extent.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use meridian_storage::index::{Index, IndexError, Located};
use meridian_storage::{Extent, Frame, Place};
use meridian_types::{Lane, Offset};

use crate::{ReadError, Reader};

/// Maximum size of one read, unless a single frame is larger. Small enough to delay a writer by only about a
/// millisecond.
const STRETCH: u64 = 256 * 1024;
/// Largest gap between two frames that is read through. A separate read would take as long.
const GAP: u64 = 16 * 1024;
/// Number of index rows buffered across all lanes of a pass. `ROWS_PER_LANE_BOUNDS` gives the minimum and maximum for
/// each lane.
const ROWS: usize = 128 * 1024;
const ROWS_OF_A_LANE: (usize, usize) = (32, 1024);

/// The frames of a lane whose first offset is in `[start, end)`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LaneRange {
    pub lane: Lane,
    /// The first offset, inclusive.
    pub start: Offset,
    /// The end offset, exclusive.
    pub end: Offset,
    /// Digest only what consumers receive: each batch's HLC as 8 little-endian bytes, followed by the batch's bytes.
    pub of_batches: bool,
}

/// The BLAKE3 digest of the stored frames of a lane range, or of their batches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LaneDigest {
    /// Hash of the stored headers and payloads in order, or of the HLCs and payloads if `batches_only` is set.
    pub blake3: [u8; 32],
    /// Number of events digested.
    pub events: u64,
    /// Number of frames digested.
    pub frames: u64,
    /// Total size of the digested frames.
    pub bytes: u64,
    /// Offset of the first damaged frame, and the reason. The digest covers the frames before it.
    pub damaged: Option<(Offset, String)>,
}

/// The amount of data digested so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Digested {
    pub events: u64,
    /// Total size of the digested frames.
    pub bytes: u64,
}

/// A single pass over the disk that digests many lane ranges.
pub struct DigestPass {
    reader: Reader,
    parts: Vec<Part>,
    /// Min-heap of each unfinished range's next frame: its location on disk, and the index of the range.
    order: BinaryHeap<Reverse<(Place, usize)>>,
    so_far: Digested,
}

/// The digest state of one lane range.
struct Part {
    range: LaneRange,
    hasher: blake3::Hasher,
    digest: LaneDigest,
    /// An error that prevents reading the range now, but does not mean that it is damaged.
    failed: Option<ReadError>,
    /// The next frame to read. `rows` buffers the following index rows in reverse order.
    next: Option<Located>,
    rows: Vec<Located>,
    /// The first offset that has not been looked up in the index.
    unknown: Offset,
}

impl Part {
    fn new(range: LaneRange) -> Self {
        Self {
            range,
            hasher: blake3::Hasher::new(),
            digest: LaneDigest { blake3: [0; 32], events: 0, frames: 0, bytes: 0, damaged: None },
            failed: None,
            next: None,
            rows: Vec::new(),
            unknown: range.start,
        }
    }

    /// Moves to the next frame, looking up `count` index rows at a time.
    fn advance(&mut self, index: &Index, count: usize) {
        self.next = self.following(index, count).unwrap_or_else(|error| {
            self.failed = Some(error.into());
            None
        });
    }

    fn following(&mut self, index: &Index, count: usize) -> Result<Option<Located>, IndexError> {
        let LaneRange { lane, start, end, .. } = self.range;
        loop {
            while let Some(row) = self.rows.pop() {
                // The first row may start before the range.
                if row.base_offset >= start {
                    return Ok((row.base_offset < end).then_some(row));
                }
            }
            if self.unknown >= end {
                return Ok(None);
            }
            self.rows = index.read_lane(lane, self.unknown, count)?;
            let Some(last) = self.rows.last() else { return Ok(None) };
            self.unknown = last.next_offset();
            self.rows.reverse();
        }
    }

    fn is_over(&self) -> bool {
        self.failed.is_some() || self.digest.damaged.is_some()
    }

    fn add(&mut self, frame: &Frame) {
        if self.range.of_batches {
            self.hasher.update(&frame.header.hlc.0.to_le_bytes());
            // Hash the batch as consumers receive it, because they compare this digest with their own.
            self.hasher.update(&meridian_batch::outside_transaction(frame.payload.clone()));
        } else {
            self.hasher.update(&frame.header.encode()).update(&frame.payload);
        }
        self.digest.events += u64::from(frame.header.events);
        self.digest.frames += 1;
        self.digest.bytes += frame.encoded_len() as u64;
    }

    fn finish(mut self) -> Result<LaneDigest, ReadError> {
        self.digest.blake3 = *self.hasher.finalize().as_bytes();
        self.failed.map_or(Ok(self.digest), Err)
    }
}

impl DigestPass {
    pub fn new(reader: Reader, ranges: &[LaneRange]) -> Self {
        let parts = ranges.iter().copied().map(Part::new).collect();
        let mut pass = Self { reader, parts, order: BinaryHeap::new(), so_far: Digested::default() };
        (0..ranges.len()).for_each(|part| pass.advance(part));
        pass
    }

    fn advance(&mut self, part: usize) {
        let (least, most) = ROWS_OF_A_LANE;
        let count = (ROWS / self.parts.len()).clamp(least, most);
        self.parts[part].advance(self.reader.index(), count);
        self.order.extend(self.parts[part].next.map(|row| Reverse((row.place, part))));
    }

    /// Reads and digests the next extent. Returns `false` if none is left.
    pub fn step(&mut self) -> bool {
        let mut rows: Vec<(usize, Located)> = Vec::new();
        while let Some(&Reverse((place, part))) = self.order.peek() {
            if self.parts[part].is_over() {
                self.order.pop();
                continue;
            }
            if let (Some((_, first)), Some((_, last))) = (rows.first(), rows.last())
                && !goes_on(first.place, last.place, place)
            {
                break;
            }
            self.order.pop();
            rows.extend(self.parts[part].next.take().map(|row| (part, row)));
            self.advance(part);
        }
        let (Some((_, first)), Some((_, last))) = (rows.first(), rows.last()) else { return false };
        let extent = self.reader.volume().extent(first.place, last.place);
        for (part, row) in rows {
            self.take(&extent, part, &row);
        }
        true
    }

    fn take(&mut self, extent: &Extent, part: usize, row: &Located) {
        let part = &mut self.parts[part];
        if part.is_over() {
            return;
        }
        let read = self.reader.noting(row.shard, row.seq, extent.read(row.place));
        let frame = match read {
            Err(error) if error.is_passing() => {
                part.failed = Some(error.into());
                return;
            }
            Err(error) => Err(error.to_string()),
            Ok(frame) => self.reader.expected(frame, part.range.lane, row),
        };
        match frame {
            Ok(frame) => {
                part.add(&frame);
                self.so_far.events += u64::from(frame.header.events);
                self.so_far.bytes += frame.encoded_len() as u64;
            }
            Err(why) => part.digest.damaged = Some((row.base_offset, why)),
        }
    }

    pub fn so_far(&self) -> Digested {
        self.so_far
    }

    /// Returns the digests in the order of the requested ranges. An error means that the index could not be read, or
    /// that the volume is temporarily unreadable.
    pub fn finish(self) -> Vec<Result<LaneDigest, ReadError>> {
        self.parts.into_iter().map(Part::finish).collect()
    }
}

/// Returns whether the frame at `next` can be read in one extent with the frames from `first` to `last`.
fn goes_on(first: Place, last: Place, next: Place) -> bool {
    let end = last.at + u64::from(last.len);
    next.file == first.file
        && (end..=end + GAP).contains(&next.at)
        && next.at + u64::from(next.len) <= first.at + STRETCH
}

impl Reader {
    /// Checks that `frame` is the one that the index row describes. If not, quarantines the row's frame and returns the
    /// reason.
    fn expected(&self, frame: Frame, lane: Lane, row: &Located) -> Result<Frame, String> {
        let header = &frame.header;
        let is = (header.shard_id(), header.seq, header.lane(), header.base_offset);
        if is == (row.shard, row.seq, lane, row.base_offset) {
            Ok(frame)
        } else {
            self.quarantine().add(row.shard, row.seq..=row.seq);
            Err(format!("the index points to frame {} of shard {}", header.seq, header.shard_id()))
        }
    }
}
