//! The model cluster of the ordered stream simulation: catalog replicas, lanes, mirrors, the network and their faults.

use std::sync::Arc;

use meridian_metadata::catalog::Catalog;
use meridian_order::{Cut, LastOrderRecords, OrderRecord};
use meridian_types::home::StreamHome;
use meridian_types::{Offset, Origin, Partition};
use rand::RngExt as _;

use super::OrderSim;
use crate::catalog_rows::{region_id, region_index};
use crate::home_catalog::{
    MAX_PARTITIONS, NODES_PER_REGION, START_TIME_MS, catalog_with_change, change_to_add_partition,
    random_skewed_time_ms, stream_home, stream_settings,
};

/// A region's copy of one origin's lanes. Events and order records are in different shards, so they lag independently.
#[derive(Clone, Default)]
pub struct OriginMirrorState {
    pub order_lane_end: Offset,
    is_order_lane_stalled: bool,
    are_event_lanes_stalled: bool,
}

pub struct Region {
    pub origin: Origin,
    /// The ends of the region's own event lanes and of its mirrors. Every event in its own lanes is acknowledged.
    pub event_lane_ends: Cut,
    /// The region's own order lane.
    pub order_records: Vec<OrderRecord>,
    /// This region's copy of each origin's lanes, indexed by region. The region itself has an entry too.
    pub mirrors: Vec<OriginMirrorState>,
    pub is_down: bool,
    /// Regions reach each other only if they are on the same side of a network partition.
    network_partition_side: u8,
}

impl Region {
    pub fn new(index: usize, region_count: usize) -> Self {
        Self {
            origin: Origin::first(region_id(index)),
            event_lane_ends: Cut::default(),
            order_records: Vec::new(),
            mirrors: vec![OriginMirrorState::default(); region_count],
            is_down: false,
            network_partition_side: 0,
        }
    }

    /// Returns the end of this region's copy of an origin's order lane.
    pub fn order_lane_end(&self, origin: Origin) -> Offset {
        self.mirrors[region_index(origin.region)].order_lane_end
    }

    /// Whether `cut` covers all events that were published in this region.
    pub fn are_own_events_within_cut(&self, cut: &Cut) -> bool {
        self.event_lane_ends
            .lane_offsets()
            .all(|(origin, partition, end)| origin != self.origin || cut.get(origin, partition) >= end)
    }
}

pub struct Node {
    /// Index of the last committed change that the node has applied.
    pub applied_catalog_index: usize,
    /// The last record that the node has read from each order lane. The node's region may already store newer records.
    pub last_order_records: LastOrderRecords,
    /// The cuts that the node knows to be decided.
    pub decided_cuts: Vec<Arc<Cut>>,
    /// An order record on its way to the region's order lane, with the offset at which it must be appended.
    pub pending_order_record: Option<(Offset, OrderRecord)>,
    /// The revision of the move that the node is finishing, and whether the other of two regions was reachable at its
    /// start.
    pub move_revision_and_reachability: Option<(u64, bool)>,
    is_catalog_stalled: bool,
    clock_ms: u64,
}

impl Node {
    pub fn new() -> Self {
        Self {
            applied_catalog_index: 0,
            last_order_records: LastOrderRecords::new(),
            decided_cuts: Vec::new(),
            pending_order_record: None,
            move_revision_and_reachability: None,
            is_catalog_stalled: false,
            clock_ms: START_TIME_MS,
        }
    }

    pub fn region_of(node: usize) -> usize {
        node / NODES_PER_REGION
    }

    /// Clears the node's in-memory state. An order record that the node has already sent can still arrive.
    fn restart(&mut self) {
        (self.last_order_records, self.decided_cuts, self.move_revision_and_reachability) =
            (LastOrderRecords::new(), Vec::new(), None);
    }
}

impl OrderSim<'_> {
    pub(super) fn committed_home(&self) -> Arc<StreamHome> {
        stream_home(&self.catalog_history[self.catalog_history.len() - 1])
    }

    pub(super) fn catalog_of(&self, node: usize) -> &Catalog {
        &self.catalog_history[self.nodes[node].applied_catalog_index]
    }

    pub(super) fn region_of_origin(&self, origin: Origin) -> &Region {
        &self.regions[region_index(origin.region)]
    }

    pub(super) fn is_connected(&self, region: usize, other: usize) -> bool {
        let (region, other) = (&self.regions[region], &self.regions[other]);
        !region.is_down && !other.is_down && region.network_partition_side == other.network_partition_side
    }

    /// Iterates over the regions that `region` reaches, including itself.
    pub(super) fn regions_reachable_from(&self, region: usize) -> impl Iterator<Item = &Region> {
        let indexes = (0..self.regions.len()).filter(move |other| self.is_connected(region, *other));
        indexes.map(move |other| &self.regions[other])
    }

    fn reaches_majority(&self, node: usize) -> bool {
        let region = Node::region_of(node);
        let witness_count = usize::from(
            self.witness_side_of_network_split == Some(self.regions[region].network_partition_side),
        );
        self.regions_reachable_from(region).count() + witness_count > self.regions.len() / 2
    }

    pub(super) fn publish(&mut self, node: usize) {
        let partition_count = stream_settings(self.catalog_of(node)).partitions;
        let partition = Partition(self.rng.random_range(0..partition_count));
        let Region { origin, event_lane_ends, .. } = &mut self.regions[Node::region_of(node)];
        let end = event_lane_ends.get(*origin, partition).plus(1);
        event_lane_ends.advance(*origin, partition, end);
    }

    /// Commits a random pending catalog proposal, or drops it if its proposer reaches only a minority of the regions
    /// and witnesses.
    pub(super) fn commit_or_drop_random_proposal(&mut self) {
        if self.in_flight_catalog_proposals.is_empty() {
            return;
        }
        let index = self.rng.random_range(0..self.in_flight_catalog_proposals.len());
        let (node, change) = self.in_flight_catalog_proposals.swap_remove(index);
        let (before, latest) = (self.committed_home(), &self.catalog_history[self.catalog_history.len() - 1]);
        if self.reaches_majority(node)
            && let Some(catalog) =
                catalog_with_change(latest, self.step_count, self.nodes[node].clock_ms, change)
        {
            self.catalog_history.push(catalog);
            self.last_catalog_commit_step = self.step_count;
            self.record_committed_home_change(&before);
        }
    }

    /// Lets a node apply some of the committed changes that it lacks.
    pub(super) fn apply_catalog(&mut self, node: usize) {
        if self.reaches_majority(node) && !self.nodes[node].is_catalog_stalled {
            let applied = self.nodes[node].applied_catalog_index + self.rng.random_range(1..4_usize);
            self.nodes[node].applied_catalog_index = applied.min(self.catalog_history.len() - 1);
        }
    }

    /// Copies a few events and order records of each origin, from the origin or from a relay.
    pub(super) fn mirror_events_into(&mut self, region: usize) {
        for index in 0..self.regions.len() {
            let source =
                if self.chance_one_in(2) { index } else { self.rng.random_range(0..self.regions.len()) };
            if !self.is_connected(region, source) {
                continue;
            }
            let (origin, mirror) = (self.regions[index].origin, self.regions[region].mirrors[index].clone());
            if !mirror.is_order_lane_stalled {
                let end = mirror.order_lane_end.plus(self.rng.random_range(0..4));
                let end = end.min(self.regions[source].order_lane_end(origin)).max(mirror.order_lane_end);
                self.regions[region].mirrors[index].order_lane_end = end;
            }
            if !mirror.are_event_lanes_stalled {
                for partition in (0..MAX_PARTITIONS).map(Partition) {
                    let end = self.regions[region]
                        .event_lane_ends
                        .get(origin, partition)
                        .plus(self.rng.random_range(0..6));
                    let end = end.min(self.regions[source].event_lane_ends.get(origin, partition));
                    self.regions[region].event_lane_ends.advance(origin, partition, end);
                }
            }
        }
    }

    pub(super) fn inject_fault(&mut self) {
        let node = self.random_node();
        let region = Node::region_of(node);
        let fault = match self.rng.random_range(0..11) {
            0 => {
                let sides = self.regions.iter_mut().map(|region| &mut region.network_partition_side);
                sides
                    .chain(self.witness_side_of_network_split.as_mut())
                    .for_each(|side| *side = self.rng.random_range(0..2));
                "ordered: the network is partitioned"
            }
            1 => {
                self.stop_region(region);
                "ordered: a region crashes"
            }
            2..5 => {
                self.reconnect_all_regions();
                "ordered: the network and the regions recover"
            }
            5 => {
                for mirror in self.regions.iter_mut().flat_map(|region| &mut region.mirrors) {
                    mirror.is_order_lane_stalled = self.rng.random_ratio(1, 5);
                    mirror.are_event_lanes_stalled = self.rng.random_ratio(1, 5);
                }
                "ordered: mirrors stall"
            }
            6 => {
                self.nodes.iter_mut().for_each(|node| node.is_catalog_stalled = self.rng.random_ratio(1, 4));
                "ordered: catalog replicas stall"
            }
            7 => {
                self.nodes[node].restart();
                "ordered: a node crashes"
            }
            8 => {
                self.nodes[node].clock_ms = random_skewed_time_ms(&mut self.rng);
                "ordered: a clock jumps"
            }
            9 => {
                self.cancel_move(node);
                "ordered: a node's move timeout expires"
            }
            _ => {
                let change = change_to_add_partition(self.catalog_of(node));
                self.in_flight_catalog_proposals.push((node, change));
                "ordered: a partition is requested"
            }
        };
        self.coverage.record_hit(fault);
        self.trace.write_line(self.step_count * 1000, format_args!("{fault} (node {node})"));
    }

    fn stop_region(&mut self, region: usize) {
        self.regions[region].is_down = true;
        self.nodes.iter_mut().skip(region * NODES_PER_REGION).take(NODES_PER_REGION).for_each(Node::restart);
    }

    /// Stops as many regions as the stream must survive losing, or fewer. With two regions, one stops only if the other
    /// is a voter.
    pub(super) fn stop_minority_of_regions(&mut self) {
        let (home, region_count) = (self.committed_home(), self.regions.len());
        for _ in 0..region_count / 2 {
            let region = self.rng.random_range(0..region_count);
            if region_count == 2 && !home.voters.contains(&self.regions[1 - region].origin) {
                return;
            }
            if self.regions[region].origin == home.origin {
                self.coverage.record_hit("ordered: the home is down during the outage");
            }
            self.stop_region(region);
            self.log(format_args!("region {region} is down during the outage"));
        }
    }

    fn reconnect_all_regions(&mut self) {
        for region in &mut self.regions {
            (region.network_partition_side, region.is_down) = (0, false);
        }
        self.witness_side_of_network_split = self.witness_side_of_network_split.and(Some(0));
    }

    /// Ends all faults except clock skew.
    pub(super) fn heal_all_faults(&mut self) {
        self.reconnect_all_regions();
        for mirror in self.regions.iter_mut().flat_map(|region| &mut region.mirrors) {
            (mirror.is_order_lane_stalled, mirror.are_event_lanes_stalled) = (false, false);
        }
        self.nodes.iter_mut().for_each(|node| node.is_catalog_stalled = false);
        self.log(format_args!("all faults end"));
    }
}
