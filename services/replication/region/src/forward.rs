//! Tracks publishes that were forwarded to a shard's leader and await its response.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use meridian_shard::{PublishAck, PublishRejection};
use meridian_types::{Boot, NodeId, ShardId};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// Number of low bits in a forwarded publish's ID that hold a counter. The high bits hold the node's boot number.
const FORWARD_ID_COUNTER_BITS: u32 = 40;
/// How long to keep waiting for a former leader's response after another node has replaced it. A live node responds
/// within this time.
const DEPOSED_LEADER_GRACE_PERIOD: Duration = Duration::from_millis(300);

/// A forwarded publish awaiting its response. Dropping it tells the caller that the outcome is unknown.
struct PendingForward {
    shard: ShardId,
    reply: oneshot::Sender<Result<PublishAck, PublishRejection>>,
    /// When this node learnt that another node had replaced the target node as the shard's leader.
    leader_deposed_at: Option<Instant>,
}

/// The pending forwarded publishes, by target node.
pub(crate) struct PendingForwards {
    next_id: AtomicU64,
    forwards_by_node: Mutex<HashMap<NodeId, HashMap<u64, PendingForward>>>,
}

impl PendingForwards {
    /// Creates the table for one run of this node. Publish IDs include the boot number, so that a late response from
    /// before a restart cannot acknowledge a different publish.
    pub fn new(boot: Boot) -> Self {
        Self {
            next_id: AtomicU64::new(boot.0 << FORWARD_ID_COUNTER_BITS),
            forwards_by_node: Mutex::default(),
        }
    }

    /// Registers a publish that is forwarded to `node`, and returns its ID and a receiver for the result.
    ///
    /// If the receiver closes without a result, the batch may or may not have been stored, and the caller must retry to
    /// find out.
    pub fn register(
        &self,
        node: NodeId,
        shard: ShardId,
    ) -> (u64, oneshot::Receiver<Result<PublishAck, PublishRejection>>) {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let (reply, receiver) = oneshot::channel();
        self.forwards_by_node
            .lock()
            .entry(node)
            .or_default()
            .insert(id, PendingForward { shard, reply, leader_deposed_at: None });
        (id, receiver)
    }

    /// Delivers a node's response. `None` means that the node is stopping.
    pub fn complete(&self, node: NodeId, id: u64, result: Option<Result<PublishAck, PublishRejection>>) {
        let pending_forward =
            self.forwards_by_node.lock().get_mut(&node).and_then(|node_forwards| node_forwards.remove(&id));
        if let (Some(pending_forward), Some(result)) = (pending_forward, result) {
            let _ = pending_forward.reply.send(result);
        }
    }

    /// Fails all publishes forwarded to `node` after a connection to or from it broke, since responses may be lost.
    pub fn fail_forwards_to(&self, node: NodeId) {
        let failed_forwards = self.forwards_by_node.lock().remove(&node);
        drop(failed_forwards);
    }

    /// Fails the publishes that were forwarded to a deposed leader, because a stalled node keeps its connections open
    /// and nothing else would end the wait. They fail after a grace period, or immediately if that node is not alive.
    /// Also removes cancelled publishes, whose response may never come.
    pub fn expire_for_deposed_leaders(
        &self,
        now: Instant,
        current_leader: impl Fn(ShardId) -> Option<NodeId>,
        is_alive: impl Fn(NodeId) -> bool,
    ) {
        for (node, pending) in self.forwards_by_node.lock().iter_mut() {
            let grace_period = if is_alive(*node) { DEPOSED_LEADER_GRACE_PERIOD } else { Duration::ZERO };
            pending.retain(|_, pending| {
                if pending.reply.is_closed() {
                    return false;
                }
                let is_deposed =
                    current_leader(pending.shard).is_some_and(|current_leader| current_leader != *node);
                pending.leader_deposed_at = is_deposed.then(|| pending.leader_deposed_at.unwrap_or(now));
                pending.leader_deposed_at.is_none_or(|deposed_at| now < deposed_at + grace_period)
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::{Incarnation, Origin, RegionId, ShardNo};
    use tokio::sync::oneshot::error::TryRecvError;

    use super::*;

    const OLD_LEADER: NodeId = NodeId(1);
    const NEW_LEADER: NodeId = NodeId(2);

    fn shard(number: u16) -> ShardId {
        let origin = Origin { region: RegionId(1), incarnation: Incarnation(1) };
        ShardId { origin, no: ShardNo(number) }
    }

    #[test]
    fn waits_for_stalled_node_until_leader_changes() {
        let forwards = PendingForwards::new(Boot(1));
        let (_, mut moved_shard_reply) = forwards.register(OLD_LEADER, shard(1));
        let (id, mut unmoved_shard_reply) = forwards.register(OLD_LEADER, shard(2));
        let mut now = Instant::now();
        let leader_lookup =
            |first_leader| move |shard_id| if shard_id == shard(1) { first_leader } else { Some(OLD_LEADER) };
        for first_leader in [Some(OLD_LEADER), None, Some(NEW_LEADER), Some(OLD_LEADER), Some(NEW_LEADER)] {
            now += DEPOSED_LEADER_GRACE_PERIOD;
            forwards.expire_for_deposed_leaders(now, leader_lookup(first_leader), |_| true);
            assert_eq!(moved_shard_reply.try_recv(), Err(TryRecvError::Empty), "{first_leader:?}");
        }
        forwards.expire_for_deposed_leaders(
            now + DEPOSED_LEADER_GRACE_PERIOD,
            leader_lookup(Some(NEW_LEADER)),
            |_| true,
        );
        assert_eq!(moved_shard_reply.try_recv(), Err(TryRecvError::Closed));
        assert_eq!(unmoved_shard_reply.try_recv(), Err(TryRecvError::Empty));
        forwards.complete(OLD_LEADER, id, Some(Err(PublishRejection::NotLeader)));
        assert_eq!(unmoved_shard_reply.try_recv(), Ok(Err(PublishRejection::NotLeader)));
        // A node that is not alive has no response in flight, so there is no grace period.
        let (_, mut dead_node_reply) = forwards.register(OLD_LEADER, shard(1));
        forwards.expire_for_deposed_leaders(now, leader_lookup(Some(OLD_LEADER)), |_| false);
        assert_eq!(dead_node_reply.try_recv(), Err(TryRecvError::Empty), "nobody else leads");
        forwards.expire_for_deposed_leaders(now, leader_lookup(Some(NEW_LEADER)), |_| false);
        assert_eq!(dead_node_reply.try_recv(), Err(TryRecvError::Closed));
    }

    #[test]
    fn ignores_response_meant_for_earlier_boot() {
        let (previous_boot, current_boot) = (PendingForwards::new(Boot(1)), PendingForwards::new(Boot(2)));
        let (stale_id, _) = previous_boot.register(OLD_LEADER, shard(1));
        let (current_id, mut receiver) = current_boot.register(OLD_LEADER, shard(1));
        assert_ne!(stale_id, current_id);
        current_boot.complete(OLD_LEADER, stale_id, Some(Err(PublishRejection::LogDamaged)));
        assert_eq!(receiver.try_recv(), Err(TryRecvError::Empty));
        current_boot.complete(OLD_LEADER, current_id, Some(Err(PublishRejection::NotLeader)));
        assert_eq!(receiver.try_recv(), Ok(Err(PublishRejection::NotLeader)));
    }

    #[test]
    fn removes_cancelled_forwards() {
        let forwards = PendingForwards::new(Boot(1));
        let (_, cancelled_reply) = forwards.register(OLD_LEADER, shard(1));
        let (_, receiver) = forwards.register(OLD_LEADER, shard(1));
        drop(cancelled_reply);
        forwards.expire_for_deposed_leaders(Instant::now(), |_| Some(OLD_LEADER), |_| true);
        assert_eq!(forwards.forwards_by_node.lock()[&OLD_LEADER].len(), 1);
        drop(receiver);
    }
}
