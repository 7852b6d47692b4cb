//! The topology changes of a simulation run: which kinds an operator makes, and how often.

use rand::rngs::Xoshiro256PlusPlus as Rng;
use rand::{RngExt as _, SeedableRng as _};

use crate::swarm::SwarmTestConfig;

/// Odd seeds above this one change the cluster's topology. All other seeds keep their regions and links unchanged.
pub const FIRST_TOPOLOGY_SEED: u64 = 10_000;

pub fn seed_changes_topology(seed: u64) -> bool {
    seed > FIRST_TOPOLOGY_SEED && !seed.is_multiple_of(2)
}

/// An operator's action on regions or links.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TopologyChange {
    AddRegion,
    RemoveRegion,
    ForceRemoveRegion,
    AddRegionToStream,
    RemoveRegionFromStream,
    PauseLink,
    ThrottleLink,
}

/// The topology settings of one simulation run.
#[derive(Clone, Debug)]
pub(crate) struct TopologyPlan {
    /// The changes to choose from. A change that is listed several times is more frequent.
    pub allowed_changes: Vec<TopologyChange>,
    /// Average interval between changes, in µs.
    pub change_interval_us: u64,
    /// Whether the stream is stored in only some of the regions.
    pub is_stream_restricted: bool,
    /// Chance, in per cent, that a link connects to a relay although the origin may be reachable.
    pub relay_chance_percent: u32,
}

impl TopologyPlan {
    /// Chooses random settings from a separate generator. Returns `None` for a seed with a fixed topology.
    pub fn random(seed: u64) -> Option<Self> {
        if !seed_changes_topology(seed) {
            return None;
        }
        let mut rng = Rng::seed_from_u64(seed.rotate_left(32));
        let is_stream_restricted = rng.random_bool(0.6);
        let mut allowed_changes = vec![TopologyChange::AddRegion];
        for change in [
            TopologyChange::RemoveRegion,
            TopologyChange::ForceRemoveRegion,
            TopologyChange::PauseLink,
            TopologyChange::ThrottleLink,
        ] {
            allowed_changes.extend(std::iter::repeat_n(change, [0, 0, 1, 2][rng.random_range(0..4)]));
        }
        if is_stream_restricted {
            allowed_changes
                .extend([TopologyChange::AddRegionToStream, TopologyChange::RemoveRegionFromStream]);
        }
        Some(Self {
            allowed_changes,
            change_interval_us: [500_000, 1_500_000][rng.random_range(0..2)],
            is_stream_restricted,
            relay_chance_percent: [0, 20, 60][rng.random_range(0..3)],
        })
    }

    /// Adapts the run's other settings to this plan.
    pub fn constrain_swarm_config(&self, swarm: &mut SwarmTestConfig) {
        use TopologyChange::{ForceRemoveRegion, RemoveRegion};
        let removes_regions =
            self.allowed_changes.iter().any(|change| matches!(change, RemoveRegion | ForceRemoveRegion));
        // Disable bit flips if a frame may have no copy in another region, because repairing the frame may need that
        // copy.
        if removes_regions || self.is_stream_restricted || swarm.region_count == 1 {
            swarm.fault_weights.bit_flip = 0;
        }
        // A restricted stream adds one shard for each partition. Few shards keep the run fast.
        if self.is_stream_restricted {
            swarm.shard_count = 1;
            swarm.partition_count = swarm.partition_count.min(2);
        }
    }
}
