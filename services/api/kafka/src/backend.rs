//! The interface between the Kafka listener and the node. The node implements it with its gateway, and tests use an
//! in-memory fake.

use std::any::Any;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use meridian_access::{CertificateIdentity, ScramProof, ScramServerSignature};
use meridian_batch::Codec;
use meridian_types::home::StreamHome;
use meridian_types::{
    Cursor, Lane, NodeId, Offset, Origin, Partition, RegionName, StreamId, StreamName, TenantName, Timestamp,
    ZoneName,
};
use meridian_wire::{ApiError, Reason, Rpc, v1};

/// The other end of a connection.
#[derive(Clone, Debug)]
pub struct Peer {
    /// The client's socket address.
    pub address: SocketAddr,
    /// The identity in the client's TLS certificate, if it presented one.
    pub certificate_identity: Option<CertificateIdentity>,
    /// The name of the extra listener that the client connected to, which selects the brokers' addresses.
    pub extra_listener_name: Option<Arc<str>>,
}

/// The credentials that a client presents.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Credentials {
    /// No credentials, apart from a TLS certificate if there is one.
    Anonymous,
    /// An API key or an access token.
    ApiKey(String),
}

/// The node, as seen by the Kafka listener.
pub trait Backend: Clone + Send + Sync + 'static {
    /// The handle for an authenticated client.
    type Caller: Caller;

    /// Authenticates a client.
    ///
    /// # Errors
    /// UNAUTHENTICATED if the credentials are invalid, or are required and missing.
    fn authenticate(&self, peer: &Peer, credentials: Credentials) -> Result<Self::Caller, ApiError>;

    /// Authenticates a client by a SCRAM proof of its API key. Also returns the server signature to send back.
    ///
    /// # Errors
    /// UNAUTHENTICATED if the proof is invalid.
    fn authenticate_scram(
        &self,
        peer: &Peer,
        scram_proof: &ScramProof,
    ) -> Result<(Self::Caller, ScramServerSignature), ApiError>;
}

/// Backend operations on behalf of one client. Every operation checks the client's permissions.
pub trait Caller: Clone + Send + Sync + 'static {
    /// Checks that the client's credentials are still valid.
    ///
    /// # Errors
    /// UNAUTHENTICATED if its key was revoked or has expired, or its account was deleted.
    fn check_credentials(&self) -> Result<(), ApiError>;

    /// Returns how much longer the client may send requests before it must authenticate again (KIP-368), if there is a
    /// limit.
    ///
    /// # Errors
    /// UNAUTHENTICATED if its access token has expired.
    fn session_lifetime(&self) -> Result<Option<Duration>, ApiError> {
        Ok(None)
    }

    /// Tells the backend the client id in the header of a request.
    fn set_client_id(&self, _client_id: &str) {}

    /// Returns the cluster as Kafka clients see it, which consists of this region's nodes.
    fn cluster_info(&self) -> ClusterInfo;

    /// Returns the nodes of this region that store a lane, sorted by ID, and whether each is alive. Empty if unknown.
    fn replicas(&self, _stored_lane: Lane) -> Vec<(NodeId, bool)> {
        Vec::new()
    }

    /// Whether consumers may be sent to `node`: its replica of the lane is in sync, and the node is not about to leave.
    fn is_read_replica(&self, _node: NodeId, _stored_lane: Lane) -> bool {
        false
    }

    /// Records bytes that were sent to a consumer in another zone.
    fn record_cross_zone_fetch(&self, _bytes: u64) {}

    /// Calls a unary RPC of the client API, with the same authorization, quotas and auditing as over gRPC.
    fn call_rpc<R: Rpc>(&self, request: R) -> impl Future<Output = Result<R::Response, ApiError>> + Send;

    /// Returns the streams that the client may see, sorted by name.
    fn streams(&self) -> Vec<Arc<StreamView>>;

    /// Returns only the names of the visible streams, which is cheaper than [`Caller::streams`].
    fn visible_stream_names(&self) -> VisibleStreamNames;

    /// Returns the visible streams with the label `meridian.group-changes=all-regions` that no failover domain covers.
    fn all_regions_streams(&self) -> Vec<StreamName> {
        Vec::new()
    }

    /// Returns a key for the set of streams that the client may see. Equal keys mean equal sets, even for different
    /// clients or at different times.
    fn stream_visibility_key(&self) -> StreamVisibilityKey;

    /// Looks up a stream by name. If this node does not know the name, waits for the latest catalog state and checks
    /// again.
    ///
    /// # Errors
    /// STREAM_NOT_FOUND or PERMISSION_DENIED.
    fn stream(&self, name: &str) -> impl Future<Output = Result<Arc<StreamView>, ApiError>> + Send;

    /// Like [`Caller::stream`], but uses only local state and never waits for the catalog.
    ///
    /// # Errors
    /// Same as [`Caller::stream`].
    fn require_cached_stream(&self, name: &str) -> Result<Arc<StreamView>, ApiError> {
        self.cached_stream(name)
            .ok_or_else(|| ApiError::new(Reason::StreamNotFound, format!("stream {name} does not exist")))
    }

    /// Looks up a stream by name in this node's local state. Returns `None` if the stream does not exist or the client
    /// may not see it. Every request calls this method for each of its topics.
    fn cached_stream(&self, name: &str) -> Option<Arc<StreamView>> {
        self.streams().into_iter().find(|stream| stream.name.as_str() == name)
    }

    /// Returns the stream with this ID from the node's local state, if the client may see the stream.
    fn cached_stream_by_id(&self, id: StreamId) -> Option<Arc<StreamView>> {
        self.streams().into_iter().find(|stream| stream.id == id)
    }

    /// Publishes a batch. Batches for one partition are stored in the order in which their futures were first polled.
    fn publish(&self, batch: PublishRequest) -> impl Future<Output = Result<PublishResult, ApiError>> + Send;

    /// Whether the client may publish to a stream.
    fn can_publish(&self, stream: StreamId) -> bool;

    /// Sends a request to the transaction coordinator of the client's tenant.
    fn send_transaction_request(
        &self,
        request: v1::TransactionRequest,
    ) -> impl Future<Output = Result<v1::TransactionResponse, ApiError>> + Send;

    /// Returns the start and end offsets of a stream's lanes in this region, and the first offset at or after `since`
    /// if given.
    fn lane_offsets(
        &self,
        stream: &Arc<StreamView>,
        since: Option<Timestamp>,
    ) -> impl Future<Output = Result<Vec<LaneOffsets>, ApiError>> + Send;

    /// Like [`Caller::lane_offsets`], but never waits for a bucket. Only the end and stable offsets are always exact.
    fn lane_ends(
        &self,
        stream: &Arc<StreamView>,
    ) -> impl Future<Output = Result<Vec<LaneOffsets>, ApiError>> + Send {
        self.lane_offsets(stream, None)
    }

    /// Returns the offset of the lane's first batch with a timestamp of at least `time`. If `time` is `None`, returns
    /// the offset of the batch with the highest timestamp.
    ///
    /// If the matching batch has been deleted, the result is a lower bound for its offset. Returns `None` if the lane
    /// has never had a matching batch.
    fn offset_for_time(
        &self,
        lane: Lane,
        time: Option<Timestamp>,
    ) -> impl Future<Output = Result<Option<Offset>, ApiError>> + Send;

    /// Returns a lane's idempotent and transactional producers, including all with an open transaction.
    fn producers(&self, lane: Lane) -> impl Future<Output = Result<Vec<v1::LaneProducer>, ApiError>> + Send;

    /// Converts `offset` in the Kafka topic's `lane` to a cursor: the next offset in each stored lane of a home
    /// stream or an ordered stream. Omitted lanes are at 0.
    fn cursor_at(
        &self,
        lane: Lane,
        _offset: Offset,
    ) -> impl Future<Output = Result<Cursor, ApiError>> + Send {
        std::future::ready(Ok(Cursor::start(lane.stream)))
    }

    /// Whether an offset past the end of `extent` is also invalid on nodes that know of a later move of the home.
    fn is_invalid_everywhere(
        &self,
        _extent: LaneOffsets,
        _offset: Offset,
    ) -> impl Future<Output = bool> + Send {
        std::future::ready(true)
    }

    /// The inverse of [`Caller::cursor_at`].
    fn first_unread_offset(
        &self,
        _lane: Lane,
        _cursor: &Cursor,
    ) -> impl Future<Output = Result<Offset, ApiError>> + Send {
        std::future::ready(Ok(Offset::ZERO))
    }

    /// Returns the topic offset of a stored event of a home or ordered stream, if this node knows it.
    fn stream_offset(
        &self,
        _stored_lane: Lane,
        _offset: Offset,
    ) -> impl Future<Output = Option<Offset>> + Send {
        std::future::ready(None)
    }

    /// Reads each lane independently, without waiting for new events. A result may contain no batches.
    fn read(&self, reads: Vec<ReadRequest>)
    -> impl Future<Output = Vec<Result<ReadResult, ApiError>>> + Send;

    /// Resolves shortly after any of `lanes` has more events than at its last [`Caller::read`]. Cancel safe.
    fn wait_for_events(&self, lanes: &[ReadRequest]) -> impl Future<Output = ()> + Send;

    /// Returns how long the client must pause requests in this direction because it is over a quota.
    fn throttle_time(&self, _direction: QuotaDirection) -> Duration {
        Duration::ZERO
    }

    /// Waits until the client's quotas for this direction allow the node to read the client's next request.
    fn wait_for_quota(&self, _direction: QuotaDirection) -> impl Future<Output = ()> + Send {
        std::future::ready(())
    }

    /// Returns the client's egress quota in bytes per second, or `None` if unlimited.
    fn egress_bytes_per_sec(&self) -> Option<u64> {
        None
    }

    /// Records how many of the bytes that [`Caller::read`] returned for a stream were sent to the client.
    fn record_egress(&self, _stream: StreamId, _bytes: u64) {}

    /// Returns the tenant whose streams and groups the client sees. Group names are scoped to a tenant.
    ///
    /// # Errors
    /// INVALID_ARGUMENT if the client may act for several tenants, since the Kafka protocol cannot name one.
    fn tenant(&self) -> Result<TenantName, ApiError>;

    /// Returns the tenant's defaults for the topics and groups that the client creates.
    fn tenant_defaults(&self) -> v1::KafkaDefaults {
        v1::KafkaDefaults::default()
    }

    /// Returns the node that coordinates `group`. Every node gives the same answer, except briefly after the
    /// coordinator changes.
    fn coordinator(&self, group: &str) -> Option<NodeId>;

    /// Whether the tenant's groups and queues can store nothing, because their state is being copied to other shards.
    fn is_tenant_paused(&self) -> bool {
        false
    }

    /// Whether all nodes support stored group membership.
    fn supports_stored_membership(&self) -> bool {
        false
    }

    /// Reads or replaces the stored membership of a group in the client's tenant. This method does not check the
    /// client's permissions; the Kafka listener does.
    fn read_or_replace_membership(
        &self,
        _group: &str,
        _request: v1::KafkaMembershipRequest,
    ) -> impl Future<Output = Result<v1::StoredKafkaMembership, ApiError>> + Send {
        std::future::ready(Ok(v1::StoredKafkaMembership::default()))
    }

    /// Returns how long ago an ordinary stream was converted, if it was.
    fn time_since_conversion(&self, _stream: &StreamView) -> Option<Duration> {
        None
    }

    /// Returns the current term of the tenant's failover domain, if it has one. Every request calls this method.
    fn domain_term(&self) -> Option<u64> {
        None
    }

    /// Returns the tenant's failover domain, if it has one.
    fn failover_domain(&self) -> Option<DomainView> {
        None
    }

    /// Returns a handle for the domain's groups instead of this region's. It finds coordinators only while this region is
    /// the active home in `term`, and its calls fail once that term has ended.
    fn bind_to_term(&self, _term: u64) -> Self {
        self.clone()
    }

    /// Returns the term from [`Caller::bind_to_term`].
    fn bound_term(&self) -> Option<u64> {
        None
    }

    /// Adds the client's identity to a group request, and sends it to the domain's home, which may be this region.
    /// Returns the response frame of each coordinator.
    fn forward_to_home(
        &self,
        _request: v1::ForwardKafkaRequest,
    ) -> impl Future<Output = Result<Vec<Bytes>, ApiError>> + Send {
        std::future::ready(Ok(Vec::new()))
    }

    /// Resolves once this region cannot serve the tenant's failover domain, and the client should use another region.
    fn wait_until_cut_off(&self) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }

    /// Returns the brokers of other zones that this node does not reach. Empty unless the node
    /// has a zone, and has lost contact with a majority of its region.
    fn brokers_of_lost_zones(&self) -> Vec<Broker> {
        Vec::new()
    }

    /// Returns the other regions' brokers that the client should use. Empty unless this region is cut off.
    fn redirect_brokers(&self) -> Vec<Broker> {
        Vec::new()
    }
}

/// A tenant's failover domain as the Kafka listener sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DomainView {
    pub excluded_streams: BTreeSet<StreamId>,
    /// Whether the client may see any of the excluded streams.
    pub sees_excluded_streams: bool,
}

/// The direction in which a request moves events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuotaDirection {
    Produce,
    Fetch,
}

impl QuotaDirection {
    /// Returns the `throttle_time_ms` for a response to `caller`.
    pub(crate) fn throttle_ms(self, caller: &impl Caller) -> i32 {
        i32::try_from(caller.throttle_time(self).as_millis()).unwrap_or(i32::MAX)
    }
}

/// The cluster as Kafka clients see it. See [`Caller::cluster_info`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterInfo {
    /// The cluster's identifier.
    pub cluster_id: String,
    /// The node that serves the request.
    pub local_node: NodeId,
    /// The live nodes of this region that have a Kafka listener, including this one, sorted by ID.
    pub brokers: Vec<Broker>,
    /// The name of this node's region.
    pub region: RegionName,
    /// The number of replicas that this region keeps of a shard, including those on dead nodes.
    pub replication_factor: usize,
    /// All regions, including this one.
    pub regions: Vec<RegionName>,
    /// Whether a missing topic is created when a client requests that.
    pub auto_create_topics: bool,
    /// The highest `transaction.timeout.ms` that a producer may ask for.
    pub max_transaction_timeout_ms: u32,
}

/// The stream and region names visible to a client. See [`Caller::visible_stream_names`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VisibleStreamNames {
    /// The streams that the client may see.
    pub streams: Vec<StreamName>,
    /// The names of the other regions that write to these streams.
    pub other_regions: Vec<RegionName>,
}

/// Identifies a set of visible streams. Clients with equal keys see the same streams.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamVisibilityKey {
    /// The client's principal. Empty if authentication is off.
    pub principal: String,
    /// Tells apart clients of one principal whose access tokens name different user groups.
    pub identity_hash: u64,
    /// Increases with every change to streams, regions or grants, and with some unrelated changes.
    pub revision: u64,
}

/// A node's address as advertised to Kafka clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Broker {
    pub node: NodeId,
    pub host: String,
    pub port: u16,
    pub zone: Option<ZoneName>,
}

/// A stream as the Kafka listener sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamView {
    /// The stream's ID, which is never reused.
    pub id: StreamId,
    pub name: StreamName,
    /// The number of partitions.
    pub partition_count: u32,
    /// The regions that write the stream's lanes: this region first, then the others by name, then the earlier
    /// incarnations of restored regions.
    pub writer_regions: Vec<WriterRegion>,
    /// The current leader of each partition, if it has one.
    pub partition_leaders: Vec<Option<NodeId>>,
    /// Rules that the topic configuration imposes on Kafka producers.
    pub topic_rules: TopicRules,
    /// The stream's home, if it is a home stream. `writer_regions` then has only this region, with the home's
    /// `view_origin`, so the topic uses stream-wide offsets instead of one lane's offsets. An ordered stream appears as
    /// a home stream whose home is always this region, in term 1.
    pub home: Option<Arc<StreamHome>>,
    /// Whether this region is a home stream's home.
    pub is_home_region: bool,
    /// The origins of an ordered stream's stored lanes. Empty for other streams.
    pub ordered_lane_origins: Vec<Origin>,
    /// Has the regional segments of a stream that was converted from an ordinary stream. `writer_regions` then continues
    /// with the regions of an ordinary stream, whose topics remain as aliases.
    pub regional_history: Option<Arc<StreamHome>>,
    /// Whether the stream's kind is being changed.
    pub is_converting: bool,
    /// Increases with each step of a move or a conversion.
    pub write_revision: u64,
}

/// The topic settings that apply to each produced batch. See [`topic_rules`](crate::topic_rules).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TopicRules {
    /// `cleanup.policy` includes `compact`, so events need keys.
    pub is_compacted: bool,
    /// The codec that the topic's `compression.type` requires, or `None` if batches keep the producer's codec.
    pub codec: Option<Codec>,
    /// How far in the past an event's timestamp may be (`message.timestamp.before.max.ms`).
    pub max_timestamp_age_ms: Option<u64>,
    /// How far in the future an event's timestamp may be (`message.timestamp.after.max.ms`).
    pub max_timestamp_ahead_ms: Option<u64>,
}

/// A region that writes lanes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WriterRegion {
    /// The region's name, which is the prefix of its topics.
    pub region: RegionName,
    /// The region and incarnation that identify the lanes of this writer.
    pub origin: Origin,
    /// Whether the region has since been restored, so that these lanes receive no more events.
    pub is_closed_incarnation: bool,
}

impl WriterRegion {
    /// Describes an incarnation that a restore has ended, under the name `REGION-vINCARNATION`, such as `us-v1`.
    /// Returns `None` if that name would be too long.
    pub fn for_closed_incarnation(region: &RegionName, origin: Origin) -> Option<Self> {
        let region = RegionName::new(format!("{region}-v{}", origin.incarnation.0)).ok()?;
        Some(Self { region, origin, is_closed_incarnation: true })
    }
}

/// A batch to be published.
#[derive(Clone, Debug)]
pub struct PublishRequest {
    pub stream: Arc<StreamView>,
    pub partition: Partition,
    /// A v2 `RecordBatch` as the client encoded it. Its buffer holds little else, so the batch can be cached without a
    /// copy. If the checksum is wrong, the backend's BAD_BATCH error must have a `computed_crc` detail.
    pub batch: Bytes,
    /// The client's request timeout.
    pub timeout: Duration,
    /// Whether to fail with DURABILITY_UNAVAILABLE if the batch does not reach the stream's `min_regions` regions in
    /// time. If the batch was appended, the error has an `offset` detail.
    pub requires_min_regions: bool,
}

/// The result of a successful publish.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PublishResult {
    /// The offset of the batch's first event.
    pub base_offset: Offset,
    /// A lower bound for the lane's start offset, obtained without reading the index.
    pub log_start_offset: Offset,
}

/// The range of a lane that this region stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LaneOffsets {
    pub lane: Lane,
    /// The first retained offset.
    pub start_offset: Offset,
    /// The offset after the last event.
    pub end_offset: Offset,
    /// The first offset of the oldest open transaction, or `end_offset` if there is none.
    pub stable_offset: Offset,
    /// The first offset at or after the requested time. `None` if no event is that recent.
    pub offset_at_time: Option<Offset>,
    /// Total size of the batches that this region retains.
    pub retained_bytes: u64,
    /// Whether the end may lie past the cut of a planned move, at offsets that the new home reuses.
    pub is_end_provisional: bool,
    /// Earlier events are only in the bucket. 0 if the bucket has none.
    pub local_start: Offset,
    /// The offset after the last uploaded event, or 0.
    pub tiered_end: Offset,
}

/// A request to read part of a lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadRequest {
    pub lane: Lane,
    /// The first offset to read.
    pub from_offset: Offset,
    /// Approximate size limit. The first batch is returned even if it is larger. 0 returns only the lane's offsets.
    pub max_bytes: usize,
    /// Whether to stop at the first open transaction.
    pub read_committed: bool,
}

/// The result of reading a lane.
#[derive(Debug)]
pub struct ReadResult {
    /// Whether batches are missing because they are still being loaded from a bucket.
    pub is_loading: bool,
    /// Consecutive stored batches. The first may start before the requested offset.
    pub batches: Vec<Bytes>,
    /// The first retained offset. If the requested offset is lower, the events between the two are not available
    /// anywhere.
    pub start_offset: Offset,
    /// The offset after the lane's last event.
    pub end_offset: Offset,
    /// The first offset of the oldest open transaction, or `end_offset` if there is none.
    pub stable_offset: Offset,
    /// The base offsets of the batches whose transactions were not committed.
    pub aborted_batch_offsets: Vec<Offset>,
    /// Stalled and skipped transactions that affect a `read_committed` read, each with an offset that identifies it.
    pub stalled_transactions: Vec<(v1::stalled_transaction::State, Offset)>,
    /// Counts the batches against the backend's memory budget until dropped.
    pub memory_guard: Box<dyn Any + Send + Sync>,
}
