//! Remembers which of the nodes' advertised addresses failed a reachability check.

use std::collections::BTreeMap;
use std::time::Duration;

use meridian_types::NodeId;
use meridian_wire::v1::UnreachedAddress;
use parking_lot::Mutex;
use tokio::time::Instant;

/// How long the result of probing a node's addresses stays valid, unless that node requests a new probe.
const PROBE_RESULT_TTL: Duration = Duration::from_secs(3 * 60);

/// For each node, the addresses that the latest probe could not reach.
#[derive(Debug, Default)]
pub struct UnreachableAddresses(Mutex<BTreeMap<NodeId, AddressProbeResult>>);

#[derive(Debug)]
struct AddressProbeResult {
    unreachable_addresses: Vec<UnreachedAddress>,
    probed_at: Instant,
}

impl UnreachableAddresses {
    /// Returns the addresses at which `node` is unreachable.
    pub fn for_node(&self, node: NodeId, now: Instant) -> Vec<UnreachedAddress> {
        let results = self.0.lock();
        let results = results
            .get(&node)
            .filter(|result| now.saturating_duration_since(result.probed_at) < PROBE_RESULT_TTL);
        results.map(|result| result.unreachable_addresses.clone()).unwrap_or_default()
    }

    /// Stores the result of probing a node's addresses. Returns the addresses that became unreachable and those that
    /// recovered.
    pub fn record(
        &self,
        node: NodeId,
        unreachable_addresses: Vec<UnreachedAddress>,
        now: Instant,
    ) -> (Vec<UnreachedAddress>, Vec<UnreachedAddress>) {
        let mut probe_results = self.0.lock();
        let previously_unreachable =
            probe_results.remove(&node).map(|result| result.unreachable_addresses).unwrap_or_default();
        let is_absent = |list: &[UnreachedAddress], address: &UnreachedAddress| {
            !list.iter().any(|other| (other.listener, &other.address) == (address.listener, &address.address))
        };
        let newly_unreachable = unreachable_addresses
            .iter()
            .filter(|address| is_absent(&previously_unreachable, address))
            .cloned()
            .collect();
        let reachable_again = previously_unreachable
            .into_iter()
            .filter(|address| is_absent(&unreachable_addresses, address))
            .collect();
        if !unreachable_addresses.is_empty() {
            probe_results.insert(node, AddressProbeResult { unreachable_addresses, probed_at: now });
        }
        (newly_unreachable, reachable_again)
    }
}

#[cfg(test)]
mod tests {
    use meridian_wire::v1::unreached_address::Listener;

    use super::*;

    fn failed_address(listener: Listener, address: &str) -> UnreachedAddress {
        UnreachedAddress { listener: listener.into(), address: address.into(), why: "refused".into() }
    }

    #[test]
    fn reports_address_failure_and_recovery_once() {
        let (addresses, node, now) = (UnreachableAddresses::default(), NodeId(2), Instant::now());
        let (old_address, new_address) =
            (failed_address(Listener::Client, "old"), failed_address(Listener::Client, "new"));
        assert_eq!(
            addresses.record(node, vec![old_address.clone()], now),
            (vec![old_address.clone()], vec![])
        );
        assert_eq!(addresses.record(node, vec![old_address.clone()], now), (vec![], vec![]));
        assert_eq!(addresses.for_node(node, now), std::slice::from_ref(&old_address));
        assert_eq!(addresses.for_node(NodeId(3), now), []);
        assert_eq!(
            addresses.record(node, vec![new_address.clone()], now),
            (vec![new_address.clone()], vec![old_address])
        );
        assert_eq!(addresses.for_node(node, now + PROBE_RESULT_TTL), [], "it runs no more, or is cut off");
        assert_eq!(addresses.record(node, vec![], now), (vec![], vec![new_address]));
        assert_eq!(addresses.for_node(node, now), []);
    }
}
