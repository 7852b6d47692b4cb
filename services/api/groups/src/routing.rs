//! Routes a request to a group's coordinator, in this region, in the home of its failover domain, or in the region
//! where the group is active.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use meridian_coordination::stored::GroupId;
use meridian_metadata::catalog::FailoverDomain;
use meridian_region::LeaderLocation;
use meridian_types::{NodeId, RegionId, ShardId, ShardNo};
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::Instant;
use v1::ask_group_request::Ask;
use v1::ask_group_response::Answer;

use super::errors::{home_unavailable_error, not_leader_error};
use crate::domain::{domain_of_group, is_covered, wait_for_catalog};
use crate::manager::GroupManager;
use meridian_reads::gather::SHARD_QUERY_TIMEOUT;
use meridian_reads::peers::PeerError;
use meridian_reads::residency::stores_stream;

const ROUTING_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// When a global group is created, the maximum time to wait until the other regions see the group.
const GROUP_PROPAGATION_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for querying another region about a group.
const REMOTE_QUERY_TIMEOUT: Duration = Duration::from_secs(1);
/// If a region has not responded after this delay, the query is also relayed through the other regions.
const DELAY_BEFORE_RELAY: Duration = Duration::from_millis(300);
/// Timeout for asking a region about a missing group. To load the group, that region may wait for a third one.
const SEARCH_TIMEOUT: Duration = REMOTE_QUERY_TIMEOUT.saturating_mul(2);
/// After a failed search, the region is not searched for this many times as long as the failure took.
const SILENT_REGION_PAUSE_FACTOR: u32 = 3;
/// Timeout for a heartbeat that is forwarded to the home, so that a frozen node does not use up the member's session.
const FORWARDED_HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(4);

/// The GROUP_NOT_FOUND error detail that carries a deleted group's term (ownership generation) between regions. Nodes
/// before release 0.3.0 omit it.
pub(super) const DELETED_TERM_KEY: &str = "deleted_term";

tokio::task_local! {
    /// If set, requests fail instead of following their failover domain into another term. It is task-local so that it
    /// passes through in-process gRPC calls.
    pub static BOUND_DOMAIN_TERM: Option<u64>;
}

/// A group's status, as another region reports it.
pub(crate) struct RemoteGroupStatus {
    /// Whether the group is active in the reporting region.
    pub is_active: bool,
    pub group: v1::Group,
    /// The group's last term (ownership generation), if the region has deleted the group. `group` is then empty.
    pub term_at_deletion: Option<u64>,
}

/// A region responded neither directly nor through a relay.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RegionUnreachable;

/// A group's status in each other region. `Ok(None)` means that the region has no such group.
pub(crate) type RegionStatuses = Vec<(RegionId, Result<Option<RemoteGroupStatus>, RegionUnreachable>)>;

/// Finds a region that reports itself as active for a group of this scope.
pub(crate) fn find_active_region(
    statuses: &RegionStatuses,
    scope: v1::GroupScope,
) -> Option<(RegionId, &RemoteGroupStatus)> {
    statuses.iter().find_map(|(region, status)| {
        let status = status.as_ref().ok()?.as_ref()?;
        (status.is_active && status.group.scope() == scope).then_some((*region, status))
    })
}

pub(crate) fn unreachable_regions(statuses: &RegionStatuses) -> Vec<RegionId> {
    statuses.iter().filter(|(_, status)| status.is_err()).map(|(region, _)| *region).collect()
}

impl GroupManager {
    /// Sends an operation to the group's coordinator, retrying with its successor if it does not respond. The operation
    /// may run twice if a coordinator dies before responding.
    pub async fn call_coordinator(
        &self,
        id: &GroupId,
        start: Vec<u8>,
        operation: Ask,
    ) -> Result<Answer, ApiError> {
        let request = v1::AskGroupRequest { start: start.into(), ..build_coordinator_request(id, operation) };
        Box::pin(self.send_to_coordinator(id, request)).await
    }

    /// A request that another region has forwarded is not forwarded again, so stale catalogs cannot cause a loop.
    pub(crate) async fn send_to_coordinator(
        &self,
        id: &GroupId,
        mut request: v1::AskGroupRequest,
    ) -> Result<Answer, ApiError> {
        if let Some(dry_run) = self.gateway().dry_run() {
            return self.answer_in_dry_run(dry_run, id, request).await;
        }
        let deadline = Instant::now() + SHARD_QUERY_TIMEOUT;
        let is_transient = |error: &ApiError| match error.reason {
            Reason::NotLeader | Reason::ShardUnreachable => true,
            // Retry if this node knows the stream, because the coordinator may learn of a new stream slightly later.
            Reason::StreamNotFound => {
                error.retry_after.is_some() && self.catalog().state().stream(id.stream).is_some()
            }
            _ => false,
        };
        let bound_term = BOUND_DOMAIN_TERM.try_with(|term| *term).ok().flatten();
        loop {
            self.check_stores_tenant(id.tenant)?;
            let domain =
                domain_of_group(&self.catalog().state(), id).filter(|_| request.domain_term == 0).cloned();
            let response = match domain {
                Some(domain) if bound_term.is_some_and(|term| term != domain.term) => {
                    return Err(home_unavailable_error());
                }
                Some(domain) => Box::pin(self.send_to_home(&domain, id, request.clone())).await,
                None => self.send_to_shard_leader(id, &request).await,
            };
            match response {
                Err(error) if is_transient(&error) && Instant::now() < deadline => {
                    // A second long poll would use up what the failover has left of the member's session.
                    if let Some(Ask::Heartbeat(heartbeat)) = &mut request.ask {
                        heartbeat.wait_ms = 0;
                    }
                    tokio::time::sleep(ROUTING_RETRY_INTERVAL).await;
                }
                response => return response,
            }
        }
    }

    /// Returns the shard whose leader handles a request. A content key belongs in the stream's own shards.
    pub(crate) fn shard_of_request(
        &self,
        id: &GroupId,
        request: &v1::AskGroupRequest,
    ) -> Result<ShardId, ApiError> {
        if !matches!(request.ask, Some(Ask::ContentKey(_))) {
            return Ok(self.shard_of_group(id));
        }
        let shards = self.catalog().state().stream(id.stream).and_then(|row| row.shard_set_shards);
        let no = ShardNo(shards.ok_or_else(not_leader_error)?.first);
        Ok(ShardId { origin: self.shard_host().local_origin(), no })
    }

    async fn send_to_shard_leader(
        &self,
        id: &GroupId,
        request: &v1::AskGroupRequest,
    ) -> Result<Answer, ApiError> {
        match self.region().leader_location(self.shard_of_request(id, request)?) {
            LeaderLocation::Local(_) => handle_locally(self, id.clone(), request.clone()).await,
            LeaderLocation::Remote(node) => self.send_to_node(node, request).await,
            LeaderLocation::NoLeader => Err(not_leader_error()),
        }
    }

    pub(crate) async fn send_to_node(
        &self,
        node: NodeId,
        request: &v1::AskGroupRequest,
    ) -> Result<Answer, ApiError> {
        match self.reads().peers().query_group(node, request.clone()).await {
            Ok(response) => answer_or_error(response),
            Err(PeerError::Rejected(error)) => Err(error),
            Err(PeerError::Unreachable(reason)) => {
                tracing::debug!(%node, reason, "the group coordinator is unreachable");
                Err(not_leader_error())
            }
        }
    }

    /// Makes one attempt at the domain's home. A call to another region is abandoned when the domain's term ends.
    async fn send_to_home(
        &self,
        domain: &FailoverDomain,
        id: &GroupId,
        mut request: v1::AskGroupRequest,
    ) -> Result<Answer, ApiError> {
        if domain.pending_move.is_some() {
            return Err(home_unavailable_error());
        }
        request.domain_term = domain.term;
        if domain.home.region == self.shard_host().local_origin().region {
            return self.send_to_shard_leader(id, &request).await;
        }
        let mut nodes = self.reads().nodes_in(|region| region == domain.home.region);
        // Spread this region's nodes over those of the home.
        let first = self.local_node().node.0 as usize % nodes.len().max(1);
        nodes.rotate_left(first);
        let selector = self.home_node_selector();
        let node = selector.select(nodes.into_iter(), Instant::now()).ok_or_else(home_unavailable_error)?;
        let has_term_ended =
            || domain_of_group(&self.catalog().state(), id).is_none_or(|current| current.term != domain.term);
        let is_heartbeat = matches!(request.ask, Some(Ask::Heartbeat(_)));
        let response = tokio::select! {
            biased;
            response = self.send_to_node(node, &request) => response,
            () = wait_for_catalog(self, has_term_ended) => Err(home_unavailable_error()),
            () = tokio::time::sleep(FORWARDED_HEARTBEAT_TIMEOUT), if is_heartbeat => Err(home_unavailable_error()),
            () = self.wait_until_draining() => Err(self.not_ready_error()),
        };
        match &response {
            Err(error) if error.reason == Reason::NotLeader => selector.record_failure(node, Instant::now()),
            _ => selector.record_success(node),
        }
        response
    }

    /// Relays a query for a region that cannot reach the target region directly.
    pub(crate) async fn relay_group_query(&self, request: v1::AskGroupRequest) -> v1::AskGroupResponse {
        let target_region_id = request.in_region;
        let nodes = self.reads().nodes_in(|region| u32::from(region.0) == target_region_id);
        // Clear `in_region`, so that the target node answers the request itself instead of relaying it again.
        let query = self.query_nodes_until_answered(nodes, v1::AskGroupRequest { in_region: 0, ..request });
        let response = tokio::time::timeout(REMOTE_QUERY_TIMEOUT, query).await.ok().flatten();
        let response = response.unwrap_or_else(|| Answer::Error(not_leader_error().into()));
        v1::AskGroupResponse { answer: Some(response), in_region: target_region_id }
    }

    /// Waits, up to a timeout, until the other regions have mirrored a global group, so that they can take it over.
    pub(crate) async fn wait_for_group_propagation(&self, id: &GroupId) {
        if is_covered(self, id) || self.gateway().dry_run().is_some() {
            return;
        }
        let deadline = Instant::now() + GROUP_PROPAGATION_TIMEOUT;
        let region_waits = self.other_regions_storing_stream(id).into_iter().map(|region| async move {
            while self.group_status_in(region, id).await.is_none() && Instant::now() < deadline {
                tokio::time::sleep(ROUTING_RETRY_INTERVAL).await;
            }
        });
        join_all(region_waits).await;
    }

    /// Returns the other regions in which the group can be active: those that have nodes and store its stream.
    pub(crate) fn other_regions_storing_stream(&self, id: &GroupId) -> BTreeSet<RegionId> {
        let (state, local_region) = (self.catalog().state(), self.shard_host().local_origin().region);
        let stream = state.stream(id.stream);
        let regions = state.nodes().map(|node| node.region).filter(|region| *region != local_region);
        regions.filter(|region| stream.is_none_or(|stream| stores_stream(&state, *region, stream))).collect()
    }

    /// Queries all other regions about a group. `is_active_here` tells standby regions that this region has active
    /// members, so they must not take over.
    pub(crate) async fn query_group_statuses(&self, id: &GroupId, is_active_here: bool) -> RegionStatuses {
        let active_region_id: u32 =
            if is_active_here { self.shard_host().local_origin().region.0.into() } else { 0 };
        let regions = self.other_regions_storing_stream(id).into_iter();
        join_all(regions.map(|region| async move {
            (region, self.query_group_status(region, id, active_region_id).await)
        }))
        .await
    }

    /// Like [`Self::query_group_statuses`], but reports a region as unreachable at once if such a query has just failed
    /// there. Otherwise a request that covers many missing groups would wait for a lost region once for each.
    pub(crate) async fn query_responsive_regions(&self, id: &GroupId) -> RegionStatuses {
        join_all(self.other_regions_storing_stream(id).into_iter().map(|region| async move {
            let start = Instant::now();
            if self.silent_regions().lock().get(&region).is_some_and(|until| start < *until) {
                return (region, Err(RegionUnreachable));
            }
            let status = self.query_group_status_within(region, id, 0, SEARCH_TIMEOUT).await;
            if status.is_err() {
                let until = Instant::now() + start.elapsed() * SILENT_REGION_PAUSE_FACTOR;
                self.silent_regions().lock().insert(region, until);
            }
            (region, status)
        }))
        .await
    }

    /// Returns a region's report on a group, or `None` if the region is unreachable or has no such group.
    pub(crate) async fn group_status_in(&self, region: RegionId, id: &GroupId) -> Option<RemoteGroupStatus> {
        self.query_group_status(region, id, 0)
            .await
            .ok()
            .flatten()
            .filter(|status| status.term_at_deletion.is_none())
    }

    pub(crate) async fn query_group_status(
        &self,
        region: RegionId,
        id: &GroupId,
        active_region_id: u32,
    ) -> Result<Option<RemoteGroupStatus>, RegionUnreachable> {
        self.query_group_status_within(region, id, active_region_id, REMOTE_QUERY_TIMEOUT).await
    }

    async fn query_group_status_within(
        &self,
        region: RegionId,
        id: &GroupId,
        active_region_id: u32,
        timeout: Duration,
    ) -> Result<Option<RemoteGroupStatus>, RegionUnreachable> {
        let name = self.catalog().state().region(region).ok_or(RegionUnreachable)?.name.to_string();
        let operation = Ask::Get(v1::GetGroupRequest::default());
        let request =
            v1::AskGroupRequest { works_in: active_region_id, ..build_coordinator_request(id, operation) };
        match Box::pin(self.ask_region(region, request, timeout)).await.ok_or(RegionUnreachable)? {
            Answer::Group(v1::CreateGroupResponse { group: Some(group), .. }) => {
                Ok(Some(RemoteGroupStatus {
                    is_active: group.active_region == name,
                    group,
                    term_at_deletion: None,
                }))
            }
            Answer::Error(error) => {
                let error = ApiError::from_message(&error);
                let term_at_deletion =
                    error.metadata.get(DELETED_TERM_KEY).and_then(|term| term.parse::<u64>().ok());
                let status =
                    RemoteGroupStatus { is_active: false, group: v1::Group::default(), term_at_deletion };
                Ok(term_at_deletion.is_some().then_some(status))
            }
            _ => Ok(None),
        }
    }

    /// Sends an idempotent request to another region, directly and through relays. Returns the first definitive answer.
    pub(crate) async fn ask_region(
        &self,
        region: RegionId,
        request: v1::AskGroupRequest,
        timeout: Duration,
    ) -> Option<Answer> {
        let direct_query = self.query_nodes_until_answered(
            self.reads().nodes_in(|other_region| other_region == region),
            request.clone(),
        );
        let relayed_query = async move {
            tokio::time::sleep(DELAY_BEFORE_RELAY).await;
            let local_region = self.shard_host().local_origin().region;
            let relay_nodes =
                self.reads().nodes_in(|other_region| other_region != region && other_region != local_region);
            self.query_nodes_until_answered(
                relay_nodes,
                v1::AskGroupRequest { in_region: region.0.into(), ..request },
            )
            .await
        };
        let response = first_some([direct_query.boxed(), relayed_query.boxed()].into_iter().collect());
        tokio::time::timeout(timeout, response).await.ok().flatten()
    }

    /// Sends `request` to all `nodes` concurrently. Returns the first answer that is definitive and concerns the region
    /// in `request.in_region`, or `None` if there is no such answer.
    pub(crate) async fn query_nodes_until_answered(
        &self,
        nodes: Vec<NodeId>,
        request: v1::AskGroupRequest,
    ) -> Option<Answer> {
        let target_region_id = request.in_region;
        let query_node = |node| {
            let request = request.clone();
            async move {
                let reply = self.reads().peers().query_group(node, request).await.ok()?;
                reply.answer.filter(|response| {
                    reply.in_region == target_region_id && is_definitive_group_answer(response)
                })
            }
        };
        first_some(nodes.into_iter().map(query_node).collect()).await
    }
}

/// Erases the future's type, which is too deeply nested for the compiler to check in every caller.
fn handle_locally(
    manager: &GroupManager,
    id: GroupId,
    request: v1::AskGroupRequest,
) -> BoxFuture<'_, Result<Answer, ApiError>> {
    manager.handle_as_coordinator(id, request).boxed()
}

/// Returns the first result that is `Some`.
async fn first_some<T>(mut pending: FuturesUnordered<impl Future<Output = Option<T>>>) -> Option<T> {
    while let Some(response) = pending.next().await {
        if response.is_some() {
            return response;
        }
    }
    None
}

/// Whether the response is a result or GROUP_NOT_FOUND. After any other response, another node may still succeed.
fn is_definitive_group_answer(response: &Answer) -> bool {
    match response {
        Answer::Group(_)
        | Answer::Handover(_)
        | Answer::GroupMove(_)
        | Answer::Transaction(_)
        | Answer::ContentKey(_) => true,
        Answer::Error(error) => ApiError::from_message(error).reason == Reason::GroupNotFound,
        _ => false,
    }
}

/// Builds a request for the group's coordinator.
pub(super) fn build_coordinator_request(id: &GroupId, operation: Ask) -> v1::AskGroupRequest {
    v1::AskGroupRequest {
        tenant: id.tenant.0,
        stream_id: id.stream.0,
        group: id.name.clone(),
        ask: Some(operation),
        ..v1::AskGroupRequest::default()
    }
}

fn answer_or_error(response: v1::AskGroupResponse) -> Result<Answer, ApiError> {
    match response.answer {
        Some(Answer::Error(error)) => Err(ApiError::from_message(&error)),
        Some(response) => Ok(response),
        None => Err(ApiError::new(
            Reason::Internal,
            "internal error: the group coordinator returned an empty response",
        )),
    }
}
