//! Defines what all API services of a node share: handles to the node's components, and whether the node is ready or
//! draining.
//!
//! Each service dereferences to the [`NodeContext`], and holds any other dependencies in its own fields.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use meridian_batch::{BatchStageTracer, OptionalBatchStageTracer};
use meridian_metadata::{CatalogHandle, PeerChannels};
use meridian_mirror::{DurableMarks, Links, NodeIdentity, RegionPeers as _};
use meridian_region::Region;
use meridian_shard::ShardHost;
use meridian_transport::metrics::{Metrics, NodeLabel};
use meridian_types::{Clock, RegionId, ShardId, StreamId, TenantId};
use meridian_wire::{ApiError, Reason, v1};
use tokio::sync::watch;

use crate::erased_arc::ErasedArc;
use crate::node_info::NodeInfo;
use crate::receipts::Receipts;

/// The components that the node starts before its API services.
pub struct NodeComponents {
    pub local_node: NodeIdentity,
    pub catalog: CatalogHandle,
    pub shard_host: Arc<ShardHost>,
    /// Inbound links from other regions.
    pub links: Arc<Links>,
    pub region: Region,
    /// Channels to the peer listeners of all nodes in the cluster.
    pub peer_channels: Arc<dyn PeerChannels>,
    /// Tracks how much of this region's data other regions have stored.
    pub mirrored_positions: Arc<DurableMarks>,
    pub clock: Arc<dyn Clock>,
    pub metrics: Arc<Metrics>,
    pub step_tracer: OptionalBatchStageTracer,
    pub node_info: Arc<dyn NodeInfo>,
}

/// Answers the Kafka group requests of failover domains with response frames.
pub type KafkaRequestHandler =
    dyn Fn(v1::ForwardKafkaRequest) -> BoxFuture<'static, Result<Vec<Bytes>, ApiError>> + Send + Sync;

struct Inner {
    components: NodeComponents,
    receipts: Receipts,
    domain_redirects: watch::Sender<BTreeMap<TenantId, Vec<RegionId>>>,
    /// Weak, because the handler refers to this context.
    kafka_request_handler: OnceLock<Weak<KafkaRequestHandler>>,
    is_ready: AtomicBool,
    serves_reads: AtomicBool,
    draining: watch::Sender<bool>,
}

/// Shared handle to the node's components and readiness. Cheap to clone.
#[derive(Clone)]
pub struct NodeContext(ErasedArc<Inner>, Option<ErasedArc<CatalogHandle>>);

impl NodeContext {
    /// Creates the context of a node that is not yet serving. Reads fail with NOT_READY until
    /// [`NodeContext::start_serving_reads`] is called, and other requests until [`NodeContext::set_ready`] is called.
    pub fn new(components: NodeComponents) -> Self {
        let label = NodeLabel {
            region: components.local_node.region.to_string(),
            node: components.local_node.node.0,
        };
        components.metrics.node_info.get_or_create(&label).set(1);
        Self(
            ErasedArc::new(Inner {
                components,
                receipts: Receipts::default(),
                domain_redirects: watch::Sender::default(),
                kafka_request_handler: OnceLock::new(),
                is_ready: AtomicBool::new(false),
                serves_reads: AtomicBool::new(false),
                draining: watch::Sender::new(false),
            }),
            None,
        )
    }

    /// Returns a context in which `fork` replaces the catalog.
    pub fn with_catalog(&self, fork: CatalogHandle) -> Self {
        Self(self.0.clone(), Some(ErasedArc::new(fork)))
    }

    /// Marks the node as ready: it has recovered, joined its cluster and leads its shards.
    pub fn set_ready(&self) {
        self.0.is_ready.store(true, Ordering::Release);
    }

    /// Marks the node as read-only, for when it has recovered but cannot find its shard leaders.
    ///
    /// A read-only node serves the committed data that it holds and rejects publishes. It never tells readers that they
    /// have caught up, and does not look up a lane's end offset or the offset for a timestamp.
    pub fn start_serving_reads(&self) {
        self.0.serves_reads.store(true, Ordering::Release);
    }

    /// Rejects new requests from now on. Open requests still complete.
    pub fn start_draining(&self) {
        self.0.draining.send_replace(true);
    }

    /// Whether the node accepts requests.
    pub fn is_ready(&self) -> bool {
        self.0.is_ready.load(Ordering::Acquire) && !self.is_draining()
    }

    pub fn is_draining(&self) -> bool {
        *self.0.draining.borrow()
    }

    /// Resolves when the node begins to stop.
    pub async fn wait_until_draining(&self) {
        // This cannot fail, because `self` owns the sender.
        let _ = self.0.draining.subscribe().wait_for(|draining| *draining).await;
    }

    pub fn check_ready(&self) -> Result<(), ApiError> {
        if self.is_ready() { Ok(()) } else { Err(self.not_ready_error()) }
    }

    /// Checks that the node serves reads.
    ///
    /// # Errors
    /// NOT_READY if the node is starting or stopping.
    pub fn check_serves_reads(&self) -> Result<(), ApiError> {
        let is_readable = self.is_ready() || self.is_read_only();
        if is_readable { Ok(()) } else { Err(self.not_ready_error()) }
    }

    /// Whether the node serves reads but rejects publishes.
    fn is_read_only(&self) -> bool {
        self.0.serves_reads.load(Ordering::Acquire) && !self.is_ready() && !self.is_draining()
    }

    /// Returns the NOT_READY error for the node's current state.
    pub fn not_ready_error(&self) -> ApiError {
        let message = if self.is_draining() {
            "this node is stopping; try again, or use another node"
        } else if self.is_read_only() {
            "this node is not ready: it cannot find its shard leaders, or is still catching up. Try \
             again, or use another node. Until it recovers, the node rejects writes and serves only \
             reads that start at the earliest event or at a cursor. It can recover only while a majority \
             of the region's nodes are running and connected"
        } else {
            "this node is starting; try again, or use another node"
        };
        let mut message = message.to_owned();
        if self.is_read_only() {
            let placement = self.region().placement();
            for (node, _) in placement.nodes().filter(|(node, _)| !self.region().is_live(*node)) {
                message += &format!(". It may be waiting for node {node}, which is unreachable");
            }
        }
        ApiError::new(Reason::NotReady, message).retry_after(Duration::from_millis(500))
    }

    /// Sets the handler for [`NodeContext::handle_kafka_request`]. The caller must keep it alive.
    pub fn set_kafka_request_handler(&self, handler: &Arc<KafkaRequestHandler>) {
        let _ = self.0.kafka_request_handler.set(Arc::downgrade(handler));
    }

    /// Implements `ForwardKafka`.
    ///
    /// # Errors
    /// NOT_READY if the node is starting or stopping, or the handler's error.
    pub async fn handle_kafka_request(
        &self,
        request: v1::ForwardKafkaRequest,
    ) -> Result<Vec<Bytes>, ApiError> {
        self.check_ready()?;
        let handler = self.0.kafka_request_handler.get().and_then(Weak::upgrade);
        let Some(handler) = handler else { return Err(self.not_ready_error()) };
        tokio::select! {
            frames = handler(request) => frames,
            () = self.wait_until_draining() => Err(self.not_ready_error()),
        }
    }

    /// Whether all replicas of a shard are on other nodes of the region.
    pub fn is_placed_elsewhere(&self, shard: ShardId) -> bool {
        self.region().is_placed_elsewhere(shard)
    }

    pub fn local_node(&self) -> &NodeIdentity {
        &self.0.components.local_node
    }

    pub fn catalog(&self) -> &CatalogHandle {
        self.1.as_deref().unwrap_or(&self.0.components.catalog)
    }

    pub fn shard_host(&self) -> &Arc<ShardHost> {
        &self.0.components.shard_host
    }

    pub fn links(&self) -> &Links {
        &self.0.components.links
    }

    pub fn region(&self) -> &Region {
        &self.0.components.region
    }

    pub fn peer_channels(&self) -> &dyn PeerChannels {
        &*self.0.components.peer_channels
    }

    pub fn mirrored_positions(&self) -> &DurableMarks {
        &self.0.components.mirrored_positions
    }

    pub fn receipts(&self) -> &Receipts {
        &self.0.receipts
    }

    /// The failover domains that this node cannot serve, and the regions that probably can.
    pub fn domain_redirects(&self) -> &watch::Sender<BTreeMap<TenantId, Vec<RegionId>>> {
        &self.0.domain_redirects
    }

    /// Whether a stream's clients should use another region, because this node cannot serve its failover domain.
    pub fn is_cut_off(&self, stream: StreamId) -> bool {
        self.catalog()
            .state()
            .domain_of(stream)
            .is_some_and(|domain| self.0.domain_redirects.borrow().contains_key(&domain.tenant))
    }

    pub fn shared_clock(&self) -> Arc<dyn Clock> {
        self.0.components.clock.clone()
    }

    pub fn clock(&self) -> &dyn Clock {
        &*self.0.components.clock
    }

    pub fn node_info(&self) -> &dyn NodeInfo {
        &*self.0.components.node_info
    }

    pub fn metrics(&self) -> &Arc<Metrics> {
        &self.0.components.metrics
    }

    pub fn step_tracer(&self) -> Option<&Arc<dyn BatchStageTracer>> {
        self.0.components.step_tracer.as_ref()
    }
}
