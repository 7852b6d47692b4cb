//! What was learnt of a cluster. What is not known is absent.

use meridian_connect::names::Names;
use meridian_node::config::NodeConfig;
use meridian_sdk::v1::{
    GetNodeResponse, GetTopologyResponse, GetWorldResponse, ListShardsResponse, Node, NodeCondition,
    WorldRegion,
};

/// See the module.
pub struct Facts {
    /// All regions, as one node knows them.
    pub world: GetWorldResponse,
    /// Those that answer, as they know themselves.
    pub regions: Vec<RegionFacts>,
    /// All nodes.
    pub nodes: Vec<NodeFacts>,
    /// What they are called.
    pub names: Names,
}

/// What one of a region's nodes says of it.
pub struct RegionFacts {
    /// The region's name.
    pub name: String,
    /// The region's view of the cluster's nodes.
    pub topology: GetTopologyResponse,
    /// The region's shards and their replicas.
    pub shards: ListShardsResponse,
}

/// A node, and what it says of itself.
pub struct NodeFacts {
    /// As its region has it.
    pub row: Node,
    /// The node's diagnostics, or the reason that they are missing.
    pub told: Result<Told, Silence>,
}

/// Why a node says nothing of itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Silence {
    /// Its region does not hear it.
    Dead,
    /// It was admitted, and has not come yet.
    NotJoined,
    /// Nothing is heard of its region.
    OfRegion,
    /// It is of version 0.1.0.
    Older,
    /// It was asked in vain.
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

/// What a node says.
pub struct Told {
    /// The node's response to `GetNode`.
    pub answer: GetNodeResponse,
    /// None: this version of the command does not know all of them.
    pub settings: Option<NodeConfig>,
    /// The offset of the node's clock, if it was measured.
    pub clock: Option<ClockReading>,
}

/// How far a node's clock is ahead of this machine's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockReading {
    /// The clock offset in milliseconds; negative if the node's clock is behind.
    pub ahead_ms: i64,
    /// It may be so much more or less.
    pub unsure_ms: u64,
}

impl ClockReading {
    /// From when a question left and its answer came by one clock, and when they came and left by the other's (as NTP has it, RFC 5905).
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
    /// What it says, if it does.
    pub fn told(&self) -> Option<&Told> {
        self.told.as_ref().ok()
    }

    /// What it says of its process and its machine.
    pub fn condition(&self) -> Option<&NodeCondition> {
        self.told()?.answer.condition.as_ref()
    }

    /// Its settings.
    pub fn settings(&self) -> Option<&NodeConfig> {
        self.told()?.settings.as_ref()
    }

    /// Whether its region is to count on it.
    pub fn is_in_use(&self) -> bool {
        self.row.joined != Some(false) && self.row.draining != Some(true)
    }
}

impl Facts {
    /// The nodes of a region that it is to count on.
    pub fn in_use<'a>(&'a self, region: &'a str) -> impl Iterator<Item = &'a NodeFacts> {
        self.nodes.iter().filter(move |node| node.row.region == region && node.is_in_use())
    }

    /// A region, as it knows itself.
    pub fn region(&self, name: &str) -> Option<&RegionFacts> {
        self.regions.iter().find(|region| region.name == name)
    }

    /// Whether a region says something.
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
        // 40 ms there and 40 ms back, and half a second until the answer.
        let reading = ClockReading::new(1_000, 6_040, 6_540, 1_580);
        assert_eq!(reading, ClockReading { ahead_ms: 5_000, unsure_ms: 40 });
        let behind = ClockReading::new(10_000, 7_001, 7_001, 10_002);
        assert_eq!(behind, ClockReading { ahead_ms: -3_000, unsure_ms: 1 });
        assert_eq!(ClockReading::new(9, 0, 5, 9).unsure_ms, 0, "a clock was corrected meanwhile");
    }
}
