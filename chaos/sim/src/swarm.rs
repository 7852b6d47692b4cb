//! The random configuration of a history. Each seed chooses its own topology, delays and probabilities, and disables
//! some faults entirely (Groce et al., "Swarm Testing", 2012), so that rare schedules are common in some seeds.

use std::time::Duration;

use meridian_metadata::driver;
use rand::RngExt as _;
use rand::rngs::Xoshiro256PlusPlus as Rng;

/// Relative frequency of each fault in a simulation run. 0 disables the fault.
#[derive(Clone, Debug, Default)]
pub struct FaultWeights {
    pub crash: u32,
    pub crash_leader: u32,
    pub crash_many: u32,
    pub power_loss: u32,
    pub power_loss_all: u32,
    pub eio: u32,
    pub cut_one_way: u32,
    pub isolate: u32,
    pub split: u32,
    pub reset: u32,
    pub clock_jump: u32,
    pub depose: u32,
    pub slow_disk: u32,
    pub freeze: u32,
    pub wan_cut: u32,
    pub drain: u32,
    pub move_replica: u32,
    pub join: u32,
    pub remove: u32,
    pub set_replication: u32,
    pub disk_full: u32,
    pub region_lost: u32,
    pub long_wan_cut: u32,
    pub bit_flip: u32,
    pub lose_disks: u32,
}

/// The randomly chosen topology, delays and fault weights of one simulation run.
#[derive(Clone, Debug)]
pub struct SwarmConfig {
    pub regions: usize,
    /// Number of nodes in each region.
    pub nodes: Vec<u32>,
    /// Replication factor of each region.
    pub replication: Vec<u32>,
    pub shards: u16,
    pub partitions: u32,
    pub producers: usize,
    pub consumers: usize,
    /// Duration of the fault phase, in µs.
    pub fault_duration: u64,
    pub op_interval: u64,
    pub fault_interval: u64,
    /// Maximum message delay within a region.
    pub max_lan_delay: u64,
    pub max_wan_delay: u64,
    pub max_sync_delay: u64,
    /// Whether messages on one connection can overtake each other.
    pub reorder: bool,
    /// Whether messages can be duplicated.
    pub duplicate: bool,
    /// Maximum number of frames in one message to a follower.
    pub max_batch_frames: usize,
    pub max_round_bytes: usize,
    pub file_bytes: u64,
    pub apply_lag: u64,
    pub max_downtime: u64,
    pub max_in_flight: usize,
    pub weights: FaultWeights,
    pub driver: driver::Config,
    pub credit_bytes: u64,
    /// Average interval between index flushes.
    pub index_flush_interval: u64,
    /// Chance, in per cent, of a fault on a node just after it promises a leader epoch or becomes leader.
    pub targeted_fault_percent: u32,
}

impl SwarmConfig {
    /// Chooses a random configuration.
    pub fn random(rng: &mut Rng) -> Self {
        let regions = [1, 2, 2, 2, 3][rng.random_range(0..5)];
        let nodes: Vec<u32> = (0..regions).map(|_| [3, 3, 3, 3, 1, 5, 5][rng.random_range(0..7)]).collect();
        let replication = nodes.iter().map(|count| (*count).min([3, 5][rng.random_range(0..2)])).collect();
        let mut weights = FaultWeights::default();
        let all: [&mut u32; 25] = [
            &mut weights.crash,
            &mut weights.crash_leader,
            &mut weights.crash_many,
            &mut weights.power_loss,
            &mut weights.power_loss_all,
            &mut weights.eio,
            &mut weights.cut_one_way,
            &mut weights.isolate,
            &mut weights.split,
            &mut weights.reset,
            &mut weights.clock_jump,
            &mut weights.depose,
            &mut weights.slow_disk,
            &mut weights.freeze,
            &mut weights.wan_cut,
            &mut weights.drain,
            &mut weights.move_replica,
            &mut weights.join,
            &mut weights.remove,
            &mut weights.set_replication,
            &mut weights.disk_full,
            &mut weights.region_lost,
            &mut weights.long_wan_cut,
            &mut weights.bit_flip,
            &mut weights.lose_disks,
        ];
        for weight in all {
            *weight = [0, 0, 1, 2, 6][rng.random_range(0..5)];
        }
        // Always enable crashes, because a run without any fault tests little.
        weights.crash += 1;
        // Keep region loss, long WAN cuts and disk loss rare, because they last long and would crowd out other faults.
        weights.region_lost = weights.region_lost.min(1);
        weights.long_wan_cut = weights.long_wan_cut.min(1);
        weights.lose_disks = weights.lose_disks.min(1);
        let millis = |from: u64, to: u64, rng: &mut Rng| Duration::from_millis(rng.random_range(from..=to));
        let driver = driver::Config {
            heartbeat_timeout: millis(300, 1_000, rng),
            startup_grace: millis(100, 500, rng),
            takeover_timeout: millis(500, 1_000, rng),
            longer_log_wait: millis(50, 1_000, rng),
            preferred_leader_wait: millis(0, 50, rng),
            fence_retry_interval: millis(50, 150, rng),
            grace: millis(1_500, 4_000, rng),
            learner_grace: millis(1_000, 2_000, rng),
            max_takeover_timeout: Duration::from_secs(8),
            ..driver::Config::default()
        };
        Self {
            regions,
            nodes,
            replication,
            shards: rng.random_range(1..=2),
            partitions: rng.random_range(1..=4),
            producers: rng.random_range(2..=5),
            consumers: rng.random_range(1..=3),
            fault_duration: rng.random_range(6_000_000..14_000_000),
            op_interval: [15_000, 40_000, 80_000][rng.random_range(0..3)],
            fault_interval: [150_000, 400_000, 800_000, 1_500_000][rng.random_range(0..4)],
            max_lan_delay: [300, 2_000, 15_000][rng.random_range(0..3)],
            max_wan_delay: [2_000, 30_000, 120_000][rng.random_range(0..3)],
            max_sync_delay: [200, 2_000, 20_000, 60_000][rng.random_range(0..4)],
            reorder: rng.random_bool(0.3),
            duplicate: rng.random_bool(0.3),
            max_batch_frames: [1, 1, 4, 64][rng.random_range(0..4)],
            max_round_bytes: [6 << 10, 24 << 10][rng.random_range(0..2)],
            file_bytes: [64 << 10, 256 << 10][rng.random_range(0..2)],
            apply_lag: [1_000, 20_000, 200_000, 1_500_000][rng.random_range(0..4)],
            max_downtime: [50_000, 500_000, 2_500_000][rng.random_range(0..3)],
            max_in_flight: rng.random_range(1..=3),
            weights,
            driver,
            credit_bytes: [2_000, 30_000][rng.random_range(0..2)],
            index_flush_interval: [100_000, 1_000_000, 8_000_000][rng.random_range(0..3)],
            targeted_fault_percent: [0, 0, 10, 40][rng.random_range(0..4)],
        }
    }
}
