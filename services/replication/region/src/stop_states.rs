//! Tracks graceful shutdowns in a region: which nodes are stopping, and which shards have paused publishing while their
//! leadership moves to another node.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use meridian_types::{NodeId, ShardId};
use meridian_wire::v1::{NodeHeartbeat, ShardRef, StopPhase};
use parking_lot::RwLock;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Maximum time for which a stopping node pauses publishes. A pause also expires this long after its last
/// announcement, in case the node is killed.
pub(crate) const MAX_PUBLISH_PAUSE: Duration = Duration::from_millis(250);

struct StopState {
    phase: StopPhase,
    paused_shards: BTreeSet<ShardId>,
    updated_at: Instant,
}

/// The stop state of each node, including the local one once it begins to stop.
#[derive(Default)]
pub(crate) struct StopStates {
    states: RwLock<BTreeMap<NodeId, StopState>>,
    /// Shards that the local node has paused for a planned election.
    electing_shards: RwLock<BTreeSet<ShardId>>,
    /// Notified when the local node's state has changed, so that a heartbeat is sent at once.
    pub local_state_changed: Notify,
}

/// Holds back a shard's publishes on all nodes until it is dropped.
pub(crate) struct PublishPause<'a> {
    states: &'a StopStates,
    shard: ShardId,
}

impl Drop for PublishPause<'_> {
    fn drop(&mut self) {
        self.states.electing_shards.write().remove(&self.shard);
        self.states.local_state_changed.notify_one();
    }
}

impl StopStates {
    /// Returns `None` if another planned election has paused the shard.
    pub fn pause_publishes(&self, shard: ShardId) -> Option<PublishPause<'_>> {
        if !self.electing_shards.write().insert(shard) {
            return None;
        }
        self.local_state_changed.notify_one();
        Some(PublishPause { states: self, shard })
    }

    pub fn set_local(&self, node: NodeId, phase: StopPhase, paused_shards: &BTreeSet<ShardId>) {
        let previous = self.insert(node, phase, paused_shards.clone());
        if previous.is_none_or(|state| state.phase != phase || state.paused_shards != *paused_shards) {
            self.local_state_changed.notify_one();
        }
    }

    pub fn record_heartbeat(&self, node: NodeId, heartbeat: &NodeHeartbeat) {
        let paused_shards = heartbeat.paused_shards.iter().filter_map(|shard| ShardId::try_from(shard).ok());
        self.insert(node, heartbeat.stop_phase(), paused_shards.collect());
    }

    fn insert(&self, node: NodeId, phase: StopPhase, paused_shards: BTreeSet<ShardId>) -> Option<StopState> {
        self.states.write().insert(node, StopState { phase, paused_shards, updated_at: Instant::now() })
    }

    /// Adds the local node's state to one of its own heartbeats.
    pub fn add_to_heartbeat(&self, heartbeat: &mut NodeHeartbeat) {
        heartbeat.set_stop_phase(StopPhase::Running);
        if let Some(state) = self.states.read().get(&NodeId(heartbeat.node)) {
            heartbeat.set_stop_phase(state.phase);
            heartbeat.paused_shards = state.paused_shards.iter().map(|shard| (*shard).into()).collect();
        }
        heartbeat
            .paused_shards
            .extend(self.electing_shards.read().iter().map(|shard| ShardRef::from(*shard)));
    }

    /// Returns `Unspecified` for a node that has not reported a phase.
    pub fn phase(&self, node: NodeId) -> StopPhase {
        self.states.read().get(&node).map_or(StopPhase::Unspecified, |state| state.phase)
    }

    pub fn is_stopping(&self, node: NodeId) -> bool {
        matches!(self.phase(node), StopPhase::Preparing | StopPhase::Stopping)
    }

    /// Whether new batches for `shard` should wait, because its leader is about to change.
    pub fn are_publishes_paused(&self, shard: ShardId) -> bool {
        let pauses_shard = |state: &StopState| {
            state.paused_shards.contains(&shard) && state.updated_at.elapsed() < MAX_PUBLISH_PAUSE
        };
        self.states.read().values().any(pauses_shard) || self.electing_shards.read().contains(&shard)
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::{Origin, RegionId, ShardNo};

    use super::*;

    const NODE: NodeId = NodeId(1);

    fn shard(number: u16) -> ShardId {
        ShardId { origin: Origin::first(RegionId(1)), no: ShardNo(number) }
    }

    fn send_heartbeat(sender: &StopStates, receiver: &StopStates) {
        let mut heartbeat = NodeHeartbeat { node: NODE.0, ..NodeHeartbeat::default() };
        sender.add_to_heartbeat(&mut heartbeat);
        receiver.record_heartbeat(NODE, &heartbeat);
    }

    #[test]
    fn heartbeats_carry_the_phase_and_the_paused_shards() {
        let (local, peer) = (StopStates::default(), StopStates::default());
        peer.record_heartbeat(NODE, &NodeHeartbeat::default());
        assert_eq!(peer.phase(NODE), StopPhase::Unspecified, "an older release reports no phase");
        local.set_local(NODE, StopPhase::Preparing, &[shard(1)].into());
        send_heartbeat(&local, &peer);
        for states in [&local, &peer] {
            assert!(
                states.is_stopping(NODE)
                    && states.are_publishes_paused(shard(1))
                    && !states.are_publishes_paused(shard(2))
            );
        }
        let restarted = StopStates::default();
        send_heartbeat(&restarted, &peer);
        assert_eq!(peer.phase(NODE), StopPhase::Running);
        assert!(!peer.are_publishes_paused(shard(1)));
    }

    #[test]
    fn planned_election_pauses_a_shard_without_stopping_the_node() {
        let (local, peer) = (StopStates::default(), StopStates::default());
        let pause = local.pause_publishes(shard(1));
        assert!(local.pause_publishes(shard(1)).is_none());
        send_heartbeat(&local, &peer);
        assert!(
            local.are_publishes_paused(shard(1))
                && peer.are_publishes_paused(shard(1))
                && !peer.is_stopping(NODE)
        );
        drop(pause);
        send_heartbeat(&local, &peer);
        assert!(!local.are_publishes_paused(shard(1)) && !peer.are_publishes_paused(shard(1)));
    }

    #[test]
    fn pause_expires_without_heartbeats() {
        let states = StopStates::default();
        states.insert(NODE, StopPhase::Stopping, [shard(1)].into());
        states.states.write().get_mut(&NODE).unwrap().updated_at -= MAX_PUBLISH_PAUSE;
        assert!(!states.are_publishes_paused(shard(1)));
    }
}
