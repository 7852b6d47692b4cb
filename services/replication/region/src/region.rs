//! The `Region` handle: state shared by this crate's tasks, and the interface that the rest of the node uses.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use meridian_metadata::catalog::{Catalog, has_applied_recovery_targets};
use meridian_metadata::placement::{Placement, ShardRow, majority_size};
use meridian_metadata::{QuorumStatus, RaftGroupHandle, RaftStatus};
use meridian_mirror::{
    BandwidthDemand, Dialer, DurableMark, DurableMarks, KnownSchemas, Links, NodeIdentity, PeerHello,
    PeerValidator, RegionPeers, SourceNode,
};
use meridian_schema_store::SchemaStore;
use meridian_shard::{
    PublishAck, PublishError, PublishRejection, ReplicaMessage, ShardHandle, ShardHost, ShardPublishRequest,
};
use meridian_types::{LeaderEpoch, NodeId, Origin, RegionName, ShardId};
use meridian_wire::{ApiError, v1};
use parking_lot::{Mutex, RwLock};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Extensions;

use crate::config::RegionConfig;
use crate::convert::{publish_to_wire, replica_message_to_wire};
use crate::feeds::FollowerFeeds;
use crate::forward::PendingForwards;
use crate::gaps::{self, GapRegistry};
use crate::initial_members::MembersAtStartup;
use crate::inputs::{AgentEvent, ClusterAccess, RewindRequest, ShardCatalog};
use crate::past_shards::ReplicatedPastShards;
use crate::peer_connection::{PeerConnection, PeerConnector, PeerEvent};
use crate::schemas::MirroredSchemas;
use crate::stop_states::StopStates;

/// Publishes are not forwarded to a node that has missed this many heartbeats, since it may be stalled.
const MAX_MISSED_HEARTBEATS: u32 = 4;
const MAX_GAPS_PER_MESSAGE: usize = 1000;

/// The destination of a shard's publishes.
#[derive(Clone)]
pub enum LeaderLocation {
    /// This node leads the shard.
    Local(ShardHandle),
    /// Another node is believed to lead the shard.
    Remote(NodeId),
    /// No usable leader is known, typically during an election.
    NoLeader,
}

/// A handle to this node's view of its region. Cheap to clone.
#[derive(Clone)]
pub struct Region(pub(crate) Arc<RegionInner>);

/// Set when a refill has ended, to the first epoch in which the replica may lead.
type RefillCompletion = Arc<tokio::sync::OnceCell<LeaderEpoch>>;

pub(crate) struct RegionInner {
    pub identity: NodeIdentity,
    pub config: RegionConfig,
    /// When this process began to listen for heartbeats.
    pub started_at: Instant,
    pub placement: RaftGroupHandle<Placement>,
    pub peer_validator: PeerValidator,
    pub durable_marks: Arc<DurableMarks>,
    pub gaps: GapRegistry,
    pub shard_catalog: Arc<dyn ShardCatalog>,
    pub shard_host: OnceLock<Arc<ShardHost>>,
    /// A weak reference, because the links own a handle to this region, which they use to look up shard placement.
    pub links: OnceLock<Weak<Links>>,
    mirrored_schemas: OnceLock<Arc<MirroredSchemas>>,
    pub pending_forwards: PendingForwards,
    pub stop_states: StopStates,
    pub replica_lag: crate::replica_lag::ReplicaLag,
    pub balance_status: Mutex<Option<(v1::GetBalanceResponse, Instant)>>,
    /// The last argument of each node's [`Region::advertise_tiering_key`].
    pub tiering_key_ids: Mutex<BTreeMap<NodeId, Option<u64>>>,
    pub past_shards: ReplicatedPastShards,
    pub saved_tails: OnceLock<meridian_storage::SavedTailStore>,
    /// For each draining node that has responded, the past shards that still need its frames.
    pub shards_blocking_drains: Mutex<BTreeMap<NodeId, BTreeSet<ShardId>>>,
    pub agent_events: mpsc::UnboundedSender<AgentEvent>,
    pub shutdown_token: CancellationToken,
    connector: OnceLock<PeerConnector>,
    connections: RwLock<BTreeMap<NodeId, Arc<PeerConnection>>>,
    pub follower_feeds: FollowerFeeds,
    pub(crate) peer_status_by_node: RwLock<BTreeMap<NodeId, PeerStatus>>,
    pub inbound_grpc_stream_counts: OpenGrpcStreamCounts,
    pub members_at_startup: Mutex<MembersAtStartup>,
    /// Shards with a damaged local replica for which a task is already reading the latest epoch from the placement
    /// group.
    pub shards_fetching_epoch: Mutex<BTreeSet<ShardId>>,
    pub cluster: OnceLock<ClusterAccess>,
    /// The mirrors that this node must rewind.
    pub requested_rewinds: watch::Sender<BTreeMap<ShardId, RewindRequest>>,
    pub restart_refills: Mutex<BTreeMap<(ShardId, LeaderEpoch), RefillCompletion>>,
    /// Cancelled once placement has confirmed that this node's disk was not rolled back.
    pub rollback_check_passed: CancellationToken,
    /// When this process learned that its disk may have lost writes.
    pub lost_writes_noted_at: OnceLock<tokio::time::Instant>,
}

/// Counts the open inbound streams of each peer.
#[derive(Default)]
pub(crate) struct OpenGrpcStreamCounts(Mutex<BTreeMap<NodeId, usize>>);

impl OpenGrpcStreamCounts {
    pub fn increment(&self, node: NodeId) {
        *self.0.lock().entry(node).or_default() += 1;
    }

    /// Records that one of `node`'s RPC streams has closed, and returns how many are still open.
    pub fn decrement(&self, node: NodeId) -> usize {
        let mut open_counts = self.0.lock();
        let open_stream_count = open_counts.entry(node).or_default();
        *open_stream_count = open_stream_count.saturating_sub(1);
        *open_stream_count
    }
}

/// A peer's status from its last heartbeat.
pub(crate) struct PeerStatus {
    pub received_at: Instant,
    pub is_disk_full: bool,
    /// The number of catalog changes that the peer has applied. `None` from older versions.
    pub catalog_revision: Option<u64>,
    /// The regions that the peer's links mirror without a backlog.
    pub up_to_date_regions: BTreeSet<RegionName>,
    /// The peer's demand for the bandwidth of each link. A link that is not listed is idle.
    pub link_demands: BTreeMap<RegionName, BandwidthDemand>,
    /// See [`RegionConfig::kafka_address`].
    pub kafka_address: Option<String>,
    /// See [`RegionConfig::extra_listeners`].
    pub extra_listeners: Vec<v1::ListenerAddresses>,
}

impl Region {
    /// Creates the region handle and the agent's event receiver. Nothing is dialled before the agent runs, and nothing
    /// is served before [`Region::set_shard_host`].
    pub(crate) fn new(
        identity: NodeIdentity,
        config: RegionConfig,
        placement: RaftGroupHandle<Placement>,
        dialer: Arc<dyn Dialer>,
        peer_validator: PeerValidator,
        durable_marks: Arc<DurableMarks>,
        shard_catalog: Arc<dyn ShardCatalog>,
    ) -> (Self, mpsc::UnboundedReceiver<AgentEvent>) {
        let (sender, receiver) = mpsc::unbounded_channel();
        let region = Self(Arc::new(RegionInner {
            identity: identity.clone(),
            config,
            started_at: Instant::now(),
            placement,
            peer_validator: peer_validator.clone(),
            durable_marks,
            gaps: GapRegistry::default(),
            shard_catalog,
            shard_host: OnceLock::new(),
            links: OnceLock::new(),
            mirrored_schemas: OnceLock::new(),
            pending_forwards: PendingForwards::new(identity.boot_number),
            stop_states: StopStates::default(),
            balance_status: Mutex::default(),
            tiering_key_ids: Mutex::default(),
            replica_lag: Default::default(),
            past_shards: ReplicatedPastShards::default(),
            saved_tails: OnceLock::new(),
            shards_blocking_drains: Mutex::default(),
            agent_events: sender,
            shutdown_token: CancellationToken::new(),
            connector: OnceLock::new(),
            connections: RwLock::default(),
            follower_feeds: FollowerFeeds::default(),
            peer_status_by_node: RwLock::default(),
            inbound_grpc_stream_counts: OpenGrpcStreamCounts::default(),
            members_at_startup: Mutex::default(),
            shards_fetching_epoch: Mutex::default(),
            cluster: OnceLock::new(),
            requested_rewinds: watch::Sender::new(BTreeMap::new()),
            restart_refills: Mutex::default(),
            rollback_check_passed: CancellationToken::new(),
            lost_writes_noted_at: OnceLock::new(),
        }));
        let weak_inner = Arc::downgrade(&region.0);
        let on_event = Arc::new(move |node, event| {
            if let Some(inner) = weak_inner.upgrade() {
                inner.on_peer_event(node, event);
            }
        });
        let _ = region.0.connector.set(PeerConnector { identity, dialer, peer_validator, on_event });
        (region, receiver)
    }

    /// Closes all connections and stops all feeds.
    pub fn close(&self) {
        self.0.shutdown_token.cancel();
        self.0.connections.write().clear();
        self.0.follower_feeds.stop_all();
    }

    /// Waits until this node's placement has caught up after the start, and shows that the disk was not rolled back.
    pub async fn wait_for_rollback_check(&self) {
        self.0.rollback_check_passed.cancelled().await;
    }

    /// Makes the sole replicas that do not lead yet look for lost events.
    pub fn note_lost_writes(&self) {
        let _ = self.0.lost_writes_noted_at.set(tokio::time::Instant::now());
    }

    /// Enables refills and shard restores. Call it before the agent runs.
    pub fn set_cluster_access(&self, cluster: ClusterAccess) {
        let _ = self.0.cluster.set(cluster);
    }

    /// Registers the opened shards, which enables serving peers.
    pub fn set_shard_host(&self, host: Arc<ShardHost>) {
        let _ = self.0.shard_host.set(host);
    }

    /// Returns the ranges of events that this region has skipped.
    pub fn gaps(&self) -> &GapRegistry {
        &self.0.gaps
    }

    /// Registers this node's inbound links. When the node relays another region's events, it uses the links to report
    /// whether its own mirror is up to date.
    pub fn set_links(&self, links: &Arc<Links>) {
        let _ = self.0.links.set(Arc::downgrade(links));
    }

    /// Sets the store for the schemas that links deliver. Call it before the links start.
    pub fn set_mirrored_schemas(&self, copies: MirroredSchemas) {
        let _ = self.0.mirrored_schemas.set(Arc::new(copies));
    }

    /// See [`MirroredSchemas::store_with_mirrored_versions`].
    pub fn mirrored_schema_store(&self) -> Option<Arc<SchemaStore>> {
        self.0.mirrored_schemas.get()?.store_with_mirrored_versions()
    }

    /// Asks all other nodes for schema versions that this node lacks, for at most a few seconds. Use it if a schema is
    /// missing and the catalog's leader is unreachable. The versions then appear in [`Region::mirrored_schema_store`].
    pub async fn fetch_schemas(&self, catalog: &Catalog) {
        let Some((copies, links)) =
            self.0.mirrored_schemas.get().zip(self.0.links.get().and_then(Weak::upgrade))
        else {
            return;
        };
        let other_nodes = catalog.nodes().filter(|node| node.id != self.0.identity.node);
        let sources = other_nodes
            .filter_map(|node| {
                Some(SourceNode { region: catalog.region(node.region)?.name.clone(), node: node.id })
            })
            .collect();
        copies.fetch_newer_versions(&links, sources).await;
    }

    /// Opens a connection to each node in placement and closes all others.
    pub(crate) fn sync_connections(&self) {
        let Some(connector) = self.0.connector.get() else { return };
        let placement = self.placement();
        self.0.members_at_startup.lock().record(placement.nodes().map(|(node, _)| node));
        let mut connections = self.0.connections.write();
        let mut previous_connections = std::mem::take(&mut *connections);
        for (node, _) in placement.nodes().filter(|(node, _)| *node != self.0.identity.node) {
            let connection = previous_connections
                .remove(&node)
                .unwrap_or_else(|| Arc::new(PeerConnection::new(connector, node)));
            connections.insert(node, connection);
        }
    }

    /// Returns where to send a shard's publishes.
    pub fn leader_location(&self, shard: ShardId) -> LeaderLocation {
        if self.0.stop_states.are_publishes_paused(shard) {
            return LeaderLocation::NoLeader;
        }
        let handle = self.0.shard_host.get().and_then(|host| host.get(shard));
        let progress = handle.as_ref().map(ShardHandle::progress);
        let elected_leader = self.0.placement.state().shard(shard).and_then(|row| row.leader());
        let placement_epoch = elected_leader.map_or(LeaderEpoch(0), |elected| elected.epoch);
        if let (Some(handle), Some(progress)) = (handle, &progress) {
            if progress.leader_epoch.is_some_and(|epoch| epoch >= placement_epoch) {
                // Until the local leader is ready, report that there is no leader, so that the caller waits as it
                // would during an election.
                let accepts_publishes =
                    progress.accepts_writes && self.has_recovered_past_incarnations(shard);
                return if accepts_publishes {
                    LeaderLocation::Local(handle)
                } else {
                    LeaderLocation::NoLeader
                };
            }
            if let Some((leader, epoch)) = progress.followed_leader
                && epoch >= placement_epoch
            {
                return self.remote_leader_location(leader);
            }
            if progress.promised_epoch > placement_epoch {
                return LeaderLocation::NoLeader;
            }
        }
        match elected_leader {
            Some(elected) if elected.node != self.0.identity.node => {
                self.remote_leader_location(elected.node)
            }
            _ => LeaderLocation::NoLeader,
        }
    }

    /// Whether this node has applied all of the shard's frames from earlier region incarnations that are known to have
    /// survived the restore. In the restored region, a majority must have them too.
    pub(crate) fn has_recovered_past_incarnations(&self, shard: ShardId) -> bool {
        let applied_seq = |past_shard| {
            let host = self.0.shard_host.get()?;
            let seq = host.get(past_shard)?.progress().applied_seq;
            let has_events = || host.get(shard).is_some_and(|new| new.progress().totals.event_count > 0);
            let is_mirror = shard.origin != host.local_origin();
            (is_mirror || self.0.past_shards.is_recovered(past_shard, seq, has_events)).then_some(seq)
        };
        has_applied_recovery_targets(&self.0.shard_catalog.recovery_target_seqs(shard), applied_seq)
    }

    /// Routes to a leader on another node. An unresponsive leader is reported as no leader, so that the caller waits.
    fn remote_leader_location(&self, node: NodeId) -> LeaderLocation {
        if self.is_responsive(node) { LeaderLocation::Remote(node) } else { LeaderLocation::NoLeader }
    }

    /// Returns the number of shards without a known, responsive leader.
    pub fn leaderless_shard_count(&self) -> usize {
        let shard_progress = |shard| Some(self.0.shard_host.get()?.get(shard)?.progress());
        let has_leader = |shard, row: &ShardRow| {
            let local_progress = shard_progress(shard);
            let elected_leader = row.leader().map(|elected| elected.node);
            let followed_leader = local_progress
                .as_ref()
                .and_then(|local_progress| local_progress.followed_leader)
                .map(|(node, _)| node);
            local_progress.is_some_and(|local_progress| local_progress.leader_epoch.is_some())
                || followed_leader.or(elected_leader).is_some_and(|node| self.is_responsive(node))
        };
        self.placement().shards().filter(|(shard, row)| !has_leader(*shard, row)).count()
    }

    /// Whether a node has missed fewer than [`MAX_MISSED_HEARTBEATS`] heartbeats.
    fn is_responsive(&self, node: NodeId) -> bool {
        self.heartbeat_age(node)
            .is_some_and(|age| age < MAX_MISSED_HEARTBEATS * self.0.config.heartbeat_interval)
    }

    /// Fails the publishes that were forwarded to nodes that no longer lead.
    pub(crate) fn expire_forwarded_publishes(&self) {
        let placement = self.placement();
        let leader_of =
            |shard| placement.shard(shard).and_then(|row| row.leader()).map(|elected| elected.node);
        self.0
            .pending_forwards
            .expire_for_deposed_leaders(Instant::now(), leader_of, |node| self.is_responsive(node));
    }

    /// Forwards a batch to a shard's leader on another node, preserving the order of one caller's batches per node. The
    /// returned receiver gets the result, or closes if the outcome is unknown.
    ///
    /// # Errors
    /// The node is unreachable, and nothing was sent.
    pub async fn forward_publish(
        &self,
        target_node: NodeId,
        shard: ShardId,
        publish: ShardPublishRequest,
    ) -> Result<oneshot::Receiver<Result<PublishAck, PublishRejection>>, PublishError> {
        let connection = self.0.connection(target_node).filter(|connection| connection.is_connected());
        let connection = connection.ok_or(PublishError::Rejected(PublishRejection::NotLeader))?;
        let (id, receiver) = self.0.pending_forwards.register(target_node, shard);
        let payload = v1::Word {
            word: Some(v1::word::Word::Publish(v1::ForwardPublish {
                set_shard: shard.no.is_in_set().then_some(shard.no.0.into()),
                ..publish_to_wire(id, publish)
            })),
        };
        // Time out the send so that the caller can route again, because a stalled leader eventually stops reading and
        // may have been replaced.
        let send_result = tokio::time::timeout(
            MAX_MISSED_HEARTBEATS * self.0.config.heartbeat_interval,
            connection.send_bulk(payload, Vec::new(), None),
        )
        .await;
        if !matches!(send_result, Ok(Some(_))) {
            self.0.pending_forwards.complete(target_node, id, None);
            return Err(PublishError::Rejected(PublishRejection::NotLeader));
        }
        Ok(receiver)
    }

    /// Whether a node's free disk space has fallen to the reserved minimum, as measured locally or as last reported.
    pub fn is_disk_full(&self, node: NodeId) -> bool {
        if node == self.0.identity.node {
            return self.0.shard_host.get().is_some_and(|host| host.is_disk_full());
        }
        self.0.peer_status_by_node.read().get(&node).is_some_and(|status| status.is_disk_full)
    }

    /// Whether a shard's leader has a full disk, or too few members have space to form a majority.
    pub fn is_out_of_space(&self, shard: ShardId) -> bool {
        let placement = self.placement();
        let Some(row) = placement.shard(shard) else { return false };
        let has_space = |node: &&NodeId| !self.is_disk_full(**node);
        row.leader().is_some_and(|elected| self.is_disk_full(elected.node))
            || row.members.iter().filter(has_space).count() < majority_size(&row.members)
    }

    /// Validates the `Hello` of another node of this region against the connection's `extensions`.
    ///
    /// # Errors
    /// The peer is from another cluster, region or incarnation, has another node's certificate, or is rejected by the
    /// catalog.
    pub fn validate_region_peer(
        &self,
        hello: &v1::Hello,
        extensions: &Extensions,
    ) -> Result<NodeId, ApiError> {
        let peer = self.validate_hello(hello, extensions)?;
        peer.check_same_region_and_incarnation(&self.0.identity)?;
        Ok(peer.identity.node)
    }

    /// Validates the `Hello` of a node of any region.
    ///
    /// # Errors
    /// Fails if the `Hello` is invalid, the sender is incompatible with this node, or the peer validator rejects the
    /// sender.
    pub fn validate_cluster_peer(
        &self,
        hello: &v1::Hello,
        extensions: &Extensions,
    ) -> Result<NodeId, ApiError> {
        Ok(self.validate_hello(hello, extensions)?.identity.node)
    }

    fn validate_hello(&self, hello: &v1::Hello, extensions: &Extensions) -> Result<PeerHello, ApiError> {
        let peer = PeerHello::from_inbound(hello, extensions)?;
        peer.check_compatible(&self.0.identity)?;
        (self.0.peer_validator)(&peer)?;
        Ok(peer)
    }

    /// Whether a node is this one or has sent a heartbeat within `dead_node_timeout`.
    pub fn is_live(&self, node: NodeId) -> bool {
        node == self.0.identity.node
            || self.heartbeat_age(node).is_some_and(|age| age < self.0.config.dead_node_timeout)
    }

    /// Returns the time since a node's last heartbeat, or `None` if there has been none.
    pub(crate) fn heartbeat_age(&self, node: NodeId) -> Option<Duration> {
        self.0.peer_status_by_node.read().get(&node).map(|status| status.received_at.elapsed())
    }

    /// Returns the `host:port` of each live node of the region that serves Kafka clients.
    pub fn kafka_addresses(&self) -> BTreeMap<NodeId, String> {
        let status = self.0.peer_status_by_node.read();
        let live_peers = status
            .iter()
            .filter(|(_, status)| status.received_at.elapsed() < self.0.config.dead_node_timeout);
        let peer_addresses =
            live_peers.filter_map(|(node, status)| Some((*node, status.kafka_address.clone()?)));
        peer_addresses
            .chain(self.0.config.kafka_address.clone().map(|address| (self.0.identity.node, address)))
            .collect()
    }

    /// Tells the other nodes the ID of this node's first master key, or `None` if it cannot use the bucket.
    pub fn advertise_tiering_key(&self, key_id: Option<u64>) {
        self.0.tiering_key_ids.lock().insert(self.0.identity.node, key_id);
    }

    /// Returns the ID of a node's first master key, if the node is live and can use the bucket.
    pub fn tiering_key_id(&self, node: NodeId) -> Option<u64> {
        let key_id = *self.0.tiering_key_ids.lock().get(&node)?;
        key_id.filter(|_| self.is_live(node))
    }

    /// Returns this node's extra listeners.
    pub fn extra_listeners(&self) -> &[v1::ListenerAddresses] {
        &self.0.config.extra_listeners
    }

    /// Returns the last known addresses of each node of the region, live or not, that has an extra listener `name`.
    pub fn listener_addresses(&self, name: &str) -> BTreeMap<NodeId, v1::ListenerAddresses> {
        let status = self.0.peer_status_by_node.read();
        let peers = status.iter().map(|(node, status)| (*node, status.extra_listeners.as_slice()));
        peers
            .chain([(self.0.identity.node, self.extra_listeners())])
            .filter_map(|(node, listeners)| {
                Some((node, listeners.iter().find(|listener| listener.name == name)?.clone()))
            })
            .collect()
    }

    /// Returns the regions that a peer is mirroring without a backlog, according to its last heartbeat.
    pub(crate) fn up_to_date_regions_of(&self, node: NodeId) -> BTreeSet<RegionName> {
        self.0
            .peer_status_by_node
            .read()
            .get(&node)
            .map(|status| status.up_to_date_regions.clone())
            .unwrap_or_default()
    }

    /// Returns this node's demand for the bandwidth of each link.
    pub(crate) fn link_demands(&self) -> BTreeMap<RegionName, BandwidthDemand> {
        self.0.links.get().and_then(Weak::upgrade).map(|links| links.bandwidth_demands()).unwrap_or_default()
    }

    /// Returns each live peer's demand for the bandwidth of the link from `origin`.
    pub(crate) fn peer_link_demands(&self, origin: &RegionName) -> Vec<BandwidthDemand> {
        let status = self.0.peer_status_by_node.read();
        let live_peers =
            status.values().filter(|status| status.received_at.elapsed() < self.0.config.dead_node_timeout);
        live_peers.map(|status| status.link_demands.get(origin).copied().unwrap_or_default()).collect()
    }

    /// Whether all live peers have applied catalog revision `revision`. Peers that report no revision are ignored.
    pub fn peers_have_catalog_revision(&self, revision: u64) -> bool {
        let peer_dead_timeout = self.0.config.dead_node_timeout;
        let status = self.0.peer_status_by_node.read();
        let mut live_peers =
            status.values().filter(|status| status.received_at.elapsed() < peer_dead_timeout);
        live_peers
            .all(|status| status.catalog_revision.is_none_or(|applied_revision| applied_revision >= revision))
    }

    /// Whether a shard's leader can be asked if it already has a batch, without storing the batch if it does not.
    pub fn leader_supports_duplicate_check(&self, shard: ShardId) -> bool {
        leader_supports_duplicate_check(&self.leader_location(shard), &self.0.peer_status_by_node.read())
    }

    /// Whether a node is neither a voter nor a learner in the placement group, as known locally.
    pub fn has_left_placement_group(&self, node: NodeId) -> bool {
        let status = self.0.placement.status();
        !status.voters.contains(&node) && !status.learners.contains(&node)
    }

    /// Returns a receiver that is notified of every change in the placement group.
    pub fn watch_placement(&self) -> watch::Receiver<u64> {
        self.0.placement.watch_applied_entry_count()
    }

    /// Returns the placement group's voters and leader from the local Raft state, committed or not. `None` if the group
    /// has stopped.
    pub async fn placement_quorum_status(&self) -> Option<QuorumStatus> {
        self.0.placement.quorum_status_of(self.0.identity.node, Duration::ZERO).await
    }

    /// Returns the placement group's local status and its recently observed leader, without waiting.
    pub fn placement_group_status(&self) -> (RaftStatus, Option<NodeId>) {
        (self.0.placement.status(), self.0.placement.leader())
    }

    /// The placement group's state, as this node knows it.
    pub fn placement(&self) -> Arc<Placement> {
        self.0.placement.state()
    }
}

impl RegionInner {
    pub fn connection(&self, node: NodeId) -> Option<Arc<PeerConnection>> {
        self.connections.read().get(&node).cloned()
    }

    /// Sends a control message to another node.
    pub fn send(&self, target_node: NodeId, payload: v1::word::Word) {
        if let Some(connection) = self.connection(target_node) {
            connection.send(payload);
        }
    }

    /// Sends a control message to all other nodes.
    pub fn broadcast(&self, payload: &v1::word::Word) {
        for connection in self.connections.read().values() {
            connection.send(payload.clone());
        }
    }

    /// Returns this region's current origin (its id and incarnation), or `None` before the node's shards are open.
    pub fn local_origin(&self) -> Option<Origin> {
        Some(self.shard_host.get()?.local_origin())
    }

    /// Whether a restore of this process's incarnation has begun, or has completed.
    pub fn is_incarnation_ending(&self) -> bool {
        self.cluster.get().is_some_and(|cluster| {
            cluster.catalog.state().region_by_name(&self.identity.region).is_some_and(|row| {
                row.pending_restore.is_some() || row.incarnation > self.identity.incarnation
            })
        })
    }

    /// Stores the status from a peer's heartbeat.
    pub fn record_heartbeat(&self, node: NodeId, status: PeerStatus) {
        self.peer_status_by_node.write().insert(node, status);
    }

    fn on_peer_event(&self, node: NodeId, event: PeerEvent) {
        match event {
            PeerEvent::Connected => {
                self.reannounce_leadership(node);
                self.resync_followers(node);
                self.send_durable_marks_and_gaps(node);
            }
            PeerEvent::Disconnected => {
                self.pending_forwards.fail_forwards_to(node);
                let _ = self.agent_events.send(AgentEvent::NodeSuspected(node));
            }
        }
    }

    /// Tells a newly connected node which shards this node leads, so that the follower replicas on that node repeat
    /// their requests. Replies to their earlier requests may have been lost, because that node sees the connection as
    /// open before this node does.
    fn reannounce_leadership(&self, node: NodeId) {
        let Some(host) = self.shard_host.get() else { return };
        for shard in host.all_shards() {
            if let Some(epoch) = shard.progress().leader_epoch
                && let Some(payload) =
                    replica_message_to_wire(shard.id, &ReplicaMessage::NewLeader { epoch }).word
            {
                self.send(node, payload);
            }
        }
    }

    /// Sends a node all gaps and all reports of how far other regions have durably mirrored each shard. A node that has
    /// just started knows neither, and each link reports to only one node.
    fn send_durable_marks_and_gaps(&self, node: NodeId) {
        for (shard, region, mark) in self.durable_marks.all_marks() {
            self.send(node, durable_mark_to_wire(shard, &region, mark));
        }
        for gaps in self.gaps.all_gaps().chunks(MAX_GAPS_PER_MESSAGE) {
            self.send(node, v1::word::Word::Gaps(gaps::gaps_to_wire(gaps)));
        }
    }

    /// Makes the local followers of leader `node` re-check where their logs match the leader's, because messages may
    /// have been lost.
    pub fn resync_followers(&self, node: NodeId) {
        let Some(host) = self.shard_host.get() else { return };
        let shards = host.all_shards();
        tokio::spawn(async move {
            for shard in shards {
                if shard.progress().followed_leader.is_some_and(|(leader, _)| leader == node) {
                    shard.notify_peer_connected(node).await;
                }
            }
        });
    }
}

fn durable_mark_to_wire(shard: ShardId, region: &RegionName, wire_mark: DurableMark) -> v1::word::Word {
    let wire_mark = v1::DurableMark {
        shard: Some(shard.into()),
        seq: wire_mark.seq.0,
        events: wire_mark.totals.event_count,
        bytes: wire_mark.totals.payload_bytes,
        hosting_incarnation: wire_mark.incarnation_and_epoch.0,
        leader_epoch: wire_mark.incarnation_and_epoch.1.0,
    };
    v1::word::Word::Durable(v1::RegionDurable { region: region.to_string(), mark: Some(wire_mark) })
}

impl RegionPeers for Region {
    fn schemas(&self) -> Option<Arc<dyn KnownSchemas>> {
        Some(self.0.mirrored_schemas.get()?.clone())
    }

    fn share_durable_mark(&self, shard: ShardId, region: &RegionName, mark: DurableMark) {
        self.0.broadcast(&durable_mark_to_wire(shard, region, mark));
    }

    fn is_placed_elsewhere(&self, shard: ShardId) -> bool {
        let (state, local_node) = (self.0.placement.state(), self.0.identity.node);
        state.shard(shard).is_some_and(|row| !row.is_voter(local_node) && row.learner != Some(local_node))
    }

    fn replica_nodes(&self, shard: ShardId) -> Vec<NodeId> {
        let (state, local_node) = (self.0.placement.state(), self.0.identity.node);
        let mut other_voters = state.shard(shard).map(|row| row.voters()).unwrap_or_default();
        other_voters.retain(|node| *node != local_node);
        // Omit unresponsive nodes, so that links from other regions do not dial them, unless no replica is responsive.
        if other_voters.iter().any(|node| self.is_responsive(*node)) {
            other_voters.retain(|node| self.is_responsive(*node));
        }
        other_voters
    }

    fn is_up_to_date(&self, shard: ShardId) -> bool {
        self.has_all_acked_frames(shard)
    }

    fn may_send(&self, region: &RegionName, shard: ShardId) -> bool {
        self.0.shard_catalog.may_store(region, shard)
    }

    fn is_joining(&self, region: &RegionName) -> bool {
        self.0.shard_catalog.is_joining(region)
    }

    fn history_limit(&self, region: &RegionName) -> Option<meridian_mirror::HistoryLimit> {
        self.0.shard_catalog.history_limit(region)
    }
}

/// Whether the shard's leader can look up a batch without storing the batch. Nodes of release 0.1.0 lack this lookup,
/// and are recognised because they report no catalog revision.
fn leader_supports_duplicate_check(route: &LeaderLocation, status: &BTreeMap<NodeId, PeerStatus>) -> bool {
    let has_batch_lookup = |status: &PeerStatus| status.catalog_revision.is_some();
    match route {
        LeaderLocation::Local(_) => true,
        LeaderLocation::Remote(leader) => status.get(leader).is_none_or(has_batch_lookup),
        // Without a leader, every peer must support batch lookups, because any peer may be elected.
        LeaderLocation::NoLeader => status.values().all(has_batch_lookup),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_lookup_is_unsupported_by_v0_1_leaders() {
        let status = |catalog_revision| {
            let (received_at, up_to_date_regions) = (Instant::now(), BTreeSet::new());
            PeerStatus {
                received_at,
                is_disk_full: false,
                catalog_revision,
                up_to_date_regions,
                link_demands: BTreeMap::new(),
                kafka_address: None,
                extra_listeners: Vec::new(),
            }
        };
        let mut region = BTreeMap::from([(NodeId(1), status(Some(7))), (NodeId(2), status(None))]);
        assert!(leader_supports_duplicate_check(&LeaderLocation::Remote(NodeId(1)), &region));
        assert!(!leader_supports_duplicate_check(&LeaderLocation::Remote(NodeId(2)), &region));
        assert!(
            !leader_supports_duplicate_check(&LeaderLocation::NoLeader, &region),
            "the election may be the old one's"
        );
        region.insert(NodeId(2), status(Some(7)));
        assert!(
            leader_supports_duplicate_check(&LeaderLocation::Remote(NodeId(2)), &region)
                && leader_supports_duplicate_check(&LeaderLocation::NoLeader, &region)
        );
    }
}
