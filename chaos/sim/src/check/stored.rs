//! Checks that a recovered log matches the last state written: it has every synced frame and no truncated frame (fault
//! 35).

use meridian_storage::{ChainHash, Entry, Frame, FrameKind};
use meridian_types::{LeaderEpoch, LogEnd, NodeId, Seq, ShardId};

use super::reference::ReferenceLog;

/// A model of a shard's log on one disk, built only from the synced volume entries.
#[derive(Clone, Debug, Default)]
pub struct StoredLog {
    pub frames: Vec<Frame>,
    pub promised_epoch: LeaderEpoch,
    /// Highest seq that the volume records as applied.
    pub applied_seq: Seq,
    /// Seq from which the volume records that frames may be lost.
    pub doubt_from: Option<Seq>,
    /// States of the log before bits flipped, retained until it is repaired. See `doubt.rs`.
    pub undamaged_versions: Vec<Self>,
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
            || self.undamaged_versions.iter().any(|earlier| earlier.ever_had_frame(seq, chain_hash))
    }

    /// Returns the highest promised leader epoch that was ever synced, including before any disk damage.
    pub fn highest_promised_epoch(&self) -> LeaderEpoch {
        self.undamaged_versions
            .iter()
            .map(Self::highest_promised_epoch)
            .fold(self.promised_epoch, LeaderEpoch::max)
    }

    pub fn last_seq(&self) -> Seq {
        Seq(self.frames.len() as u64)
    }

    pub fn end(&self) -> LogEnd {
        self.frames
            .last()
            .map_or(LogEnd::default(), |last| LogEnd { epoch: last.header.log_epoch, seq: last.header.seq })
    }

    /// Applies a synced entry to the model.
    pub fn apply(&mut self, entry: &Entry, reference: &ReferenceLog) {
        match entry {
            // A replica that skips deleted frames is modelled as if it had them.
            Entry::Frame(frame) if frame.header.kind == FrameKind::Checkpoint => {
                let (shard, from) = (frame.header.shard_id(), self.last_seq().next());
                self.frames.extend_from_slice(reference.frames_between(shard, from, frame.header.last_seq()));
            }
            Entry::Frame(frame) => self.frames.push(frame.clone()),
            Entry::Truncation { from, .. } => {
                self.frames.truncate(usize::try_from(from.prev().0).unwrap_or(0))
            }
            Entry::Promise(promise) => {
                self.promised_epoch = promise.epoch;
                if self.doubt_from.is_none() && promise.epoch >= self.highest_promised_epoch() {
                    self.undamaged_versions.clear();
                }
            }
            Entry::Doubt { from: Some(from), .. } => {
                self.doubt_from = Some(self.doubt_from.map_or(*from, |current| current.min(*from)));
            }
            Entry::Doubt { from: None, .. } => {
                self.doubt_from = None;
                self.undamaged_versions.clear();
            }
            // Relocating frames does not change the log's contents.
            Entry::Moved(_) => {}
            Entry::Applied { through, .. } => self.applied_seq = self.applied_seq.max(*through),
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
pub fn check_idle(
    node: NodeId,
    shard: ShardId,
    stored: &StoredLog,
    replica_log: &[Frame],
) -> Result<(), String> {
    if stored.matches(replica_log, stored.promised_epoch) {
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
        stored.end()
    ))
}

/// Checks the recovery of a past incarnation's shard. The log must hold exactly the synced frames that were applied,
/// according to the index or the volume's applied mark.
pub fn check_past_recovery(
    node: NodeId,
    shard: ShardId,
    synced_log: &StoredLog,
    in_flight_log: &StoredLog,
    frames: &[Frame],
    applied: Seq,
) -> Result<(), String> {
    let chain_hash = frames.last().map_or(ChainHash::GENESIS, |last| last.header.chain_hash);
    let matches_log = |log: &&StoredLog| {
        let last_applied = log.applied_seq.max(applied);
        log.chain_hash(last_applied) == Some(chain_hash) && frames.len() as u64 == last_applied.0
    };
    if [synced_log, in_flight_log].iter().any(matches_log) {
        return Ok(());
    }
    Err(format!(
        "node {node} keeps {} frames of shard {shard}, applied up to {applied} by its index and to {} by its volume, which is not what was synced: {}",
        frames.len(),
        synced_log.applied_seq,
        synced_log.end()
    ))
}

/// Checks that a recovered log equals the synced log, with or without the write round (one write and fsync) that was in
/// flight at the crash.
pub fn check_recovery(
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
