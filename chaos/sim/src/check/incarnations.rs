//! Checks that restoring a region neither loses nor duplicates events (fault 22 in docs/internals/invariants.md). Every
//! frame that a surviving node applied before the restore must be kept. The new incarnation must not store a batch that
//! it knows an earlier incarnation stored.

use std::collections::BTreeMap;

use meridian_batch::{BatchView, IdempotentProducer};
use meridian_storage::FrameKind;
use meridian_types::{Partition, ProducerEpoch, ProducerId, RegionId, Seq, ShardId};

use super::reference::ReferenceLog;

/// Checks, after recovery, that the shard's final `end` covers everything that a survivor had applied.
pub fn check_applied_frames_survived(shard: ShardId, survivor_applied: Seq, end: Seq) -> Result<(), String> {
    if end >= survivor_applied {
        return Ok(());
    }
    Err(format!(
        "shard {shard} ends at {end} in every region, and a survivor had applied it up to {survivor_applied}"
    ))
}

/// Identifies a batch of an idempotent producer.
type ProducerBatchKey = (RegionId, Partition, ProducerId, ProducerEpoch, i32);

/// Checks that no batch is stored in two incarnations. `logs` has one entry per incarnation, oldest first: the shard,
/// its last seq, and the seq that reachable nodes reported when the incarnation ended.
pub fn check_no_duplicates(reference: &ReferenceLog, logs: &[(ShardId, Seq, Seq)]) -> Result<(), String> {
    let mut reported_batches: BTreeMap<ProducerBatchKey, (ShardId, Seq)> = BTreeMap::new();
    for (shard, end, reported_seq) in logs {
        let log = reference.log(*shard).iter().take(usize::try_from(end.0).unwrap_or(usize::MAX));
        for frame in log.filter(|frame| frame.header.kind == FrameKind::Events) {
            let header = &frame.header;
            let Ok(view) = BatchView::new(&frame.payload) else { continue };
            if !view.producer_id().is_some() {
                continue;
            }
            let (id, epoch, base_sequence) =
                (view.producer_id(), view.producer_epoch(), view.base_sequence());
            let batch_key = (shard.origin.region, header.partition, id, epoch, base_sequence);
            if let Some((earlier_shard, seq)) = reported_batches
                .get(&batch_key)
                .filter(|(earlier_shard, _)| earlier_shard.origin != shard.origin)
            {
                return Err(format!(
                    "the batch of producer {id} in epoch {epoch} with sequence {base_sequence} is frame {seq} of shard {earlier_shard}, and frame {} of shard {shard}: a duplicate",
                    header.seq
                ));
            }
            if header.seq <= *reported_seq {
                reported_batches.insert(batch_key, (*shard, header.seq));
            }
        }
    }
    Ok(())
}

/// Checks that a producer which was rejected as unknown can restart its sequence without creating a duplicate. The
/// rejected batch must not be in the log of `shard` up to `reported_seq`.
pub fn check_unknown_producer_response(
    reference: &ReferenceLog,
    shard: ShardId,
    reported_seq: Seq,
    producer: IdempotentProducer,
) -> Result<(), String> {
    let log = reference.log(shard).iter().take(usize::try_from(reported_seq.0).unwrap_or(usize::MAX));
    for frame in log.filter(|frame| frame.header.kind == FrameKind::Events) {
        let Ok(view) = BatchView::new(&frame.payload) else { continue };
        if (view.producer_id(), view.producer_epoch()) == (producer.id, producer.epoch)
            && view.base_sequence() == producer.base_sequence.get()
        {
            let IdempotentProducer { id, epoch, base_sequence } = producer;
            return Err(format!(
                "producer {id} in epoch {epoch} is not known by sequence {}, and frame {} of shard {shard} has it: a resend would be a duplicate",
                base_sequence.get(),
                frame.header.seq
            ));
        }
    }
    Ok(())
}
