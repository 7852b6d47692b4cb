//! The settings of a chaos test cluster, such as its regions, nodes and kind of disk.

use std::time::Duration;

/// The kind of storage that nodes use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskKind {
    /// An ordinary directory.
    Plain,
    /// A file system that can simulate power loss.
    PowerLossFs,
    /// A file system of this many MiB for the first region's nodes. Other nodes get ordinary directories.
    SizeLimitedMib(u64),
}

/// The regions, nodes and fault injection features of a cluster.
#[derive(Clone, Debug)]
pub struct ClusterSpec {
    /// Region names.
    pub regions: Vec<String>,
    /// Number of founders in each region. The last value also applies to all remaining regions.
    pub nodes_per_region: Vec<u8>,
    /// Extra nodes in the first region, which stay unformatted and inactive until a scenario adds them.
    pub spare_node_count: u8,
    /// One-way delay between any two regions.
    pub wan_delay: Duration,
    pub disk: DiskKind,
    /// Whether each node has a clock that can be stepped.
    pub has_fake_clocks: bool,
    /// Extra settings for the `[storage]` table.
    pub storage_settings: &'static [(&'static str, &'static str)],
    /// Seed for the WAN's loss and jitter.
    pub seed: u64,
}

impl Default for ClusterSpec {
    fn default() -> Self {
        Self {
            regions: ["us", "eu", "ap"].map(str::to_owned).into(),
            nodes_per_region: vec![1],
            spare_node_count: 0,
            wan_delay: Duration::from_millis(10),
            disk: DiskKind::Plain,
            has_fake_clocks: false,
            storage_settings: &[],
            seed: 1,
        }
    }
}

impl ClusterSpec {
    /// Returns a spec with a region of `nodes` nodes and a single-node region that mirrors it.
    pub fn replicated_region_with_mirror(nodes: u8, disk: DiskKind) -> Self {
        Self {
            regions: ["us", "eu"].map(str::to_owned).into(),
            nodes_per_region: vec![nodes, 1],
            disk,
            ..Self::default()
        }
    }

    pub fn founders_per_region(&self) -> Vec<u8> {
        let last_region_node_count = self.nodes_per_region.last().copied().unwrap_or(1);
        let counts = self.nodes_per_region.iter().copied().chain(std::iter::repeat(last_region_node_count));
        counts.take(self.regions.len()).collect()
    }

    /// Returns the region and node number of every node in ID order, founders first.
    pub(super) fn region_and_node_numbers(&self) -> Vec<(u8, u8)> {
        let nodes = self.founders_per_region();
        let founder_positions =
            (1..).zip(&nodes).flat_map(|(region, nodes)| (1..=*nodes).map(move |node| (region, node)));
        let first_region_nodes = nodes.first().copied().unwrap_or(0);
        founder_positions
            .chain((1..=self.spare_node_count).map(|spare| (1, first_region_nodes + spare)))
            .collect()
    }

    /// Returns the number of nodes in each region, including spares.
    pub(super) fn node_counts_per_region(&self) -> Vec<u8> {
        let mut nodes = self.founders_per_region();
        if let Some(first_region_nodes) = nodes.first_mut() {
            *first_region_nodes += self.spare_node_count;
        }
        nodes
    }
}
