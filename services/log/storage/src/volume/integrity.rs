//! Classifies the damage in a write round that fails its CRC check: either only frame payloads are damaged, or any
//! entry may be.
//!
//! Each frame header holds its payload's CRC, so the round's CRC can be recomputed without the payloads. This also
//! detects stale entries: after a dropped write, a recycled file may show older entries that look intact.

use crc32c::crc32c_append;
use meridian_types::checksum::crc32c_combine;

use crate::frame::{FRAME_HEADER_BYTES, FrameHeader};
use crate::record::{MIN_RECORD_KIND_BYTE, VOLUME_RECORD_BYTES};
use crate::round::{CrcSeed, RoundHeader};

/// The extent to which a round's entries are intact.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RoundIntegrity {
    /// The round's CRC matches.
    Intact,
    /// Only payloads are damaged; their own CRCs show which.
    PayloadsDamaged,
    /// The extent of the damage is unknown: any entry of the round may be damaged or stale.
    Unknown,
}

impl RoundIntegrity {
    /// Classifies a round whose CRC does not match.
    pub fn classify_damaged(header: &RoundHeader, seed: CrcSeed, body: &[u8]) -> Self {
        if body_crc_from_frame_headers(seed, body) == Some(header.body_crc) {
            Self::PayloadsDamaged
        } else {
            Self::Unknown
        }
    }
}

/// Computes the CRC of the entries in `body`, using the payload CRC in each frame header instead of reading the
/// payload. Returns `None` if a header is invalid or an entry is truncated.
fn body_crc_from_frame_headers(seed: CrcSeed, body: &[u8]) -> Option<u32> {
    let (mut crc, mut byte_offset) = (seed.crc(&[]), 0);
    while let Some(kind) = body.get(byte_offset) {
        let remaining_bytes = &body[byte_offset..];
        if *kind >= MIN_RECORD_KIND_BYTE {
            crc = append_entry_crc(crc, remaining_bytes.get(..VOLUME_RECORD_BYTES)?, None);
            byte_offset += VOLUME_RECORD_BYTES;
            continue;
        }
        let frame = FrameHeader::decode(remaining_bytes)
            .ok()
            .filter(|frame| frame.frame_len() <= remaining_bytes.len())?;
        crc = append_entry_crc(crc, remaining_bytes, Some(&frame));
        byte_offset += frame.frame_len();
    }
    Some(crc)
}

/// Extends a round's CRC by the record or `frame` at the start of `bytes`, which need not include a payload.
pub(super) fn append_entry_crc(crc: u32, bytes: &[u8], frame: Option<&FrameHeader>) -> u32 {
    let Some(frame) = frame else { return crc32c_append(crc, &bytes[..VOLUME_RECORD_BYTES]) };
    let crc = crc32c_append(crc, &bytes[..FRAME_HEADER_BYTES]);
    crc32c_combine(crc, frame.payload_crc, frame.frame_len() - FRAME_HEADER_BYTES)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use meridian_types::{
        Boot, Hlc, LeaderEpoch, LogEpoch, Offset, Origin, Partition, RegionId, Seq, ShardId, ShardNo,
        StreamId, TenantId,
    };

    use super::*;
    use crate::identity::VolumeCrcSecret;
    use crate::record::{EpochPromise, VolumeEntry};
    use crate::round::{ROUND_HEADER_BYTES, RoundBuilder};
    use crate::{ChainHash, Frame, FrameKind};

    #[test]
    fn distinguishes_payload_damage_from_other_damage() {
        let shard = ShardId { origin: Origin::first(RegionId(1)), no: ShardNo(0) };
        let header_fields = FrameHeader {
            kind: FrameKind::Events,
            origin: shard.origin,
            shard: shard.no,
            seq: Seq(1),
            log_epoch: LogEpoch(1),
            hlc: Hlc(1),
            tenant: TenantId::DEFAULT,
            stream: StreamId(1),
            partition: Partition(0),
            base_offset: Offset(0),
            event_count: 1,
            payload_len: 0,
            payload_crc: 0,
            extension: Default::default(),
            chain_hash: ChainHash::GENESIS,
        };
        let frame = |payload| {
            VolumeEntry::Frame(Frame::build(header_fields, ChainHash::GENESIS, Bytes::from_static(payload)))
        };
        let secret = VolumeCrcSecret([7; 16]);
        let mut round = RoundBuilder::new(4096);
        round.push(&frame(b"one payload"));
        round.push(&VolumeEntry::EpochPromise(EpochPromise {
            shard,
            epoch: LeaderEpoch(2),
            boot_count: Boot(3),
        }));
        round.push(&frame(b"another"));
        round.push(&frame(b""));
        let round_bytes = round.finalise(&secret, 5, 6, 4096).to_vec();
        let header = RoundHeader::decode(&round_bytes, &secret, 5, 4096).unwrap();
        let body_end = ROUND_HEADER_BYTES + header.body_len as usize;
        let seed = CrcSeed::new(&secret, 5);
        let payload_ranges = [88..99, 99 + 32 + 88..99 + 32 + 88 + 7];
        for byte_offset in 0..header.body_len as usize {
            let mut body = round_bytes[ROUND_HEADER_BYTES..body_end].to_vec();
            body[byte_offset] ^= 1 << (byte_offset % 8);
            let is_payload = payload_ranges.iter().any(|payload| payload.contains(&byte_offset));
            let expected_integrity =
                if is_payload { RoundIntegrity::PayloadsDamaged } else { RoundIntegrity::Unknown };
            assert_eq!(
                RoundIntegrity::classify_damaged(&header, seed, &body),
                expected_integrity,
                "byte {byte_offset}"
            );
        }
    }
}
