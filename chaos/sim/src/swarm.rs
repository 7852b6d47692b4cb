//! The random configuration of a simulation run. Each seed chooses its own topology, delays and probabilities, and
//! disables some faults entirely (Groce et al., "Swarm Testing", 2012). Event orders that are otherwise rare therefore
//! become common in some runs.

use std::time::Duration;

use meridian_driver as driver;
use rand::RngExt as _;
use rand::rngs::Xoshiro256PlusPlus as Rng;

/// Relative frequency of each fault in a simulation run. 0 disables the fault.
#[derive(Clone, Debug, Default)]
pub struct FaultWeights {
    pub crash: u32,
    pub crash_leader: u32,
    pub crash_many_nodes: u32,
    pub power_loss: u32,
    pub power_loss_all_nodes: u32,
    pub fsync_error: u32,
    pub one_way_partition: u32,
    pub isolate_node: u32,
    pub network_split: u32,
    pub connection_reset: u32,
    pub clock_jump: u32,
    pub depose_placement_leader: u32,
    pub slow_disk: u32,
    pub freeze_process: u32,
    pub disconnect_wan_link: u32,
    pub drain_node: u32,
    pub move_replica: u32,
    pub join_node: u32,
    pub remove_node: u32,
    pub change_replication_factor: u32,
    pub disk_full: u32,
    pub region_lost: u32,
    pub long_wan_outage: u32,
    pub bit_flip: u32,
    pub disk_loss: u32,
}

/// The randomly chosen topology, delays and fault weights of one simulation run.
#[derive(Clone, Debug)]
pub struct SwarmTestConfig {
    pub region_count: usize,
    /// Number of nodes in each region.
    pub nodes_per_region: Vec<u32>,
    /// Replication factor of each region.
    pub replication_factors: Vec<u32>,
    pub shard_count: u16,
    pub partition_count: u32,
    pub producer_count: usize,
    pub consumer_count: usize,
    /// Duration of the fault phase, in µs.
    pub fault_phase_us: u64,
    pub operation_interval_us: u64,
    pub fault_interval_us: u64,
    /// Maximum message delay within a region.
    pub max_lan_delay_us: u64,
    pub max_wan_delay_us: u64,
    pub max_fsync_delay_us: u64,
    /// Whether messages on one connection can overtake each other.
    pub reorder_messages: bool,
    /// Whether messages can be duplicated.
    pub duplicate_messages: bool,
    /// Maximum number of frames in one message to a follower.
    pub max_frames_per_message: usize,
    pub max_round_bytes: usize,
    pub volume_file_bytes: u64,
    pub max_placement_lag_us: u64,
    pub max_node_downtime_us: u64,
    pub max_in_flight_batches: usize,
    pub fault_weights: FaultWeights,
    pub driver_config: driver::DriverConfig,
    pub link_credit_bytes: u64,
    /// Average interval between index flushes.
    pub index_flush_interval_us: u64,
    /// Chance, in per cent, of a fault on a node just after it promises a leader epoch or becomes leader.
    pub election_fault_chance_percent: u32,
}

impl SwarmTestConfig {
    /// Chooses a random configuration.
    pub fn random(rng: &mut Rng) -> Self {
        let region_count = [1, 2, 2, 2, 3][rng.random_range(0..5)];
        let nodes_per_region: Vec<u32> =
            (0..region_count).map(|_| [3, 3, 3, 3, 1, 5, 5][rng.random_range(0..7)]).collect();
        let replication_factors =
            nodes_per_region.iter().map(|count| (*count).min([3, 5][rng.random_range(0..2)])).collect();
        let mut fault_weights = FaultWeights::default();
        let all_weights: [&mut u32; 25] = [
            &mut fault_weights.crash,
            &mut fault_weights.crash_leader,
            &mut fault_weights.crash_many_nodes,
            &mut fault_weights.power_loss,
            &mut fault_weights.power_loss_all_nodes,
            &mut fault_weights.fsync_error,
            &mut fault_weights.one_way_partition,
            &mut fault_weights.isolate_node,
            &mut fault_weights.network_split,
            &mut fault_weights.connection_reset,
            &mut fault_weights.clock_jump,
            &mut fault_weights.depose_placement_leader,
            &mut fault_weights.slow_disk,
            &mut fault_weights.freeze_process,
            &mut fault_weights.disconnect_wan_link,
            &mut fault_weights.drain_node,
            &mut fault_weights.move_replica,
            &mut fault_weights.join_node,
            &mut fault_weights.remove_node,
            &mut fault_weights.change_replication_factor,
            &mut fault_weights.disk_full,
            &mut fault_weights.region_lost,
            &mut fault_weights.long_wan_outage,
            &mut fault_weights.bit_flip,
            &mut fault_weights.disk_loss,
        ];
        for weight in all_weights {
            *weight = [0, 0, 1, 2, 6][rng.random_range(0..5)];
        }
        // Always enable crashes, because a run without any fault tests little.
        fault_weights.crash += 1;
        // Keep region loss, long WAN cuts and disk loss rare, because they last long and would crowd out other faults.
        fault_weights.region_lost = fault_weights.region_lost.min(1);
        fault_weights.long_wan_outage = fault_weights.long_wan_outage.min(1);
        fault_weights.disk_loss = fault_weights.disk_loss.min(1);
        let random_duration =
            |from: u64, to: u64, rng: &mut Rng| Duration::from_millis(rng.random_range(from..=to));
        let driver_config = driver::DriverConfig {
            heartbeat_timeout: random_duration(300, 1_000, rng),
            first_heartbeat_timeout: random_duration(100, 500, rng),
            leader_takeover_timeout: random_duration(500, 1_000, rng),
            wait_for_replica_with_longer_log: random_duration(50, 1_000, rng),
            preferred_leader_wait: random_duration(0, 50, rng),
            fence_retry_interval: random_duration(50, 150, rng),
            dead_member_replacement_delay: random_duration(1_500, 4_000, rng),
            dead_learner_timeout: random_duration(1_000, 2_000, rng),
            max_leader_takeover_timeout: Duration::from_secs(8),
            ..driver::DriverConfig::default()
        };
        Self {
            region_count,
            nodes_per_region,
            replication_factors,
            shard_count: rng.random_range(1..=2),
            partition_count: rng.random_range(1..=4),
            producer_count: rng.random_range(2..=5),
            consumer_count: rng.random_range(1..=3),
            fault_phase_us: rng.random_range(6_000_000..14_000_000),
            operation_interval_us: [15_000, 40_000, 80_000][rng.random_range(0..3)],
            fault_interval_us: [150_000, 400_000, 800_000, 1_500_000][rng.random_range(0..4)],
            max_lan_delay_us: [300, 2_000, 15_000][rng.random_range(0..3)],
            max_wan_delay_us: [2_000, 30_000, 120_000][rng.random_range(0..3)],
            max_fsync_delay_us: [200, 2_000, 20_000, 60_000][rng.random_range(0..4)],
            reorder_messages: rng.random_bool(0.3),
            duplicate_messages: rng.random_bool(0.3),
            max_frames_per_message: [1, 1, 4, 64][rng.random_range(0..4)],
            max_round_bytes: [6 << 10, 24 << 10][rng.random_range(0..2)],
            volume_file_bytes: [64 << 10, 256 << 10][rng.random_range(0..2)],
            max_placement_lag_us: [1_000, 20_000, 200_000, 1_500_000][rng.random_range(0..4)],
            max_node_downtime_us: [50_000, 500_000, 2_500_000][rng.random_range(0..3)],
            max_in_flight_batches: rng.random_range(1..=3),
            fault_weights,
            driver_config,
            link_credit_bytes: [2_000, 30_000][rng.random_range(0..2)],
            index_flush_interval_us: [100_000, 1_000_000, 8_000_000][rng.random_range(0..3)],
            election_fault_chance_percent: [0, 0, 10, 40][rng.random_range(0..4)],
        }
    }
}
