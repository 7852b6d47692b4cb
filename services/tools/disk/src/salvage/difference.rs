//! Finds the frames of an old disk's log that the current log lacks, by comparing chain hashes.

use std::collections::BTreeMap;

use meridian_batch::{BatchView, TransactionMarker};
use meridian_storage::{ChainHash, Frame, FrameHeader, FrameKind, FrameLocation};
use meridian_types::home::ORDER_PARTITION;
use meridian_types::{Lane, ProducerId, Seq};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FrameContent {
    Events,
    /// Events of a transaction that is not known to be aborted.
    TransactionalEvents,
    CommitMarker,
    /// Nothing that a consumer would miss.
    Other,
}

#[derive(Clone, Copy, Debug)]
pub struct OldFrame {
    pub header: FrameHeader,
    pub location: FrameLocation,
    pub content: FrameContent,
}

#[derive(Debug, Default)]
pub struct LogDifference {
    /// The last seq at which the logs are known to be equal.
    pub common_seq: Seq,
    /// The first seq at which they are known to differ. Between the two, one of the logs has deleted its frames.
    pub diverged_seq: Option<Seq>,
    /// The old log's readable frames after `common_seq`.
    pub frames: Vec<OldFrame>,
}

impl LogDifference {
    pub fn new(
        old_frames_in_reverse: impl Iterator<Item = (FrameLocation, Frame)>,
        current_hash_at: impl Fn(Seq) -> Option<ChainHash>,
    ) -> Self {
        let mut difference = Self::default();
        let mut is_aborted: BTreeMap<(Lane, ProducerId), bool> = BTreeMap::new();
        for (location, Frame { header, payload }) in old_frames_in_reverse {
            match current_hash_at(header.last_seq()) {
                Some(hash) if hash == header.chain_hash => {
                    difference.common_seq = header.last_seq();
                    break;
                }
                Some(_) => difference.diverged_seq = Some(header.last_seq()),
                None => {}
            }
            // The marker of an earlier transaction may be among unreadable or deleted frames.
            if header.kind == FrameKind::Checkpoint
                || difference.frames.last().is_some_and(|next| next.header.seq != header.last_seq().next())
            {
                is_aborted.clear();
            }
            let content = if header.kind != FrameKind::Events
                || header.is_gap()
                || header.lane().partition == ORDER_PARTITION
            {
                FrameContent::Other
            } else if let Some(batch) = BatchView::new(&payload).ok().filter(BatchView::is_transactional) {
                let is_aborted = is_aborted.entry((header.stored_lane(), batch.producer_id())).or_default();
                let marker = TransactionMarker::from_batch(&batch);
                *is_aborted = marker.map_or(*is_aborted, |marker| !marker.is_committed);
                match (*is_aborted, marker) {
                    (true, _) => FrameContent::Other,
                    (false, Some(_)) => FrameContent::CommitMarker,
                    (false, None) => FrameContent::TransactionalEvents,
                }
            } else {
                FrameContent::Events
            };
            difference.frames.push(OldFrame { header, location, content });
        }
        difference.frames.reverse();
        difference
    }

    /// Whether `frames` covers every seq up to the old log's end.
    pub fn is_complete(&self, end_seq: Seq) -> bool {
        let last_seq = self.frames.iter().try_fold(self.common_seq, |seq, frame| {
            (frame.header.seq <= seq.next()).then_some(frame.header.last_seq())
        });
        last_seq >= Some(end_seq)
    }

    /// Whether `frames` can be appended to a log that ends with `hash`.
    pub fn continues(&self, hash: ChainHash) -> bool {
        let last_hash = self.frames.iter().try_fold(hash, |hash, OldFrame { header, .. }| {
            (header.kind != FrameKind::Checkpoint && header.follows_chain_hash(hash))
                .then_some(header.chain_hash)
        });
        last_hash.is_some()
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use meridian_batch::{
        BatchBuilder, Codec, Event, IdempotentProducer, ProducerSequence, set_transactional_flag,
    };
    use meridian_types::{
        Hlc, LogEpoch, Offset, Origin, Partition, ProducerEpoch, ShardNo, StreamId, TenantId, Timestamp,
    };

    use super::*;

    fn log(payloads: impl IntoIterator<Item = Bytes>) -> Vec<Frame> {
        let mut frames: Vec<Frame> = Vec::new();
        for (seq, payload) in (1..).zip(payloads) {
            let header = FrameHeader {
                kind: FrameKind::Events,
                origin: Origin::default(),
                shard: ShardNo(0),
                seq: Seq(seq),
                log_epoch: LogEpoch(1),
                hlc: Hlc(seq),
                tenant: TenantId(1),
                stream: StreamId(1),
                partition: Partition(0),
                base_offset: Offset(seq),
                event_count: 1,
                payload_len: 0,
                payload_crc: 0,
                extension: Default::default(),
                chain_hash: ChainHash::GENESIS,
            };
            let previous = frames.last().map_or(ChainHash::GENESIS, |frame| frame.header.chain_hash);
            frames.push(Frame::build(header, previous, payload));
        }
        frames
    }

    fn compare(old: &[Frame], current: &[Frame]) -> LogDifference {
        let location = FrameLocation { file_number: 0, byte_offset: 0, len: 0 };
        LogDifference::new(old.iter().rev().map(|frame| (location, frame.clone())), |seq| {
            current.iter().find(|frame| frame.header.seq == seq).map(|frame| frame.header.chain_hash)
        })
    }

    #[test]
    fn tells_a_tail_from_a_divergence_and_from_damage() {
        let (mut old, current) =
            (log(["a", "b", "c"].map(Bytes::from)), log(["a", "x", "y"].map(Bytes::from)));
        assert!(compare(&old, &old).frames.is_empty());
        let tail = compare(&old, &current[..1]);
        assert!(tail.continues(current[0].header.chain_hash) && tail.is_complete(Seq(3)));
        let diverged = compare(&old, &current);
        assert_eq!((diverged.common_seq, diverged.diverged_seq), (Seq(1), Some(Seq(2))));
        assert!(!diverged.continues(current[2].header.chain_hash));
        assert_eq!(compare(&old, &current[2..]).diverged_seq, Some(Seq(3)), "deleted frames prove nothing");
        old.remove(1);
        let damaged = compare(&old, &current[..1]);
        assert!(!damaged.continues(current[0].header.chain_hash) && !damaged.is_complete(Seq(3)));
    }

    #[test]
    fn leaves_out_only_aborted_transactions() {
        use FrameContent::{CommitMarker, Other, TransactionalEvents};
        let producer = ProducerId(7);
        let batch = || {
            let producer = IdempotentProducer {
                id: producer,
                epoch: ProducerEpoch(0),
                base_sequence: ProducerSequence::ZERO,
            };
            let mut builder = BatchBuilder::new(Codec::None).with_producer(producer);
            builder.push(&Event { timestamp: Timestamp(1), ..Event::default() }).unwrap();
            set_transactional_flag(builder.build().unwrap())
        };
        let marker = |is_committed: bool| {
            TransactionMarker { producer, is_committed, ..TransactionMarker::FILLER }
                .to_batch(Timestamp(1))
                .unwrap()
        };
        let difference = compare(&log([batch(), marker(true), batch(), marker(false), batch()]), &[]);
        let contents: Vec<FrameContent> = difference.frames.iter().map(|frame| frame.content).collect();
        assert_eq!(contents, [TransactionalEvents, CommitMarker, Other, Other, TransactionalEvents]);
    }
}
