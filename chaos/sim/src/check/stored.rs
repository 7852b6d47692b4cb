//! Checks that a shard's log is recovered correctly after a crash (fault 35). The log must have every synced frame, and
//! no frame that was truncated.

use std::collections::BTreeSet;

use meridian_storage::{ChainHash, Frame, FrameKind, VolumeEntry};
use meridian_types::{LeaderEpoch, LogEnd, NodeId, Seq, ShardId};

use super::reference::ReferenceLog;

/// A model of a shard's log on one disk, built only from the synced volume entries.
#[derive(Clone, Debug, Default)]
pub struct StoredLog {
    pub frames: Vec<Frame>,
    pub promised_epoch: LeaderEpoch,
    /// Highest seq that the volume records as applied.
    pub applied_seq: Seq,
    /// The first seq that may have been lost, if the volume records that the replica is in doubt.
    pub in_doubt_from_seq: Option<Seq>,
    /// The seqs that the replica skipped, because the source had deleted their frames.
    pub skipped_seqs: BTreeSet<Seq>,
    /// Copies of the log from before each injected bit flip, retained until the log is repaired. See `doubt.rs`.
    pub versions_before_damage: Vec<Self>,
}

impl StoredLog {
    pub fn chain_hash(&self, seq: Seq) -> Option<ChainHash> {
        if seq == Seq::ZERO {
            return Some(ChainHash::GENESIS);
        }
        self.frames.get(usize::try_from(seq.0 - 1).ok()?).map(|frame| frame.header.chain_hash)
    }

    /// Returns whether the log has the frame, or had it before bits flipped.
    pub fn ever_had_frame(&self, seq: Seq, chain_hash: ChainHash) -> bool {
        self.chain_hash(seq) == Some(chain_hash)
            || self.versions_before_damage.iter().any(|earlier| earlier.ever_had_frame(seq, chain_hash))
    }

    /// Returns the highest promised leader epoch that was ever synced, including before any disk damage.
    pub fn highest_promised_epoch(&self) -> LeaderEpoch {
        self.versions_before_damage
            .iter()
            .map(Self::highest_promised_epoch)
            .fold(self.promised_epoch, LeaderEpoch::max)
    }

    pub fn last_seq(&self) -> Seq {
        Seq(self.frames.len() as u64)
    }

    /// Returns the highest seq up to `seq` that the replica did not skip.
    pub fn last_unskipped_seq(&self, seq: Seq) -> Seq {
        (1..=seq.0).rev().map(Seq).find(|seq| !self.skipped_seqs.contains(seq)).unwrap_or_default()
    }

    pub fn end(&self) -> LogEnd {
        self.frames
            .last()
            .map_or(LogEnd::default(), |last| LogEnd { epoch: last.header.log_epoch, seq: last.header.seq })
    }

    /// Applies a synced entry to the model.
    pub fn apply(&mut self, entry: &VolumeEntry, reference: &ReferenceLog) {
        match entry {
            // A replica that skips deleted frames is modelled as if it had them.
            VolumeEntry::Frame(frame) if frame.header.kind == FrameKind::Checkpoint => {
                let (shard, from) = (frame.header.shard_id(), self.last_seq().next());
                let skipped_frames = reference.frames_between(shard, from, frame.header.last_seq());
                self.skipped_seqs.extend(skipped_frames.iter().map(|frame| frame.header.seq));
                self.frames.extend_from_slice(skipped_frames);
            }
            VolumeEntry::Frame(frame) => self.frames.push(frame.clone()),
            VolumeEntry::Truncation { first_dropped_seq, .. } => {
                self.frames.truncate(usize::try_from(first_dropped_seq.prev().0).unwrap_or(0))
            }
            VolumeEntry::EpochPromise(promise) => {
                self.promised_epoch = promise.epoch;
                if self.in_doubt_from_seq.is_none() && promise.epoch >= self.highest_promised_epoch() {
                    self.versions_before_damage.clear();
                }
            }
            VolumeEntry::InDoubtStateChange { doubt_start_seq: Some(from), .. } => {
                self.in_doubt_from_seq =
                    Some(self.in_doubt_from_seq.map_or(*from, |current| current.min(*from)));
            }
            VolumeEntry::InDoubtStateChange { doubt_start_seq: None, .. } => {
                self.in_doubt_from_seq = None;
                self.versions_before_damage.clear();
            }
            // Relocating frames does not change the log's contents.
            VolumeEntry::MovedFrame(_) => {}
            VolumeEntry::AppliedSeq { through_seq, .. } => {
                self.applied_seq = self.applied_seq.max(*through_seq)
            }
        }
    }

    pub(super) fn matches(&self, frames: &[Frame], promised_epoch: LeaderEpoch) -> bool {
        let last_frames = (self.frames.last(), frames.last());
        let same_frames = self.frames.len() == frames.len()
            && last_frames.0.map(|frame| frame.header.chain_hash)
                == last_frames.1.map(|frame| frame.header.chain_hash);
        same_frames && self.promised_epoch == promised_epoch
    }
}

/// Checks that a replica's log equals the log on disk when no writes are queued.
pub fn check_idle_log_matches_disk(
    node: NodeId,
    shard: ShardId,
    stored_log: &StoredLog,
    replica_log: &[Frame],
) -> Result<(), String> {
    if stored_log.matches(replica_log, stored_log.promised_epoch) {
        return Ok(());
    }
    let log_end_of = |frames: &[Frame]| {
        frames.last().map_or(LogEnd::default(), |frame| LogEnd {
            epoch: frame.header.log_epoch,
            seq: frame.header.seq,
        })
    };
    Err(format!(
        "node {node} holds shard {shard} up to {}, and its disk has it up to {}",
        log_end_of(replica_log),
        stored_log.end()
    ))
}

/// Checks the recovery of a past incarnation's shard. The log must hold exactly the synced frames that were applied,
/// according to the index or to the applied seq recorded in the volume.
pub fn check_past_incarnation_recovery(
    node: NodeId,
    shard: ShardId,
    synced_log: &StoredLog,
    in_flight_log: &StoredLog,
    frames: &[Frame],
    index_applied_seq: Seq,
) -> Result<(), String> {
    let chain_hash = frames.last().map_or(ChainHash::GENESIS, |last| last.header.chain_hash);
    let matches_log = |log: &&StoredLog| {
        let last_applied_seq = log.applied_seq.max(index_applied_seq);
        log.chain_hash(last_applied_seq) == Some(chain_hash) && frames.len() as u64 == last_applied_seq.0
    };
    if [synced_log, in_flight_log].iter().any(matches_log) {
        return Ok(());
    }
    Err(format!(
        "node {node} keeps {} frames of shard {shard}, applied up to {index_applied_seq} by its index and to {} by its volume, which is not what was synced: {}",
        frames.len(),
        synced_log.applied_seq,
        synced_log.end()
    ))
}

/// Checks that a recovered log equals either the synced log, or the synced log plus the round that was being written at
/// the crash.
pub fn check_recovered_log(
    node: NodeId,
    shard: ShardId,
    synced_log: &StoredLog,
    in_flight_log: &StoredLog,
    frames: &[Frame],
    promised_epoch: LeaderEpoch,
) -> Result<(), String> {
    if synced_log.matches(frames, promised_epoch) || in_flight_log.matches(frames, promised_epoch) {
        return Ok(());
    }
    Err(format!(
        "node {node} recovers {} frames of shard {shard} up to {:?} with promise {promised_epoch}; synced were {} up to {} with promise {}, with the last round {} up to {} with {}",
        frames.len(),
        frames.last().map(|frame| (frame.header.log_epoch, frame.header.seq)),
        synced_log.frames.len(),
        synced_log.end(),
        synced_log.promised_epoch,
        in_flight_log.frames.len(),
        in_flight_log.end(),
        in_flight_log.promised_epoch
    ))
}
