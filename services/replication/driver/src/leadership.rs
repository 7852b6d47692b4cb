//! Supervises a shard that has an elected leader: announces the election result, checks that the elected node acts as
//! leader, transfers leadership, and completes replica set changes.

use std::time::Duration;

use meridian_types::{NodeId, Timestamp};

use super::config::has_elapsed;
use super::core::PlacementDriver;
use super::effect::ElectionResult;
use super::tracker::{ElectionAnnouncement, ShardContext, ShardTracker, StepPlan};
use meridian_metadata::placement::{ElectedLeader, Placement, PlacementChange, majority_size};

/// Minimum time between attempts to transfer a shard's leadership away from a stopping node. It is short, because the
/// node is about to exit.
const TRANSFER_INTERVAL_FOR_STOPPING_LEADER: Duration = Duration::from_millis(100);

impl PlacementDriver {
    /// Checks the health of a shard's elected leader, and plans at most one action for the shard.
    pub(super) fn supervise_leader(
        &self,
        ctx: ShardContext<'_>,
        elected: ElectedLeader,
        tracker: &mut ShardTracker,
        plan: &mut StepPlan,
    ) {
        let ShardContext { placement, shard, row, now } = ctx;
        tracker.failed_leader = tracker.failed_leader.filter(|(epoch, _)| *epoch >= elected.epoch);
        let leader_report = self
            .liveness
            .leader_report(elected.node, shard)
            .filter(|leader_report| {
                leader_report.epoch == elected.epoch
                    && self.liveness.boot_number(elected.node) == elected.boot_number
            })
            .copied();
        if !self.is_live(placement, elected.node, now)
            || self.liveness.boot_number(elected.node) > elected.boot_number
        {
            self.begin_epoch(ctx, elected.epoch, tracker, plan);
            return;
        }
        self.announce_elected_leader(ctx, elected, leader_report.is_some(), tracker, plan);
        let has_other_live_member =
            row.members.iter().any(|node| *node != elected.node && self.is_live(placement, *node, now));
        match leader_report {
            Some(_) => {
                tracker.not_leading_since = None;
                tracker.consecutive_takeover_failures = 0;
            }
            None => {
                let not_leading_since = *tracker.not_leading_since.get_or_insert(now);
                let has_newer_heartbeat = self.liveness.last_heartbeat_at(elected.node) > not_leading_since;
                if has_other_live_member
                    && has_newer_heartbeat
                    && has_elapsed(
                        not_leading_since,
                        now,
                        self.leader_takeover_timeout(tracker.consecutive_takeover_failures),
                    )
                {
                    if self.begin_epoch(ctx, elected.epoch, tracker, plan) {
                        tracker.consecutive_takeover_failures =
                            tracker.consecutive_takeover_failures.saturating_add(1);
                        tracker.failed_leader = Some((elected.epoch, elected.node));
                    }
                    return;
                }
            }
        }
        if row.restorer.is_none() && self.must_transfer_leadership(ctx, elected, tracker) {
            if self.begin_epoch(ctx, elected.epoch, tracker, plan) {
                tracker.last_leader_transfer_at = Some(now);
            }
            return;
        }
        let Some(leader_report) = leader_report else { return };
        if row.previous_members.is_some() {
            if leader_report.has_committed_in_epoch {
                plan.propose(
                    tracker,
                    Some(row),
                    now,
                    PlacementChange::FinishReplicaSetChange { shard, epoch: elected.epoch },
                );
            }
            return;
        }
        self.repair_replica_set(ctx, leader_report, tracker, plan);
    }

    /// Returns the reason for replacing this leader now, for a log message.
    pub fn election_reason(&self, state: &Placement, leader: ElectedLeader, now: Timestamp) -> &'static str {
        if !self.is_live(state, leader.node, now) {
            "the leader is unreachable"
        } else if self.liveness.boot_number(leader.node) > leader.boot_number {
            "the leader restarted"
        } else if self.liveness.is_stopping(leader.node) {
            "the leader is stopping"
        } else if !state.is_node_active(leader.node) {
            "the leader is draining"
        } else if self.liveness.is_disk_full(leader.node) {
            "the leader's disk is full"
        } else if self.balancer.moves_leader_from(leader.node) {
            "balancing"
        } else {
            "the elected node is not acting as leader"
        }
    }

    /// Announces an election result. A new result goes to all replicas. The result is sent again to any node that
    /// becomes reachable again, and repeatedly to the elected node until that node leads.
    fn announce_elected_leader(
        &self,
        ctx: ShardContext<'_>,
        elected_leader: ElectedLeader,
        is_leading: bool,
        tracker: &mut ShardTracker,
        plan: &mut StepPlan,
    ) {
        let ShardContext { shard, row, now, .. } = ctx;
        let election = ElectionResult {
            shard,
            elected_leader,
            replica_set_version: row.replica_set_version,
            members: row.members.clone(),
            learner: row.learner,
        };
        let is_new_election =
            tracker.announcement.as_ref().is_none_or(|announcement| announcement.election != election);
        let should_resend = !is_leading
            && tracker.announcement.as_ref().is_some_and(|announcement| {
                has_elapsed(announcement.sent_at, now, self.config.announcement_retry_interval)
                    && self.liveness.last_heartbeat_at(elected_leader.node) > announcement.sent_at
            });
        for node in row.members.iter().chain(row.learner.iter()) {
            if is_new_election
                || self.newly_live_nodes.contains(node)
                || (should_resend && *node == elected_leader.node)
            {
                plan.add_announcement(*node, &election);
            }
        }
        if is_new_election || should_resend {
            tracker.announcement = Some(ElectionAnnouncement { election, sent_at: now });
        }
    }

    /// Returns whether the leader should hand over to another member. If the leader is draining, one other member must
    /// be able to lead. If its disk is full, a majority must have free space, because a completely full disk cannot
    /// record an election promise. If it is stopping, a majority must keep running.
    fn must_transfer_leadership(
        &self,
        ctx: ShardContext<'_>,
        elected: ElectedLeader,
        tracker: &ShardTracker,
    ) -> bool {
        let ShardContext { placement, row, now, .. } = ctx;
        let can_lead = |node: &&NodeId| {
            self.is_preferred_leader(placement, **node) && self.is_live(placement, **node, now)
        };
        let min_leader_candidates =
            if placement.is_node_active(elected.node) { majority_size(&row.members) } else { 1 };
        let retry_interval = match self.liveness.is_stopping(elected.node) {
            true => TRANSFER_INTERVAL_FOR_STOPPING_LEADER,
            false => self.config.leader_transfer_retry_interval,
        };
        !self.is_preferred_leader(placement, elected.node)
            && row.members.iter().filter(can_lead).count() >= min_leader_candidates
            && tracker.last_leader_transfer_at.is_none_or(|ctx| has_elapsed(ctx, now, retry_interval))
    }

    /// Returns how long an elected node has to start leading. The time doubles with each consecutive failure, so that a
    /// shard that no node can lead does not use up an epoch per second.
    fn leader_takeover_timeout(&self, failures: u32) -> Duration {
        self.config
            .leader_takeover_timeout
            .saturating_mul(1 << failures.min(16))
            .min(self.config.max_leader_takeover_timeout)
    }
}
