//! Runs one leader election for a shard: asks the replicas to promise to reject earlier epochs (fence requests), and
//! chooses a winner from their promises.
//!
//! The rule is Raft's (Ongaro 2014, §3.6 and §4.3), applied to promises. A member wins only if the replicas that might
//! have a longer log are not a majority of the current set, nor of the previous one. A committed frame is on a majority
//! of one of those sets, so the winner has it. A replica whose log may be damaged supports no candidate. Unlike in
//! Raft, half of an even-sized set is enough support. Otherwise a set of two that shrinks to the replica with the
//! shorter log would wait forever.
//!
//! An *unsure* replica discarded its last writes, and cannot tell whether they were torn or corrupt. The rule assumes
//! the worst case in which fewer than a majority of the replicas are corrupt (protocol-aware recovery; Alagappan and
//! others, FAST 2018). If all replicas are unsure, as after a power loss, the longest log wins once all have responded.
//!
//! A mirrored shard can fetch missing frames from its origin, so electing a leader with a short log loses nothing. Once
//! all of a mirror's replicas have responded, the longest log therefore wins even if it is damaged. After a restore,
//! most replicas in a mirror's new set may be empty, so its first election waits for all live replicas and picks the
//! longest log.

use std::collections::BTreeMap;
use std::time::Duration;

use meridian_types::{Boot, LeaderEpoch, LogEnd, NodeId, Seq, ShardId, Timestamp};

use super::config::{DriverConfig, has_elapsed};
use super::rank::{NodeRankingPurpose, node_rank_for_shard};
use super::rules;
use meridian_metadata::placement::{ShardRow, majority_size};

/// Number of fence requests sent to a replica before exponential backoff starts.
const FENCE_ATTEMPTS_BEFORE_BACKOFF: u32 = 4;

/// An election in progress.
#[derive(Clone, Debug)]
pub(super) struct ElectionRound {
    pub epoch: LeaderEpoch,
    promises: BTreeMap<NodeId, EpochPromise>,
    fence_attempts: BTreeMap<NodeId, FenceAttempts>,
    /// When this election first had a candidate that could be elected.
    first_candidate_found_at: Option<Timestamp>,
    /// An epoch that a replica promised to another election. If set, this election cannot be won.
    pub higher_promised_epoch: Option<LeaderEpoch>,
}

/// A replica's promise to reject leaders of lower epochs, together with the end of its log. Valid only until the
/// replica's node restarts.
#[derive(Clone, Copy, Debug)]
pub(super) struct EpochPromise {
    pub boot_number: Boot,
    pub log_end: LogEnd,
    pub damaged_from_seq: Option<Seq>,
    pub is_unsure: bool,
    pub has_just_restarted: bool,
}

#[derive(Clone, Copy, Debug)]
struct FenceAttempts {
    last_sent_at: Timestamp,
    sent_count: u32,
}

/// Properties of a member, besides its log, that affect whether it is elected.
#[derive(Clone, Copy, Debug)]
pub(super) struct LeaderEligibility {
    /// Whether the node is live. A node that is not live cannot be elected.
    pub is_live: bool,
    /// Whether the node is neither draining nor stopping, and has disk space.
    pub is_preferred: bool,
    /// Whether the node is stopping, or won the last election but failed to lead.
    pub is_last_resort: bool,
    pub preference: LeaderPreference,
}

/// A member's rank in a planned election, lowest first. It only chooses among the members that can win.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum LeaderPreference {
    /// The source of a replica move.
    Leaving,
    NewMember,
    Neutral,
    Incumbent,
    /// The destination of a leader move.
    Destination,
}

impl ElectionRound {
    pub fn new(epoch: LeaderEpoch) -> Self {
        Self {
            epoch,
            promises: BTreeMap::new(),
            fence_attempts: BTreeMap::new(),
            first_candidate_found_at: None,
            higher_promised_epoch: None,
        }
    }

    pub fn record_promise(&mut self, node: NodeId, promise: EpochPromise) {
        self.promises.insert(node, promise);
    }

    /// Discards the promise that `node` made before it restarted, so that the node is fenced again immediately.
    pub fn on_node_restart(&mut self, node: NodeId, boot: Boot) {
        if self.promises.get(&node).is_some_and(|promise| promise.boot_number < boot) {
            self.promises.remove(&node);
            self.fence_attempts.remove(&node);
        }
    }

    /// Makes the next fence request to `node` due immediately, for when the node is reachable again.
    pub fn reset_backoff(&mut self, node: NodeId) {
        self.fence_attempts.remove(&node);
    }

    /// Whether a fence request to `node` is due. If so, records it as sent.
    pub fn record_fence_request_if_due(
        &mut self,
        node: NodeId,
        config: &DriverConfig,
        now: Timestamp,
    ) -> bool {
        let retry_delay = match self.promises.get(&node) {
            Some(promise) if promise.damaged_from_seq.is_none() => return false,
            // Keep querying a replica with a damaged log, because the damage may be repaired in the meantime.
            Some(_) => config.max_fence_retry_interval,
            None => self.fence_attempts.get(&node).map_or(Duration::ZERO, |attempts| {
                let backoff_exponent =
                    attempts.sent_count.saturating_sub(FENCE_ATTEMPTS_BEFORE_BACKOFF).min(16);
                config
                    .fence_retry_interval
                    .saturating_mul(1 << backoff_exponent)
                    .min(config.max_fence_retry_interval)
            }),
        };
        if self
            .fence_attempts
            .get(&node)
            .is_some_and(|attempts| !has_elapsed(attempts.last_sent_at, now, retry_delay))
        {
            return false;
        }
        let attempt_count = self.fence_attempts.get(&node).map_or(0, |attempts| attempts.sent_count);
        self.fence_attempts
            .insert(node, FenceAttempts { last_sent_at: now, sent_count: attempt_count.saturating_add(1) });
        true
    }

    /// Returns the node to elect now, or `None` to keep waiting.
    pub fn choose_winner(
        &mut self,
        shard: ShardId,
        row: &ShardRow,
        eligibility: impl Fn(NodeId) -> LeaderEligibility,
        config: &DriverConfig,
        now: Timestamp,
    ) -> Option<(NodeId, Boot)> {
        let is_mirror = config.local_origin.is_some_and(|home| home != shard.origin);
        let is_first_mirror_election = is_mirror && row.last_elected_leader.is_none();
        let may_win = |promise: &EpochPromise| {
            self.can_win(row, promise) || (is_mirror && self.has_longest_log(row, promise))
        };
        // A disk can lose its last writes without a trace, so prefer a winner that is correct even in that case.
        let depends_on_restarted_replica = |candidate: &EpochPromise| {
            !is_mirror
                && !self.can_win_despite(row, candidate, |promise| {
                    promise.is_unsure || promise.has_just_restarted
                })
        };
        let has_restarted_replica = self.promises.values().any(|promise| promise.has_just_restarted);
        let best_candidate = row
            .members
            .iter()
            .filter_map(|node| Some((*node, *self.promises.get(node)?)))
            .filter(|(node, promise)| eligibility(*node).is_live && may_win(promise))
            .max_by_key(|(node, promise)| {
                let LeaderEligibility { is_preferred, is_last_resort, preference, .. } = eligibility(*node);
                // For a mirrored shard, prefer the longest log even on a draining node, because that log may be the
                // only copy of the data.
                let candidate_priority = if is_mirror {
                    // Mirroring does not pause for a leader move, so the old leader usually has the longest log.
                    (
                        !is_last_resort,
                        preference == LeaderPreference::Destination,
                        promise.log_end,
                        is_preferred,
                    )
                } else {
                    (is_preferred && !is_last_resort, true, promise.log_end, true)
                };
                let is_safest =
                    has_restarted_replica && !is_last_resort && !depends_on_restarted_replica(promise);
                (
                    is_safest,
                    candidate_priority,
                    preference,
                    node_rank_for_shard(NodeRankingPurpose::Leader, shard, *node),
                )
            });
        let Some((node, promise)) = best_candidate else {
            self.first_candidate_found_at = None;
            return None;
        };
        let needs_all_live_voters = is_first_mirror_election || depends_on_restarted_replica(&promise);
        let electable_since = *self.first_candidate_found_at.get_or_insert(now);
        let voters = row.voters();
        let is_awaiting_promise = |node: &&NodeId| !self.promises.contains_key(*node);
        let has_longer_log =
            |node: &&NodeId| self.promises.get(*node).is_some_and(|other| other.log_end > promise.log_end);
        let awaits_live_voter =
            voters.iter().filter(is_awaiting_promise).any(|node| eligibility(*node).is_live);
        let election_delay = if needs_all_live_voters && awaits_live_voter {
            config.first_election_wait
        } else if voters.iter().any(|node| has_longer_log(&node))
            && voters.iter().any(|node| is_awaiting_promise(&node))
        {
            config.wait_for_replica_with_longer_log
        } else if awaits_live_voter && is_mirror {
            // Wait longer for a mirrored shard, because a replica that has not responded yet may have the only usable
            // log, and waiting delays only mirroring, not publishing.
            config.wait_for_replica_with_longer_log
        } else if awaits_live_voter {
            config.preferred_leader_wait
        } else {
            Duration::ZERO
        };
        has_elapsed(electable_since, now, election_delay).then_some((node, promise.boot_number))
    }

    /// Whether the replica set change must be reverted. That is the case if all live voters have responded and no
    /// member of the current set can win the election, but a member of the previous set could.
    pub fn must_revert_replica_set_change(&self, row: &ShardRow, is_live: impl Fn(NodeId) -> bool) -> bool {
        let has_electable_member = |row: &ShardRow| {
            let promises = row.members.iter().filter_map(|node| Some((*node, self.promises.get(node)?)));
            promises.into_iter().any(|(node, promise)| is_live(node) && self.can_win(row, promise))
        };
        let Some(previous_members) = row.previous_members.clone() else { return false };
        let reverted_row = ShardRow {
            members: previous_members,
            previous_members: Some(row.members.clone()),
            ..row.clone()
        };
        let all_responded =
            row.voters().iter().all(|node| !is_live(*node) || self.promises.contains_key(node));
        all_responded && !has_electable_member(row) && has_electable_member(&reverted_row)
    }

    /// Returns the voters that have not responded, if the election has no candidate and a replica may have lost writes.
    pub fn awaited_nodes(&self, row: &ShardRow) -> Vec<NodeId> {
        let is_blocked = self.first_candidate_found_at.is_none()
            && self.promises.values().any(|promise| promise.is_unsure || !has_intact_log(promise));
        row.voters().into_iter().filter(|node| is_blocked && !self.promises.contains_key(node)).collect()
    }

    /// Whether all voters have responded and none has a longer log than `candidate`.
    fn has_longest_log(&self, row: &ShardRow, candidate: &EpochPromise) -> bool {
        let is_not_longer = |node: &NodeId| {
            self.promises.get(node).is_some_and(|promise| promise.log_end <= candidate.log_end)
        };
        row.voters().iter().all(is_not_longer)
    }

    /// Whether the replicas' responses to the fence request (their promises) prove that `candidate` has every committed
    /// frame.
    fn can_win(&self, row: &ShardRow, candidate: &EpochPromise) -> bool {
        self.can_win_despite(row, candidate, |promise| promise.is_unsure)
    }

    /// Like [`Self::can_win`], where `may_be_corrupt` selects the replicas that may have lost their last writes.
    fn can_win_despite(
        &self,
        row: &ShardRow,
        candidate: &EpochPromise,
        may_be_corrupt: fn(&EpochPromise) -> bool,
    ) -> bool {
        let has_majority_support = |set: &[NodeId]| {
            let promises = set.iter().filter_map(|node| self.promises.get(node));
            let damaged_count = promises.clone().filter(|promise| !has_intact_log(promise)).count();
            let supporters = promises.filter(|promise| {
                has_intact_log(promise) && is_log_not_ahead_of_candidate(promise, candidate)
            });
            // Nothing was committed before the first election.
            let unsure_count = supporters
                .clone()
                .filter(|promise| may_be_corrupt(promise) && row.last_elected_leader.is_some())
                .count();
            let possibly_corrupt_count =
                unsure_count.min(majority_size(set).saturating_sub(1 + damaged_count));
            // The replicas that might have a frame that the candidate lacks (longer, damaged or unresponsive) must be
            // fewer than a majority. In a set of even size, support from half of the replicas is therefore enough. The
            // supporters reject lower epochs, so the remaining replicas cannot commit a frame in a lower epoch either.
            supporters.count() - possibly_corrupt_count + majority_size(set) > set.len()
        };
        has_intact_log(candidate) && rules::replica_sets_for_election(row).all(has_majority_support)
    }
}

/// Whether a replica still has every frame that it reported as flushed.
fn has_intact_log(promise: &EpochPromise) -> bool {
    promise.damaged_from_seq.is_none()
}

/// Returns whether the log of the replica that made `promise` ends no later than the candidate's log.
fn is_log_not_ahead_of_candidate(promise: &EpochPromise, candidate: &EpochPromise) -> bool {
    promise.log_end <= candidate.log_end
}
