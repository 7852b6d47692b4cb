//! The simulated cluster, which performs one simulation run from one seed on a single-threaded scheduler.
//!
//! The cores, volume, index and state machines are production code. Time, the network, disks and the tasks that execute
//! effects (in the same order as the shard task) are simulated. Raft is modelled as a sequence of commands that every
//! node eventually applies.

mod balancing;
mod catalog;
mod clients;
mod crashes;
mod damage;
mod departures;
mod disk;
mod event;
mod faults;
mod feeds;
mod labels;
mod link_controls;
mod links;
mod messages;
mod observe;
mod overlap;
mod placement;
mod planned_stop;
mod recovery;
mod regions;
mod relays;
mod replicas;
mod restore;
mod retention;
mod rows;
mod skipping;
mod stream_regions;
mod topology;
mod truncation;

use std::collections::BTreeMap;

use meridian_shard::ReplicaSet;
use meridian_storage::VolumeConfig;
use meridian_types::{LeaderEpoch, NodeId, Origin, ShardId, ShardRange, Timestamp};
use rand::rngs::Xoshiro256PlusPlus as Rng;
use rand::{RngExt as _, SeedableRng as _};

use crate::check::stored::StoredLog;
use crate::check::{Invariant, InvariantCheckers};
use crate::coverage::Coverage;
use crate::network::Network;
use crate::node::Node;
use crate::retention::RetentionSettings;
use crate::run::{MIN_FAULTS_PER_RUN, MIN_OPERATIONS_PER_RUN};
use crate::swarm::SwarmTestConfig;
use crate::topology::TopologyPlan;
use crate::trace::Trace;
pub use balancing::seed_has_balancing;
use catalog::CatalogLog;
use clients::Clients;
pub use event::{LinkSourceMessage, Packet, ProcessId, SimEvent};
use links::LinkConnection;
use placement::PlacementGroup;
pub use planned_stop::seed_has_planned_stops;
use restore::PastIncarnations;

/// Initial wall-clock time in milliseconds. Large enough that a simulated clock can jump back without going below zero.
const CLOCK_START_MS: u64 = 10_000_000_000;
/// Time allowed for recovery after faults stop, in µs.
const RECOVERY_TIMEOUT_US: u64 = 120_000_000;

/// The state of one simulation run: nodes, network, clients and checkers.
pub struct SimCluster {
    pub seed: u64,
    pub rng: Rng,
    pub randomised_config: SwarmTestConfig,
    /// Retention settings, or `None` if everything is retained.
    retention: Option<RetentionSettings>,
    /// The changes that an operator makes to regions and links, or `None` if the topology is fixed.
    topology_plan: Option<TopologyPlan>,
    /// The shard numbers of the clients' stream.
    client_stream_shards: ShardRange,
    /// Simulated time in µs.
    pub now_us: u64,
    event_queue: BTreeMap<(u64, u64), SimEvent>,
    next_event_id: u64,
    pub nodes: BTreeMap<NodeId, Node>,
    pub placement_groups: Vec<PlacementGroup>,
    /// For each region, the index of its newest placement group.
    pub placement_group_index_by_region: Vec<usize>,
    pub catalog: CatalogLog,
    /// Regions that permanently lost a majority of their disks and are not yet restored, with the lost nodes.
    lost_nodes_by_region: BTreeMap<usize, Vec<NodeId>>,
    /// Regions about to lose their disks, each with an optional node that keeps its disk. Clients in these regions
    /// receive no more responses.
    spared_node_by_failing_region: BTreeMap<usize, Option<NodeId>>,
    /// For each node whose disk was permanently lost, the shard logs that had been synced to that disk.
    logs_on_lost_disks: BTreeMap<NodeId, BTreeMap<ShardId, StoredLog>>,
    past_incarnations: PastIncarnations,
    pub network: Network,
    connections: BTreeMap<u64, LinkConnection>,
    /// The replica set that each shard leader was elected with, by placement group, shard and leader epoch.
    replica_sets: BTreeMap<(usize, ShardId, LeaderEpoch), ReplicaSet>,
    pub clients: Clients,
    pub checkers: InvariantCheckers,
    /// Nodes with unrepaired disk damage, each with the value of `last_allocated_id` when the damage occurred. A process with a
    /// higher ID started after the damage.
    last_id_at_damage_by_node: BTreeMap<NodeId, u64>,
    pub trace: Trace,
    pub coverage: Coverage,
    last_allocated_id: u64,
    /// Whether fault injection has stopped.
    pub faults_stopped: bool,
    pub fault_count: u64,
    pub client_operation_count: u64,
    pub step_count: u64,
}

impl SimCluster {
    /// Creates a cluster and schedules its first events.
    pub fn new(seed: u64, keep_trace: bool) -> Self {
        let mut rng = Rng::seed_from_u64(seed);
        let mut swarm_config = SwarmTestConfig::random(&mut rng);
        let topology = TopologyPlan::random(seed);
        if let Some(topology) = &topology {
            topology.constrain_swarm_config(&mut swarm_config);
        }
        // A run never has both retention and bit flips, because a frame damaged on one node and deleted on all others
        // cannot be repaired.
        let retention = (swarm_config.fault_weights.bit_flip == 0)
            .then(|| RetentionSettings::random(seed, swarm_config.region_count));
        let mut cluster = Self {
            seed,
            clients: Clients::new(&swarm_config, &mut rng),
            retention,
            topology_plan: topology,
            client_stream_shards: ShardRange { first: 0, count: swarm_config.shard_count },
            rng,
            now_us: 0,
            event_queue: BTreeMap::new(),
            next_event_id: 0,
            nodes: BTreeMap::new(),
            placement_groups: Vec::new(),
            placement_group_index_by_region: Vec::new(),
            catalog: CatalogLog::default(),
            lost_nodes_by_region: BTreeMap::new(),
            spared_node_by_failing_region: BTreeMap::new(),
            logs_on_lost_disks: BTreeMap::new(),
            past_incarnations: PastIncarnations::default(),
            network: Network::default(),
            connections: BTreeMap::new(),
            replica_sets: BTreeMap::new(),
            checkers: InvariantCheckers::default(),
            last_id_at_damage_by_node: BTreeMap::new(),
            trace: Trace::new(keep_trace),
            coverage: Coverage::default(),
            last_allocated_id: 0,
            faults_stopped: false,
            fault_count: 0,
            client_operation_count: 0,
            step_count: 0,
            randomised_config: swarm_config,
        };
        let swarm_config = cluster.randomised_config.clone();
        cluster.trace.write_line(0, format_args!("{swarm_config:?}"));
        if let Some(retention) = &cluster.retention {
            cluster.trace.write_line(0, format_args!("{retention:?}"));
        }
        cluster.bootstrap_catalog();
        topology::start_topology_changes(&mut cluster);
        for region in 0..swarm_config.region_count {
            cluster.bootstrap_region(region);
        }
        let node_ids: Vec<NodeId> = cluster.nodes.keys().copied().collect();
        for id in node_ids {
            cluster.start_node(id);
        }
        for region in 0..swarm_config.region_count {
            cluster.schedule_after(
                0,
                SimEvent::PlacementGroupTick(cluster.placement_group_index_by_region[region]),
            );
        }
        cluster.schedule_after(1_000_000, SimEvent::ClientOperation);
        cluster.schedule_after(1_200_000, SimEvent::InjectFault);
        if seed_has_planned_stops(seed) {
            cluster.schedule_after(1_500_000, SimEvent::StopRandomNodes);
        }
        cluster
    }

    /// Runs the simulation: the fault phase, recovery, then the final checks.
    pub fn run(&mut self) {
        let needs_more_activity = |cluster: &Self| {
            cluster.client_operation_count < MIN_OPERATIONS_PER_RUN
                || cluster.fault_count < MIN_FAULTS_PER_RUN
        };
        while !self.has_violation()
            && (self.now_us < self.randomised_config.fault_phase_us || needs_more_activity(self))
        {
            self.run_next_event();
        }
        recovery::stop_faults(self);
        let deadline = self.now_us + RECOVERY_TIMEOUT_US;
        while !self.has_violation() {
            let problems = recovery::remaining_recovery_problems(self);
            if problems.is_empty() {
                break;
            }
            if self.now_us > deadline {
                let result = crate::check::liveness::check_cluster_recovered(&problems, RECOVERY_TIMEOUT_US);
                return self.checkers.record_result(Invariant::Liveness, result);
            }
            let next_check_at_us = self.now_us + 200_000;
            while self.now_us < next_check_at_us && !self.has_violation() {
                self.run_next_event();
            }
        }
        if !self.has_violation() {
            recovery::run_final_checks(self);
        }
        if !self.has_violation() {
            truncation::check_truncated_frames_stay_deleted(self);
        }
    }

    /// Returns whether an invariant has been violated.
    pub fn has_violation(&self) -> bool {
        self.checkers.violation.is_some()
    }

    pub fn record_result(&mut self, invariant: Invariant, result: Result<(), String>) {
        if let Err(message) = &result {
            self.trace.write_line(self.now_us, format_args!("BREACH of {invariant}: {message}"));
        }
        self.checkers.record_result(invariant, result);
    }

    /// Allocates a unique ID.
    fn next_id(&mut self) -> u64 {
        self.last_allocated_id += 1;
        self.last_allocated_id
    }

    fn schedule_at(&mut self, time_us: u64, event: SimEvent) {
        self.event_queue.insert((time_us.max(self.now_us), self.next_event_id), event);
        self.next_event_id += 1;
    }

    fn schedule_after(&mut self, delay_us: u64, event: SimEvent) {
        self.schedule_at(self.now_us + delay_us, event);
    }

    fn random_up_to(&mut self, max: u64) -> u64 {
        self.rng.random_range(0..=max)
    }

    fn percent_chance(&mut self, percent: u32) -> bool {
        self.rng.random_range(0..100) < percent
    }

    fn pick_random<T: Clone>(&mut self, items: &[T]) -> Option<T> {
        if items.is_empty() { None } else { Some(items[self.rng.random_range(0..items.len())].clone()) }
    }

    /// Returns the monotonic time in milliseconds.
    fn monotonic_time(&self) -> Timestamp {
        Timestamp(self.now_us / 1000)
    }

    /// Returns a node's wall-clock time, including its skew.
    fn wall_clock(&self, id: NodeId) -> Timestamp {
        let skew_ms = self.nodes.get(&id).map_or(0, |node| node.clock_skew_ms);
        Timestamp((CLOCK_START_MS + self.now_us / 1000).saturating_add_signed(skew_ms))
    }

    /// Returns a region's current origin, which its nodes may not know yet.
    fn current_origin(&self, region: usize) -> Origin {
        self.placement_groups[self.placement_group_index_by_region[region]].origin
    }

    /// Returns the origin under which a node's process writes.
    fn node_origin(&self, id: NodeId) -> Origin {
        self.nodes.get(&id).map(|node| node.origin).unwrap_or_default()
    }

    /// Returns the log synced on a node's disk, even if the disk has since been lost.
    fn stored_log(&self, id: NodeId, shard: ShardId) -> Option<&StoredLog> {
        let logs =
            self.nodes.get(&id).map(|node| &node.stored_logs).or_else(|| self.logs_on_lost_disks.get(&id))?;
        logs.get(&shard)
    }

    fn region_of(id: NodeId) -> usize {
        (id.0 / 100) as usize - 1
    }

    fn shards(&self) -> Vec<ShardId> {
        let catalog = &self.catalog.state;
        let origins = catalog.regions().flat_map(|region| region.origins());
        origins.flat_map(|origin| catalog.shards_of(origin)).collect()
    }

    fn volume_config(&self) -> VolumeConfig {
        VolumeConfig {
            file_bytes: self.randomised_config.volume_file_bytes,
            max_round_bytes: 16 << 10,
            spare_file_count: 1,
            disk_reserve_bytes: 0,
        }
    }

    /// Returns the process if it is still running.
    fn process(&mut self, pid: ProcessId) -> Option<&mut crate::node::Process> {
        self.nodes.get_mut(&pid.node)?.process.as_mut().filter(|process| process.generation == pid.generation)
    }

    fn running_process(&self, node: NodeId) -> Option<ProcessId> {
        let generation = self.nodes.get(&node)?.process.as_ref()?.generation;
        Some(ProcessId { node, generation })
    }

    fn run_next_event(&mut self) {
        let Some(((time, _), event)) = self.event_queue.pop_first() else { return };
        self.now_us = time;
        if let Some(resume_at) =
            event.node().and_then(|id| self.nodes.get(&id)).map(|node| node.frozen_until_us)
            && resume_at > self.now_us
        {
            return self.schedule_at(resume_at, event);
        }
        self.step_count += 1;
        match event {
            SimEvent::StartWriteRound(pid) => self.start_write_round(pid),
            SimEvent::FinishWriteRound(pid) => self.finish_write_round(pid),
            SimEvent::WriteSynced(pid, shard, synced) => self.on_write_synced(pid, shard, synced),
            SimEvent::FlushIndex(pid) => self.flush_index(pid),
            SimEvent::RunRetention(pid) => retention::run_retention(self, pid),
            SimEvent::CompactVolumeFiles(pid) => retention::rewrite_live_frames(self, pid),
            SimEvent::ReleaseCompactedFiles(pid) => retention::release_compacted_files(self, pid),
            SimEvent::RemoveReleasedFiles(pid, files) => retention::remove_released_files(self, pid, &files),
            SimEvent::SkipToCheckpoint(pid, shard) => skipping::drain_checkpoint_queue(self, pid, shard),
            SimEvent::StartNode(id) => self.start_node(id),
            SimEvent::Packet { from, to, connection_id, packet } => {
                self.on_packet(from, to, connection_id, *packet)
            }
            SimEvent::Connected { node, peer, connection_id } => self.on_connected(node, peer, connection_id),
            SimEvent::SendFramesToFollower { pid, shard, to } => self.send_frames_to_follower(pid, shard, to),
            SimEvent::Heartbeat(pid) => self.heartbeat_tick(pid),
            SimEvent::LeadershipConfirmationTimeout(pid, shard, request) => {
                feeds::on_leadership_confirmed(self, pid, shard, request, None)
            }
            SimEvent::PlacementGroupTick(group) => self.tick_placement_group(group),
            SimEvent::PlacementLeaderTick(group, leadership) => self.leadership_tick(group, leadership),
            SimEvent::EndPlacementLeadership(group, leadership) => self.end_leadership(group, leadership),
            SimEvent::ProposalCommitted { placement_group, command } => {
                self.commit_proposal(placement_group, command)
            }
            SimEvent::ProposalLost { placement_group, leadership_id } => {
                self.step_driver(
                    placement_group,
                    leadership_id,
                    meridian_driver::DriverInput::ProposalFailed,
                );
            }
            SimEvent::ApplyPlacement(id) => self.apply_placement(id),
            SimEvent::ApplyCatalog(id) => self.apply_catalog(id),
            SimEvent::LoseDisks(region) => restore::lose_disks(self, region),
            SimEvent::RestoreRegion(region) => restore::restore_region(self, region),
            SimEvent::LinkTick(pid) => self.tick_links(pid),
            SimEvent::ConnectLink(pid, region) => self.connect_link(pid, region),
            SimEvent::OpenExtraLinkConnection(pid, region, node, attempt) => {
                self.open_extra_connection(pid, region, node, attempt)
            }
            SimEvent::LinkConnected(connection) => self.on_link_connected(connection),
            SimEvent::CloseConnection(connection) => self.close_link(connection),
            SimEvent::LinkRequest(connection, request) => feeds::on_link_request(self, connection, *request),
            SimEvent::LinkReply(connection, reply) => self.on_link_reply(connection, *reply),
            SimEvent::FeedSessionTick(connection, count) => {
                feeds::on_feed_session_tick(self, connection, count)
            }
            SimEvent::FeedSessionInput(connection, input) => {
                feeds::step_feed_session(self, connection, *input)
            }
            SimEvent::ReportMirrorProgress(pid, shard) => self.report_mirror_progress(pid, shard),
            SimEvent::WriteAppliedSeq(pid, shard) => self.write_applied_seq(pid, shard),
            SimEvent::LatestEpochResponse { pid, shard, read_index } => {
                damage::on_latest_epoch_response(self, pid, shard, read_index)
            }
            SimEvent::StartRepairs(pid) => damage::start_repairs(self, pid),
            SimEvent::RepairFromNodes(pid, sources, range) => {
                damage::repair_from_nodes(self, pid, sources, range)
            }
            SimEvent::ReplicaMessage { from, to, shard, message } => {
                self.on_replica_message(from, to, shard, *message)
            }
            SimEvent::ClientOperation => self.run_random_client_operation(),
            SimEvent::Publish { node, client, batch_id, publish } => {
                self.on_publish(node, client, batch_id, *publish)
            }
            SimEvent::PublishResponse { client, batch_id: batch, response } => {
                self.on_publish_response(client, batch, response)
            }
            SimEvent::PublishTimedOut { client, attempt_id: batch_id } => {
                self.on_publish_timeout(client, batch_id)
            }
            SimEvent::SendPendingBatches(client) => self.send_pending_batches(client),
            SimEvent::InjectFault => self.inject_random_fault(),
            SimEvent::StopRandomNodes => planned_stop::stop_random_nodes(self),
            SimEvent::BeginPlannedStop(pid) => planned_stop::begin_planned_stop(self, pid),
            SimEvent::PollHandover { pid, deadline_us } => {
                planned_stop::poll_handover(self, pid, deadline_us)
            }
            SimEvent::ExitProcess(pid) => planned_stop::exit_process(self, pid),
            SimEvent::ChangeTopology => topology::make_random_topology_change(self),
            SimEvent::AdvanceTopologyChanges => topology::advance_topology_changes(self),
            SimEvent::DiskFreed(id) => self.end_disk_full_fault(id),
            SimEvent::HealNetworkCuts(directions) => self.heal_network_cuts(&directions),
        }
        // End each process whose simulated disk has crashed, even if the code under test tolerated the resulting I/O
        // error.
        let crashed_nodes = self.nodes.values().filter(|node| node.is_up() && node.disk.has_crashed());
        for id in crashed_nodes.map(|node| node.id).collect::<Vec<_>>() {
            self.crash(id, true);
        }
    }
}
