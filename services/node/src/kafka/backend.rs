//! Implements the Kafka listener's backend traits for a node.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use meridian_access::{ScramProof, ScramServerSignature};
use meridian_groups::routing::BOUND_DOMAIN_TERM;
use meridian_kafka::{
    Backend, Broker, Caller, ClusterInfo, Credentials, DomainView, GroupCoordinator, LaneOffsets, Peer,
    PublishRequest, PublishResult, QuotaDirection, ReadRequest, ReadResult, StreamView, StreamVisibilityKey,
    VisibleStreamNames,
};
use meridian_metadata::catalog::{FailoverDomain, StreamRow};
use meridian_reads::context::KafkaRequestHandler;
use meridian_reads::residency::stores_tenant;
use meridian_sessions::{FetchedLane, LaneExtent, LaneFetch, ProtocolSession, TrafficDirection};
use meridian_types::settings::{GroupChanges, Setting as _};
use meridian_types::{Cursor, Lane, NodeId, Offset, StreamId, StreamName, TenantName, Timestamp};
use meridian_wire::{ApiError, Reason, Rpc, v1};

use super::BackendComponents;
use super::forwarding::{coordinators_for, no_coordinator_error, send_to_home};
use super::view_cache::{StreamViewCache, writer_regions};
use crate::config::HostPort;

/// The Kafka listener's interface to the node. Clones share state.
#[derive(Clone)]
pub(crate) struct NodeBackend(Arc<(BackendComponents, StreamViewCache)>);

impl NodeBackend {
    pub fn new(parts: BackendComponents) -> Self {
        Self(Arc::new((parts, StreamViewCache::default())))
    }

    fn authenticated_backend(&self, peer: &Peer, session: ProtocolSession) -> AuthenticatedNodeBackend {
        AuthenticatedNodeBackend {
            backend: self.clone(),
            session,
            extra_listener_name: peer.extra_listener_name.clone(),
            bound_term: None,
        }
    }

    /// Returns the handler for the group requests of the failover domains whose home is this region.
    pub fn request_handler(
        self,
        coordinator: GroupCoordinator<AuthenticatedNodeBackend>,
    ) -> Arc<KafkaRequestHandler> {
        Arc::new(move |request: v1::ForwardKafkaRequest| {
            self.clone().answer_as_home(coordinator.clone(), request).boxed()
        })
    }

    async fn answer_as_home(
        self,
        coordinator: GroupCoordinator<AuthenticatedNodeBackend>,
        request: v1::ForwardKafkaRequest,
    ) -> Result<Vec<Bytes>, ApiError> {
        let (reads, mut frames) = (&self.0.0.reads, Vec::new());
        for node in coordinators_for(reads, &request)? {
            let request = v1::ForwardKafkaRequest { relayed: true, ..request.clone() };
            if node == reads.local_node().node {
                let (caller, address) = self.forwarded_caller(&request)?;
                frames.push(coordinator.answer_forwarded(&caller, address.ip(), request).await?);
            } else {
                frames.extend(reads.peers().forward_kafka(node, request).await?);
            }
        }
        Ok(frames)
    }

    fn forwarded_caller(
        &self,
        request: &v1::ForwardKafkaRequest,
    ) -> Result<(AuthenticatedNodeBackend, SocketAddr), ApiError> {
        let address = request.client_address.parse::<SocketAddr>();
        let address = address.map_err(|error| ApiError::new(Reason::InvalidArgument, error.to_string()))?;
        let session = self.0.0.sessions.open_forwarded_session(address, &request.principals)?;
        let peer = Peer { address, certificate_identity: None, extra_listener_name: None };
        let caller = self.authenticated_backend(&peer, session);
        // The two nodes can briefly disagree about the principal's grants, and so about its tenant.
        let is_same_tenant = caller.domain().is_some_and(|domain| domain.tenant.0 == request.tenant);
        if is_same_tenant { Ok((caller, address)) } else { Err(no_coordinator_error()) }
    }
}

impl Backend for NodeBackend {
    type Caller = AuthenticatedNodeBackend;

    fn authenticate(
        &self,
        peer: &Peer,
        credentials: Credentials,
    ) -> Result<AuthenticatedNodeBackend, ApiError> {
        let api_key = match &credentials {
            Credentials::Anonymous => None,
            Credentials::ApiKey(api_key) => Some(api_key.as_str()),
        };
        let certificate = peer.certificate_identity.as_ref();
        match self.0.0.sessions.authenticate(peer.address, certificate, api_key) {
            Ok(session) => Ok(self.authenticated_backend(peer, session)),
            // Replace the gateway's message, because it refers to gRPC metadata, which Kafka clients do not have.
            Err(error) if api_key.is_none() && certificate.is_none() => {
                let message = "authentication is required: set sasl.mechanism to PLAIN and use an API key as the \
                 password, or present a client certificate if the listener uses TLS";
                Err(ApiError::new(error.reason, message))
            }
            Err(error) => Err(error),
        }
    }

    fn authenticate_scram(
        &self,
        peer: &Peer,
        proof: &ScramProof,
    ) -> Result<(AuthenticatedNodeBackend, ScramServerSignature), ApiError> {
        let (session, signature) = self.0.0.sessions.authenticate_scram(peer.address, proof)?;
        Ok((self.authenticated_backend(peer, session), signature))
    }
}

/// The backend as seen by one authenticated client.
#[derive(Clone)]
pub(crate) struct AuthenticatedNodeBackend {
    backend: NodeBackend,
    session: ProtocolSession,
    extra_listener_name: Option<Arc<str>>,
    bound_term: Option<u64>,
}

impl AuthenticatedNodeBackend {
    /// Returns the failover domain of the client's tenant, if this region stores the tenant.
    fn domain(&self) -> Option<Arc<FailoverDomain>> {
        let parts = &self.backend.0.0;
        let catalog = parts.catalog.state();
        if !catalog.homes().has_domains() {
            return None;
        }
        let tenant = catalog.tenant_by_name(&self.session.tenant().ok()?)?.id;
        let domain = catalog.homes().domain(tenant)?.clone();
        stores_tenant(&catalog, parts.shard_host.local_origin().region, tenant).then_some(domain)
    }

    /// Such a client must stay in its region, because the same topic can have other events elsewhere.
    fn sees_excluded_streams(&self, domain: &FailoverDomain) -> bool {
        domain.excluded_streams.iter().any(|stream| self.session.visible_stream_by_id(*stream).is_some())
    }

    fn stream_view(&self, row: &Arc<StreamRow>) -> Arc<StreamView> {
        let (parts, view_cache) = &*self.backend.0;
        view_cache.get(parts, row)
    }

    /// Returns the live nodes that have a Kafka address for `extra_listener`, or for the default listener.
    fn brokers(&self, extra_listener: Option<&str>) -> Vec<Broker> {
        self.to_brokers(self.backend.0.0.region.kafka_addresses().into_iter(), extra_listener)
    }

    fn to_brokers(
        &self,
        addresses: impl Iterator<Item = (NodeId, String)>,
        extra_listener: Option<&str>,
    ) -> Vec<Broker> {
        let region = &self.backend.0.0.region;
        let extra_addresses = extra_listener.map(|name| region.listener_addresses(name));
        let to_broker = |(node, default_address): (NodeId, String)| {
            let address = match &extra_addresses {
                Some(extra_addresses) => &extra_addresses.get(&node)?.kafka,
                None => &default_address,
            };
            let HostPort { host, port } = address.parse().ok()?;
            Some(Broker { node, host, port, zone: region.placement().zones().of(node).cloned() })
        };
        addresses.filter_map(to_broker).collect()
    }
}

const fn to_traffic_direction(direction: QuotaDirection) -> TrafficDirection {
    match direction {
        QuotaDirection::Produce => TrafficDirection::Ingress,
        QuotaDirection::Fetch => TrafficDirection::Egress,
    }
}

fn to_lane_offsets(extent: LaneExtent) -> LaneOffsets {
    LaneOffsets {
        lane: extent.lane,
        start_offset: extent.start_offset,
        end_offset: extent.end_offset,
        stable_offset: extent.stable_offset,
        offset_at_time: extent.offset_at_time,
        retained_bytes: extent.retained_bytes,
        is_end_provisional: extent.is_end_provisional,
        local_start: extent.local_start,
        tiered_end: extent.tiered_end,
    }
}

impl Caller for AuthenticatedNodeBackend {
    fn check_credentials(&self) -> Result<(), ApiError> {
        self.session.check_credentials()
    }

    fn session_lifetime(&self) -> Result<Option<Duration>, ApiError> {
        self.session.token_time_left()
    }

    fn set_client_id(&self, client_id: &str) {
        self.session.set_client_id(client_id);
    }

    fn tenant(&self) -> Result<TenantName, ApiError> {
        self.session.tenant()
    }

    fn tenant_defaults(&self) -> v1::KafkaDefaults {
        let catalog = self.backend.0.0.catalog.state();
        let tenant = self.session.tenant().ok().and_then(|name| catalog.tenant_by_name(&name));
        tenant.and_then(|tenant| catalog.homes().kafka_defaults(tenant.id)).unwrap_or_default()
    }

    fn cluster_info(&self) -> ClusterInfo {
        let BackendComponents { local_node, catalog, auto_create_topics, max_transaction_timeout_ms, .. } =
            &self.backend.0.0;
        let placement = self.backend.0.0.region.placement();
        ClusterInfo {
            // Each region appears as a separate cluster, unless the client can move between regions.
            cluster_id: match self.domain() {
                Some(domain) if !self.sees_excluded_streams(&domain) => local_node.cluster.to_string(),
                _ => format!("{}.{}", local_node.cluster, local_node.region),
            },
            local_node: local_node.node,
            brokers: self.brokers(self.extra_listener_name.as_deref()),
            region: local_node.region.clone(),
            replication_factor: placement.replication_factor().min(placement.nodes().count()),
            regions: catalog.state().regions().map(|region| region.name.clone()).collect(),
            auto_create_topics: *auto_create_topics,
            max_transaction_timeout_ms: *max_transaction_timeout_ms,
        }
    }

    fn replicas(&self, stored_lane: Lane) -> Vec<(NodeId, bool)> {
        let BackendComponents { catalog, region, .. } = &self.backend.0.0;
        let placement = region.placement();
        let shard = catalog.state().shard_of(stored_lane).and_then(|shard| placement.shard(shard));
        shard
            .into_iter()
            .flat_map(|shard| &shard.members)
            .map(|node| (*node, region.is_live(*node)))
            .collect()
    }

    fn is_read_replica(&self, node: NodeId, stored_lane: Lane) -> bool {
        let BackendComponents { reads, region, .. } = &self.backend.0.0;
        reads.shard_of(stored_lane).is_some_and(|shard| region.is_read_replica(node, shard))
    }

    fn record_cross_zone_fetch(&self, bytes: u64) {
        self.backend.0.0.reads.metrics().cross_zone_fetch_bytes.inc_by(bytes);
    }

    async fn call_rpc<R: Rpc>(&self, request: R) -> Result<R::Response, ApiError> {
        // The call would follow the home, and act there for members that this node no longer coordinates.
        if self.bound_term.is_some() && self.bound_term != self.domain_term() {
            return Err(no_coordinator_error());
        }
        BOUND_DOMAIN_TERM.scope(self.bound_term, self.session.call(request)).await
    }

    fn streams(&self) -> Vec<Arc<StreamView>> {
        let (parts, view_cache) = &*self.backend.0;
        view_cache.get_all(parts, &self.session.streams())
    }

    fn visible_stream_names(&self) -> VisibleStreamNames {
        let other_regions = writer_regions(&self.backend.0.0).into_iter().skip(1).map(|writer| writer.region);
        let streams = self.session.streams().iter().map(|row| row.name.clone()).collect();
        VisibleStreamNames { streams, other_regions: other_regions.collect() }
    }

    fn all_regions_streams(&self) -> Vec<StreamName> {
        let (catalog, mut streams) = (self.backend.0.0.catalog.state(), self.session.streams());
        streams.retain(|row| {
            GroupChanges::get(&row.settings.labels) == Some(GroupChanges::AllRegions)
                && catalog.domain_of(row.id).is_none()
        });
        streams.iter().map(|row| row.name.clone()).collect()
    }

    fn stream_visibility_key(&self) -> StreamVisibilityKey {
        let principal = self.session.principal().map(ToString::to_string).unwrap_or_default();
        StreamVisibilityKey {
            principal,
            identity_hash: self.session.identity_hash(),
            revision: self.backend.0.0.catalog.state().revision(),
        }
    }

    fn cached_stream(&self, name: &str) -> Option<Arc<StreamView>> {
        self.session.visible_stream(name).map(|row| self.stream_view(&row))
    }

    fn cached_stream_by_id(&self, id: StreamId) -> Option<Arc<StreamView>> {
        self.session.visible_stream_by_id(id).map(|row| self.stream_view(&row))
    }

    async fn stream(&self, name: &str) -> Result<Arc<StreamView>, ApiError> {
        self.session.resolve_stream(name).await.map(|row| self.stream_view(&row))
    }

    fn require_cached_stream(&self, name: &str) -> Result<Arc<StreamView>, ApiError> {
        self.session.local_stream(name).map(|row| self.stream_view(&row))
    }

    async fn publish(&self, batch: PublishRequest) -> Result<PublishResult, ApiError> {
        let PublishRequest { stream, partition, batch, timeout, requires_min_regions } = batch;
        let base_offset =
            self.session.publish(stream.id, partition, batch, timeout, requires_min_regions).await?;
        let BackendComponents { catalog, shard_host, .. } = &self.backend.0.0;
        let catalog = catalog.state();
        let trimmed_before =
            |origin| catalog.trimmed_before_offset(Lane { stream: stream.id, partition, origin });
        let log_start_offset = match &stream.home {
            Some(home) => home.start_after_trim(partition, trimmed_before),
            None => trimmed_before(shard_host.local_origin()),
        };
        Ok(PublishResult { base_offset, log_start_offset })
    }

    fn can_publish(&self, stream: StreamId) -> bool {
        self.session.can_publish(stream)
    }

    async fn send_transaction_request(
        &self,
        request: v1::TransactionRequest,
    ) -> Result<v1::TransactionResponse, ApiError> {
        BOUND_DOMAIN_TERM
            .scope(self.bound_term, Box::pin(self.session.send_transaction_request(request)))
            .await
    }

    async fn lane_offsets(
        &self,
        stream: &Arc<StreamView>,
        since: Option<Timestamp>,
    ) -> Result<Vec<LaneOffsets>, ApiError> {
        Ok(self
            .session
            .lane_extents(stream.id, since, true)
            .await?
            .into_iter()
            .map(to_lane_offsets)
            .collect())
    }

    async fn lane_ends(&self, stream: &Arc<StreamView>) -> Result<Vec<LaneOffsets>, ApiError> {
        Ok(self
            .session
            .lane_extents(stream.id, None, false)
            .await?
            .into_iter()
            .map(to_lane_offsets)
            .collect())
    }

    async fn offset_for_time(&self, lane: Lane, time: Option<Timestamp>) -> Result<Option<Offset>, ApiError> {
        Box::pin(self.session.offset_for_time(lane, time)).await
    }

    async fn producers(&self, lane: Lane) -> Result<Vec<v1::LaneProducer>, ApiError> {
        Box::pin(self.session.producers(lane)).await
    }

    async fn is_invalid_everywhere(&self, extent: LaneOffsets, offset: Offset) -> bool {
        // A conversion may have given the offset to another region's event.
        let is_converting = extent.is_end_provisional
            && !meridian_types::home::StreamHome::is_view_origin(extent.lane.origin);
        if is_converting || self.session.may_predate_restore(extent.lane, offset) {
            return false;
        }
        (!extent.is_end_provisional && self.session.is_offset_unused(extent.lane, extent.end_offset, offset))
            || self.session.confirm_view(extent.lane).await.is_ok()
    }

    async fn cursor_at(&self, lane: Lane, offset: Offset) -> Result<Cursor, ApiError> {
        let (order, mut cursor) =
            (self.session.view_order_at(lane, offset).await?, Cursor::start(lane.stream));
        let positions = Box::pin(order.lane_offsets_at(lane.partition, offset)).await?;
        positions.lane_offsets().for_each(|(origin, partition, next)| cursor.set(origin, partition, next));
        Ok(cursor)
    }

    async fn first_unread_offset(&self, lane: Lane, cursor: &Cursor) -> Result<Offset, ApiError> {
        let (order, partition) = (self.session.stream_order(lane.stream).await?, lane.partition);
        Box::pin(order.first_unread_offset(partition, |origin| cursor.next(origin, partition))).await
    }

    async fn stream_offset(&self, lane: Lane, offset: Offset) -> Option<Offset> {
        let order = self.session.stream_order(lane.stream).await.ok()?;
        Box::pin(order.earliest_offset(lane.partition, &[(lane.origin, offset)].into())).await.ok()?
    }

    async fn read(&self, requests: Vec<ReadRequest>) -> Vec<Result<ReadResult, ApiError>> {
        let to_lane_fetch = |ReadRequest { lane, from_offset, max_bytes, read_committed }| LaneFetch {
            lane,
            from_offset,
            stop_before_offset: Offset(u64::MAX),
            max_bytes,
            read_committed,
        };
        let lane_fetches: Vec<LaneFetch> = requests.into_iter().map(to_lane_fetch).collect();
        let to_read_result = |FetchedLane {
                                  batches,
                                  start_offset,
                                  end_offset,
                                  stable_offset,
                                  aborted_batch_offsets,
                                  stalled_transactions,
                                  memory_permit,
                                  is_loading,
                                  ..
                              }| {
            ReadResult {
                batches,
                start_offset,
                end_offset,
                stable_offset,
                aborted_batch_offsets,
                stalled_transactions,
                memory_guard: memory_permit,
                is_loading,
            }
        };
        self.session.read(&lane_fetches).await.into_iter().map(|read| read.map(to_read_result)).collect()
    }

    async fn wait_for_events(&self, lanes: &[ReadRequest]) {
        let positions: Vec<_> = lanes.iter().map(|request| (request.lane, request.from_offset)).collect();
        self.session.wait_for_events(&positions).await;
    }

    fn throttle_time(&self, direction: QuotaDirection) -> Duration {
        self.session.throttle_time(to_traffic_direction(direction))
    }

    async fn wait_for_quota(&self, direction: QuotaDirection) {
        self.session.wait_for_quota(to_traffic_direction(direction)).await;
    }

    fn egress_bytes_per_sec(&self) -> Option<u64> {
        self.session.egress_limit_bytes_per_sec()
    }

    fn record_egress(&self, stream: StreamId, bytes: u64) {
        self.session.record_egress(stream, bytes);
    }

    fn is_tenant_paused(&self) -> bool {
        self.session.is_tenant_paused()
    }

    fn supports_stored_membership(&self) -> bool {
        self.session.can_store_kafka_membership()
    }

    async fn read_or_replace_membership(
        &self,
        group: &str,
        request: v1::KafkaMembershipRequest,
    ) -> Result<v1::StoredKafkaMembership, ApiError> {
        Box::pin(self.session.read_or_replace_membership(group, request)).await
    }

    fn time_since_conversion(&self, stream: &StreamView) -> Option<Duration> {
        let converted_at = stream.regional_history.as_ref()?.segments.first()?.ended_at;
        Some(Duration::from_millis(self.backend.0.0.reads.clock().now().0.saturating_sub(converted_at.0)))
    }

    fn domain_term(&self) -> Option<u64> {
        self.domain().map(|domain| domain.term)
    }

    fn failover_domain(&self) -> Option<DomainView> {
        self.domain().map(|domain| DomainView {
            excluded_streams: domain.excluded_streams.clone(),
            sees_excluded_streams: self.sees_excluded_streams(&domain),
        })
    }

    fn bind_to_term(&self, term: u64) -> Self {
        Self { bound_term: Some(term), ..self.clone() }
    }

    fn bound_term(&self) -> Option<u64> {
        self.bound_term
    }

    async fn forward_to_home(&self, request: v1::ForwardKafkaRequest) -> Result<Vec<Bytes>, ApiError> {
        let tenant = self.domain().ok_or_else(no_coordinator_error)?.tenant.0;
        let (parts, (address, principals)) = (&self.backend.0.0, self.session.forwarded_client());
        let request =
            v1::ForwardKafkaRequest { tenant, principals, client_address: address.to_string(), ..request };
        Box::pin(send_to_home(&parts.reads, &parts.reachability, request)).await
    }

    async fn wait_until_cut_off(&self) {
        let Some(domain) = self.domain() else { return std::future::pending().await };
        let mut redirects = self.backend.0.0.reachability.redirects.subscribe();
        // This cannot fail, because `self` owns the sender.
        let _ = redirects
            .wait_for(|redirects| {
                redirects.contains_key(&domain.tenant) && !self.sees_excluded_streams(&domain)
            })
            .await;
    }

    fn brokers_of_lost_zones(&self) -> Vec<Broker> {
        let addresses = self.backend.0.0.region.kafka_addresses_of_lost_zones();
        if addresses.is_empty() {
            return Vec::new();
        }
        self.to_brokers(addresses.into_iter(), self.extra_listener_name.as_deref())
    }

    fn redirect_brokers(&self) -> Vec<Broker> {
        let Some(domain) = self.domain().filter(|domain| !self.sees_excluded_streams(domain)) else {
            return Vec::new();
        };
        let listener = self.extra_listener_name.as_deref().unwrap_or_default();
        self.backend.0.0.reachability.redirect_brokers(domain.tenant, listener)
    }

    fn coordinator(&self, group: &str) -> Option<NodeId> {
        if let Some(term) = self.bound_term {
            let (domain, origin) = (self.domain()?, self.backend.0.0.shard_host.local_origin());
            // Requests are forwarded to the shard's leader, so it needs no Kafka listener.
            return self
                .session
                .group_coordinator(group)
                .filter(|_| domain.term == term && domain.is_active_in(origin));
        }
        // Choose the coordinator regardless of the listener that the client uses, or one group could have two
        // coordinators.
        let (coordinator, brokers) = (self.session.group_coordinator(group)?, self.brokers(None));
        if brokers.iter().any(|broker| broker.node == coordinator) {
            return Some(coordinator);
        }
        // The group's coordinator has no Kafka listener, so name another broker instead. Choose by a hash of the group
        // name, because all nodes must name the same broker.
        let group_name_hash = group.bytes().fold(0, |group_name_hash: usize, byte| {
            group_name_hash.wrapping_mul(31).wrapping_add(byte.into())
        });
        brokers.get(group_name_hash.checked_rem(brokers.len())?).map(|broker| broker.node)
    }
}
