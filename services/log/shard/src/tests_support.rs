//! Frames and batches for the tests of this crate.

use bytes::Bytes;
use meridian_batch::{BatchBuilder, Codec, Event, IdempotentProducer, ProducerSequence};
use meridian_storage::{ChainHash, Frame, FrameHeader, FrameKind};
use meridian_types::{
    Hlc, LogEpoch, Offset, Origin, Partition, ProducerEpoch, ProducerId, RegionId, Seq, ShardId, ShardNo,
    StreamId, TenantId,
};

use crate::{RequestId, ShardPublishRequest};

pub const TEST_SHARD: ShardId = ShardId { origin: Origin::first(RegionId(1)), no: ShardNo(3) };

/// Returns a Tick frame with the given seq that is not chained to any log.
pub fn tick_frame(seq: u64) -> Frame {
    Frame::build(
        FrameHeader {
            kind: FrameKind::Tick,
            origin: TEST_SHARD.origin,
            shard: TEST_SHARD.no,
            seq: Seq(seq),
            log_epoch: LogEpoch(1),
            hlc: Hlc(seq),
            tenant: TenantId(0),
            stream: StreamId(0),
            partition: Partition(0),
            base_offset: Offset(0),
            event_count: 0,
            payload_len: 0,
            payload_crc: 0,
            extension: Default::default(),
            chain_hash: ChainHash::GENESIS,
        },
        ChainHash::GENESIS,
        Bytes::from_static(b"0123456789"),
    )
}

/// Builds a publish of `event_count` events to partition 0 of stream 1.
pub fn build_publish(request: u64, event_count: u32, producer: Option<(i64, i32)>) -> ShardPublishRequest {
    let producer = producer.map(|(id, sequence)| IdempotentProducer {
        id: ProducerId(id),
        epoch: ProducerEpoch(0),
        base_sequence: ProducerSequence::new(sequence).unwrap(),
    });
    let mut builder = BatchBuilder::new(Codec::None);
    if let Some(producer) = producer {
        builder = builder.with_producer(producer);
    }
    for i in 0..event_count {
        let event_value = Some(Bytes::from(format!("event {i} of {request}")));
        builder.push(&Event { value: event_value, ..Event::default() }).unwrap();
    }
    ShardPublishRequest {
        request_id: RequestId(request),
        tenant: TenantId(1),
        stream: StreamId(1),
        partition: Partition(0),
        batch: builder.build().unwrap(),
        event_count,
        producer,
        partitioning: None,
        position: None,
        keys: None,
    }
}

/// Builds a log with one frame in each of `epochs`.
pub(crate) fn log_with_epochs(epochs: &[u32]) -> Vec<Frame> {
    let mut frames: Vec<Frame> = Vec::new();
    for (seq, epoch) in (1..).zip(epochs) {
        let tick = tick_frame(seq);
        let previous = frames.last().map_or(ChainHash::GENESIS, |frame| frame.header.chain_hash);
        let header = FrameHeader { log_epoch: LogEpoch(*epoch), ..tick.header };
        frames.push(Frame::build(header, previous, tick.payload));
    }
    frames
}
