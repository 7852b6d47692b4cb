//! A plan's options for damaged disks, backups and restores.

use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt as _, SeedableRng as _};
use serde::{Deserialize, Serialize};

use super::{Action, Plan, Workload, pick};

/// Gives the options their own generator, so that they do not change the rest of a seed's plan.
const SEED_SALT: u64 = 0x6469_736b_7300_0000;

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct StorageOptions {
    /// Whether the bank is backed up during the faults, and restored afterwards.
    pub backs_up_bank: bool,
    /// Whether `backup restore` is killed and repeated.
    pub kills_restores: bool,
    /// The kind of damage that a `Corrupt` step causes.
    pub damage: Damage,
    /// Whether the nodes scrub every few seconds. A damaged volume must then be intact in the end.
    pub scrubs: bool,
    /// Whether a region rebuilds its indexes after the workloads.
    pub rebuilds_index: bool,
    /// Whether the first region loses two nodes after the workloads.
    pub restores_shards: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Damage {
    #[default]
    FlippedBit,
    OverwrittenRounds,
    ZeroedRounds,
    MissingFile,
}

impl StorageOptions {
    pub(super) fn pick(plan: &Plan) -> Self {
        use Damage::*;
        let random = &mut Xoshiro256PlusPlus::seed_from_u64(plan.seed ^ SEED_SALT);
        let is_damaged = plan.has(Action::Corrupt);
        let keeps_all_nodes = !is_damaged && !plan.has(Action::LoseRegion) && !plan.runs(Workload::Regions);
        let backs_up_bank = random.random_bool(0.3) && plan.runs(Workload::Bank);
        let damage = pick(random, &[FlippedBit, FlippedBit, OverwrittenRounds, ZeroedRounds, MissingFile]);
        Self {
            backs_up_bank,
            kills_restores: random.random_bool(0.4) && (backs_up_bank || plan.runs(Workload::Backup)),
            damage: if is_damaged { damage } else { FlippedBit },
            scrubs: random.random_bool(0.7) && is_damaged,
            rebuilds_index: random.random_bool(0.3) && keeps_all_nodes && plan.runs(Workload::Retention),
            restores_shards: keeps_all_nodes && plan.nodes_per_region == 5,
        }
    }

    /// The texts for a plan's heading, and whether each applies.
    pub(super) fn labels(self) -> [(bool, &'static str); 8] {
        [
            (self.backs_up_bank, "bank backup"),
            (self.kills_restores, "killed restore"),
            (self.damage == Damage::OverwrittenRounds, "overwritten rounds"),
            (self.damage == Damage::ZeroedRounds, "zeroed rounds"),
            (self.damage == Damage::MissingFile, "missing file"),
            (self.scrubs, "scrubbing"),
            (self.rebuilds_index, "index rebuild"),
            (self.restores_shards, "shard restore"),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_storage_option_is_selectable() {
        for (_, text) in StorageOptions::default().labels() {
            assert!((0..5000).any(|seed| Plan::from_seed(seed).mentions(text)), "{text}");
        }
    }
}
