//! Determines whether the damage in a round is limited to frame payloads.
//!
//! Each frame header holds its payload's CRC, so the round's CRC can be recomputed without the payloads. This also
//! detects stale entries: after a dropped write, a recycled file may show older entries that look intact.

use crc32c::{crc32c_append, crc32c_combine};

use crate::frame::{FRAME_HEADER_BYTES, FrameHeader};
use crate::record::{RECORD_BYTES, RECORD_KIND_MIN};
use crate::round::{RoundHeader, Seed};

/// The extent to which a round's entries are intact.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Told {
    /// The round's CRC matches.
    All,
    /// Only payloads are damaged; their own CRCs show which.
    ButPayloads,
    /// Any entry may be damaged or stale.
    Some,
}

impl Told {
    /// Classifies a round whose CRC does not match.
    pub fn by_damaged(header: &RoundHeader, seed: Seed, body: &[u8]) -> Self {
        if crc_by_headers(seed, body) == Some(header.body_crc) { Self::ButPayloads } else { Self::Some }
    }
}

/// Computes the entries' CRC from the payload CRCs in their headers. `None` if the headers cannot be followed to the
/// end.
fn crc_by_headers(seed: Seed, body: &[u8]) -> Option<u32> {
    let (mut crc, mut at) = (seed.crc(&[]), 0);
    while let Some(kind) = body.get(at) {
        let rest = &body[at..];
        if *kind >= RECORD_KIND_MIN {
            crc = crc32c_append(crc, rest.get(..RECORD_BYTES)?);
            at += RECORD_BYTES;
            continue;
        }
        let frame = FrameHeader::decode(rest).ok().filter(|frame| frame.frame_len() <= rest.len())?;
        crc = crc32c_append(crc, &rest[..FRAME_HEADER_BYTES]);
        crc = crc32c_combine(crc, frame.payload_crc, frame.frame_len() - FRAME_HEADER_BYTES);
        at += frame.frame_len();
    }
    Some(crc)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use meridian_types::{
        Boot, Hlc, LeaderEpoch, LogEpoch, Offset, Origin, Partition, RegionId, Seq, ShardId, ShardNo,
        StreamId, TenantId,
    };

    use super::*;
    use crate::identity::Secret;
    use crate::record::{Entry, Promise};
    use crate::round::{ROUND_HEADER_BYTES, RoundBuilder};
    use crate::{Chain, Frame, FrameKind};

    #[test]
    fn damage_to_payloads_alone_is_told_from_any_other() {
        let shard = ShardId { origin: Origin::first(RegionId(1)), no: ShardNo(0) };
        let fields = FrameHeader {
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
            events: 1,
            payload_len: 0,
            payload_crc: 0,
            chain: Chain::GENESIS,
        };
        let frame = |payload| Entry::Frame(Frame::build(fields, Chain::GENESIS, Bytes::from_static(payload)));
        let secret = Secret([7; 16]);
        let mut round = RoundBuilder::new(4096);
        round.push(&frame(b"one payload"));
        round.push(&Entry::Promise(Promise { shard, epoch: LeaderEpoch(2), boot: Boot(3) }));
        round.push(&frame(b"another"));
        round.push(&frame(b""));
        let sealed = round.seal(&secret, 5, 6, 4096).to_vec();
        let header = RoundHeader::decode(&sealed, &secret, 5, 4096).unwrap();
        let end = ROUND_HEADER_BYTES + header.body_len as usize;
        let seed = Seed::new(&secret, 5);
        let payloads = [88..99, 99 + 32 + 88..99 + 32 + 88 + 7];
        for at in 0..header.body_len as usize {
            let mut body = sealed[ROUND_HEADER_BYTES..end].to_vec();
            body[at] ^= 1 << (at % 8);
            let is_payload = payloads.iter().any(|payload| payload.contains(&at));
            let told = if is_payload { Told::ButPayloads } else { Told::Some };
            assert_eq!(Told::by_damaged(&header, seed, &body), told, "byte {at}");
        }
    }
}
