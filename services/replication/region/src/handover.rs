//! Hands a stopping node's shard and Raft leadership to other nodes (docs/internals/placement.md#planned-stops).
//!
//! A handover only makes ordinary elections start early, so it is safe to interrupt at any point. It ends as soon as
//! the nodes that keep running cannot take over.

use std::collections::BTreeSet;
use std::future::ready;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use meridian_metadata::placement::{ShardRow, majority_size};
use meridian_metadata::{CatalogHandle, RaftGroupHandle, StateMachine};
use meridian_shard::ReplicaProgress;
use meridian_types::{NodeId, ShardId};
use meridian_wire::v1::StopPhase;
use tokio::time::{Instant, sleep, timeout};

use crate::region::Region;
use crate::stop_states::MAX_PUBLISH_PAUSE;

/// Time limit for handing over the shards, and for handing over a Raft group.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for the other nodes to learn that publishes are paused, and for nodes that stop together to learn that the
/// others are stopping.
pub(crate) const STOP_ANNOUNCEMENT_DELAY: Duration = Duration::from_millis(5);
/// How long batches in flight may take to commit before the elections start.
const IN_FLIGHT_COMMIT_TIMEOUT: Duration = Duration::from_millis(40);
const SUCCESSOR_CHECK_TIMEOUT: Duration = Duration::from_secs(1);
pub(crate) const HANDOVER_POLL_INTERVAL: Duration = Duration::from_millis(1);

impl Region {
    /// Announces that this node is stopping, so that no other node hands leadership to it.
    pub fn begin_stop(&self, catalog: &CatalogHandle) {
        catalog.decline_leadership();
        self.0.placement.decline_leadership();
        self.announce_stop_phase(StopPhase::Preparing, &BTreeSet::new());
    }

    /// Whether [`Region::begin_stop`] has been called.
    pub fn is_stopping(&self) -> bool {
        self.0.stop_states.is_stopping(self.0.identity.node)
    }

    /// Hands the leadership of this node's shards to other nodes, through elections. Meanwhile, publishes to these
    /// shards wait on the nodes that received them, so that the change of leader rejects no batch.
    pub async fn hand_over_shards(&self) {
        let started_at = Instant::now();
        let mut remaining = self.shards_to_hand_over();
        if remaining.is_empty() {
            // If this node leads no shard, announce `Stopping`, because the placement driver ignores `Preparing` and
            // could still elect this node. Otherwise stay in `Preparing`, because `Stopping` could start an election
            // that this node would not wait for.
            if self.led_shard_count() == 0 {
                self.announce_stop_phase(StopPhase::Stopping, &BTreeSet::new());
            }
            return;
        }
        tracing::info!(shards = remaining.len(), "handing over shard leadership");
        let mut paused = remaining.clone();
        paused.retain(|shard| Some(shard.origin) == self.0.local_origin());
        let mut phase = StopPhase::Preparing;
        while !(remaining.is_empty() && paused.is_empty()) && started_at.elapsed() < HANDOVER_TIMEOUT {
            self.announce_stop_phase(phase, &paused);
            sleep(HANDOVER_POLL_INTERVAL).await;
            let elapsed = started_at.elapsed();
            let is_idle = |shard: &ShardId| {
                self.replica_progress(*shard)
                    .is_none_or(|progress| progress.applied_seq == progress.appended_seq)
            };
            if elapsed >= IN_FLIGHT_COMMIT_TIMEOUT
                || (elapsed >= STOP_ANNOUNCEMENT_DELAY && paused.iter().all(is_idle))
            {
                phase = StopPhase::Stopping;
            }
            remaining = self.shards_to_hand_over();
            paused.retain(|shard| {
                elapsed < MAX_PUBLISH_PAUSE
                    && (remaining.contains(shard) || self.is_new_leader_starting(*shard))
            });
        }
        self.announce_stop_phase(phase, &BTreeSet::new());
        let still_led = self.led_shard_count();
        tracing::info!(still_led, elapsed_ms = started_at.elapsed().as_millis(), "shard handover finished");
    }

    /// Transfers the leadership of the catalog and of the placement group, if this node has it.
    pub async fn hand_over_raft_groups(&self, catalog: &CatalogHandle) {
        tokio::join!(hand_over_raft_group(catalog), hand_over_raft_group(&self.0.placement));
    }

    fn announce_stop_phase(&self, phase: StopPhase, paused_shards: &BTreeSet<ShardId>) {
        self.0.stop_states.set_local(self.0.identity.node, phase, paused_shards);
    }

    fn led_shard_count(&self) -> usize {
        let placement = self.placement();
        placement.shards().filter(|(_, row)| is_last_elected_leader(row, self.0.identity.node)).count()
    }

    fn replica_progress(&self, shard: ShardId) -> Option<ReplicaProgress> {
        Some(self.0.shard_host.get()?.get(shard)?.progress())
    }

    /// Returns the shards for which this node is still the last elected leader, and for which the placement driver can
    /// elect another.
    fn shards_to_hand_over(&self) -> BTreeSet<ShardId> {
        let (local_node, placement, raft) =
            (self.0.identity.node, self.placement(), self.0.placement.status());
        let is_driver_outdated = raft.leader.is_some_and(|leader| {
            leader != local_node && self.0.stop_states.phase(leader) == StopPhase::Unspecified
        });
        if is_driver_outdated || !has_majority(&raft.voters, |node| self.is_live_and_not_stopping(node)) {
            return BTreeSet::new();
        }
        let can_lead = |node| {
            self.is_live_and_not_stopping(node) && placement.is_node_active(node) && !self.is_disk_full(node)
        };
        placement
            .shards()
            .filter(|(_, row)| needs_new_leader(row, local_node, can_lead))
            .map(|(shard, _)| shard)
            .collect()
    }

    /// Whether another node is live, connected and not stopping. Like the placement driver, this tolerates late
    /// heartbeats until the node counts as dead.
    fn is_live_and_not_stopping(&self, node: NodeId) -> bool {
        self.is_live(node)
            && !self.0.stop_states.is_stopping(node)
            && self.0.connection(node).is_some_and(|connection| connection.is_connected())
    }

    /// Whether another node has been elected to lead `shard`, but has not yet been seen to commit a frame.
    fn is_new_leader_starting(&self, shard: ShardId) -> bool {
        let leader = self.placement().shard(shard).and_then(ShardRow::leader);
        leader.zip(self.replica_progress(shard)).is_some_and(|(leader, progress)| {
            let is_following = progress.followed_leader == Some((leader.node, leader.epoch));
            self.is_live_and_not_stopping(leader.node) && !(is_following && progress.is_caught_up)
        })
    }
}

fn has_majority(nodes: &[NodeId], is_included: impl Fn(NodeId) -> bool) -> bool {
    nodes.iter().filter(|node| is_included(**node)).count() >= majority_size(nodes)
}

/// Whether `node` is the shard's last elected leader, and a majority of the replicas could lead instead. The placement
/// driver transfers leadership under the same condition.
fn needs_new_leader(row: &ShardRow, node: NodeId, can_lead: impl Fn(NodeId) -> bool) -> bool {
    is_last_elected_leader(row, node) && has_majority(&row.members, can_lead)
}

fn is_last_elected_leader(row: &ShardRow, node: NodeId) -> bool {
    row.last_elected_leader.is_some_and(|elected| elected.node == node)
}

/// Transfers a Raft group's leadership to the nearest voter, if this node leads and a majority of the voters will keep
/// running.
async fn hand_over_raft_group<M: StateMachine>(group: &RaftGroupHandle<M>) {
    let status = group.status();
    if group.leader() != Some(status.node) || !has_majority(&status.voters, |node| node != status.node) {
        return;
    }
    sleep(STOP_ANNOUNCEMENT_DELAY).await;
    let probe = |node: NodeId| async move {
        group.accepts_leadership(node, SUCCESSOR_CHECK_TIMEOUT).await.then_some(node)
    };

    let other_voters = status.voters.iter().copied().filter(|node| *node != status.node);
    let probes: FuturesUnordered<_> = other_voters.map(probe).collect();
    let majority = majority_size(&status.voters);
    let candidates: Vec<NodeId> = probes.filter_map(ready).take(majority).collect().await;
    if candidates.len() < majority {
        return;
    }
    let target = candidates[0];
    tracing::info!(group = M::RAFT_GROUP_NAME, %target, "handing over Raft leadership");
    group.transfer_leadership(target).await;
    let has_successor = async {
        while group.status().leader.is_none_or(|leader| leader == status.node) {
            sleep(HANDOVER_POLL_INTERVAL).await;
        }
    };
    let target_stops = async {
        while group.accepts_leadership(target, SUCCESSOR_CHECK_TIMEOUT).await {
            sleep(STOP_ANNOUNCEMENT_DELAY).await;
        }
    };
    let finished = async {
        tokio::select! {
            () = has_successor => {}
            () = target_stops => {}
        }
    };
    if timeout(HANDOVER_TIMEOUT, finished).await.is_err() {
        tracing::warn!(group = M::RAFT_GROUP_NAME, %target, "timed out handing over Raft leadership");
    }
}

#[cfg(test)]
mod tests {
    use meridian_metadata::placement::ElectedLeader;
    use meridian_types::{Boot, LeaderEpoch, SetVersion};

    use super::*;

    /// Returns a shard with `replicas` replicas that node 1 leads.
    fn shard_row(replicas: u32) -> ShardRow {
        ShardRow {
            replica_set_version: SetVersion(1),
            members: (1..=replicas).map(NodeId).collect(),
            learner: None,
            previous_members: None,
            replica_set_change_epoch: LeaderEpoch(0),
            latest_epoch: LeaderEpoch(1),
            last_elected_leader: Some(ElectedLeader {
                epoch: LeaderEpoch(1),
                node: NodeId(1),
                boot_number: Boot(1),
            }),
            pending_move: None,
            restorer: None,
        }
    }

    #[test]
    fn hands_over_only_if_a_majority_can_take_over() {
        let cases: [(u32, &[u32], bool); 6] = [
            (1, &[2, 3], false),
            (2, &[2, 3], false),
            (3, &[2, 3], true),
            (3, &[2, 4], false),
            (5, &[2, 3], false),
            (5, &[2, 3, 5], true),
        ];
        for (replicas, running, expected) in cases {
            let is_needed =
                needs_new_leader(&shard_row(replicas), NodeId(1), |node| running.contains(&node.0));
            assert_eq!(is_needed, expected, "{replicas} replicas, nodes {running:?} keep running");
        }
    }

    #[test]
    fn waits_until_the_election_has_a_winner() {
        let mut row = ShardRow { latest_epoch: LeaderEpoch(2), ..shard_row(3) };
        assert!(needs_new_leader(&row, NodeId(1), |node| node != NodeId(1)));
        row.last_elected_leader =
            Some(ElectedLeader { epoch: LeaderEpoch(2), node: NodeId(2), boot_number: Boot(1) });
        assert!(!needs_new_leader(&row, NodeId(1), |node| node != NodeId(1)));
    }
}
