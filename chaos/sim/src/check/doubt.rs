//! Checks recovery from disk damage.
//!
//! Applied frames must survive. A replica that may have lost the tail of its log must report that it is in doubt, even
//! across restarts, until it has regained every committed frame that it had before the damage.

use meridian_storage::Frame;
use meridian_types::{LeaderEpoch, NodeId, Seq, ShardId};

use super::reference::ReferenceLog;
use super::stored::StoredLog;

/// The state of a shard's replica after a restarted process has recovered it from disk.
#[derive(Clone, Copy, Debug)]
pub struct RecoveredReplicaState<'a> {
    pub frames: &'a [Frame],
    pub promised_epoch: LeaderEpoch,
    /// First seq from which the replica reports that frames may be missing.
    pub in_doubt_from_seq: Option<Seq>,
    /// Whether the replica reports that it no longer knows which leader epoch it promised.
    pub epoch_promise_maybe_lost: bool,
    pub applied_seq: Seq,
}

/// Checks a shard recovered from a disk with flipped bits. The part of the log that is not in doubt must match what was
/// synced. If nothing is in doubt, the whole log must match.
pub fn check_recovery_after_damage(
    node: NodeId,
    shard: ShardId,
    synced_log: &StoredLog,
    in_flight_log: &StoredLog,
    state: RecoveredReplicaState<'_>,
) -> Result<(), String> {
    let RecoveredReplicaState {
        frames,
        promised_epoch,
        in_doubt_from_seq,
        epoch_promise_maybe_lost,
        applied_seq,
    } = state;
    let recovery_error = |reason: &str| {
        Err(format!(
            "node {node} recovers shard {shard} up to {:?} with promise {promised_epoch}, applied up to {applied_seq}, unsure from {in_doubt_from_seq:?}; synced was {} with promise {}, in doubt from {:?}: {reason}",
            frames.last().map(|frame_at| (frame_at.header.log_epoch, frame_at.header.seq)),
            synced_log.end(),
            synced_log.promised_epoch,
            synced_log.in_doubt_from_seq,
        ))
    };
    let Some(first_doubtful_seq) = in_doubt_from_seq else {
        if synced_log.in_doubt_from_seq.is_some() && in_flight_log.in_doubt_from_seq.is_some() {
            return recovery_error("its doubt is forgotten");
        }
        let matches_log = |log: &&StoredLog| {
            log.matches(frames, if epoch_promise_maybe_lost { log.promised_epoch } else { promised_epoch })
        };
        return match [synced_log, in_flight_log].iter().any(matches_log) {
            true => Ok(()),
            false => recovery_error("it lacks something, and is sure"),
        };
    };
    let trusted_frame_count = frames.len().min(usize::try_from(first_doubtful_seq.prev().0).unwrap_or(0));
    let last_trusted_seq = Seq(trusted_frame_count.max(usize::try_from(applied_seq.0).unwrap_or(0)) as u64);
    let frame_at = |seq: Seq| usize::try_from(seq.0).ok().and_then(|n| frames.get(n.checked_sub(1)?));
    let matches_trusted_prefix = |log: &&StoredLog| {
        last_trusted_seq == Seq::ZERO
            || frame_at(last_trusted_seq)
                .is_some_and(|frame| log.chain_hash(last_trusted_seq) == Some(frame.header.chain_hash))
    };
    if [synced_log, in_flight_log].iter().any(matches_trusted_prefix) {
        return Ok(());
    }
    recovery_error("what it is sure of is not what was synced")
}

/// Checks that an origin replica which declares its log repaired has every committed frame that it had before the
/// damage.
pub fn check_repaired_log_complete(
    node: NodeId,
    shard: ShardId,
    log: &StoredLog,
    reference_log: &ReferenceLog,
) -> Result<(), String> {
    for (committed_frame, seq) in reference_log.log(shard).iter().zip(1..) {
        let (seq, chain_hash) = (Seq(seq), committed_frame.header.chain_hash);
        if log.chain_hash(seq) != Some(chain_hash) && log.ever_had_frame(seq, chain_hash) {
            return Err(format!(
                "node {node} says that it lacks nothing of shard {shard} any more, and has lost frame {seq}, which is committed: it ends at {}",
                log.end()
            ));
        }
    }
    Ok(())
}
