//! Fetches the cluster overview, the status of all regions, from one node. Version 0.1.0 does not support that request,
//! so the fallback is to query every node and merge the responses.

use std::time::Duration;

use futures::future::join_all;
use meridian_connect::target::ConnectionFlags;
use meridian_node::overview::{RegionReport, RegionStatusParts, build_overview, merge_lag_reports};
use meridian_sdk::v1::{GetWorldResponse, Region, WorldRegion};
use meridian_sdk::{Admin, SdkError};
use meridian_terminal::exit::{CommandExitCode, CommandFailure, client_exit_code};

/// Fetches cluster overviews and caches the connections for them.
pub struct ClusterOverviewClient {
    target: ConnectionFlags,
    per_node_timeout: Duration,
    /// Client for any node of the cluster.
    admin: Admin,
    /// Whether the node behind `admin` is too old to support the overview request.
    is_overview_unsupported: bool,
    /// Clients for each region's nodes, created when they are first needed.
    node_clients_by_region: Option<Vec<(String, Vec<Admin>)>>,
}

impl ClusterOverviewClient {
    /// Creates a client for `target`. `single_timeout` applies when one node is asked to report on all regions, and
    /// `per_node_timeout` when each node is queried separately.
    pub fn new(
        target: &ConnectionFlags,
        single_timeout: Duration,
        per_node_timeout: Duration,
    ) -> Result<Self, CommandFailure> {
        let admin = target.any_region_client(single_timeout)?.admin();
        Ok(Self {
            target: target.clone(),
            per_node_timeout,
            admin,
            is_overview_unsupported: false,
            node_clients_by_region: None,
        })
    }

    /// Fetches the overview as one node sees it.
    pub async fn fetch(&mut self) -> Result<GetWorldResponse, CommandFailure> {
        match self.query_one_node().await {
            Some(result) => Ok(result?),
            None => Ok(self.query_every_node().await?.0),
        }
    }

    /// Fetches the overview from one node, and queries each region directly if that node fails or cannot reach a
    /// region. Also returns whether any node rejected the request.
    pub async fn fetch_with_fallback(&mut self) -> Result<(GetWorldResponse, bool), CommandFailure> {
        if let Some(Ok(overview)) = self.query_one_node().await {
            let is_complete = overview.regions.iter().all(|region| region.unreachable.is_empty());
            if is_complete || !self.target.has_cluster_file()? {
                return Ok((overview, false));
            }
        }
        self.query_every_node().await
    }

    /// Asks one node for the whole overview. Returns `None` if the node runs version 0.1.0, which lacks this request.
    async fn query_one_node(&mut self) -> Option<Result<GetWorldResponse, SdkError>> {
        if self.is_overview_unsupported {
            return None;
        }
        let result = self.admin.world(Duration::ZERO).await;
        self.is_overview_unsupported =
            matches!(&result, Err(SdkError::Foreign { code, .. }) if code == "Unimplemented");
        (!self.is_overview_unsupported).then_some(result)
    }

    async fn query_every_node(&mut self) -> Result<(GetWorldResponse, bool), CommandFailure> {
        let regions = match &mut self.node_clients_by_region {
            Some(regions) => regions,
            slot => slot.insert(self.target.node_clients_by_region(self.per_node_timeout).await?),
        };
        let requests = regions.iter().map(|(name, nodes)| async {
            let lag_results = join_all(nodes.iter().map(Admin::lag)).await;
            (name.clone(), lag_results)
        });
        let responses = join_all(requests).await;
        let is_rejection = |result: &Result<_, _>| {
            result.as_ref().is_err_and(|error| client_exit_code(error) == CommandExitCode::Rejected)
        };
        let is_rejected = responses.iter().any(|(_, lag_results)| lag_results.iter().any(is_rejection));
        let statuses = responses.into_iter().map(|(name, lag_results)| {
            let lag_results =
                lag_results.into_iter().map(|result| result.map_err(|error| error.to_string())).collect();
            let catalog_entry = WorldRegion { name: name.clone(), ..WorldRegion::default() };
            match merge_lag_reports(lag_results) {
                Ok(lag) => {
                    let region = Region { name, ..Region::default() };
                    let status = RegionStatusParts::from_legacy_lag_report(region, lag, Vec::new())
                        .into_report_without_history();
                    RegionReport { catalog_entry, status: Some(status), unreachable_reason: String::new() }
                }
                Err(merge_error) => {
                    RegionReport { catalog_entry, status: None, unreachable_reason: merge_error }
                }
            }
        });
        let (regions, links) = build_overview(&statuses.collect::<Vec<_>>());
        Ok((GetWorldResponse { regions, links, ..GetWorldResponse::default() }, is_rejected))
    }
}
