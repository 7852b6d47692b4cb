//! Checks invariant 5: each committed frame follows the previous one, each lane's offsets are contiguous, and each
//! batch of an idempotent producer appears once and in order.

use std::collections::BTreeMap;

use meridian_batch::BatchView;
use meridian_storage::{Chain, Frame, FrameKind};
use meridian_types::{Lane, NodeId, Offset, ProducerEpoch, ProducerId, Seq, ShardId};

/// Tracks the end of each log and lane, and each producer's next sequence.
#[derive(Debug, Default)]
pub struct ContiguityChecker {
    ends: BTreeMap<ShardId, (Seq, Chain)>,
    lanes: BTreeMap<Lane, Offset>,
    producers: BTreeMap<(Lane, ProducerId), (ProducerEpoch, i32)>,
}

impl ContiguityChecker {
    /// Checks that an appended frame follows `previous` in both seq and chain hash.
    pub fn check_append(node: NodeId, previous: Option<&Frame>, frame: &Frame) -> Result<(), String> {
        let (last, chain) =
            previous.map_or((Seq::ZERO, Chain::GENESIS), |frame| (frame.header.seq, frame.header.chain));
        if frame.header.seq == last.next() && frame.follows(chain) {
            return Ok(());
        }
        let (seq, shard) = (frame.header.seq, frame.header.shard_id());
        Err(format!(
            "node {node} appends frame {seq} of shard {shard} after frame {last}, which it does not follow"
        ))
    }

    /// Checks and records the next committed frame.
    pub fn check_commit(&mut self, frame: &Frame) -> Result<(), String> {
        let header = &frame.header;
        let shard = header.shard_id();
        let (last, chain) = self.ends.entry(shard).or_insert((Seq::ZERO, Chain::GENESIS));
        if header.seq != last.next() || !frame.follows(*chain) {
            return Err(format!("frame {} of shard {shard} does not follow frame {last}", header.seq));
        }
        (*last, *chain) = (header.seq, header.chain);
        if header.kind != FrameKind::Events {
            return Ok(());
        }
        let lane = header.lane();
        let next = self.lanes.entry(lane).or_default();
        if header.base_offset != *next {
            return Err(format!("lane {lane} continues at {} after {next}", header.base_offset));
        }
        *next = header.next_offset();
        let view =
            BatchView::new(&frame.payload).map_err(|error| format!("frame {}: {error}", header.seq))?;
        if !view.producer_id().is_some() {
            return Ok(());
        }
        let (id, epoch, first) = (view.producer_id(), view.producer_epoch(), view.base_sequence());
        // After a region restore, a producer continues its old sequence, so any first sequence is accepted.
        // `incarnations.rs` checks for duplicates across incarnations.
        let first_sequence = if lane.origin.incarnation.0 > 1 { first } else { 0 };
        let expected = self.producers.entry((lane, id)).or_insert((epoch, first_sequence));
        if epoch < expected.0 {
            return Err(format!(
                "producer {id} of epoch {epoch} writes to {lane} after epoch {}",
                expected.0
            ));
        }
        if epoch > expected.0 {
            *expected = (epoch, 0);
        }
        if first != expected.1 {
            return Err(format!(
                "producer {id} in epoch {epoch} has sequence {first} in {lane}, where {} comes next: a hole or a twin",
                expected.1
            ));
        }
        expected.1 = first + i32::try_from(header.events).unwrap_or(0);
        Ok(())
    }
}
