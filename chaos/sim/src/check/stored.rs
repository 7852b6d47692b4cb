//! Checks that a recovered log matches the last state written: it has every synced frame and no truncated frame (fault
//! 35).

use meridian_storage::{Chain, Entry, Frame, FrameKind};
use meridian_types::{LeaderEpoch, LogEnd, NodeId, Seq, ShardId};

use super::truth::Truth;

/// A model of a shard's log on one disk, built only from the synced volume entries.
#[derive(Clone, Debug, Default)]
pub struct StoredLog {
    pub frames: Vec<Frame>,
    pub promised: LeaderEpoch,
    /// Applied mark recorded in the volume.
    pub applied: Seq,
    /// Seq from which the volume records that frames may be lost.
    pub doubt: Option<Seq>,
    /// States of the log before bits flipped, retained until it is repaired. See `doubt.rs`.
    pub before: Vec<Self>,
}

impl StoredLog {
    pub fn chain(&self, seq: Seq) -> Option<Chain> {
        if seq == Seq::ZERO {
            return Some(Chain::GENESIS);
        }
        self.frames.get(usize::try_from(seq.0 - 1).ok()?).map(|frame| frame.header.chain)
    }

    /// Returns whether the log has the frame, or had it before bits flipped.
    pub fn had(&self, seq: Seq, chain: Chain) -> bool {
        self.chain(seq) == Some(chain) || self.before.iter().any(|before| before.had(seq, chain))
    }

    /// The highest promise that was ever synced.
    pub fn ever_promised(&self) -> LeaderEpoch {
        self.before.iter().map(Self::ever_promised).fold(self.promised, LeaderEpoch::max)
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
    pub fn take(&mut self, entry: &Entry, truth: &Truth) {
        match entry {
            // A replica that skips deleted frames is modelled as if it had them.
            Entry::Frame(frame) if frame.header.kind == FrameKind::Checkpoint => {
                let (shard, from) = (frame.header.shard_id(), self.last().next());
                self.frames.extend_from_slice(truth.between(shard, from, frame.header.last_seq()));
            }
            Entry::Frame(frame) => self.frames.push(frame.clone()),
            Entry::Truncation { from, .. } => {
                self.frames.truncate(usize::try_from(from.prev().0).unwrap_or(0))
            }
            Entry::Promise(promise) => {
                self.promised = promise.epoch;
                if self.doubt.is_none() && promise.epoch >= self.ever_promised() {
                    self.before.clear();
                }
            }
            Entry::Doubt { from: Some(from), .. } => {
                self.doubt = Some(self.doubt.map_or(*from, |known| known.min(*from)));
            }
            Entry::Doubt { from: None, .. } => {
                self.doubt = None;
                self.before.clear();
            }
            // Relocating frames does not change the log's contents.
            Entry::Moved(_) => {}
            Entry::Applied { through, .. } => self.applied = self.applied.max(*through),
        }
    }

    pub(super) fn is(&self, view: &[Frame], promised: LeaderEpoch) -> bool {
        let ends = (self.frames.last(), view.last());
        let same = self.frames.len() == view.len()
            && ends.0.map(|f| f.header.chain) == ends.1.map(|f| f.header.chain);
        same && self.promised == promised
    }
}

/// Checks that a replica's log equals the log on disk when no writes are queued.
pub fn settled(node: NodeId, shard: ShardId, stored: &StoredLog, view: &[Frame]) -> Result<(), String> {
    if stored.is(view, stored.promised) {
        return Ok(());
    }
    let end = |frames: &[Frame]| {
        frames.last().map_or(LogEnd::default(), |l| LogEnd { epoch: l.header.log_epoch, seq: l.header.seq })
    };
    Err(format!(
        "node {node} holds shard {shard} up to {}, and its disk has it up to {}",
        end(view),
        stored.end()
    ))
}

/// Checks the recovery of a past incarnation's shard. The log must hold exactly the synced frames that were applied,
/// according to the index or the volume's applied mark.
pub fn kept(
    node: NodeId,
    shard: ShardId,
    synced: &StoredLog,
    in_flight: &StoredLog,
    view: &[Frame],
    applied: Seq,
) -> Result<(), String> {
    let chain = view.last().map_or(Chain::GENESIS, |last| last.header.chain);
    let is = |log: &&StoredLog| {
        let through = log.applied.max(applied);
        log.chain(through) == Some(chain) && view.len() as u64 == through.0
    };
    if [synced, in_flight].iter().any(is) {
        return Ok(());
    }
    Err(format!(
        "node {node} keeps {} frames of shard {shard}, applied up to {applied} by its index and to {} by its volume, which is not what was synced: {}",
        view.len(),
        synced.applied,
        synced.end()
    ))
}

/// Checks that a recovered log equals the synced log, with or without the round that was in flight.
pub fn recovered(
    node: NodeId,
    shard: ShardId,
    synced: &StoredLog,
    in_flight: &StoredLog,
    view: &[Frame],
    promised: LeaderEpoch,
) -> Result<(), String> {
    if synced.is(view, promised) || in_flight.is(view, promised) {
        return Ok(());
    }
    Err(format!(
        "node {node} recovers {} frames of shard {shard} up to {:?} with promise {promised}; synced were {} up to {} with promise {}, with the last round {} up to {} with {}",
        view.len(),
        view.last().map(|l| (l.header.log_epoch, l.header.seq)),
        synced.frames.len(),
        synced.end(),
        synced.promised,
        in_flight.frames.len(),
        in_flight.end(),
        in_flight.promised
    ))
}
