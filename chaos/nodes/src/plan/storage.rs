//! A plan's options for damaged disks, backups and restores.

use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt as _, SeedableRng as _};
use serde::{Deserialize, Serialize};

use super::moves::FIRST_MOVING_SEED;
use super::{Action, Plan, Workload, pick};

/// Gives the options their own generator, so that they do not change the rest of a seed's plan.
const SEED_SALT: u64 = 0x6469_736b_7300_0000;
const FIRST_OVERWRITING_SEED: u64 = 2_150_000;
const FIRST_PURGING_SEED: u64 = 2_152_000;
pub const FIRST_SKIPPING_SEED: u64 = 2_155_000;
const FIRST_HIDING_SEED: u64 = 2_160_000;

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
    /// Whether the nodes have `storage.overwrite_deleted`.
    pub overwrites_deleted: bool,
    /// Whether a region rebuilds its indexes after the workloads.
    pub rebuilds_index: bool,
    /// Whether the first region loses two nodes after the workloads.
    pub restores_shards: bool,
    /// Whether clients keep writing and reading while it loses them.
    pub restores_under_load: bool,
    /// Whether the first region's mirrors diverge after the workloads, and are repaired.
    pub diverges_mirrors: bool,
    /// Whether the cluster imports one of its own topics after the workloads.
    pub imports_topic: bool,
    /// Whether the first region discards group state that the second lacks after the workloads, and then fails.
    pub skips_state: bool,
    /// Whether consumers start in a region that has not mirrored their global groups, after the workloads.
    pub hides_groups: bool,
    /// Restricts new streams after the workloads.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub move_scenario: Option<MoveScenario>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MoveScenario {
    Relocation,
    Repair,
    BucketRecovery,
    Backup,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Damage {
    #[default]
    FlippedBit,
    OverwrittenRounds,
    ZeroedRounds,
    MissingFile,
    UnreadableSectors,
    /// The disk returns to a snapshot that was taken since the node last started.
    RollbackWithinRun,
    RollbackAcrossRestart,
}

fn can_import(plan: &Plan) -> bool {
    !plan.authentication && !plan.survives && !plan.runs(Workload::Regions)
}

/// The origin must be the only replica, and must accept writes while all other regions are down.
fn can_diverge(plan: &Plan) -> bool {
    can_import(plan)
        && plan.regions > 1
        && plan.nodes_per_region == 1
        && plan.min_regions == 1
        && !plan.automatic_failover
}

fn can_skip_state(plan: &Plan) -> bool {
    can_import(plan) && (plan.regions, plan.nodes_per_region) == (3, 1) && plan.erases_quickly()
}

/// The older of two groups is chosen by the regions' clocks.
fn can_hide_groups(plan: &Plan) -> bool {
    can_import(plan) && plan.regions > 1 && !plan.has(Action::ClockJump)
}

impl Plan {
    /// Whether the nodes erase deleted data, and purge replaced group state, within seconds.
    pub fn erases_quickly(&self) -> bool {
        self.runs(Workload::Compaction)
            || self.tiering.is_some()
            || self.deletion().is_some()
            || (self.seed >= FIRST_PURGING_SEED && self.seed % 4 != 3)
    }
}

impl StorageOptions {
    pub(super) fn pick(plan: &Plan) -> Self {
        use Damage::*;
        let random = &mut Xoshiro256PlusPlus::seed_from_u64(plan.seed ^ SEED_SALT);
        let is_damaged = plan.has(Action::Corrupt);
        let keeps_all_nodes = !is_damaged && !plan.has(Action::LoseRegion) && !plan.runs(Workload::Regions);
        let backs_up_bank = random.random_bool(0.3) && plan.runs(Workload::Bank);
        let damage = pick(random, &[FlippedBit, FlippedBit, OverwrittenRounds, ZeroedRounds, MissingFile]);
        // The remainders, and the workload counts below, leave out the seeds of tests/seeds.rs.
        let damage = match plan.seed % 8 {
            0 => UnreadableSectors,
            1 => RollbackWithinRun,
            2 => RollbackAcrossRestart,
            _ => damage,
        };
        let restores_shards = keeps_all_nodes && plan.nodes_per_region == 5;
        let diverges_mirrors = plan.workloads.len() == 1 && can_diverge(plan);
        let mut options = Self {
            move_scenario: None,
            skips_state: false,
            hides_groups: plan.seed >= FIRST_HIDING_SEED
                && plan.seed % 2 == 1
                && keeps_all_nodes
                && can_hide_groups(plan),
            backs_up_bank,
            kills_restores: random.random_bool(0.4) && (backs_up_bank || plan.runs(Workload::Backup)),
            damage: if is_damaged { damage } else { FlippedBit },
            scrubs: (random.random_bool(0.7) || damage == UnreadableSectors) && is_damaged,
            overwrites_deleted: plan.seed >= FIRST_OVERWRITING_SEED && plan.seed % 5 < 3,
            rebuilds_index: random.random_bool(0.3) && keeps_all_nodes && plan.runs(Workload::Retention),
            restores_shards,
            restores_under_load: random.random_bool(0.8) && restores_shards && plan.shards_per_region > 1,
            diverges_mirrors,
            imports_topic: random.random_bool(0.2)
                && keeps_all_nodes
                && plan.workloads.len() <= 2
                && can_import(plan)
                && !restores_shards
                && !diverges_mirrors,
        };
        if plan.seed >= FIRST_MOVING_SEED
            && diverges_mirrors
            && keeps_all_nodes
            && plan.regions == 3
            && random.random_bool(0.6)
        {
            use MoveScenario::*;
            options.move_scenario = Some(pick(random, &[Relocation, Repair, BucketRecovery, Backup]));
            options.diverges_mirrors = false;
        }
        if plan.seed >= FIRST_SKIPPING_SEED
            && plan.seed.is_multiple_of(2)
            && keeps_all_nodes
            && can_skip_state(plan)
            && options.move_scenario.is_none()
        {
            (options.skips_state, options.diverges_mirrors) = (true, false);
        }
        options
    }

    pub(super) fn validate(self, plan: &Plan) -> Result<(), &'static str> {
        if self.restores_shards && plan.nodes_per_region < 5 {
            Err("restores_shards needs at least five nodes per region")
        } else if self.restores_under_load && !self.restores_shards {
            Err("restores_under_load needs restores_shards")
        } else if (self.imports_topic || self.diverges_mirrors) && !can_import(plan) {
            Err(
                "imports_topic and diverges_mirrors exclude authentication, survives and the Regions workload",
            )
        } else if self.diverges_mirrors && !can_diverge(plan) {
            Err("diverges_mirrors needs several regions of one node, min_regions 1 and no automatic_failover")
        } else if self.move_scenario.is_some()
            && (plan.regions != 3 || self.diverges_mirrors || !can_diverge(plan))
        {
            Err("move_scenario needs three regions and the conditions of diverges_mirrors, which it excludes")
        } else if self.skips_state && !can_skip_state(plan) {
            Err(
                "skips_state needs three regions of one node that purge group state, and the conditions of imports_topic",
            )
        } else if self.hides_groups && !can_hide_groups(plan) {
            Err("hides_groups needs several regions, no ClockJump, and the conditions of imports_topic")
        } else {
            Ok(())
        }
    }

    /// The texts for a plan's heading, and whether each applies.
    pub(super) fn labels(self) -> [(bool, &'static str); 21] {
        [
            (self.backs_up_bank, "bank backup"),
            (self.kills_restores, "killed restore"),
            (self.damage == Damage::OverwrittenRounds, "overwritten rounds"),
            (self.damage == Damage::ZeroedRounds, "zeroed rounds"),
            (self.damage == Damage::MissingFile, "missing file"),
            (self.damage == Damage::UnreadableSectors, "unreadable sectors"),
            (self.damage == Damage::RollbackWithinRun, "rollback within a run"),
            (self.damage == Damage::RollbackAcrossRestart, "rollback across a restart"),
            (self.scrubs, "scrubbing"),
            (self.overwrites_deleted, "overwriting"),
            (self.rebuilds_index, "index rebuild"),
            (self.restores_shards && !self.restores_under_load, "idle shard restore"),
            (self.restores_under_load, "shard restore under load"),
            (self.diverges_mirrors, "diverged mirror"),
            (self.imports_topic, "kafka import"),
            (self.skips_state, "skipped state"),
            (self.hides_groups, "unmirrored groups"),
            (self.move_scenario == Some(MoveScenario::Relocation), "relocation"),
            (self.move_scenario == Some(MoveScenario::Repair), "repair of a custodian"),
            (self.move_scenario == Some(MoveScenario::BucketRecovery), "recovery of a custodian"),
            (self.move_scenario == Some(MoveScenario::Backup), "backups across a restriction"),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_storage_option_is_selectable() {
        for (_, text) in StorageOptions::default().labels() {
            let mut seeds = (0..5000)
                .chain([FIRST_OVERWRITING_SEED])
                .chain((FIRST_SKIPPING_SEED..).take(200))
                .chain((FIRST_HIDING_SEED..).take(200))
                .chain((FIRST_MOVING_SEED..).take(20_000));
            assert!(seeds.any(|seed| Plan::from_seed(seed).mentions(text)), "{text}");
        }
    }
}
