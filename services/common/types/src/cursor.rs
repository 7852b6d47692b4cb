//! Cursors, which record the next offset to read in each lane of a stream.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

use crate::limits::CURSOR_LANES;
use crate::{Lane, Offset, Origin, Partition, StreamId};

/// A consumer's position in a stream: the next offset to read in each lane.
///
/// A cursor from one region is valid in every other region. A lane that is not in the cursor is read from offset 0.
///
/// # Encoding
///
/// Clients should treat the encoding as opaque. Version 1 is `1u8, stream u64 LE, count u32 LE, count × (origin u32 LE,
/// partition u32 LE, next offset u64 LE)`, sorted by origin and partition. An xxh64 checksum (u64 LE) follows, so that
/// a corrupt cursor is rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cursor {
    /// The stream that the cursor belongs to.
    pub stream: StreamId,
    next_offsets: BTreeMap<(Origin, Partition), Offset>,
}

/// An error decoding a cursor.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CursorError {
    /// The cursor was written by a newer version.
    #[error("cursor version {0} is newer than this release supports; upgrade the client or the node")]
    Version(u8),
    /// The data is truncated, corrupt or not a cursor.
    #[error(
        "invalid or corrupted cursor: copy the whole value exactly as `consume --print-cursor` printed it"
    )]
    Malformed,
    /// The cursor has more lanes than a stream can have.
    #[error("cursor has {0} lanes; the maximum is {CURSOR_LANES}")]
    TooManyLanes(usize),
}

const CURSOR_FORMAT_VERSION: u8 = 1;
const CURSOR_HEADER_BYTES: usize = 13;
const LANE_ENTRY_BYTES: usize = 16;
const CHECKSUM_BYTES: usize = 8;

impl Cursor {
    /// Returns a cursor at the start of a stream.
    pub fn start(stream: StreamId) -> Self {
        Self { stream, next_offsets: BTreeMap::new() }
    }

    /// Returns the next offset to read in a lane.
    pub fn next(&self, origin: Origin, partition: Partition) -> Offset {
        self.next_offsets.get(&(origin, partition)).copied().unwrap_or(Offset::ZERO)
    }

    /// Returns whether the cursor has a position for the lane.
    pub fn has(&self, origin: Origin, partition: Partition) -> bool {
        self.next_offsets.contains_key(&(origin, partition))
    }

    /// Sets the next offset of a lane.
    pub fn set(&mut self, origin: Origin, partition: Partition, next_offset: Offset) {
        self.next_offsets.insert((origin, partition), next_offset);
    }

    /// Sets the next offset of a lane, unless that would move it backwards.
    pub fn advance(&mut self, origin: Origin, partition: Partition, next_offset: Offset) {
        let current_offset = self.next_offsets.entry((origin, partition)).or_default();
        *current_offset = next_offset.max(*current_offset);
    }

    /// Returns the cursor's lanes and their next offsets, sorted by origin and partition.
    pub fn lanes(&self) -> impl Iterator<Item = (Lane, Offset)> + '_ {
        let stream = self.stream;
        self.next_offsets.iter().map(move |(&(origin, partition), &next_offset)| {
            (Lane { stream, partition, origin }, next_offset)
        })
    }

    /// Returns whether this cursor is at or past `other` in every lane.
    pub fn has_reached(&self, other: &Self) -> bool {
        let has_reached_offset =
            |(lane, next_offset): (Lane, Offset)| self.next(lane.origin, lane.partition) >= next_offset;
        self.stream == other.stream && other.lanes().all(has_reached_offset)
    }

    /// Encodes the cursor as opaque bytes.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(
            CURSOR_HEADER_BYTES + LANE_ENTRY_BYTES * self.next_offsets.len() + CHECKSUM_BYTES,
        );
        bytes.push(CURSOR_FORMAT_VERSION);
        bytes.extend_from_slice(&self.stream.0.to_le_bytes());
        bytes.extend_from_slice(&(self.next_offsets.len() as u32).to_le_bytes());
        for (&(origin, partition), next_offset) in &self.next_offsets {
            bytes.extend_from_slice(&origin.to_u32().to_le_bytes());
            bytes.extend_from_slice(&partition.0.to_le_bytes());
            bytes.extend_from_slice(&next_offset.0.to_le_bytes());
        }
        let checksum = xxhash_rust::xxh64::xxh64(&bytes, 0);
        bytes.extend_from_slice(&checksum.to_le_bytes());
        bytes
    }

    /// Decodes a cursor.
    ///
    /// # Errors
    /// [`CursorError`] if the bytes were not produced by [`Cursor::to_bytes`].
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, CursorError> {
        match bytes.first() {
            Some(&CURSOR_FORMAT_VERSION) => {}
            Some(&version) if version > CURSOR_FORMAT_VERSION && bytes.len() >= CURSOR_HEADER_BYTES => {
                return Err(CursorError::Version(version));
            }
            _ => return Err(CursorError::Malformed),
        }
        if bytes.len() < CURSOR_HEADER_BYTES + CHECKSUM_BYTES {
            return Err(CursorError::Malformed);
        }
        let (body, checksum) = bytes.split_at(bytes.len() - CHECKSUM_BYTES);
        if xxhash_rust::xxh64::xxh64(body, 0).to_le_bytes() != checksum {
            return Err(CursorError::Malformed);
        }
        let lane_count = u32_at(body, 9) as usize;
        if lane_count > CURSOR_LANES {
            return Err(CursorError::TooManyLanes(lane_count));
        }
        if body.len() != CURSOR_HEADER_BYTES + lane_count * LANE_ENTRY_BYTES {
            return Err(CursorError::Malformed);
        }
        let (entries, _) = body[CURSOR_HEADER_BYTES..].as_chunks::<LANE_ENTRY_BYTES>();
        let next_offsets: BTreeMap<_, _> = entries
            .iter()
            .map(|e| ((Origin::from_u32(u32_at(e, 0)), Partition(u32_at(e, 4))), Offset(u64_at(e, 8))))
            .collect();
        if next_offsets.len() != lane_count {
            return Err(CursorError::Malformed);
        }
        Ok(Self { stream: StreamId(u64_at(body, 1)), next_offsets })
    }
}

fn u32_at(bytes: &[u8], byte_offset: usize) -> u32 {
    u32::from_le_bytes([
        bytes[byte_offset],
        bytes[byte_offset + 1],
        bytes[byte_offset + 2],
        bytes[byte_offset + 3],
    ])
}

fn u64_at(bytes: &[u8], byte_offset: usize) -> u64 {
    u64::from(u32_at(bytes, byte_offset)) | u64::from(u32_at(bytes, byte_offset + 4)) << 32
}

impl fmt::Display for Cursor {
    /// Formats the cursor as unpadded URL-safe base64, for use on command lines.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&URL_SAFE_NO_PAD.encode(self.to_bytes()))
    }
}

impl FromStr for Cursor {
    type Err = CursorError;

    fn from_str(text: &str) -> Result<Self, CursorError> {
        let bytes = URL_SAFE_NO_PAD.decode(text.trim()).map_err(|_| CursorError::Malformed)?;
        Self::from_bytes(&bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::RegionId;

    fn sample_cursor() -> Cursor {
        let mut cursor = Cursor::start(StreamId(7));
        cursor.set(Origin::first(RegionId(1)), Partition(0), Offset(42));
        cursor.set(Origin::first(RegionId(2)), Partition(3), Offset(u64::MAX >> 1));
        cursor
    }

    #[test]
    fn encoding_round_trips() {
        let cursor = sample_cursor();
        assert_eq!(Cursor::from_bytes(&cursor.to_bytes()), Ok(cursor.clone()));
        assert_eq!(cursor.to_string().parse(), Ok(cursor));
    }

    #[test]
    fn has_reached_requires_every_lane() {
        let (target, mut cursor) = (sample_cursor(), Cursor::start(StreamId(7)));
        assert!(!cursor.has_reached(&target));
        cursor.set(Origin::first(RegionId(1)), Partition(0), Offset(43));
        cursor.set(Origin::first(RegionId(1)), Partition(9), Offset(1));
        assert!(!cursor.has_reached(&target), "one lane of two");
        cursor.set(Origin::first(RegionId(2)), Partition(3), Offset(u64::MAX >> 1));
        assert!(cursor.has_reached(&target));
        assert!(!target.has_reached(&cursor), "it is further");
        assert!(!Cursor::start(StreamId(8)).has_reached(&Cursor::start(StreamId(7))), "another stream");
        assert!(Cursor::start(StreamId(7)).has_reached(&Cursor::start(StreamId(7))));
    }

    #[test]
    fn rejects_truncation_and_bit_flips() {
        let bytes = sample_cursor().to_bytes();
        for len in 0..bytes.len() {
            assert!(Cursor::from_bytes(&bytes[..len]).is_err());
        }
        for i in 0..bytes.len() {
            for bit in 0..8 {
                let mut corrupt_bytes = bytes.clone();
                corrupt_bytes[i] ^= 1 << bit;
                assert!(Cursor::from_bytes(&corrupt_bytes).is_err(), "byte {i} bit {bit}");
            }
        }
    }

    #[test]
    fn rejects_cursor_with_newer_format_version() {
        let mut bytes = sample_cursor().to_bytes();
        bytes[0] = 2;
        assert_eq!(Cursor::from_bytes(&bytes), Err(CursorError::Version(2)));
    }
}
