//! Tracks which replicas keep up with their leaders, so that readers are sent only to those. Each node that has a zone
//! checks its own replicas, and lists the lagging ones in its heartbeats. No safety property depends on the result.

use std::collections::{BTreeMap, BTreeSet};

use meridian_types::{NodeId, Seq, ShardId};
use meridian_wire::v1;
use parking_lot::{Mutex, RwLock};
use tokio::time::Instant;

/// Number of consecutive checks that a replica must pass, so that readers do not move back and forth.
const REQUIRED_PASSES: u8 = 3;

#[derive(Clone, Copy, Default)]
pub(crate) struct LagCheck {
    /// The leader's durable seq at the last check, or `None` if no live leader had reported one.
    target_seq: Option<Seq>,
    passes: u8,
}

impl LagCheck {
    /// `applied_seq` is `None` if the replica cannot serve reads. One check without a leader passes, as in an election.
    pub fn next(self, applied_seq: Option<Seq>, leader_seq: Option<Seq>) -> Self {
        let has_leader = self.target_seq.or(leader_seq).is_some();
        let has_passed =
            has_leader && applied_seq.is_some_and(|seq| seq >= self.target_seq.unwrap_or(Seq::ZERO));
        Self { target_seq: leader_seq, passes: if has_passed { self.passes.saturating_add(1) } else { 0 } }
    }

    pub fn is_lagging(self) -> bool {
        self.passes < REQUIRED_PASSES
    }
}

#[derive(Default)]
pub(crate) struct LocalChecks {
    pub checked_at: Option<Instant>,
    pub by_shard: BTreeMap<ShardId, LagCheck>,
}

/// The lagging replicas of the region's nodes.
#[derive(Default)]
pub(crate) struct ReplicaLag {
    pub local: Mutex<LocalChecks>,
    /// Omits the nodes that do not check their replicas.
    lagging_by_node: RwLock<BTreeMap<NodeId, BTreeSet<ShardId>>>,
}

impl ReplicaLag {
    pub fn record_heartbeat(&self, node: NodeId, heartbeat: &v1::NodeHeartbeat) {
        let mut lagging_by_node = self.lagging_by_node.write();
        if heartbeat.reports_lag {
            let shards = heartbeat.lagging_shards.iter().filter_map(|shard| ShardId::try_from(shard).ok());
            lagging_by_node.insert(node, shards.collect());
        } else {
            lagging_by_node.remove(&node);
        }
    }

    pub fn keeps_up(&self, node: NodeId, shard: ShardId) -> bool {
        self.lagging_by_node.read().get(&node).is_some_and(|lagging| !lagging.contains(&shard))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replica_lags_from_one_failed_check_until_three_have_passed() {
        let mut check = LagCheck::default();
        for (applied, leader, is_lagging, case) in [
            (Some(5), Some(10), true, "just started"),
            (Some(10), Some(20), true, "two passes"),
            (Some(20), Some(30), false, "only frames in flight are missing"),
            (Some(30), None, false, "election"),
            (Some(30), Some(40), false, "new leader"),
            (Some(39), Some(40), true, "one interval behind"),
            (Some(40), Some(40), true, "one pass"),
            (Some(40), Some(40), true, "two passes"),
            (Some(40), None, false, "three passes"),
            (Some(40), None, true, "cut off from the leader"),
        ] {
            check = check.next(applied.map(Seq), leader.map(Seq));
            assert_eq!(check.is_lagging(), is_lagging, "{case}");
        }
        let healthy = LagCheck { target_seq: Some(Seq::ZERO), passes: u8::MAX };
        assert!(healthy.next(None, Some(Seq::ZERO)).is_lagging(), "damaged replica");
    }
}
