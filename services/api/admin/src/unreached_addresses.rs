//! Tracks advertised addresses that were probed and do not reach their node.

use std::collections::BTreeMap;
use std::time::Duration;

use meridian_types::NodeId;
use meridian_wire::v1::UnreachedAddress;
use parking_lot::Mutex;
use tokio::time::Instant;

/// A probe result expires after this long if the node requests no new probe.
const COUNTS_FOR: Duration = Duration::from_secs(3 * 60);

/// The latest failed probes, by node.
#[derive(Debug, Default)]
pub struct UnreachedAddresses(Mutex<BTreeMap<NodeId, Found>>);

#[derive(Debug)]
struct Found {
    unreached: Vec<UnreachedAddress>,
    at: Instant,
}

impl UnreachedAddresses {
    /// Returns the addresses at which `node` is unreachable.
    pub fn unreached(&self, node: NodeId, now: Instant) -> Vec<UnreachedAddress> {
        let known = self.0.lock();
        let known = known.get(&node).filter(|found| now.saturating_duration_since(found.at) < COUNTS_FOR);
        known.map(|found| found.unreached.clone()).unwrap_or_default()
    }

    /// Stores the result of probing a node's addresses. Returns the addresses that became unreachable and those that
    /// recovered.
    pub fn note(
        &self,
        node: NodeId,
        unreached: Vec<UnreachedAddress>,
        now: Instant,
    ) -> (Vec<UnreachedAddress>, Vec<UnreachedAddress>) {
        let mut known = self.0.lock();
        let before = known.remove(&node).map(|found| found.unreached).unwrap_or_default();
        let lacks = |all: &[UnreachedAddress], one: &UnreachedAddress| {
            !all.iter().any(|other| (other.listener, &other.address) == (one.listener, &one.address))
        };
        let lost = unreached.iter().filter(|one| lacks(&before, one)).cloned().collect();
        let back = before.into_iter().filter(|one| lacks(&unreached, one)).collect();
        if !unreached.is_empty() {
            known.insert(node, Found { unreached, at: now });
        }
        (lost, back)
    }
}

#[cfg(test)]
mod tests {
    use meridian_wire::v1::unreached_address::Listener;

    use super::*;

    fn unreached(listener: Listener, address: &str) -> UnreachedAddress {
        UnreachedAddress { listener: listener.into(), address: address.into(), why: "refused".into() }
    }

    #[test]
    fn an_address_is_news_once_each_way() {
        let (addresses, node, now) = (UnreachedAddresses::default(), NodeId(2), Instant::now());
        let (old, new) = (unreached(Listener::Client, "old"), unreached(Listener::Client, "new"));
        assert_eq!(addresses.note(node, vec![old.clone()], now), (vec![old.clone()], vec![]));
        assert_eq!(addresses.note(node, vec![old.clone()], now), (vec![], vec![]));
        assert_eq!(addresses.unreached(node, now), std::slice::from_ref(&old));
        assert_eq!(addresses.unreached(NodeId(3), now), []);
        assert_eq!(addresses.note(node, vec![new.clone()], now), (vec![new.clone()], vec![old]));
        assert_eq!(addresses.unreached(node, now + COUNTS_FOR), [], "it runs no more, or is cut off");
        assert_eq!(addresses.note(node, vec![], now), (vec![], vec![new]));
        assert_eq!(addresses.unreached(node, now), []);
    }
}
