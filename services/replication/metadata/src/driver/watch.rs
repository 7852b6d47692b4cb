//! The driver's per-shard state, and the effects collected during one step.

use std::collections::BTreeMap;

use meridian_types::{LeaderEpoch, NodeId, ShardId, Timestamp};

use super::effect::{Effect, Election};
use super::election::Round;
use crate::placement::{Change, Placement, ShardRow};

/// Limited so that a command fits in one Raft message.
const BATCH: usize = 500;

/// The driver's state for one shard. Losing it costs time but never safety.
#[derive(Clone, Debug, Default)]
pub(super) struct Watch {
    pub flight: Option<Flight>,
    pub round: Option<Round>,
    pub told: Option<Told>,
    /// When the elected node was first seen not leading the shard.
    pub missing_since: Option<Timestamp>,
    /// Number of consecutive elected nodes that failed to lead.
    pub failures: u32,
    /// The node that was elected in this epoch but failed to lead.
    pub avoid: Option<(LeaderEpoch, NodeId)>,
    /// When a leadership transfer was last attempted.
    pub transferred: Option<Timestamp>,
}

/// A proposed change. Nothing else is proposed for the shard until its row changes or the proposal times out.
#[derive(Clone, Debug)]
pub(super) struct Flight {
    pub since: Timestamp,
    /// The shard's row at the time of the proposal.
    pub row: Option<ShardRow>,
    /// Whether the proposal starts a replica set change.
    pub starts: bool,
}

/// The election result that was last sent to the replicas.
#[derive(Clone, Debug)]
pub(super) struct Told {
    pub election: Election,
    pub at: Timestamp,
}

/// The shard being evaluated, with the state and time of the current step.
#[derive(Clone, Copy)]
pub(super) struct At<'a> {
    pub state: &'a Placement,
    pub shard: ShardId,
    pub row: &'a ShardRow,
    pub now: Timestamp,
}

/// The effects collected during one step.
#[derive(Debug, Default)]
pub(super) struct Plan {
    changes: Vec<Change>,
    fences: BTreeMap<NodeId, Vec<(ShardId, LeaderEpoch)>>,
    tells: BTreeMap<NodeId, Vec<Election>>,
    /// Whether proposals are suspended in this step.
    paused: bool,
    /// Number of shards whose replica set is changing.
    pub changing: usize,
    /// Number of replicas on each node, including learners. Computed on first use.
    pub load: Option<BTreeMap<NodeId, usize>>,
}

impl Plan {
    pub fn new(paused: bool) -> Self {
        Self { paused, ..Self::default() }
    }

    /// Adds a change to the batch and returns true, unless proposals are paused, the shard has one pending, or the
    /// batch is full.
    pub fn propose(
        &mut self,
        watch: &mut Watch,
        row: Option<&ShardRow>,
        now: Timestamp,
        change: Change,
    ) -> bool {
        if self.paused || watch.flight.is_some() || self.changes.len() >= BATCH {
            return false;
        }
        let starts = matches!(change, Change::Learner { node: Some(_), .. });
        watch.flight = Some(Flight { since: now, row: row.cloned(), starts });
        self.changes.push(change);
        true
    }

    pub fn fence(&mut self, node: NodeId, shard: ShardId, epoch: LeaderEpoch) {
        self.fences.entry(node).or_default().push((shard, epoch));
    }

    pub fn tell(&mut self, node: NodeId, election: &Election) {
        self.tells.entry(node).or_default().push(election.clone());
    }

    pub fn into_effects(self, out: &mut Vec<Effect>) {
        if !self.changes.is_empty() {
            out.push(Effect::Propose(self.changes));
        }
        out.extend(self.fences.into_iter().map(|(node, epochs)| Effect::Fence { node, epochs }));
        out.extend(self.tells.into_iter().map(|(node, elections)| Effect::Tell { node, elections }));
    }
}
