//! Tracks publishes that were forwarded to a shard's leader and await its response.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use meridian_shard::{Ack, Reject};
use meridian_types::{Boot, NodeId, ShardId};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// The low bits of a forward ID that count publishes within one boot. The high bits are the boot number.
const A_LIFE: u32 = 40;
/// How long to wait for a node after another has replaced it as leader. A live node responds sooner.
const LEAVE: Duration = Duration::from_millis(300);

/// A forwarded publish awaiting its response. Dropping it tells the caller that the outcome is unknown.
struct Waiting {
    shard: ShardId,
    answer: oneshot::Sender<Result<Ack, Reject>>,
    /// Since when another node has been known to lead the shard.
    left: Option<Instant>,
}

/// The pending forwarded publishes, by target node.
pub(crate) struct Forwards {
    next: AtomicU64,
    waiting: Mutex<HashMap<NodeId, HashMap<u64, Waiting>>>,
}

impl Forwards {
    /// Creates the table for one boot. IDs are unique across boots, because a leader's late response could otherwise
    /// acknowledge a different publish after a restart.
    pub fn of(boot: Boot) -> Self {
        Self { next: AtomicU64::new(boot.0 << A_LIFE), waiting: Mutex::default() }
    }

    /// Allocates an ID and a receiver for a publish. If the receiver closes without a result, it is unknown whether the
    /// batch was stored, and a retry finds out.
    pub fn begin(&self, node: NodeId, shard: ShardId) -> (u64, oneshot::Receiver<Result<Ack, Reject>>) {
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        let (answer, waiting) = oneshot::channel();
        self.waiting.lock().entry(node).or_default().insert(id, Waiting { shard, answer, left: None });
        (id, waiting)
    }

    /// Delivers a node's response. `None` means that the node is stopping.
    pub fn answered(&self, node: NodeId, id: u64, answer: Option<Result<Ack, Reject>>) {
        let waiting = self.waiting.lock().get_mut(&node).and_then(|waiting| waiting.remove(&id));
        if let (Some(waiting), Some(answer)) = (waiting, answer) {
            let _ = waiting.answer.send(answer);
        }
    }

    /// Fails all publishes forwarded to `node` after a connection to or from it broke, since responses may be lost.
    pub fn lost(&self, node: NodeId) {
        let lost = self.waiting.lock().remove(&node);
        drop(lost);
    }

    /// Fails publishes forwarded to a deposed leader: after a grace period, or immediately if the node is not alive. A
    /// stalled node keeps its connections open, so nothing else would end the wait. Also removes cancelled publishes,
    /// whose response may never come.
    pub fn leave(
        &self,
        now: Instant,
        leader: impl Fn(ShardId) -> Option<NodeId>,
        is_heard: impl Fn(NodeId) -> bool,
    ) {
        for (node, waiting) in self.waiting.lock().iter_mut() {
            let patience = if is_heard(*node) { LEAVE } else { Duration::ZERO };
            waiting.retain(|_, waiting| {
                if waiting.answer.is_closed() {
                    return false;
                }
                let elsewhere = leader(waiting.shard).is_some_and(|leader| leader != *node);
                waiting.left = elsewhere.then(|| waiting.left.unwrap_or(now));
                waiting.left.is_none_or(|left| now < left + patience)
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::{Incarnation, Origin, RegionId, ShardNo};
    use tokio::sync::oneshot::error::TryRecvError;

    use super::*;

    const OLD: NodeId = NodeId(1);
    const NEW: NodeId = NodeId(2);

    fn shard(number: u16) -> ShardId {
        let origin = Origin { region: RegionId(1), incarnation: Incarnation(1) };
        ShardId { origin, no: ShardNo(number) }
    }

    #[test]
    fn a_node_that_stands_still_is_waited_for_until_another_leads() {
        let forwards = Forwards::of(Boot(1));
        let (_, mut moved) = forwards.begin(OLD, shard(1));
        let (id, mut stays) = forwards.begin(OLD, shard(2));
        let mut now = Instant::now();
        let leads = |of_one| move |asked| if asked == shard(1) { of_one } else { Some(OLD) };
        for of_one in [Some(OLD), None, Some(NEW), Some(OLD), Some(NEW)] {
            now += LEAVE;
            forwards.leave(now, leads(of_one), |_| true);
            assert_eq!(moved.try_recv(), Err(TryRecvError::Empty), "{of_one:?}");
        }
        forwards.leave(now + LEAVE, leads(Some(NEW)), |_| true);
        assert_eq!(moved.try_recv(), Err(TryRecvError::Closed));
        assert_eq!(stays.try_recv(), Err(TryRecvError::Empty));
        forwards.answered(OLD, id, Some(Err(Reject::NotLeader)));
        assert_eq!(stays.try_recv(), Ok(Err(Reject::NotLeader)));
        // A node that is not alive has no response in flight, so there is no grace period.
        let (_, mut silent) = forwards.begin(OLD, shard(1));
        forwards.leave(now, leads(Some(OLD)), |_| false);
        assert_eq!(silent.try_recv(), Err(TryRecvError::Empty), "nobody else leads");
        forwards.leave(now, leads(Some(NEW)), |_| false);
        assert_eq!(silent.try_recv(), Err(TryRecvError::Closed));
    }

    #[test]
    fn what_an_earlier_life_asked_for_is_answered_to_nobody() {
        let (before, now) = (Forwards::of(Boot(1)), Forwards::of(Boot(2)));
        let (late, _) = before.begin(OLD, shard(1));
        let (own, mut waits) = now.begin(OLD, shard(1));
        assert_ne!(late, own);
        now.answered(OLD, late, Some(Err(Reject::Damaged)));
        assert_eq!(waits.try_recv(), Err(TryRecvError::Empty));
        now.answered(OLD, own, Some(Err(Reject::NotLeader)));
        assert_eq!(waits.try_recv(), Ok(Err(Reject::NotLeader)));
    }

    #[test]
    fn what_nobody_waits_for_is_forgotten() {
        let forwards = Forwards::of(Boot(1));
        let (_, given_up) = forwards.begin(OLD, shard(1));
        let (_, waits) = forwards.begin(OLD, shard(1));
        drop(given_up);
        forwards.leave(Instant::now(), |_| Some(OLD), |_| true);
        assert_eq!(forwards.waiting.lock()[&OLD].len(), 1);
        drop(waits);
    }
}
