//! The server and the client of `NodeCompactionService`.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::join_all;
use meridian_gateway::Gateway;
use meridian_mirror::{PeerHello, PeerValidator};
use meridian_reads::residency::may_send_stream_to_region;
use meridian_types::{Cursor, Lane, NodeId, ShardId, StreamId, Timestamp};
use meridian_wire::v1::node_compaction_service_client::NodeCompactionServiceClient;
use meridian_wire::v1::node_compaction_service_server::{NodeCompactionService, NodeCompactionServiceServer};
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::transport::Channel;
use tonic::{Extensions, Request, Response, Status};

use super::decision::NodeReport;
use super::monitor::CompactionMonitor;

const LIST_TIMEOUT: Duration = Duration::from_secs(1);
const CATALOG_WAIT_TIMEOUT: Duration = Duration::from_secs(2);
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// A node omits the remaining tiered streams after this time, so that a hanging bucket does not pause the other streams.
const TIERED_REPORTS_TIMEOUT: Duration = Duration::from_secs(7);
const PURGE_QUERY_RETRY_DELAY: Duration = Duration::from_millis(500);
/// Enough for the report on a stream with the maximum number of lanes.
const MAX_RESPONSE_BYTES: usize = 16 << 20;

/// Serves this node's reports on the peer listener. Rejects calls until `monitor` is set during startup.
pub struct NodeCompactionServer {
    monitor: Arc<OnceLock<CompactionMonitor>>,
    peer_validator: PeerValidator,
}

impl NodeCompactionServer {
    pub fn new(monitor: Arc<OnceLock<CompactionMonitor>>, peer_validator: PeerValidator) -> Self {
        Self { monitor, peer_validator }
    }

    pub fn into_service(self) -> NodeCompactionServiceServer<Self> {
        NodeCompactionServiceServer::new(self)
    }

    /// Checks that a request is from a node of this cluster and is meant for this node. Also returns the sender.
    fn validate(
        &self,
        hello: Option<v1::Hello>,
        to_node: u32,
        extensions: &Extensions,
    ) -> Result<(&CompactionMonitor, NodeId), ApiError> {
        let not_ready_error = || ApiError::new(Reason::NotReady, "this node has not opened its shards yet");
        let monitor = self.monitor.get().ok_or_else(not_ready_error)?;
        let (hello, local_node) =
            (PeerHello::from_inbound(&hello.unwrap_or_default(), extensions)?, monitor.gateway.local_node());
        hello.check_compatible(local_node)?;
        (self.peer_validator)(&hello)?;
        if to_node != local_node.node.0 {
            let message = format!("this is node {}, not node {to_node}", local_node.node);
            return Err(ApiError::new(Reason::PeerRefused, message));
        }
        Ok((monitor, hello.identity.node))
    }
}

#[tonic::async_trait]
impl NodeCompactionService for NodeCompactionServer {
    async fn list_due_streams(
        &self,
        request: Request<v1::ListDueStreamsRequest>,
    ) -> Result<Response<v1::ListDueStreamsResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        let (monitor, _) = self.validate(request.from, request.to_node, &extensions)?;
        Ok(Response::new(v1::ListDueStreamsResponse { stream_ids: monitor.due_streams() }))
    }

    async fn list_purges(
        &self,
        request: Request<v1::ListPurgesRequest>,
    ) -> Result<Response<v1::ListPurgesResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        let (monitor, _) = self.validate(request.from, request.to_node, &extensions)?;
        let catalog = monitor.gateway.catalog().state();
        let purged = catalog.compaction_horizons().filter(|horizon| horizon.purge_generation > 0);
        let generations =
            purged.map(|horizon| (horizon.compact_before.stream.0, horizon.purge_generation)).collect();
        Ok(Response::new(v1::ListPurgesResponse { generations }))
    }

    async fn read_compaction(
        &self,
        request: Request<v1::ReadCompactionRequest>,
    ) -> Result<Response<v1::ReadCompactionResponse>, Status> {
        let (_, extensions, mut request) = request.into_parts();
        let (monitor, sender) = self.validate(request.from.take(), request.to_node, &extensions)?;
        Ok(Response::new(local_reports(monitor, sender, request).await?))
    }
}

async fn local_reports(
    monitor: &CompactionMonitor,
    sender: NodeId,
    request: v1::ReadCompactionRequest,
) -> Result<v1::ReadCompactionResponse, ApiError> {
    let gateway = &monitor.gateway;
    gateway.check_serves_reads()?;
    let mut applied = gateway.catalog().watch_applied_entry_count();
    let current = applied.wait_for(|_| gateway.catalog().state().revision() >= request.catalog_revision);
    if !timeout(CATALOG_WAIT_TIMEOUT, current).await.is_ok_and(|result| result.is_ok()) {
        return Err(ApiError::new(
            Reason::NotReady,
            "this node's catalog is older than the sender's; try again",
        ));
    }
    let (catalog, now) = (gateway.catalog().state(), gateway.clock().now().min(Timestamp(request.now_ms)));
    let (mut streams, started_at) = (BTreeMap::new(), Instant::now());
    for cursor in &request.cursors {
        let cursor = Cursor::from_bytes(cursor)
            .map_err(|error| ApiError::new(Reason::InvalidArgument, error.to_string()))?;
        let stream = cursor.stream;
        if catalog.node(sender).is_some_and(|node| may_send_stream_to_region(&catalog, node.region, stream)) {
            let report = Box::pin(monitor.report(cursor, now));
            let report =
                match catalog.tiers().get(stream, gateway.shard_host().local_origin().region).is_some() {
                    true => timeout_at(started_at + TIERED_REPORTS_TIMEOUT, report).await,
                    false => Ok(report.await),
                };
            match report {
                Ok(Ok(report)) => drop(streams.insert(stream.0, report)),
                failure => tracing::debug!(%stream, ?failure, "failed to report on a compacted stream"),
            }
        }
    }
    Ok(v1::ReadCompactionResponse { streams })
}

fn connect(gateway: &Gateway, node: NodeId) -> Result<NodeCompactionServiceClient<Channel>, Status> {
    let channel = gateway.peer_channels().channel(node).map_err(|error| Status::unavailable(error.reason))?;
    Ok(NodeCompactionServiceClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES))
}

/// Returns the ids of the streams that are due on a node, or `None` if it does not respond.
pub(super) async fn list_due_streams(monitor: &CompactionMonitor, node: NodeId) -> Option<Vec<u64>> {
    let local_node = monitor.gateway.local_node();
    if node == local_node.node {
        return Some(monitor.due_streams());
    }
    let request = v1::ListDueStreamsRequest { from: Some(local_node.to_hello()), to_node: node.0 };
    let mut client = connect(&monitor.gateway, node).ok()?;
    Some(timeout(LIST_TIMEOUT, client.list_due_streams(request)).await.ok()?.ok()?.into_inner().stream_ids)
}

async fn list_purges(gateway: &Gateway, node: NodeId) -> Option<v1::ListPurgesResponse> {
    let request = v1::ListPurgesRequest { from: Some(gateway.local_node().to_hello()), to_node: node.0 };
    let mut client = connect(gateway, node).ok()?;
    Some(timeout(LIST_TIMEOUT, client.list_purges(request)).await.ok()?.ok()?.into_inner())
}

/// Tells the read path which purges the other nodes know, until this node's catalog has caught up. The catalog may have been
/// rolled back with the disk. Never returns.
pub async fn find_missed_purges(gateway: Gateway) {
    let ask_nodes = async {
        let (mut purges, mut answered) = (BTreeMap::<StreamId, u64>::new(), vec![gateway.local_node().node]);
        loop {
            let mut nodes = gateway.reads().nodes_in(|_| true);
            nodes.retain(|node| !answered.contains(node));
            let queries: Vec<_> = nodes.iter().map(|node| list_purges(&gateway, *node)).collect();
            for (response, node) in join_all(queries).await.into_iter().zip(nodes) {
                let Some(response) = response else { continue };
                answered.push(node);
                for (stream, generation) in response.generations {
                    let known = purges.entry(StreamId(stream)).or_default();
                    *known = generation.max(*known);
                }
            }
            gateway.reads().peer_purges().send_replace(Some(purges.clone()));
            sleep(PURGE_QUERY_RETRY_DELAY).await;
        }
    };
    let catch_up = async {
        while Box::pin(gateway.catalog().read_barrier(CATALOG_WAIT_TIMEOUT)).await.is_err() {
            sleep(PURGE_QUERY_RETRY_DELAY).await;
        }
    };
    tokio::select! {
        biased;
        () = catch_up => {}
        () = ask_nodes => {}
    }
    gateway.reads().peer_purges().send_replace(Some(BTreeMap::new()));
    std::future::pending::<()>().await;
}

fn report_request(gateway: &Gateway, node: NodeId, cursors: &[&Cursor]) -> v1::ReadCompactionRequest {
    v1::ReadCompactionRequest {
        from: Some(gateway.local_node().to_hello()),
        to_node: node.0,
        catalog_revision: gateway.catalog().state().revision(),
        cursors: cursors.iter().map(|cursor| cursor.to_bytes().into()).collect(),
        now_ms: gateway.clock().now().0,
    }
}

/// Returns another node's reports on the streams of `cursors`. The node can be in any region.
pub async fn read_remote_reports(
    gateway: &Gateway,
    node: NodeId,
    cursors: &[&Cursor],
) -> Result<BTreeMap<StreamId, NodeReport>, Status> {
    let mut client = connect(gateway, node)?;
    let response =
        timeout(REPORT_TIMEOUT, client.read_compaction(report_request(gateway, node, cursors))).await;
    let response =
        response.map_err(|_| Status::deadline_exceeded(format!("node {node} did not respond")))??;
    Ok(parse_reports(response.into_inner())?)
}

/// Like [`read_remote_reports`], but `node` can be this node.
pub(super) async fn read_reports(
    monitor: &CompactionMonitor,
    node: NodeId,
    cursors: &[&Cursor],
) -> Result<BTreeMap<StreamId, NodeReport>, Status> {
    if node != monitor.gateway.local_node().node {
        return read_remote_reports(&monitor.gateway, node, cursors).await;
    }
    Ok(parse_reports(local_reports(monitor, node, report_request(&monitor.gateway, node, cursors)).await?)?)
}

fn parse_reports(response: v1::ReadCompactionResponse) -> Result<BTreeMap<StreamId, NodeReport>, ApiError> {
    let mut reports = BTreeMap::new();
    for (stream, wire) in response.streams {
        let mut report = NodeReport { is_held: wire.is_held, ..NodeReport::default() };
        for replica in wire.replicas {
            report.replicas.insert(ShardId::try_from(&replica.shard.unwrap_or_default())?, replica);
        }
        for lane in wire.lanes {
            report.lanes.insert(Lane::try_from(&lane.lane.unwrap_or_default())?, lane);
        }
        reports.insert(StreamId(stream), report);
    }
    Ok(reports)
}
