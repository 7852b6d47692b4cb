//! Generates frames, and derives the state that a log of them must produce.

use std::collections::BTreeMap;

use bytes::Bytes;
use meridian_storage::index::{
    BatchProducerInfo, FrameIndexUpdate, MAX_RECENT_BATCHES, ProducerState, RecentProducerBatch,
};
use meridian_storage::{ChainHash, Frame, FrameHeader, FrameKind, FrameLocation, StateRow};
use meridian_types::{
    Hlc, LogEpoch, Offset, Partition, ProducerEpoch, ProducerId, Seq, ShardId, StreamId, TenantId, Timestamp,
};
use rand::RngExt;
use rand::rngs::StdRng;

use super::{RETAINED_STREAM, TRIMMED_STREAM};

/// Computes the key-value state that a shard's log should produce: the last value of each key, unless it was purged.
pub(super) fn expected_state_rows(log: &[Frame]) -> Vec<StateRow> {
    let mut latest_rows: BTreeMap<Bytes, (Seq, Bytes)> = BTreeMap::new();
    for frame in log.iter().filter(|frame| frame.header.kind == FrameKind::CursorCommit) {
        for row in StateRow::decode_all(&frame.payload).expect("rows") {
            if let Some(through) = row.purge_through_seq() {
                latest_rows.retain(|_, (seq, _)| *seq > through);
            }
            latest_rows.insert(row.key, (frame.header.seq, row.value));
        }
    }
    latest_rows.into_iter().map(|(key, (_, value))| StateRow { key, value }).collect()
}

/// Builds a cursor commit frame with random keys and values.
fn cursor_commit_frame(header_fields: FrameHeader, chain_hash: ChainHash, rng: &mut StdRng) -> Frame {
    let header_fields = FrameHeader {
        kind: FrameKind::CursorCommit,
        stream: StreamId(0),
        partition: Partition(0),
        base_offset: Offset::ZERO,
        event_count: 0,
        ..header_fields
    };
    let mut rows: Vec<StateRow> = (0..rng.random_range(0..4))
        .map(|_| StateRow {
            key: vec![rng.random_range(0..9)].into(),
            value: vec![rng.random(); rng.random_range(0..3) * 40].into(),
        })
        .collect();
    if rows.len() == 3 {
        rows.push(StateRow::purge_marker(Seq(header_fields.seq.0 / 2)));
    }
    Frame::build(header_fields, chain_hash, StateRow::encode_all(&rows))
}

/// Builds a random next frame for `log`. About one in ten belongs to the stream that is never trimmed.
pub(super) fn next_frame(shard: ShardId, log: &[Frame], rng: &mut StdRng) -> Frame {
    let last_header = log.last().map(|last_header| last_header.header);
    let stream = if rng.random_bool(0.1) { RETAINED_STREAM } else { TRIMMED_STREAM };
    let last_in_lane = log.iter().rev().find(|frame| frame.header.stream == stream);
    let header_fields = FrameHeader {
        kind: FrameKind::Events,
        origin: shard.origin,
        shard: shard.no,
        seq: last_header.map_or(Seq(1), |last_header| last_header.seq.next()),
        log_epoch: LogEpoch(1),
        hlc: last_header.map_or(Hlc(1), |last_header| Hlc(last_header.hlc.0 + rng.random_range(1..9))),
        tenant: TenantId::DEFAULT,
        stream,
        partition: Partition(u32::from(shard.no.0)),
        base_offset: last_in_lane.map_or(Offset::ZERO, |frame| frame.header.next_offset()),
        event_count: rng.random_range(1..9),
        payload_len: 0,
        payload_crc: 0,
        extension: Default::default(),
        chain_hash: ChainHash::GENESIS,
    };
    let chain_hash = last_header.map_or(ChainHash::GENESIS, |last_header| last_header.chain_hash);
    if rng.random_bool(0.1) {
        return cursor_commit_frame(header_fields, chain_hash, rng);
    }
    let payload = vec![rng.random(); rng.random_range(0..3_000)];
    Frame::build(header_fields, chain_hash, Bytes::from(payload))
}

pub(super) fn frame_effects(frame: &Frame, location: FrameLocation) -> FrameIndexUpdate {
    let header = frame.header;
    let state_rows = (header.kind == FrameKind::CursorCommit).then(|| frame.payload.clone());
    let producer = Some(producer_of(&header));
    FrameIndexUpdate {
        transaction: None,
        header,
        location,
        producer,
        max_timestamp: Timestamp(header.seq.0),
        state_rows,
    }
}

/// Derives a frame's producer from its seq. Producer 0 writes every third frame and occasionally starts a new epoch.
/// The other producers each write a short run of frames.
fn producer_of(header: &FrameHeader) -> BatchProducerInfo {
    let seq = header.seq.0;
    let (id, epoch) = if seq.is_multiple_of(3) { (0, seq / 50) } else { (1 + seq / 40, 0) };
    let sequence = seq as i32;
    BatchProducerInfo {
        id: ProducerId(id as i64),
        epoch: ProducerEpoch(epoch as i16),
        first_sequence: sequence,
        last_sequence: sequence,
    }
}

/// Computes the producer state that results from every frame written to a lane.
pub(super) fn expected_producers(written_frames: &[&Frame]) -> Vec<(ProducerId, ProducerState)> {
    let mut producers: BTreeMap<ProducerId, ProducerState> = BTreeMap::new();
    for Frame { header, .. } in written_frames {
        let BatchProducerInfo { id, epoch, first_sequence, last_sequence } = producer_of(header);
        let producer_state = producers.entry(id).or_insert(ProducerState { epoch, batches: Vec::new() });
        if epoch > producer_state.epoch {
            *producer_state = ProducerState { epoch, batches: Vec::new() };
        }
        let FrameHeader { base_offset, seq, hlc, .. } = *header;
        producer_state.batches.push(RecentProducerBatch {
            first_sequence,
            last_sequence,
            base_offset,
            seq,
            hlc,
        });
        let excess_batches = producer_state.batches.len().saturating_sub(MAX_RECENT_BATCHES);
        producer_state.batches.drain(..excess_batches);
    }
    producers.into_iter().collect()
}
