//! Polls the nodes of other regions while a failover domain exists, and decides when this node sends a domain's
//! clients to another region. Only availability depends on these decisions.
//!
//! Silence is counted in polls instead of time, so that a pause of this process does not look like a partition.

use std::collections::BTreeMap;
use std::time::Duration;

use meridian_kafka::Broker;
use meridian_metadata::catalog::regions_of_domain;
use meridian_reads::reads::ReadRouter;
use meridian_region::LeaderLocation;
use meridian_types::{NodeId, RegionId, ShardId, StreamId, TenantId};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::config::HostPort;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A node is unreachable after this many polls without a response.
const UNREACHABLE_POLLS: u32 = 6;
/// A home that is still not replaced after this many polls is probably reachable from the other regions.
const UNREPLACED_HOME_POLLS: u32 = 20;

struct RemoteNode {
    region: RegionId,
    silent_polls: u32,
    /// By listener name, which is empty for the default listener.
    kafka_addresses: BTreeMap<String, String>,
}

/// What this node knows about the nodes of other regions.
pub(crate) struct Reachability {
    nodes: Mutex<BTreeMap<NodeId, RemoteNode>>,
    /// The tenants that this node cannot serve, and the regions that probably can.
    pub(super) redirects: watch::Sender<BTreeMap<TenantId, Vec<RegionId>>>,
}

#[derive(Clone, Copy)]
struct LocalHealth {
    /// Whether this node is in contact with a majority of the regions and witnesses.
    has_lease: bool,
    has_quorum: bool,
}

/// Returns the regions to which a domain's clients should go, or none if they should stay. `silent_polls` has the
/// domain's other regions. `home` is `None` during a move.
fn redirect_regions(
    health: LocalHealth,
    home: Option<RegionId>,
    silent_polls: &BTreeMap<RegionId, u32>,
) -> Vec<RegionId> {
    let (unreachable, reachable): (Vec<RegionId>, Vec<RegionId>) =
        silent_polls.keys().copied().partition(|region| silent_polls[region] >= UNREACHABLE_POLLS);
    let is_isolated = !health.has_lease && unreachable.len() > reachable.len();
    match home.filter(|home| unreachable.contains(home)) {
        Some(home) if is_isolated || silent_polls[&home] >= UNREPLACED_HOME_POLLS => vec![home],
        _ if is_isolated => unreachable,
        _ if !health.has_quorum => reachable,
        _ => Vec::new(),
    }
}

/// Returns the leader of one of this region's shards, if it is live.
pub(super) fn live_leader(reads: &ReadRouter, shard: ShardId) -> Option<NodeId> {
    match reads.region().leader_location(shard) {
        LeaderLocation::Local(_) => Some(reads.local_node().node),
        LeaderLocation::Remote(node) => reads.region().is_live(node).then_some(node),
        LeaderLocation::NoLeader => None,
    }
}

fn region_has_quorum(reads: &ReadRouter) -> bool {
    let (catalog, origin) = (reads.catalog().state(), reads.shard_host().local_origin());
    let nodes = reads.nodes_in(|region| region == origin.region);
    // Nodes that were admitted but have not started yet do not affect the shards.
    nodes.iter().filter(|node| reads.region().is_live(**node)).count() > nodes.len() / 2
        || catalog.shards_of(origin).all(|shard| live_leader(reads, shard).is_some())
}

impl Reachability {
    pub fn new(reads: &ReadRouter) -> Self {
        Self { nodes: Mutex::default(), redirects: reads.domain_redirects().clone() }
    }

    /// Never returns.
    pub async fn run(&self, reads: &ReadRouter) {
        let mut applied = reads.catalog().watch_applied_entry_count();
        while applied.wait_for(|_| reads.catalog().state().homes().has_domains()).await.is_ok() {
            self.poll_while_domains_exist(reads).await;
            self.nodes.lock().clear();
            self.redirects.send_replace(BTreeMap::new());
        }
        std::future::pending().await
    }

    async fn poll_while_domains_exist(&self, reads: &ReadRouter) {
        let (mut polls, mut polls_without_quorum) = (JoinSet::new(), 0_u32);
        while reads.catalog().state().homes().has_domains() {
            for node in self.begin_poll(reads) {
                let reads = reads.clone();
                polls.spawn(async move { (node, Box::pin(reads.peers().kafka_addresses(node)).await) });
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            while let Some(result) = polls.try_join_next() {
                if let Ok((node, Ok(addresses))) = result
                    && let Some(remote) = self.nodes.lock().get_mut(&node)
                {
                    (remote.silent_polls, remote.kafka_addresses) = (0, addresses);
                }
            }
            polls_without_quorum =
                if region_has_quorum(reads) { 0 } else { polls_without_quorum.saturating_add(1) };
            let has_lease = reads.catalog().has_home_lease(StreamId(0));
            self.update_redirects(
                reads,
                LocalHealth { has_lease, has_quorum: polls_without_quorum < UNREACHABLE_POLLS },
            );
        }
    }

    /// Returns the nodes to poll, and counts the poll as unanswered.
    fn begin_poll(&self, reads: &ReadRouter) -> Vec<NodeId> {
        let (catalog, mut nodes) = (reads.catalog().state(), self.nodes.lock());
        let mut previous = std::mem::take(&mut *nodes);
        for row in catalog.nodes().filter(|row| row.region != reads.shard_host().local_origin().region) {
            let unknown =
                RemoteNode { region: row.region, silent_polls: 0, kafka_addresses: BTreeMap::new() };
            let known = previous.remove(&row.id).unwrap_or(unknown);
            nodes.insert(row.id, RemoteNode { silent_polls: known.silent_polls.saturating_add(1), ..known });
        }
        nodes.keys().copied().collect()
    }

    fn update_redirects(&self, reads: &ReadRouter, health: LocalHealth) {
        let (catalog, mut redirects) = (reads.catalog().state(), BTreeMap::new());
        for domain in catalog.homes().domains() {
            let regions = regions_of_domain(&catalog, domain.tenant).into_iter();
            let silent_polls =
                regions.filter_map(|region| Some((region, self.last_responder(region)?.0))).collect();
            let home = domain.pending_move.is_none().then_some(domain.home.region);
            let regions = redirect_regions(health, home, &silent_polls);
            if !regions.is_empty() {
                redirects.insert(domain.tenant, regions);
            }
        }
        self.redirects.send_if_modified(|current| {
            let is_modified = *current != redirects;
            *current = redirects;
            is_modified
        });
    }

    /// Returns the silent polls and the ID of the region's node that responded last.
    pub(super) fn last_responder(&self, region: RegionId) -> Option<(u32, NodeId)> {
        let nodes = self.nodes.lock();
        nodes
            .iter()
            .filter(|(_, remote)| remote.region == region)
            .map(|(node, remote)| (remote.silent_polls, *node))
            .min()
    }

    pub(super) fn is_reachable(&self, node: NodeId) -> bool {
        self.nodes.lock().get(&node).is_some_and(|remote| remote.silent_polls < UNREACHABLE_POLLS)
    }

    /// Returns the brokers to which a tenant's clients of `listener` should go. Omits the nodes that fell silent before
    /// the rest of their region.
    pub(super) fn redirect_brokers(&self, tenant: TenantId, listener: &str) -> Vec<Broker> {
        let regions = self.redirects.borrow().get(&tenant).cloned().unwrap_or_default();
        let mut brokers = Vec::new();
        for region in regions {
            let Some((fewest_polls, _)) = self.last_responder(region) else { continue };
            for (&node, remote) in self.nodes.lock().iter() {
                if remote.region == region
                    && remote.silent_polls.saturating_sub(fewest_polls) < UNREACHABLE_POLLS
                    && let Some(address) = remote.kafka_addresses.get(listener)
                    && let Ok(HostPort { host, port }) = address.parse::<HostPort>()
                {
                    brokers.push(Broker { node, host, port, zone: None });
                }
            }
        }
        brokers
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redirects_only_if_this_region_is_the_one_that_is_cut_off() {
        let [local, eu, ap] = [1, 2, 3].map(RegionId);
        let (lost, long_lost) = (UNREACHABLE_POLLS, UNREPLACED_HOME_POLLS);
        for (case, has_lease, has_quorum, home, polls, expected) in [
            ("healthy", true, true, Some(eu), vec![0, 0], vec![]),
            ("the home failed with the catalog's leader", false, true, Some(eu), vec![lost, 0], vec![]),
            ("slow failover", true, true, None, vec![long_lost, 0], vec![]),
            ("alone with a witness", true, true, Some(local), vec![long_lost], vec![]),
            ("isolated home", false, true, Some(local), vec![lost, lost], vec![eu, ap]),
            ("isolated", false, true, Some(ap), vec![lost, lost], vec![ap]),
            ("no link to the home", true, true, Some(eu), vec![long_lost, 0], vec![eu]),
            ("no quorum", true, false, Some(local), vec![lost, 0], vec![ap]),
        ] {
            let silent_polls = [eu, ap].into_iter().zip(polls).collect();
            assert_eq!(
                redirect_regions(LocalHealth { has_lease, has_quorum }, home, &silent_polls),
                expected,
                "{case}"
            );
        }
    }
}
