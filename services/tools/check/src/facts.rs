//! The data collected from a cluster for `meridian check`. Anything that could not be collected is absent.

use meridian_connect::names::Names;
use meridian_node::config::NodeConfig;
use meridian_sdk::v1::{
    GetNodeResponse, GetTopologyResponse, GetWorldResponse, ListShardsResponse, Node, NodeCondition,
    WorldRegion,
};

/// Everything collected about a cluster's regions and nodes.
pub struct Facts {
    /// Overview of all regions, as reported by one node.
    pub world: GetWorldResponse,
    /// The reachable regions, each as reported by one of its own nodes.
    pub regions: Vec<RegionFacts>,
    pub nodes: Vec<NodeFacts>,
    /// Display names of the nodes.
    pub names: Names,
}

/// A region's topology and shards, as reported by one of its nodes.
pub struct RegionFacts {
    /// The region's name.
    pub name: String,
    /// The region's view of the cluster's nodes.
    pub topology: GetTopologyResponse,
    /// The region's shards and their replicas.
    pub shards: ListShardsResponse,
}

/// A node and its diagnostic report.
pub struct NodeFacts {
    /// The node's entry in its region's topology.
    pub row: Node,
    /// The node's diagnostics, or the reason that they are missing.
    pub told: Result<Told, Silence>,
}

/// The reason why a node provided no report.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Silence {
    /// The node sends no heartbeats to its region.
    Dead,
    /// The node was added to the cluster but has not joined yet.
    NotJoined,
    /// The node's whole region is unreachable.
    OfRegion,
    /// The node runs version 0.1.0, which has no diagnostics.
    Older,
    /// The request failed with this error message.
    Because(String),
}

impl std::fmt::Display for Silence {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Dead => "unreachable: the node sends no heartbeats to its region",
            Self::NotJoined => "added to the cluster, but has not joined yet",
            Self::OfRegion => "its region is unreachable",
            Self::Older => "runs version 0.1.0, which does not report diagnostics",
            Self::Because(why) => why,
        })
    }
}

/// The diagnostics that a node reported about itself.
pub struct Told {
    /// The node's response to `GetNode`.
    pub answer: GetNodeResponse,
    /// `None` if this version of the CLI does not recognise all of the node's settings.
    pub settings: Option<NodeConfig>,
    /// The offset of the node's clock, if it was measured.
    pub clock: Option<ClockReading>,
}

/// The offset of a node's clock from the local clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockReading {
    /// The clock offset in milliseconds; negative if the node's clock is behind.
    pub ahead_ms: i64,
    /// Maximum error of `ahead_ms` in either direction.
    pub unsure_ms: u64,
}

impl ClockReading {
    /// Computes the offset as NTP does (RFC 5905). `sent_ms` and `returned_ms` are local times; `received_ms` and
    /// `replied_ms` are the node's times.
    pub fn new(left: u64, came: u64, answered: u64, back: u64) -> Self {
        let [left, came, answered, back] = [left, came, answered, back].map(u64::cast_signed);
        let on_the_way = (back - left) - (answered - came);
        Self {
            ahead_ms: ((came - left) + (answered - back)) / 2,
            unsure_ms: on_the_way.max(0).cast_unsigned().div_ceil(2),
        }
    }
}

impl NodeFacts {
    /// Returns the node's report, if it provided one.
    pub fn told(&self) -> Option<&Told> {
        self.told.as_ref().ok()
    }

    /// Returns the reported state of the node's process and machine.
    pub fn condition(&self) -> Option<&NodeCondition> {
        self.told()?.answer.condition.as_ref()
    }

    pub fn settings(&self) -> Option<&NodeConfig> {
        self.told()?.settings.as_ref()
    }

    /// Returns whether the node has joined and is not draining.
    pub fn is_in_use(&self) -> bool {
        self.row.joined != Some(false) && self.row.draining != Some(true)
    }
}

impl Facts {
    /// Returns the nodes of `region` that have joined and are not draining.
    pub fn in_use<'a>(&'a self, region: &'a str) -> impl Iterator<Item = &'a NodeFacts> {
        self.nodes.iter().filter(move |node| node.row.region == region && node.is_in_use())
    }

    /// Returns a region's own report, if it is reachable.
    pub fn region(&self, name: &str) -> Option<&RegionFacts> {
        self.regions.iter().find(|region| region.name == name)
    }

    /// Returns whether the overview lists the region as reachable.
    pub fn speaks(&self, name: &str) -> bool {
        let is_it = |region: &&WorldRegion| region.name == name;
        self.world.regions.iter().find(is_it).is_some_and(|region| region.unreachable.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_is_read_over_a_line_and_a_slow_answer() {
        // The network takes 40 ms each way, and the node takes 500 ms to reply.
        let reading = ClockReading::new(1_000, 6_040, 6_540, 1_580);
        assert_eq!(reading, ClockReading { ahead_ms: 5_000, unsure_ms: 40 });
        let behind = ClockReading::new(10_000, 7_001, 7_001, 10_002);
        assert_eq!(behind, ClockReading { ahead_ms: -3_000, unsure_ms: 1 });
        assert_eq!(ClockReading::new(9, 0, 5, 9).unsure_ms, 0, "a clock was corrected meanwhile");
    }
}
