//! Implements the home lease, without which a node accepts no writes to a home stream that fails over automatically.
//! The lease limits what a replaced home acknowledges. The stream's order does not depend on it.
//! Global groups and queues can opt in to the same lease.
//!
//! Renewing the catalog's read lease also renews the home lease. While that fails, the node asks the other regions and
//! the witnesses directly, because a home that has only lost the catalog's leader is not replaced, and must stay
//! writable. Each response is a *grant*, and names the streams that have moved without the node's knowledge.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::select_ok;
use meridian_types::{NodeId, RegionId, StreamId};
use meridian_wire::v1;
use tokio::time::{Instant, sleep, timeout};

use super::handle::RaftGroupHandle;
use super::session::HomeLeaseGrant;
use crate::catalog::{Catalog, failover_voters};

/// Requests overlap, so the lease holds on any link whose round trip is this much shorter than the lease.
const GRANT_REQUEST_INTERVAL: Duration = Duration::from_millis(500);

fn region_of(catalog: &Catalog, node: NodeId) -> Option<RegionId> {
    catalog.nodes().find(|row| row.id == node).map(|row| row.region)
}

fn nodes_of_region(catalog: &Catalog, region: RegionId) -> BTreeSet<NodeId> {
    catalog.nodes_and_witnesses().filter(|node| node.region == region).map(|node| node.id).collect()
}

impl RaftGroupHandle<Catalog> {
    /// By default 3 s, which is how long a home must be unreachable before its failover begins.
    pub fn home_lease_duration(&self) -> Duration {
        self.read_lease_duration() * 3 / 2
    }

    /// Whether a successful renewal of the read lease began within the last `max_age`.
    fn was_read_lease_renewed_within(&self, max_age: Duration) -> bool {
        let expires_at = self.0.read_lease.lock().expires_at;
        expires_at
            .is_some_and(|expires_at| Instant::now() + self.read_lease_duration() < expires_at + max_age)
    }

    /// Whether this node may act on its own record of the stream's home.
    pub fn has_home_lease(&self, stream: StreamId) -> bool {
        let duration = self.home_lease_duration();
        if self.was_read_lease_renewed_within(duration) {
            return true;
        }
        let catalog = self.state();
        let mut granting_regions = BTreeSet::from_iter(region_of(&catalog, self.0.config.node));
        let grants = self.0.home_lease_grants.lock();
        for grant in grants.values().filter(|grant| grant.requested_at.elapsed() < duration) {
            if grant.moved_streams.contains(&stream) {
                return false;
            }
            granting_regions.insert(grant.region);
        }
        // Exactly half is enough, because the other half cannot start a failover.
        let granting_voters =
            failover_voters(&catalog).filter(|voter| granting_regions.contains(&voter.id)).count();
        2 * granting_voters >= failover_voters(&catalog).count()
    }

    /// Returns since when this node has held the lease without a gap, or `None` if it does not hold it. After the first
    /// call, the node requests grants even if its region is no stream's home.
    pub fn home_lease_held_since(&self) -> Option<Instant> {
        let renewed_at = self.home_lease_renewed_at();
        let mut period = self.0.home_lease_period.lock();
        let now = Instant::now();
        let mut current = period.take().filter(|period| now < period.end).unwrap_or(now..now);
        if let Some(renewed_at) = renewed_at {
            current.end = current.end.max(renewed_at + self.home_lease_duration());
        }
        let since = (now < current.end).then_some(current.start);
        *period = Some(current);
        since
    }

    /// Returns when the latest successful renewal began, through either the read lease or grants.
    fn home_lease_renewed_at(&self) -> Option<Instant> {
        let by_read_lease = self.0.read_lease.lock().expires_at.map(|at| at - self.read_lease_duration());
        let catalog = self.state();
        let local_region = region_of(&catalog, self.0.config.node);
        let grants = self.0.home_lease_grants.lock();
        let latest_grant = |region: RegionId| {
            if Some(region) == local_region {
                return Some(Instant::now());
            }
            grants.values().filter(|grant| grant.region == region).map(|grant| grant.requested_at).max()
        };
        let mut times: Vec<_> = failover_voters(&catalog).map(|voter| latest_grant(voter.id)).collect();
        times.sort_unstable();
        // At least half of the voters have granted the lease at or after the median.
        by_read_lease.max(times.get(times.len() / 2).copied().flatten())
    }

    /// Returns whether the region or witness `observer` reaches a majority of the nodes of `region`, or `None` if no
    /// node of `observer` responds.
    pub async fn observer_reaches_region(&self, observer: RegionId, region: RegionId) -> Option<bool> {
        let (catalog, local_node) = (self.state(), self.0.config.node);
        let nodes = &nodes_of_region(&catalog, region);
        let observers = match Some(observer) == region_of(&catalog, local_node) {
            true => BTreeSet::from([local_node]),
            false => nodes_of_region(&catalog, observer),
        };
        if observers.is_empty() {
            return None;
        }
        let probe =
            |node| Box::pin(async move { self.nodes_reachable_from(node, nodes.clone()).await.ok_or(()) });
        let (reachable, _) = select_ok(observers.into_iter().map(probe)).await.ok()?;
        Some(reachable.len() > nodes.len() / 2)
    }

    fn is_lease_used_by_groups(&self) -> bool {
        self.0.home_lease_period.lock().is_some()
    }

    /// Requests grants while the read lease's renewal is overdue and this region needs the home lease. Never returns.
    pub async fn renew_home_lease_loop(self) {
        loop {
            if !self.was_read_lease_renewed_within(self.read_lease_duration() / 2) {
                self.request_grants();
            }
            if self.is_lease_used_by_groups() {
                // Extend the period, so that idle groups see no gap.
                self.home_lease_held_since();
            }
            sleep(GRANT_REQUEST_INTERVAL).await;
        }
    }

    fn request_grants(&self) {
        let applied_entries = Some(*self.watch_applied_entry_count().borrow());
        let (catalog, duration) = (self.state(), self.home_lease_duration());
        let Some(local_region) = region_of(&catalog, self.0.config.node) else { return };
        let needs_lease = catalog.homes().iter().any(|(_, home)| {
            home.automatic_failover && !home.is_ordered() && home.origin.region == local_region
        });
        if !needs_lease && !self.is_lease_used_by_groups() {
            return;
        }
        for row in catalog.nodes_and_witnesses().filter(|row| row.region != local_region) {
            let (shared, node, region) = (Arc::clone(&self.0), row.id, row.region);
            self.0.runtime.spawn(async move {
                let Ok(mut client) = shared.peers.client(node) else { return };
                let (header, requested_at) = (Some(shared.peers.build_header(node)), Instant::now());
                let request = v1::RaftStandingRequest {
                    header,
                    include_stored_state: false,
                    probe: Vec::new(),
                    applied_entries,
                };
                let Ok(Ok(response)) = timeout(duration, client.standing(request)).await else { return };
                let moved_streams = response.into_inner().moved_streams.into_iter().map(StreamId).collect();
                let mut grants = shared.home_lease_grants.lock();
                if grants.get(&node).is_none_or(|grant| grant.requested_at < requested_at) {
                    grants.insert(node, HomeLeaseGrant { region, requested_at, moved_streams });
                }
            });
        }
    }

    /// Returns the home streams that are leaving or have left the region of `node`. Returns none unless this node's
    /// catalog is newer than that node's, which has `applied_entries`.
    pub(super) fn streams_moved_from(&self, node: NodeId, applied_entries: u64) -> Vec<u64> {
        let is_newer = *self.watch_applied_entry_count().borrow() > applied_entries;
        let catalog = self.state();
        let Some(region) = region_of(&catalog, node).filter(|_| is_newer) else { return Vec::new() };
        let home_streams = catalog.homes().iter().filter(|(_, home)| !home.is_ordered());
        let moved = home_streams.filter(|(_, home)| {
            if home.origin.region == region {
                home.pending_move.is_some()
            } else {
                home.segments.iter().any(|segment| segment.origin.region == region)
            }
        });
        moved.map(|(stream, _)| stream.0).collect()
    }
}
