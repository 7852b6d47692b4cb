//! The data collected from a cluster for `meridian check`. Anything that could not be collected is absent.

use std::collections::{BTreeMap, BTreeSet};

use meridian_connect::names::NodeNames;
use meridian_node::config::NodeConfig;
use meridian_sdk::v1::{
    ApiKey, GetNodeResponse, GetTopologyResponse, GetWorldResponse, ListBucketsResponse, ListShardsResponse,
    Node, NodeCondition, Stream, Tenant, WorldRegion,
};

/// The groups and queues that the caller may view, each named `TENANT/STREAM@GROUP`.
#[derive(Debug, Default)]
pub struct GroupScopes {
    /// Each regional group, with the regions that have a group of that name.
    pub regional: BTreeMap<String, Vec<String>>,
    /// The global groups that have no majority lease. Empty if the cluster cannot grant such leases.
    pub without_lease: Vec<String>,
    /// The streams, as tenant and name, that have a global group.
    pub streams_with_global: BTreeSet<(String, String)>,
}

/// Everything collected about a cluster's regions and nodes.
pub struct ClusterDiagnostics {
    /// Overview of all regions, as reported by one node.
    pub overview: GetWorldResponse,
    /// The topology and shards of each reachable region, as reported by a node in that region.
    pub regions: Vec<RegionDiagnostics>,
    pub nodes: Vec<NodeDiagnostics>,
    /// The consumer groups and queues that the caller may view.
    pub group_scopes: GroupScopes,
    /// The API keys of `user:owner`, without their secrets. Empty unless the caller is that principal.
    pub owner_keys: Vec<ApiKey>,
    /// The tenants that the caller may view.
    pub tenants: Vec<Tenant>,
    /// The streams that the caller may view.
    pub streams: Vec<Stream>,
    pub buckets: ListBucketsResponse,
    /// Display names of the nodes.
    pub node_names: NodeNames,
}

/// A region's topology and shards, as reported by one of its nodes.
pub struct RegionDiagnostics {
    /// The region's name.
    pub name: String,
    /// The region's view of the cluster's nodes.
    pub topology: GetTopologyResponse,
    /// The region's shards and their replicas.
    pub shards: ListShardsResponse,
}

/// A node and its diagnostic report.
pub struct NodeDiagnostics {
    /// The node's entry in its region's topology.
    pub topology_entry: Node,
    /// The node's diagnostics, or the reason that they are missing.
    pub report: Result<NodeReport, NoReportReason>,
}

/// The reason why a node provided no report.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NoReportReason {
    /// The node sends no heartbeats to its region.
    Dead,
    /// The node was added to the cluster but has not joined yet.
    NotJoined,
    /// The node's whole region is unreachable.
    RegionUnreachable,
    /// The node runs version 0.1.0, which has no diagnostics.
    OldVersion,
    /// The request failed with this error message.
    RequestFailed(String),
}

impl std::fmt::Display for NoReportReason {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Dead => "unreachable: the node sends no heartbeats to its region",
            Self::NotJoined => "added to the cluster, but has not joined yet",
            Self::RegionUnreachable => "its region is unreachable",
            Self::OldVersion => "runs version 0.1.0, which does not report diagnostics",
            Self::RequestFailed(reason) => reason,
        })
    }
}

/// The diagnostics that a node reported about itself.
pub struct NodeReport {
    /// The node's response to `GetNode`.
    pub response: GetNodeResponse,
    /// `None` if this version of the CLI does not recognise all of the node's settings.
    pub settings: Option<NodeConfig>,
    /// The difference between the node's clock and the CLI's clock, if it was measured.
    pub clock_reading: Option<ClockReading>,
}

/// The difference between a node's clock and the clock of the machine that runs the CLI.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockReading {
    /// The clock offset in milliseconds; negative if the node's clock is behind.
    pub node_clock_offset_ms: i64,
    /// Maximum error of `node_clock_offset_ms` in either direction.
    pub uncertainty_ms: u64,
}

impl ClockReading {
    /// Computes the offset as NTP does (RFC 5905). `sent_ms` and `returned_ms` are local times; `received_ms` and
    /// `replied_ms` are the node's times.
    pub fn new(sent_ms: u64, received_ms: u64, replied_ms: u64, returned_ms: u64) -> Self {
        let [sent_ms, received_ms, replied_ms, returned_ms] =
            [sent_ms, received_ms, replied_ms, returned_ms].map(u64::cast_signed);
        let round_trip_ms = (returned_ms - sent_ms) - (replied_ms - received_ms);
        Self {
            node_clock_offset_ms: ((received_ms - sent_ms) + (replied_ms - returned_ms)) / 2,
            uncertainty_ms: round_trip_ms.max(0).cast_unsigned().div_ceil(2),
        }
    }
}

impl NodeDiagnostics {
    /// Returns the node's report, if it provided one.
    pub fn report(&self) -> Option<&NodeReport> {
        self.report.as_ref().ok()
    }

    /// Returns the reported state of the node's process and machine.
    pub fn process_and_machine_state(&self) -> Option<&NodeCondition> {
        self.report()?.response.condition.as_ref()
    }

    pub fn settings(&self) -> Option<&NodeConfig> {
        self.report()?.settings.as_ref()
    }

    /// Returns whether the node has joined and is not draining.
    pub fn is_in_service(&self) -> bool {
        self.topology_entry.joined != Some(false) && self.topology_entry.draining != Some(true)
    }
}

impl ClusterDiagnostics {
    /// Returns the nodes of `region` that have joined and are not draining.
    pub fn nodes_in_service<'a>(&'a self, region: &'a str) -> impl Iterator<Item = &'a NodeDiagnostics> {
        self.nodes.iter().filter(move |node| node.topology_entry.region == region && node.is_in_service())
    }

    /// Returns the topology and shards that the region reported, or `None` if it is unreachable.
    pub fn region(&self, name: &str) -> Option<&RegionDiagnostics> {
        self.regions.iter().find(|region| region.name == name)
    }

    /// Returns whether the overview lists the region as reachable.
    pub fn is_region_reachable(&self, name: &str) -> bool {
        let matches_name = |region: &&WorldRegion| region.name == name;
        self.overview.regions.iter().find(matches_name).is_some_and(|region| region.unreachable.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_offset_excludes_network_and_processing_delay() {
        // The network takes 40 ms each way, and the node takes 500 ms to reply.
        let reading = ClockReading::new(1_000, 6_040, 6_540, 1_580);
        assert_eq!(reading, ClockReading { node_clock_offset_ms: 5_000, uncertainty_ms: 40 });
        let slow_clock_reading = ClockReading::new(10_000, 7_001, 7_001, 10_002);
        assert_eq!(slow_clock_reading, ClockReading { node_clock_offset_ms: -3_000, uncertainty_ms: 1 });
        assert_eq!(ClockReading::new(9, 0, 5, 9).uncertainty_ms, 0, "a clock was corrected meanwhile");
    }
}
