//! Digests of parts of lanes, for `verify`: many in one pass over the disk, in the order in which their frames lie there.
//!
//! In: parts of lanes. Out: a digest of each, over bytes that were read from the disk once and now, past every cache of this process and,
//! where the disk can, of the kernel. Must never read ahead of what was asked for by more than [`GAP`], or keep more than an extent of it.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use meridian_storage::index::{Index, IndexError, Located};
use meridian_storage::{Extent, Frame, Place};
use meridian_types::{Lane, Offset};

use crate::{ReadError, Reader};

/// Read at once, unless a single frame is longer: little enough that whoever writes waits a millisecond for it.
const STRETCH: u64 = 256 * 1024;
/// What lies between two frames and belongs to others is read along up to this: another read would take as long.
const GAP: u64 = 16 * 1024;
/// Rows of the index that are held, over all lanes of a pass; and for each lane at least and at most.
const ROWS: usize = 128 * 1024;
const ROWS_OF_A_LANE: (usize, usize) = (32, 1024);

/// The frames of a lane whose first offset is in `[start, end)`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LaneRange {
    /// Which lane.
    pub lane: Lane,
    /// The first offset.
    pub start: Offset,
    /// The offset after the last.
    pub end: Offset,
    /// Digest what readers are given of the frames: of each batch its hlc, as 8 bytes with the lowest first, and its bytes.
    pub of_batches: bool,
}

/// BLAKE3 over the stored frames of a part of a lane, or over their batches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LaneDigest {
    /// Over headers and payloads, or times and payloads, in order, as they are on the disk.
    pub blake3: [u8; 32],
    /// Events in it.
    pub events: u64,
    /// Frames in it.
    pub frames: u64,
    /// Bytes in it.
    pub bytes: u64,
    /// The first offset whose frame cannot be read as it was written, and why; the digest covers what is before it.
    pub damaged: Option<(Offset, String)>,
}

/// How much of what was asked for is digested.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Digested {
    /// Events.
    pub events: u64,
    /// Bytes of their frames.
    pub bytes: u64,
}

/// One pass over the disk.
pub struct DigestPass {
    reader: Reader,
    parts: Vec<Part>,
    /// The next frame of each part that has one: where it lies, and whose it is.
    order: BinaryHeap<Reverse<(Place, usize)>>,
    so_far: Digested,
}

/// A part of a lane that is being read.
struct Part {
    range: LaneRange,
    hasher: blake3::Hasher,
    digest: LaneDigest,
    /// Why it cannot be read now, whatever it is like.
    failed: Option<ReadError>,
    /// The next frame, and those after it that were looked up, the last one first.
    next: Option<Located>,
    rows: Vec<Located>,
    /// From where on nothing was looked up.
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

    /// Goes on to the next frame, looking up so many at once.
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
                // The first may begin before.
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
            // As readers get it, who hold this against what they have.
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
    /// A pass that reads all of these.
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

    /// Reads the next extent. False: there is none.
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

    /// How much was digested.
    pub fn so_far(&self) -> Digested {
        self.so_far
    }

    /// The digests, in the order in which they were asked for. An error: where the lane's frames lie cannot be read, or nothing can now.
    pub fn finish(self) -> Vec<Result<LaneDigest, ReadError>> {
        self.parts.into_iter().map(Part::finish).collect()
    }
}

/// Whether a frame is read along with those from `first` to `last`.
fn goes_on(first: Place, last: Place, next: Place) -> bool {
    let end = last.at + u64::from(last.len);
    next.file == first.file
        && (end..=end + GAP).contains(&next.at)
        && next.at + u64::from(next.len) <= first.at + STRETCH
}

impl Reader {
    /// The frame that was read at the place of an index row; or why it is not what the row says.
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
