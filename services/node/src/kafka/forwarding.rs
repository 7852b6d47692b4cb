//! Carries a Kafka group request to its coordinator in the home of a failover domain. The sender does not know the
//! home's shard leaders, so any node of the home relays the request, at most once.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use meridian_metadata::catalog::FailoverDomain;
use meridian_reads::reads::ReadRouter;
use meridian_types::{NodeId, TenantId};
use meridian_wire::{ApiError, Reason, v1};

use super::reachability::{Reachability, live_leader};

const HOME_CHECK_INTERVAL: Duration = Duration::from_millis(100);

pub(super) fn no_coordinator_error() -> ApiError {
    ApiError::new(
        Reason::NotLeader,
        "the Kafka group has no coordinator: the tenant's home is moving or unreachable; try again",
    )
}

/// Returns the request's domain, unless its term has ended.
fn domain_in_term(
    reads: &ReadRouter,
    request: &v1::ForwardKafkaRequest,
) -> Result<Arc<FailoverDomain>, ApiError> {
    let domain = reads.catalog().state().homes().domain(TenantId(request.tenant)).cloned();
    domain.filter(|domain| domain.term == request.domain_term).ok_or_else(no_coordinator_error)
}

/// Sends a request to a node of the home. There is no timeout, because JoinGroup waits for the whole rebalance.
pub(super) async fn send_to_home(
    reads: &ReadRouter,
    reachability: &Reachability,
    request: v1::ForwardKafkaRequest,
) -> Result<Vec<Bytes>, ApiError> {
    let home = domain_in_term(reads, &request)?.home.region;
    if home == reads.shard_host().local_origin().region {
        return reads.handle_kafka_request(request).await;
    }
    let (_, node) = reachability.last_responder(home).ok_or_else(no_coordinator_error)?;
    let home_lost = async {
        while reachability.is_reachable(node) && domain_in_term(reads, &request).is_ok() {
            tokio::time::sleep(HOME_CHECK_INTERVAL).await;
        }
    };
    tokio::select! {
        biased;
        () = home_lost => Err(no_coordinator_error()),
        frames = reads.peers().forward_kafka(node, request.clone()) => frames,
    }
}

/// Returns the nodes of this region that must answer a request.
///
/// # Errors
/// NOT_LEADER unless this region is the active home in the request's term, and the shards have leaders.
pub(super) fn coordinators_for(
    reads: &ReadRouter,
    request: &v1::ForwardKafkaRequest,
) -> Result<BTreeSet<NodeId>, ApiError> {
    let (domain, origin) = (domain_in_term(reads, request)?, reads.shard_host().local_origin());
    if !domain.is_active_in(origin) {
        return Err(no_coordinator_error());
    }
    if request.relayed {
        return Ok(BTreeSet::from([reads.local_node().node]));
    }
    let catalog = reads.catalog().state();
    let shards = match request.group.as_str() {
        "" => catalog.group_state_shards(origin.region, domain.tenant),
        group => Vec::from_iter(catalog.shard_of_group(origin, domain.tenant, group)),
    };
    let shards = shards.into_iter().filter(|shard| shard.origin == origin);
    shards.map(|shard| live_leader(reads, shard).ok_or_else(no_coordinator_error)).collect()
}
