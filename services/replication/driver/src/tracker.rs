//! Defines the placement driver's working state: what it tracks for each shard, and the proposal and messages that it
//! collects while handling one input.

use std::collections::BTreeMap;

use meridian_types::{LeaderEpoch, NodeId, ShardId, Timestamp};

use super::effect::{Effect, ElectionResult};
use super::election::ElectionRound;
use meridian_metadata::placement::{Placement, PlacementChange, ShardRow};

/// Maximum number of changes in one proposal, so that the command fits in one Raft message.
const MAX_CHANGES_PER_PROPOSAL: usize = 500;

/// The driver's in-memory state for one shard. Losing this state only delays elections, and never makes them unsafe.
#[derive(Clone, Debug, Default)]
pub(super) struct ShardTracker {
    pub proposal: Option<PendingProposal>,
    pub election_round: Option<ElectionRound>,
    pub announcement: Option<ElectionAnnouncement>,
    /// When the elected node was first seen not leading the shard.
    pub not_leading_since: Option<Timestamp>,
    /// Number of consecutive elections whose winner then failed to take over as leader.
    pub consecutive_takeover_failures: u32,
    /// The last elected node that failed to lead, with the epoch in which it was elected.
    pub failed_leader: Option<(LeaderEpoch, NodeId)>,
    /// When a leadership transfer was last attempted.
    pub last_leader_transfer_at: Option<Timestamp>,
}

/// A change that is proposed but not yet applied. Nothing else is proposed for the shard until its placement changes or
/// the proposal times out.
#[derive(Clone, Debug)]
pub(super) struct PendingProposal {
    pub proposed_at: Timestamp,
    /// The shard's replica set and leadership at the time of the proposal.
    pub row_when_proposed: Option<ShardRow>,
    /// Whether the proposal starts a replica set change.
    pub adds_learner: bool,
}

/// The election result that was last sent to the replicas.
#[derive(Clone, Debug)]
pub(super) struct ElectionAnnouncement {
    pub election: ElectionResult,
    pub sent_at: Timestamp,
}

/// The shard being evaluated, with the state and time of the current step.
#[derive(Clone, Copy)]
pub(super) struct ShardContext<'a> {
    pub placement: &'a Placement,
    pub shard: ShardId,
    pub row: &'a ShardRow,
    pub now: Timestamp,
}

/// The proposal and messages that the placement driver collects during one step.
#[derive(Debug, Default)]
pub(super) struct StepPlan {
    changes: Vec<PlacementChange>,
    fence_requests: BTreeMap<NodeId, Vec<(ShardId, LeaderEpoch)>>,
    election_announcements: BTreeMap<NodeId, Vec<ElectionResult>>,
    /// Whether proposals are suspended in this step.
    proposals_paused: bool,
    /// Number of shards whose replica set is changing.
    pub changing_shard_count: usize,
    /// Number of replicas on each node, including learners. Computed on first use.
    pub replica_counts: Option<BTreeMap<NodeId, usize>>,
}

impl StepPlan {
    pub fn new(proposals_paused: bool) -> Self {
        Self { proposals_paused, ..Self::default() }
    }

    /// Adds a change to this step's proposal. Returns false instead if proposals are paused, the shard has a pending
    /// proposal, or the proposal is full.
    pub fn propose(
        &mut self,
        tracker: &mut ShardTracker,
        row: Option<&ShardRow>,
        now: Timestamp,
        change: PlacementChange,
    ) -> bool {
        if self.proposals_paused
            || tracker.proposal.is_some()
            || self.changes.len() >= MAX_CHANGES_PER_PROPOSAL
        {
            return false;
        }
        let adds_learner = matches!(change, PlacementChange::SetLearner { node: Some(_), .. });
        tracker.proposal =
            Some(PendingProposal { proposed_at: now, row_when_proposed: row.cloned(), adds_learner });
        self.changes.push(change);
        true
    }

    pub fn add_fence_request(&mut self, node: NodeId, shard: ShardId, epoch: LeaderEpoch) {
        self.fence_requests.entry(node).or_default().push((shard, epoch));
    }

    pub fn add_announcement(&mut self, node: NodeId, election: &ElectionResult) {
        self.election_announcements.entry(node).or_default().push(election.clone());
    }

    pub fn append_effects_to(self, effects: &mut Vec<Effect>) {
        if !self.changes.is_empty() {
            effects.push(Effect::Propose(self.changes));
        }
        effects.extend(self.fence_requests.into_iter().map(|(node, epochs)| Effect::Fence { node, epochs }));
        effects.extend(
            self.election_announcements
                .into_iter()
                .map(|(node, elections)| Effect::AnnounceElections { node, elections }),
        );
    }
}
