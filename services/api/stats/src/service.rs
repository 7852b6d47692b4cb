//! Implements the RPCs of `StatsService`.

use meridian_access::Resource;
use meridian_gateway::Gateway;
use meridian_reads::local_replicas::run_blocking;
use meridian_types::{RegionId, StreamName, TenantId, TenantName};
use meridian_wire::{ApiError, Reason, v1};
use tonic::{Request, Response, Status};

use crate::collect::tenant_stats;
use crate::listing::{GroupHistoryLocator, GroupQuery, StatsListing, StreamQuery};
use crate::paging::PageRequest;
use crate::peers::{NodeResponses, read_all_history};
use crate::resample::{TREND_DURATION_MS, TimeGrid};
use crate::series::{TIME_SLOTS_PER_QUARTER_HOUR, time_slot_start_ms};
use crate::stats::StatsCollector;

const DEFAULT_HISTORY_MS: u64 = 3_600_000;
const MAX_HISTORY_MS: u64 = 24 * 3_600_000;

/// Implements StatsService for one call.
pub struct StatsApi {
    collector: StatsCollector,
    /// The gateway that acts on behalf of the caller.
    gateway: Gateway,
}

/// The history that the nodes returned for some streams or groups.
struct ClusterHistory {
    responses: NodeResponses<v1::ReadHistoryResponse>,
    since_ms: u64,
    /// Time at which the last response arrived.
    now_ms: u64,
}

impl ClusterHistory {
    fn stream_series(&self, index: usize) -> Vec<&v1::NodeSeries> {
        self.responses
            .responses_with_region
            .iter()
            .filter_map(|(_, response)| response.streams.get(index))
            .collect()
    }

    fn group_series(&self, index: usize, only_region: Option<RegionId>) -> Vec<&v1::NodeSeries> {
        let responses = self.responses.responses_with_region.iter();
        let responses = responses.filter(|(region, _)| only_region.is_none_or(|only| only == *region));
        responses.filter_map(|(_, response)| response.groups.get(index)).collect()
    }

    fn history_start_times_ms(&self) -> impl Iterator<Item = u64> {
        self.responses.responses_with_region.iter().map(|(_, response)| response.history_since_ms)
    }

    fn time_grid(&self) -> TimeGrid {
        TimeGrid::with_age_based_resolution(
            self.since_ms,
            self.history_start_times_ms().min().unwrap_or(self.now_ms),
            self.now_ms,
        )
    }

    fn coverage(&self) -> v1::StatsCoverage {
        v1::StatsCoverage {
            collected_at_ms: self.now_ms,
            complete_since_ms: self.history_start_times_ms().max().unwrap_or(self.now_ms),
            missing_nodes: self.responses.missing_nodes.clone(),
        }
    }
}

impl StatsApi {
    pub fn new(collector: StatsCollector, gateway: Gateway) -> Self {
        Self { collector, gateway }
    }

    async fn load_listing(
        &self,
        tenant: TenantId,
        tenant_name: TenantName,
    ) -> Result<StatsListing, ApiError> {
        let stats = tenant_stats(&self.collector, tenant).await?;
        let (gateway, catalog) = (self.gateway.clone(), self.gateway.catalog().state());
        Ok(StatsListing { gateway, catalog, tenant, tenant_name, stats })
    }

    async fn fetch_cluster_history(
        &self,
        length_ms: u64,
        stream_ids: Vec<u64>,
        groups: Vec<v1::GroupKey>,
    ) -> ClusterHistory {
        let since_ms = self.gateway.clock().now().0.saturating_sub(length_ms);
        let request = v1::ReadHistoryRequest {
            // Request an extra 15 minutes of history, because the time grid's first interval can start that long before
            // `since_ms`.
            since_ms: since_ms.saturating_sub(time_slot_start_ms(TIME_SLOTS_PER_QUARTER_HOUR)),
            stream_ids,
            groups,
            ..Default::default()
        };
        let responses = Box::pin(read_all_history(&self.collector, request)).await;
        ClusterHistory { responses, since_ms, now_ms: self.gateway.clock().now().0 }
    }

    async fn list_streams(
        &self,
        request: v1::ListStreamStatsRequest,
    ) -> Result<v1::ListStreamStatsResponse, ApiError> {
        let principal = self.gateway.authorize_tenant(&request.tenant)?;
        let query = StreamQuery {
            name: if request.name.is_empty() { None } else { Some(parse_name("stream", &request.name)?) },
            sort: parse_enum("sort", request.sort)?,
            descending: request.descending,
            page: PageRequest::parse(request.page_size, &request.page_token)?,
            name_contains: request.name_contains,
        };
        let listing = self.load_listing(principal.tenant, principal.tenant_name).await?;
        let _permit = self.collector.request_permits().acquire().await;
        let mut response = run_blocking(move || Ok(listing.streams(&query))).await?;
        if response.streams.is_empty() {
            return Ok(response);
        }
        let stream_ids = response.streams.iter().map(stream_id).collect();
        let history = self.fetch_cluster_history(TREND_DURATION_MS, stream_ids, Vec::new()).await;
        run_blocking(move || {
            add_missing_nodes(response.coverage.get_or_insert_default(), &history.responses.missing_nodes);
            let grid = TimeGrid::for_trend(history.now_ms);
            for (index, row) in response.streams.iter_mut().enumerate() {
                row.write_trend = grid.write_rate_trend(&history.stream_series(index));
            }
            Ok(response)
        })
        .await
    }

    async fn list_groups(
        &self,
        request: v1::ListGroupStatsRequest,
    ) -> Result<v1::ListGroupStatsResponse, ApiError> {
        let stream_ref = request.stream.unwrap_or_default();
        let principal = self.gateway.authorize_tenant(&stream_ref.tenant)?;
        let stream = if stream_ref.stream.is_empty() {
            None
        } else {
            Some(self.gateway.resolve_stream(Some(&stream_ref)).await?.1.id)
        };
        let query = GroupQuery {
            stream,
            region: if request.region.is_empty() {
                None
            } else {
                Some(self.region_or_local(&request.region)?)
            },
            kind: parse_enum("kind", request.kind)?,
            health: request.health.map(|health| parse_enum("health", health)).transpose()?,
            sort: parse_enum("sort", request.sort)?,
            descending: request.descending,
            page: PageRequest::parse(request.page_size, &request.page_token)?,
            name_contains: request.name_contains,
        };
        let listing = self.load_listing(principal.tenant, principal.tenant_name).await?;
        let _permit = self.collector.request_permits().acquire().await;
        let (mut response, sources) = run_blocking(move || Ok(listing.groups(&query))).await?;
        if sources.is_empty() {
            return Ok(response);
        }
        let (keys, regions) = split_keys_and_regions(sources);
        let history = self.fetch_cluster_history(TREND_DURATION_MS, Vec::new(), keys).await;
        run_blocking(move || {
            add_missing_nodes(response.coverage.get_or_insert_default(), &history.responses.missing_nodes);
            let grid = TimeGrid::for_trend(history.now_ms);
            for (index, (row, region)) in response.groups.iter_mut().zip(regions).enumerate() {
                row.lag_trend = grid.lag_trend(&history.group_series(index, region));
            }
            Ok(response)
        })
        .await
    }

    async fn stream_history(
        &self,
        request: v1::GetStreamHistoryRequest,
    ) -> Result<v1::GetStreamHistoryResponse, ApiError> {
        let (_, stream) = self.gateway.resolve_stream(request.stream.as_ref()).await?;
        let length_ms = parse_history_ms(request.history_ms)?;
        let history = self.fetch_cluster_history(length_ms, vec![stream.id.0], Vec::new()).await;
        let samples = history.time_grid().stream_samples(&history.stream_series(0));
        Ok(v1::GetStreamHistoryResponse { samples, coverage: Some(history.coverage()) })
    }

    async fn group_history(
        &self,
        request: v1::GetGroupHistoryRequest,
    ) -> Result<v1::GetGroupHistoryResponse, ApiError> {
        let name = parse_name("group", &request.group)?;
        let (principal, stream) = self.gateway.resolve_stream(request.stream.as_ref()).await?;
        self.gateway.authorize(&Resource::ConsumerGroup(
            principal.tenant_name,
            stream.name.clone(),
            name.clone(),
        ))?;
        let (length_ms, region) =
            (parse_history_ms(request.history_ms)?, self.region_or_local(&request.region)?);
        let stats = tenant_stats(&self.collector, principal.tenant).await?;
        let is_global = stats
            .groups
            .iter()
            .any(|group| group.stream == stream.id && group.name == name && group.is_global());
        let key = v1::GroupKey { stream_id: stream.id.0, group: request.group };
        let history = self.fetch_cluster_history(length_ms, Vec::new(), vec![key]).await;
        let samples =
            history.time_grid().group_samples(&history.group_series(0, (!is_global).then_some(region)));
        Ok(v1::GetGroupHistoryResponse { samples, coverage: Some(history.coverage()) })
    }

    fn region_or_local(&self, name: &str) -> Result<RegionId, ApiError> {
        Ok(self.collector.admin().groups().region_or_local(name)?.id)
    }
}

/// Adds to `coverage` the nodes that did not return history for a list's trends. The list's other figures may have been
/// cached before those nodes failed.
fn add_missing_nodes(coverage: &mut v1::StatsCoverage, nodes: &[v1::UnheardNode]) {
    for node in nodes {
        if !coverage.missing_nodes.contains(node) {
            coverage.missing_nodes.push(node.clone());
        }
    }
}

fn stream_id(row: &v1::StreamStats) -> u64 {
    row.stream.as_ref().map_or(0, |stream| stream.id)
}

fn split_keys_and_regions(sources: Vec<GroupHistoryLocator>) -> (Vec<v1::GroupKey>, Vec<Option<RegionId>>) {
    sources.into_iter().map(|source| (source.key, source.region)).unzip()
}

fn parse_name(kind: &str, name: &str) -> Result<StreamName, ApiError> {
    StreamName::new(name)
        .map_err(|error| ApiError::new(Reason::BadName, format!("invalid {kind} name: {error}")))
}

fn parse_enum<E: TryFrom<i32>>(field: &str, value: i32) -> Result<E, ApiError> {
    E::try_from(value).map_err(|_| {
        let message =
            format!("invalid value {value} for {field}: expected a value that this node's release defines");
        ApiError::new(Reason::InvalidArgument, message)
    })
}

fn parse_history_ms(history_ms: u64) -> Result<u64, ApiError> {
    if history_ms > MAX_HISTORY_MS {
        let message = format!(
            "invalid value {history_ms} for history_ms: expected at most {MAX_HISTORY_MS} (24 hours)"
        );
        return Err(ApiError::new(Reason::InvalidArgument, message));
    }
    Ok(if history_ms == 0 { DEFAULT_HISTORY_MS } else { history_ms })
}

#[tonic::async_trait]
impl v1::stats_service_server::StatsService for StatsApi {
    async fn list_stream_stats(
        &self,
        request: Request<v1::ListStreamStatsRequest>,
    ) -> Result<Response<v1::ListStreamStatsResponse>, Status> {
        self.gateway.to_grpc_response(self.list_streams(request.into_inner()).await)
    }

    async fn list_group_stats(
        &self,
        request: Request<v1::ListGroupStatsRequest>,
    ) -> Result<Response<v1::ListGroupStatsResponse>, Status> {
        self.gateway.to_grpc_response(self.list_groups(request.into_inner()).await)
    }

    async fn get_stream_history(
        &self,
        request: Request<v1::GetStreamHistoryRequest>,
    ) -> Result<Response<v1::GetStreamHistoryResponse>, Status> {
        self.gateway.to_grpc_response(self.stream_history(request.into_inner()).await)
    }

    async fn get_group_history(
        &self,
        request: Request<v1::GetGroupHistoryRequest>,
    ) -> Result<Response<v1::GetGroupHistoryResponse>, Status> {
        self.gateway.to_grpc_response(self.group_history(request.into_inner()).await)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn coverage_names_each_missing_node_once() {
        let node = |id: u32| v1::UnheardNode { id, region: "eu".to_owned() };
        let mut coverage = v1::StatsCoverage { missing_nodes: vec![node(1), node(2)], ..Default::default() };
        add_missing_nodes(&mut coverage, &[node(2), node(3)]);
        assert_eq!(coverage.missing_nodes, [node(1), node(2), node(3)]);
    }
}
