//! Checks that a recovered log matches the last state written: it has every synced frame and no truncated frame (fault
//! 35).

use meridian_storage::{Chain, Entry, Frame, FrameKind};
use meridian_types::{LeaderEpoch, LogEnd, NodeId, Seq, ShardId};

use super::reference::ReferenceLog;

/// A model of a shard's log on one disk, built only from the synced volume entries.
#[derive(Clone, Debug, Default)]
pub struct StoredLog {
    pub frames: Vec<Frame>,
    pub promised: LeaderEpoch,
    /// Highest seq that the volume records as applied.
    pub applied: Seq,
    /// Seq from which the volume records that frames may be lost.
    pub doubt_from: Option<Seq>,
    /// States of the log before bits flipped, retained until it is repaired. See `doubt.rs`.
    pub before_damage: Vec<Self>,
}

impl StoredLog {
    pub fn chain(&self, seq: Seq) -> Option<Chain> {
        if seq == Seq::ZERO {
            return Some(Chain::GENESIS);
        }
        self.frames.get(usize::try_from(seq.0 - 1).ok()?).map(|frame| frame.header.chain)
    }

    /// Returns whether the log has the frame, or had it before bits flipped.
    pub fn ever_had(&self, seq: Seq, chain: Chain) -> bool {
        self.chain(seq) == Some(chain)
            || self.before_damage.iter().any(|earlier| earlier.ever_had(seq, chain))
    }

    /// Returns the highest promised leader epoch that was ever synced, including before any disk damage.
    pub fn ever_promised(&self) -> LeaderEpoch {
        self.before_damage.iter().map(Self::ever_promised).fold(self.promised, LeaderEpoch::max)
    }

    pub fn last(&self) -> Seq {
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
                let (shard, from) = (frame.header.shard_id(), self.last().next());
                self.frames.extend_from_slice(reference.between(shard, from, frame.header.last_seq()));
            }
            Entry::Frame(frame) => self.frames.push(frame.clone()),
            Entry::Truncation { from, .. } => {
                self.frames.truncate(usize::try_from(from.prev().0).unwrap_or(0))
            }
            Entry::Promise(promise) => {
                self.promised = promise.epoch;
                if self.doubt_from.is_none() && promise.epoch >= self.ever_promised() {
                    self.before_damage.clear();
                }
            }
            Entry::Doubt { from: Some(from), .. } => {
                self.doubt_from = Some(self.doubt_from.map_or(*from, |current| current.min(*from)));
            }
            Entry::Doubt { from: None, .. } => {
                self.doubt_from = None;
                self.before_damage.clear();
            }
            // Relocating frames does not change the log's contents.
            Entry::Moved(_) => {}
            Entry::Applied { through, .. } => self.applied = self.applied.max(*through),
        }
    }

    pub(super) fn matches(&self, frames: &[Frame], promised: LeaderEpoch) -> bool {
        let ends = (self.frames.last(), frames.last());
        let same = self.frames.len() == frames.len()
            && ends.0.map(|frame| frame.header.chain) == ends.1.map(|frame| frame.header.chain);
        same && self.promised == promised
    }
}

/// Checks that a replica's log equals the log on disk when no writes are queued.
pub fn check_idle(
    node: NodeId,
    shard: ShardId,
    stored: &StoredLog,
    replica_log: &[Frame],
) -> Result<(), String> {
    if stored.matches(replica_log, stored.promised) {
        return Ok(());
    }
    let end = |frames: &[Frame]| {
        frames.last().map_or(LogEnd::default(), |frame| LogEnd {
            epoch: frame.header.log_epoch,
            seq: frame.header.seq,
        })
    };
    Err(format!(
        "node {node} holds shard {shard} up to {}, and its disk has it up to {}",
        end(replica_log),
        stored.end()
    ))
}

/// Checks the recovery of a past incarnation's shard. The log must hold exactly the synced frames that were applied,
/// according to the index or the volume's applied mark.
pub fn check_past_recovery(
    node: NodeId,
    shard: ShardId,
    synced: &StoredLog,
    in_flight: &StoredLog,
    frames: &[Frame],
    applied: Seq,
) -> Result<(), String> {
    let chain = frames.last().map_or(Chain::GENESIS, |last| last.header.chain);
    let matches_log = |log: &&StoredLog| {
        let through = log.applied.max(applied);
        log.chain(through) == Some(chain) && frames.len() as u64 == through.0
    };
    if [synced, in_flight].iter().any(matches_log) {
        return Ok(());
    }
    Err(format!(
        "node {node} keeps {} frames of shard {shard}, applied up to {applied} by its index and to {} by its volume, which is not what was synced: {}",
        frames.len(),
        synced.applied,
        synced.end()
    ))
}

/// Checks that a recovered log equals the synced log, with or without the write round (one write and fsync) that was in
/// flight at the crash.
pub fn check_recovery(
    node: NodeId,
    shard: ShardId,
    synced: &StoredLog,
    in_flight: &StoredLog,
    frames: &[Frame],
    promised: LeaderEpoch,
) -> Result<(), String> {
    if synced.matches(frames, promised) || in_flight.matches(frames, promised) {
        return Ok(());
    }
    Err(format!(
        "node {node} recovers {} frames of shard {shard} up to {:?} with promise {promised}; synced were {} up to {} with promise {}, with the last round {} up to {} with {}",
        frames.len(),
        frames.last().map(|frame| (frame.header.log_epoch, frame.header.seq)),
        synced.frames.len(),
        synced.end(),
        synced.promised,
        in_flight.frames.len(),
        in_flight.end(),
        in_flight.promised
    ))
}
