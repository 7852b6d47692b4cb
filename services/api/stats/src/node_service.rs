//! Implements `NodeStatsService`, through which other nodes, in any region, read this node's stream and group
//! statistics.

use std::sync::{Arc, OnceLock};

use futures::StreamExt as _;
use futures::stream::BoxStream;
use meridian_mirror::{PeerHello, PeerValidator};
use meridian_types::TenantId;
use meridian_wire::v1::node_stats_service_server::{NodeStatsService, NodeStatsServiceServer};
use meridian_wire::{ApiError, Reason, v1};
use tonic::{Extensions, Request, Response, Status};

use crate::paging::MAX_PAGE_SIZE;
use crate::stats::StatsCollector;

/// Maximum number of streams, and of groups, in one `ReadStatsResponse`. A stream and a group with the longest names
/// take less than 1 KiB together.
const MAX_ROWS_PER_MESSAGE: usize = 2_000;

/// Serves this node's samples on the peer listener. Rejects calls until `collector` is set during startup.
#[derive(Clone)]
pub struct NodeStatsServer {
    collector: Arc<OnceLock<StatsCollector>>,
    peer_validator: PeerValidator,
}

impl NodeStatsServer {
    /// Creates a server that accepts only the nodes that pass `peer_validator`.
    pub fn new(collector: Arc<OnceLock<StatsCollector>>, peer_validator: PeerValidator) -> Self {
        Self { collector, peer_validator }
    }

    pub fn into_service(self) -> NodeStatsServiceServer<Self> {
        NodeStatsServiceServer::new(self)
    }

    /// Checks that a request is from a node of this cluster and is meant for this node.
    fn validate_peer_request(
        &self,
        hello: Option<&v1::Hello>,
        to_node: u32,
        extensions: &Extensions,
    ) -> Result<&StatsCollector, ApiError> {
        let not_ready_error = || ApiError::new(Reason::NotReady, "this node has not opened its shards yet");
        let stats = self.collector.get().ok_or_else(not_ready_error)?;
        let hello = hello.ok_or_else(|| {
            ApiError::new(
                Reason::PeerRefused,
                "the request does not identify the sending node (no Hello message)",
            )
        })?;
        let (peer_hello, local_node) =
            (PeerHello::from_inbound(hello, extensions)?, stats.admin().local_node());
        peer_hello.check_compatible(local_node)?;
        (self.peer_validator)(&peer_hello)?;
        if to_node != local_node.node.0 {
            let message = format!("this is node {}, not node {to_node}", local_node.node);
            return Err(ApiError::new(Reason::PeerRefused, message));
        }
        Ok(stats)
    }
}

/// Splits a report into at least one message.
fn split_report_into_messages(
    report: v1::ReadStatsResponse,
) -> impl Iterator<Item = v1::ReadStatsResponse> + Send {
    let v1::ReadStatsResponse { history_since_ms, streams, groups } = report;
    let message_count = streams.len().max(groups.len()).div_ceil(MAX_ROWS_PER_MESSAGE).max(1);
    let (mut streams, mut groups) = (streams.into_iter(), groups.into_iter());
    (0..message_count).map(move |_| v1::ReadStatsResponse {
        history_since_ms,
        streams: streams.by_ref().take(MAX_ROWS_PER_MESSAGE).collect(),
        groups: groups.by_ref().take(MAX_ROWS_PER_MESSAGE).collect(),
    })
}

#[tonic::async_trait]
impl NodeStatsService for NodeStatsServer {
    type ReadStatsStream = BoxStream<'static, Result<v1::ReadStatsResponse, Status>>;

    async fn read_stats(
        &self,
        request: Request<v1::ReadStatsRequest>,
    ) -> Result<Response<Self::ReadStatsStream>, Status> {
        let (_, extensions, request) = request.into_parts();
        let stats = self.validate_peer_request(request.from.as_ref(), request.to_node, &extensions)?;
        let report = stats.read_stats(TenantId(request.tenant_id)).await?;
        Ok(Response::new(futures::stream::iter(split_report_into_messages(report)).map(Ok).boxed()))
    }

    async fn read_history(
        &self,
        request: Request<v1::ReadHistoryRequest>,
    ) -> Result<Response<v1::ReadHistoryResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        let stats = self.validate_peer_request(request.from.as_ref(), request.to_node, &extensions)?;
        let count = request.stream_ids.len() + request.groups.len();
        if count > MAX_PAGE_SIZE {
            let message =
                format!("the request names {count} streams and groups, and the limit is {MAX_PAGE_SIZE}");
            return Err(ApiError::new(Reason::InvalidArgument, message).into());
        }
        Ok(Response::new(stats.read_history(request).await?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splits_report_into_bounded_messages() {
        let row_counts = |streams, groups| {
            let report = v1::ReadStatsResponse {
                history_since_ms: 1,
                streams: vec![v1::NodeStreamStats::default(); streams],
                groups: vec![v1::NodeGroupStats::default(); groups],
            };
            split_report_into_messages(report)
                .map(|message| (message.streams.len(), message.groups.len()))
                .collect::<Vec<_>>()
        };
        assert_eq!(row_counts(0, 0), [(0, 0)]);
        assert_eq!(row_counts(4_001, 2_001), [(2_000, 2_000), (2_000, 1), (1, 0)]);
    }
}
