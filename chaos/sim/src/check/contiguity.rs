//! Checks invariant 5: each committed frame follows the previous one, each lane's offsets are contiguous, and each
//! batch of an idempotent producer appears once and in order.

use std::collections::BTreeMap;

use meridian_batch::BatchView;
use meridian_storage::{ChainHash, Frame, FrameKind};
use meridian_types::{Lane, NodeId, Offset, ProducerEpoch, ProducerId, Seq, ShardId};

/// Tracks the end of each log and lane, and each producer's next sequence.
#[derive(Debug, Default)]
pub struct ContiguityChecker {
    log_ends: BTreeMap<ShardId, (Seq, ChainHash)>,
    next_offsets: BTreeMap<Lane, Offset>,
    next_sequences: BTreeMap<(Lane, ProducerId), (ProducerEpoch, i32)>,
}

impl ContiguityChecker {
    /// Checks that an appended frame follows `previous` in both seq and chain hash.
    pub fn check_append(node: NodeId, previous: Option<&Frame>, frame: &Frame) -> Result<(), String> {
        let (last_seq, chain_hash) = previous
            .map_or((Seq::ZERO, ChainHash::GENESIS), |frame| (frame.header.seq, frame.header.chain_hash));
        if frame.header.seq == last_seq.next() && frame.directly_follows(chain_hash) {
            return Ok(());
        }
        let (seq, shard) = (frame.header.seq, frame.header.shard_id());
        Err(format!(
            "node {node} appends frame {seq} of shard {shard} after frame {last_seq}, which it does not follow"
        ))
    }

    /// Checks and records the next committed frame.
    pub fn check_commit(&mut self, frame: &Frame) -> Result<(), String> {
        let header = &frame.header;
        let shard = header.shard_id();
        let (last_seq, chain_hash) = self.log_ends.entry(shard).or_insert((Seq::ZERO, ChainHash::GENESIS));
        if header.seq != last_seq.next() || !frame.directly_follows(*chain_hash) {
            return Err(format!("frame {} of shard {shard} does not follow frame {last_seq}", header.seq));
        }
        (*last_seq, *chain_hash) = (header.seq, header.chain_hash);
        if header.kind != FrameKind::Events {
            return Ok(());
        }
        let lane = header.lane();
        let next_offset = self.next_offsets.entry(lane).or_default();
        if header.previous_end() != *next_offset {
            return Err(format!("lane {lane} continues at {} after {next_offset}", header.base_offset));
        }
        *next_offset = header.next_offset();
        let view =
            BatchView::new(&frame.payload).map_err(|error| format!("frame {}: {error}", header.seq))?;
        if !view.producer_id().is_some() {
            return Ok(());
        }
        let (producer_id, epoch, base_sequence) =
            (view.producer_id(), view.producer_epoch(), view.base_sequence());
        // After a region restore, a producer continues its old sequence, so any first sequence is accepted.
        // `incarnations.rs` checks for duplicates across incarnations.
        let first_sequence = if lane.origin.incarnation.0 > 1 { base_sequence } else { 0 };
        let expected_epoch_and_sequence =
            self.next_sequences.entry((lane, producer_id)).or_insert((epoch, first_sequence));
        if epoch < expected_epoch_and_sequence.0 {
            return Err(format!(
                "producer {producer_id} of epoch {epoch} writes to {lane} after epoch {}",
                expected_epoch_and_sequence.0
            ));
        }
        if epoch > expected_epoch_and_sequence.0 {
            *expected_epoch_and_sequence = (epoch, 0);
        }
        if base_sequence != expected_epoch_and_sequence.1 {
            return Err(format!(
                "producer {producer_id} in epoch {epoch} has sequence {base_sequence} in {lane}, where {} comes next: a gap or a duplicate",
                expected_epoch_and_sequence.1
            ));
        }
        expected_epoch_and_sequence.1 = base_sequence + i32::try_from(header.event_count).unwrap_or(0);
        Ok(())
    }
}
