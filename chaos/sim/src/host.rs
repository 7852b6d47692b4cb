//! One shard in one simulated process: the production replica, plus the state that the shard task keeps around it.

use std::collections::{BTreeMap, VecDeque};

use meridian_shard::behind::Behind;
use meridian_shard::{CopyFault, Home, LogPoint, Publish, Replica, ReplicaSet, RequestId, Totals};
use meridian_storage::{Chain, Entry, Frame, FrameEffects};
use meridian_types::{Hlc, LeaderEpoch, NodeId, Seq, ShardId};

/// A frame that is appended to the log but not yet applied to the index.
pub struct Unapplied {
    pub effects: FrameEffects,
    pub flushed: bool,
}

/// The leader's replication state for one follower.
#[derive(Clone, Copy, Debug)]
pub struct Pump {
    pub epoch: LeaderEpoch,
    /// The next frame to send.
    pub next: Seq,
    /// Last committed mark sent to the follower.
    pub told: Seq,
    /// Connection that carries the feed. The feed ends when it closes.
    pub connection: u64,
    /// Whether a send is already scheduled.
    pub awake: bool,
}

/// A request that waits for the replica's response.
#[derive(Clone, Debug)]
pub enum Waiting {
    /// One publish attempt by a client.
    Publish { client: usize, ticket: u64, publish: Box<Publish> },
    /// A linearizable read, with the highest seq acknowledged before it started.
    Read { acknowledged: Seq },
    /// A mirror fetch beyond the source's log end. The source rejects it only after a majority confirms its leadership.
    Confirm { connection: u64, from: Seq, chain_before: Chain },
}

/// A shard in a process.
pub struct Host {
    pub home: Home,
    pub replica: Replica,
    pub unapplied: VecDeque<Unapplied>,
    /// The replica's log as built from its effects, for the checkers. Frame n is at index n − 1.
    pub view: Vec<Frame>,
    pub to_submit: Vec<Entry>,
    /// Last applied mark submitted to the volume.
    pub marked: Seq,
    pub marking: bool,
    pub totals: Totals,
    pub applied_hlc: Hlc,
    pub fault: Option<CopyFault>,
    /// Unanswered fences, each with its epoch and sender.
    pub fences: Vec<(LeaderEpoch, NodeId)>,
    pub answers: BTreeMap<RequestId, Waiting>,
    pub pumps: BTreeMap<NodeId, Pump>,
    /// Replica set of this replica's latest leadership.
    pub set: Option<ReplicaSet>,
    /// The last observed leader epoch, and the flushed seq that the leader counted for each node in it.
    pub counted: (LeaderEpoch, BTreeMap<NodeId, Seq>),
    /// Committed mark up to which the checkers have run.
    pub seen: Seq,
    /// Whether a progress report to the link is scheduled.
    pub showing: bool,
    /// Whether a query for the latest epoch started by placement is in flight.
    pub asking: bool,
    /// For a past incarnation's shard, the seq from which unapplied frames are discarded.
    pub gives_up: Option<Seq>,
    /// Applied mark recovered from the volume.
    pub was_applied: Seq,
    /// Frames buffered until the checkpoint before them can be applied.
    pub behind: Behind,
    pub going_on: bool,
    /// Whether any frames were deleted or skipped on this replica.
    pub has_dropped: bool,
    pub skipped: Seq,
    pub is_past: bool,
}

impl Host {
    /// Queues an applied mark for the volume, if it has advanced.
    pub fn mark(&mut self, shard: ShardId) {
        let through = self.replica.marks().applied;
        if through > self.marked {
            self.marked = through;
            self.to_submit.push(Entry::Applied { shard, through });
        }
    }

    pub fn point(&self, seq: Seq) -> Option<LogPoint> {
        let header = self.view.get(usize::try_from(seq.0.checked_sub(1)?).ok()?)?.header;
        Some(LogPoint { seq, epoch: header.log_epoch, chain: header.chain })
    }

    /// Returns up to `max` frames starting at `from`, for sending to a follower.
    pub fn log_from(&self, from: Seq, max: usize) -> Vec<Frame> {
        let skip = usize::try_from(from.0.saturating_sub(1)).unwrap_or(usize::MAX);
        self.view.iter().skip(skip).take(max).cloned().collect()
    }
}
