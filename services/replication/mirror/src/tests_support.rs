//! Builds shard logs and `SourcePosition` values for this crate's tests.

use bytes::Bytes;
use meridian_shard::ShardTotals;
use meridian_storage::{ChainHash, Frame, FrameHeader, FrameKind};
use meridian_types::{
    Hlc, LogEpoch, Offset, Origin, Partition, RegionId, Seq, ShardId, ShardNo, StreamId, TenantId,
};

use crate::SourcePosition;

pub fn test_shard_id(shard_no: u16) -> ShardId {
    ShardId { origin: Origin::first(RegionId(1)), no: ShardNo(shard_no) }
}

/// Builds the first `count` frames of a shard's log. A different `history_id` gives a diverged log.
pub fn build_log(shard: ShardId, history_id: u32, count: u64, payload_bytes: usize) -> Vec<Frame> {
    let mut frames: Vec<Frame> = Vec::new();
    for seq in 1..=count {
        let header = FrameHeader {
            kind: FrameKind::Tick,
            origin: shard.origin,
            shard: shard.no,
            seq: Seq(seq),
            log_epoch: LogEpoch(history_id),
            hlc: Hlc(seq << 16),
            tenant: TenantId(0),
            stream: StreamId(0),
            partition: Partition(0),
            base_offset: Offset::ZERO,
            event_count: 0,
            payload_len: 0,
            payload_crc: 0,
            extension: Default::default(),
            chain_hash: ChainHash::GENESIS,
        };
        let previous_chain_hash = frames.last().map_or(ChainHash::GENESIS, |frame| frame.header.chain_hash);
        frames.push(Frame::build(
            header,
            previous_chain_hash,
            Bytes::from(vec![history_id as u8; payload_bytes]),
        ));
    }
    frames
}

/// Returns the chain hash at frame `seq` of a log.
pub fn chain_hash_at(log: &[Frame], seq: u64) -> ChainHash {
    seq.checked_sub(1).map_or(ChainHash::GENESIS, |index| log[index as usize].header.chain_hash)
}

/// Builds the position of a source that has frames up to `seq`, with ten events per frame.
pub fn source_position(seq: u64) -> SourcePosition {
    SourcePosition {
        last_readable_seq: Seq(seq),
        totals: ShardTotals { event_count: seq * 10, payload_bytes: seq * 100 },
        last_frame_hlc: Hlc(seq << 16),
        is_origin_leader: false,
        is_up_to_date: true,
    }
}
