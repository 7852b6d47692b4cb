//! The model cluster of the home stream simulation: catalog replicas, mirrors, the network and their faults.

use std::rc::Rc;

use meridian_metadata::catalog::{Catalog, CatalogChange};
use meridian_types::{Cursor, Origin, Partition};
use rand::RngExt as _;

use super::{HomeMutant, HomeStreamSim};
use crate::catalog_rows::region_id;
use crate::home_catalog::{
    NODES_PER_REGION, START_TIME_MS, STREAM, catalog_with_change, change_to_add_partition,
    random_skewed_time_ms, stream_home, stream_settings,
};

/// The old home's response to `ReadFencedEnds`.
pub struct FencedLaneEnds {
    /// The home's catalog revision when the move began.
    pub home_revision: u64,
    /// The epoch of the old home's leader that responded. A later leader is not fenced.
    pub leader_epoch: u64,
    pub lane_ends: Cursor,
}

pub struct Region {
    pub origin: Origin,
    /// The ends of the region's own lanes and of its mirrors. Every event in its own lanes is acknowledged.
    pub stored_lane_ends: Cursor,
    /// The node that leads the region's shards.
    pub leader_node: usize,
    pub leader_epoch: u64,
    /// Whether this region lost the home in a planned move, and its leader has not changed since that move fenced it.
    pub is_fenced: bool,
    /// Regions reach each other only if they are on the same side of a network partition.
    network_partition_side: u8,
    is_mirroring_stalled: bool,
}

impl Region {
    pub fn new(index: usize) -> Self {
        Self {
            origin: Origin::first(region_id(index)),
            stored_lane_ends: Cursor::start(STREAM),
            leader_node: index * NODES_PER_REGION,
            leader_epoch: 0,
            is_fenced: false,
            network_partition_side: 0,
            is_mirroring_stalled: false,
        }
    }

    /// Returns the ends of the region's own lanes.
    pub fn own_lane_ends(&self) -> Cursor {
        let mut ends = Cursor::start(STREAM);
        for (lane, end) in self.stored_lane_ends.lanes().filter(|(lane, _)| lane.origin == self.origin) {
            ends.set(lane.origin, lane.partition, end);
        }
        ends
    }
}

pub struct Node {
    pub catalog: Rc<Catalog>,
    /// The old home's response for the planned move that this node is finishing.
    pub fenced_lane_ends: Option<FencedLaneEnds>,
    /// Index of the last committed change that the node has applied.
    applied_catalog_index: usize,
    is_catalog_stalled: bool,
    clock_ms: u64,
}

impl Node {
    pub fn new(catalog: Rc<Catalog>) -> Self {
        Self {
            catalog,
            fenced_lane_ends: None,
            applied_catalog_index: 0,
            is_catalog_stalled: false,
            clock_ms: START_TIME_MS,
        }
    }

    pub fn region_of(node: usize) -> usize {
        node / NODES_PER_REGION
    }
}

/// A command that is not committed yet.
pub struct CatalogProposal {
    node: usize,
    change: CatalogChange,
    /// If the change finishes a planned move, the lane ends that the old home reported once it was fenced.
    fenced_lane_ends: Option<FencedLaneEnds>,
}

impl HomeStreamSim<'_> {
    pub(super) fn committed_catalog(&self) -> &Catalog {
        &self.committed_catalogs[self.committed_catalogs.len() - 1]
    }

    pub(super) fn is_connected(&self, region: usize, other: usize) -> bool {
        self.regions[region].network_partition_side == self.regions[other].network_partition_side
    }

    fn reaches_majority(&self, node: usize) -> bool {
        let reachable =
            (0..self.regions.len()).filter(|other| self.is_connected(Node::region_of(node), *other));
        reachable.count() > self.regions.len() / 2
    }

    /// Returns one of the partitions that a node knows.
    pub(super) fn random_partition(&mut self, node: usize) -> Partition {
        Partition(self.rng.random_range(0..stream_settings(&self.nodes[node].catalog).partitions))
    }

    pub(super) fn propose(
        &mut self,
        node: usize,
        change: CatalogChange,
        fenced_lane_ends: Option<FencedLaneEnds>,
    ) {
        self.proposals.push_back(CatalogProposal { node, change, fenced_lane_ends });
    }

    /// Commits a random pending catalog proposal, or drops it if its proposer reaches only a minority of the regions.
    pub(super) fn commit_or_drop_random_proposal(&mut self) {
        let index = self.rng.random_range(0..self.proposals.len().max(1));
        let Some(CatalogProposal { node, change, fenced_lane_ends }) = self.proposals.remove(index) else {
            return;
        };
        let clock_ms = self.nodes[node].clock_ms;
        if self.reaches_majority(node) {
            let before = stream_home(self.committed_catalog());
            if let Some(catalog) =
                catalog_with_change(self.committed_catalog(), self.step_count, clock_ms, change)
            {
                self.committed_catalogs.push(Rc::new(catalog));
                self.observe_catalog_commit(&before, fenced_lane_ends.as_ref());
            }
        } else if !self.has_mutant(HomeMutant::CommitWithoutMajority) {
            self.coverage.record_hit("homes: a proposal has no majority");
        } else if let Some(catalog) =
            catalog_with_change(&self.nodes[node].catalog, self.step_count, clock_ms, change)
        {
            let catalog = Rc::new(catalog);
            for other in 0..self.nodes.len() {
                if self.is_connected(Node::region_of(node), Node::region_of(other)) {
                    self.nodes[other].catalog = catalog.clone();
                }
            }
        }
    }

    /// Lets a node apply some of the committed changes that it lacks.
    pub(super) fn apply_catalog(&mut self, node: usize) {
        if self.reaches_majority(node) && !self.nodes[node].is_catalog_stalled {
            let node = &mut self.nodes[node];
            node.applied_catalog_index = (node.applied_catalog_index + self.rng.random_range(1..4))
                .min(self.committed_catalogs.len() - 1);
            node.catalog = self.committed_catalogs[node.applied_catalog_index].clone();
        }
    }

    /// Copies a few events of each lane from another region, which is their origin or a relay.
    pub(super) fn mirror_events_into(&mut self, region: usize) {
        let source = self.rng.random_range(0..self.regions.len());
        if self.is_connected(region, source) && !self.regions[region].is_mirroring_stalled {
            let (source_ends, stored) =
                (self.regions[source].stored_lane_ends.clone(), &mut self.regions[region].stored_lane_ends);
            for (lane, end) in source_ends.lanes() {
                let next = stored.next(lane.origin, lane.partition).plus(self.rng.random_range(0..8));
                stored.advance(lane.origin, lane.partition, next.min(end));
            }
        }
    }

    pub(super) fn inject_fault(&mut self) {
        let node = self.random_node();
        let region = Node::region_of(node);
        let fault = match self.rng.random_range(0..10) {
            0 => {
                self.regions
                    .iter_mut()
                    .for_each(|region| region.network_partition_side = self.rng.random_range(0..2));
                "homes: the network is partitioned"
            }
            1 => {
                self.regions[region].network_partition_side = 2;
                "homes: a region is isolated"
            }
            2 | 3 => {
                self.regions.iter_mut().for_each(|region| region.network_partition_side = 0);
                "homes: the network recovers"
            }
            4 => {
                self.regions
                    .iter_mut()
                    .for_each(|region| region.is_mirroring_stalled = self.rng.random_ratio(1, 4));
                "homes: mirrors stall"
            }
            5 => {
                self.nodes.iter_mut().for_each(|node| node.is_catalog_stalled = self.rng.random_ratio(1, 4));
                "homes: catalog replicas stall"
            }
            6 => {
                let region = &mut self.regions[region];
                (region.leader_node, region.leader_epoch, region.is_fenced) =
                    (node, region.leader_epoch + 1, false);
                "homes: a shard leader is elected"
            }
            7 => {
                self.nodes[node].clock_ms = random_skewed_time_ms(&mut self.rng);
                "homes: a clock jumps"
            }
            8 => {
                self.cancel_move(node);
                "homes: a node's move timeout expires"
            }
            _ => {
                self.propose(node, change_to_add_partition(&self.nodes[node].catalog), None);
                "homes: a partition is requested"
            }
        };
        self.coverage.record_hit(fault);
        self.trace.write_line(self.step_count * 1000, format_args!("{fault} (node {node})"));
    }

    /// Ends all faults except clock skew.
    pub(super) fn heal_all_faults(&mut self) {
        for region in &mut self.regions {
            (region.network_partition_side, region.is_mirroring_stalled) = (0, false);
        }
        self.nodes.iter_mut().for_each(|node| node.is_catalog_stalled = false);
    }
}
