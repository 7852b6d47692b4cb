//! Speeds up startup by caching the start (prefix) of each unapplied frame that recovery has verified. The frames can
//! then be applied to the index without a second disk read.
//!
//! The *prefix* of an `Events` frame is its header and the start of its payload, which is all that the index needs. The
//! prefix of any other frame is the whole frame.

use std::collections::BTreeSet;
use std::fmt;

use bytes::Bytes;
use meridian_types::checksum::crc32c;
use meridian_types::{Seq, ShardId};

use super::error::ReadError;
use super::reader::VolumeReader;
use crate::frame::{FRAME_HEADER_BYTES, Frame, FrameHeader, FrameKind, MAX_FRAME_HEADER_BYTES};
use crate::location::FrameLocation;

/// Prefix length of a batch. It covers the batch header and, in a control batch, the transaction marker.
const BATCH_PREFIX_BYTES: usize = 80;
const MAX_EVENTS_PREFIX_BYTES: usize = MAX_FRAME_HEADER_BYTES + BATCH_PREFIX_BYTES;
/// Memory limit, enough for over a million `Events` frames. Prefixes beyond the limit are read from the disk again.
const MAX_TOTAL_PREFIX_BYTES: usize = 256 * 1024 * 1024;

/// The prefixes of the unapplied frames that recovery has read.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct FramePrefixes {
    /// Each prefix's frame location and start in `bytes`, in the order of the volume.
    prefix_start_positions: Vec<(FrameLocation, usize)>,
    bytes: Vec<u8>,
    /// The first frame that exceeded the memory limit. No later prefix is kept.
    first_omitted_frame: Option<FrameLocation>,
    corrupt_frames: BTreeSet<FrameLocation>,
}

impl fmt::Debug for FramePrefixes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FramePrefixes")
            .field("count", &self.prefix_start_positions.len())
            .finish_non_exhaustive()
    }
}

impl FramePrefixes {
    /// Verifies and adds the next frame of the volume. `frame_bytes` is the whole encoded frame.
    pub(super) fn add(&mut self, header: &FrameHeader, location: FrameLocation, frame_bytes: &[u8]) {
        self.add_within_limit(MAX_TOTAL_PREFIX_BYTES, header, location, frame_bytes);
    }

    fn add_within_limit(
        &mut self,
        max_bytes: usize,
        header: &FrameHeader,
        location: FrameLocation,
        frame_bytes: &[u8],
    ) {
        // The round's CRC does not reveal a payload that was corrupted in memory before it was written.
        if crc32c(&frame_bytes[FRAME_HEADER_BYTES..]) != header.payload_crc {
            self.corrupt_frames.insert(location);
            return;
        }
        let prefix = &frame_bytes[..frame_prefix_len(header)];
        let used_bytes = size_of_val(self.prefix_start_positions.as_slice()) + self.bytes.len();
        if self.first_omitted_frame.is_some() || used_bytes + prefix.len() > max_bytes {
            self.first_omitted_frame.get_or_insert(location);
            return;
        }
        self.prefix_start_positions.push((location, self.bytes.len()));
        self.bytes.extend_from_slice(prefix);
    }

    /// Returns a frame that recovery found, for replay into the index. **The payload of an `Events` frame may be
    /// incomplete**, so the frame must not be stored or served.
    ///
    /// # Errors
    /// Same as [`VolumeReader::read_expected_frame`].
    pub fn read(
        &self,
        volume: &VolumeReader,
        location: FrameLocation,
        shard: ShardId,
        seq: Seq,
    ) -> Result<Frame, ReadError> {
        self.find(volume, location)
            .filter(|frame| (frame.header.shard_id(), frame.header.seq) == (shard, seq))
            .map_or_else(|| volume.read_expected_frame(location, shard, seq), Ok)
    }

    /// Returns the prefix of a verified frame, or `None` if the whole frame must be read.
    fn find(&self, volume: &VolumeReader, location: FrameLocation) -> Option<Frame> {
        if let Ok(index) =
            self.prefix_start_positions.binary_search_by_key(&location, |(location, _)| *location)
        {
            return decode_frame_prefix(&self.bytes[self.prefix_start_positions[index].1..]);
        }
        let len = location.len as usize;
        if location < self.first_omitted_frame? || self.corrupt_frames.contains(&location) {
            return None;
        }
        let mut buf = [0; MAX_EVENTS_PREFIX_BYTES];
        let buf = &mut buf[..len.min(MAX_EVENTS_PREFIX_BYTES)];
        volume.file(location.file_number)?.read_at(buf, location.byte_offset).ok()?;
        decode_frame_prefix(buf)
    }
}

fn frame_prefix_len(header: &FrameHeader) -> usize {
    match header.kind {
        FrameKind::Events => header.frame_len().min(header.encoded_len() + BATCH_PREFIX_BYTES),
        _ => header.frame_len(),
    }
}

/// Decodes the prefix at the start of `bytes`. Returns `None` if it is incomplete.
fn decode_frame_prefix(bytes: &[u8]) -> Option<Frame> {
    let header = FrameHeader::decode(bytes).ok()?;
    let payload = Bytes::copy_from_slice(bytes.get(header.encoded_len()..frame_prefix_len(&header))?);
    Some(Frame { header, payload })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use meridian_types::{
        ClusterUuid, DiskUuid, Hlc, LogEpoch, NodeId, Offset, Partition, StreamId, TenantId,
    };

    use super::*;
    use crate::{ChainHash, DiskIdentity, SimDisk, Volume, VolumeConfig, VolumeEntry};

    fn frame(seq: u64, kind: FrameKind, payload_len: usize) -> Frame {
        let shard = ShardId::default();
        let header = FrameHeader {
            kind,
            origin: shard.origin,
            shard: shard.no,
            seq: Seq(seq),
            log_epoch: LogEpoch(1),
            hlc: Hlc(seq),
            tenant: TenantId::DEFAULT,
            stream: StreamId(1),
            partition: Partition(0),
            base_offset: Offset(seq),
            event_count: 1,
            payload_len: 0,
            payload_crc: 0,
            extension: Default::default(),
            chain_hash: ChainHash::GENESIS,
        };
        Frame::build(header, ChainHash::GENESIS, (0..payload_len).map(|i| i as u8 ^ seq as u8).collect())
    }

    #[test]
    fn returns_the_same_prefixes_under_any_memory_limit() {
        let disk = SimDisk::new(1);
        DiskIdentity::format_disk_with_secret(
            &disk,
            ClusterUuid::default(),
            NodeId(1),
            DiskUuid::default(),
            [7; 16],
        )
        .unwrap();
        let config = VolumeConfig {
            file_bytes: 64 << 10,
            max_round_bytes: 16 << 10,
            spare_file_count: 1,
            disk_reserve_bytes: 0,
        };
        let (mut volume, _) = Volume::open(Arc::new(disk), config, &|_| Seq::ZERO).unwrap();
        let frames = [
            frame(1, FrameKind::Events, 500),
            frame(2, FrameKind::CursorCommit, 500),
            frame(3, FrameKind::Events, 10),
            frame(4, FrameKind::EpochStart, 0),
            frame(5, FrameKind::Events, 500),
            Frame { payload: vec![0; 500].into(), ..frame(6, FrameKind::Events, 500) },
        ];
        let locations = volume.write_round(&frames.clone().map(VolumeEntry::Frame)).unwrap();
        let stored = || frames.iter().zip(locations.iter().copied().flatten());
        let reader = volume.reader();
        for max_bytes in [0, 400, MAX_TOTAL_PREFIX_BYTES] {
            let mut prefixes = FramePrefixes::default();
            for (frame, location) in stored() {
                prefixes.add_within_limit(max_bytes, &frame.header, location, &frame.to_bytes());
            }
            assert!(prefixes.bytes.len() <= max_bytes);
            for ((frame, location), len) in
                stored().zip([Some(80), Some(500), Some(10), Some(0), Some(80), None])
            {
                let read = |seq| prefixes.read(&reader, location, ShardId::default(), seq).ok();
                let expected = len.map(|len| Frame { payload: frame.payload.slice(..len), ..*frame });
                assert_eq!(read(frame.header.seq), expected, "limit {max_bytes}");
                assert_eq!(read(Seq(9)), None);
            }
        }
    }
}
