//! A plan's options for tiered storage, and the faults of its buckets.

use std::fmt;

use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt as _, SeedableRng as _};
use serde::{Deserialize, Serialize};

use super::storage::Damage;
use super::{FAULT_PERIOD_MS, Plan, WITNESS_REGION, Workload, pick};

/// Lower seeds have no buckets, because tests depend on their plans.
pub const FIRST_TIERED_SEED: u64 = 90_100;
/// Lower seeds have a bucket in every region, and aim no crashes at log compaction.
const FIRST_MIXED_SEED: u64 = 91_000;
/// The plan's steps are delayed by this time, because most of them pause uploads.
pub const WARM_UP_MS: u64 = 6_000;
/// Gives the options their own generator, so that they do not change the rest of a seed's plan.
const SEED_SALT: u64 = 0x7469_6572_7300_0000;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TieringOptions {
    /// Whether the local retention is one byte instead of one second.
    pub evicts_by_size: bool,
    /// Whether nodes cache what they read from the bucket.
    pub has_cache: bool,
    /// Whether the tenants' keys are rotated during the faults.
    pub rotates_keys: bool,
    pub region_without_bucket: Option<String>,
    /// Whether the Compaction workload ends with a crash at each step of a bucket's compaction.
    #[serde(default)]
    pub crashes_compaction: bool,
    pub faults: Vec<BucketStep>,
    /// Runs after the workloads.
    pub scenario: Option<Scenario>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Scenario {
    HungBucket,
    CrashSweep,
    KeyRotation,
    DamagedObject,
    MovedStream,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BucketStep {
    /// Counted from the start of the workloads.
    pub at_ms: u64,
    pub for_ms: u64,
    pub region: String,
    pub fault: BucketFault,
    /// The affected requests, or else all of them.
    pub operation: Option<Operation>,
    /// The number of matching requests that succeed first.
    pub skipped_requests: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BucketFault {
    /// Requests take effect when the fault ends, even if their node has given up.
    Hang,
    Throttle,
    ExpireCredentials,
    DropResponse,
    CorruptResponse,
    /// Stops the node that sends the next request, which has no effect.
    CrashBefore,
    /// Stops that node when its request has taken effect, or during the catalog commit that may follow.
    CrashAfter,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operation {
    Put,
    Get,
    List,
    Delete,
}

impl BucketFault {
    const CRASHES: [Self; 2] = [Self::CrashBefore, Self::CrashAfter];

    pub fn is_crash(self) -> bool {
        Self::CRASHES.contains(&self)
    }
}

impl Scenario {
    const ALL: [Self; 5] =
        [Self::HungBucket, Self::CrashSweep, Self::KeyRotation, Self::DamagedObject, Self::MovedStream];

    fn needs_all_buckets(self) -> bool {
        matches!(self, Self::DamagedObject | Self::MovedStream)
    }

    /// A stream with one region needs a tenant and a durability that allow it.
    fn fits(self, plan: &Plan) -> bool {
        self != Self::MovedStream
            || (plan.regions > 1 && plan.min_regions == 1 && !plan.survives && !plan.runs(Workload::Regions))
    }
}

impl TieringOptions {
    pub(super) fn pick(plan: &Plan) -> Option<Self> {
        let random = &mut Xoshiro256PlusPlus::seed_from_u64(plan.seed ^ SEED_SALT);
        if plan.seed < FIRST_TIERED_SEED || random.random_bool(0.5) {
            return None;
        }
        let scenario = Some(pick(random, &Scenario::ALL)).filter(|scenario| scenario.fits(plan));
        let scenario = scenario.filter(|_| plan.workloads.len() == 1 || random.random_bool(0.3));
        let mut faults: Vec<_> =
            (0..pick(random, &[0, 2, 3, 5])).map(|_| BucketStep::pick(plan, random)).collect();
        // A rollback is detected only while another node that knows of the lost writes is running.
        if matches!(plan.storage.damage, Damage::RollbackWithinRun | Damage::RollbackAcrossRestart) {
            faults.retain(|step| !step.fault.is_crash());
        }
        let mut options = Self {
            evicts_by_size: random.random_bool(0.5),
            has_cache: random.random_bool(0.6) && scenario != Some(Scenario::DamagedObject),
            rotates_keys: random.random_bool(0.3),
            region_without_bucket: None,
            crashes_compaction: false,
            faults,
            scenario,
        };
        if plan.seed >= FIRST_MIXED_SEED {
            if plan.regions > 1
                && !scenario.is_some_and(Scenario::needs_all_buckets)
                && random.random_bool(0.3)
            {
                let region = pick(random, plan.region_names());
                options.faults.retain(|step| step.region != region);
                options.region_without_bucket = Some(region.into());
            }
            options.crashes_compaction =
                plan.runs(Workload::Compaction) && scenario.is_none() && random.random_bool(0.5);
        }
        Some(options)
    }

    pub fn has_bucket(&self, region: &str) -> bool {
        region != WITNESS_REGION && self.region_without_bucket.as_deref() != Some(region)
    }

    pub(super) fn validate(&self, plan: &Plan) -> Result<(), &'static str> {
        if self.faults.iter().any(|step| !plan.region_names().contains(&step.region.as_str())) {
            Err("a bucket fault has a region that the plan does not have")
        } else if self.scenario.is_some_and(|scenario| !scenario.fits(plan)) {
            Err(
                "MovedStream needs several regions and min_regions 1, and excludes survives and the Regions workload",
            )
        } else if self.region_without_bucket.is_some()
            && (plan.regions == 1 || self.scenario.is_some_and(Scenario::needs_all_buckets))
        {
            Err("region_without_bucket needs several regions, and excludes DamagedObject and MovedStream")
        } else if self.has_cache && self.scenario == Some(Scenario::DamagedObject) {
            Err("DamagedObject excludes has_cache")
        } else {
            Ok(())
        }
    }

    /// The option of `meridian stream create` that makes a stream tiered.
    pub fn stream_flag(&self) -> &'static str {
        if self.evicts_by_size { "--local-retention-bytes 1B" } else { "--local-retention 1s" }
    }
}

impl BucketStep {
    fn pick(plan: &Plan, random: &mut Xoshiro256PlusPlus) -> Self {
        use BucketFault::*;
        use Operation::*;
        let outages = [Hang, Hang, Throttle, ExpireCredentials, DropResponse, CorruptResponse];
        let fault = pick(random, &[&outages[..], &BucketFault::CRASHES].concat());
        let operation =
            pick(random, &[None, None, Some(Put), Some(Put), Some(Get), Some(List), Some(Delete)]);
        Self {
            at_ms: random.random_range(0..FAULT_PERIOD_MS),
            for_ms: if fault.is_crash() { 12_000 } else { random.random_range(500..10_000) },
            region: pick(random, plan.region_names()).into(),
            fault,
            operation: if fault == CorruptResponse { Some(Get) } else { operation },
            skipped_requests: if operation == Some(List) { 0 } else { random.random_range(0..4) },
        }
    }
}

impl fmt::Display for TieringOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "tiered by {}", if self.evicts_by_size { "size" } else { "age" })?;
        let options = [
            (!self.has_cache, "no cache"),
            (self.rotates_keys, "rotating keys"),
            (self.crashes_compaction, "crashing compaction"),
        ];
        options.iter().filter(|(is_on, _)| *is_on).try_for_each(|(_, option)| write!(f, ", {option}"))?;
        self.region_without_bucket.iter().try_for_each(|region| write!(f, ", no bucket in {region}"))?;
        self.scenario.map_or(Ok(()), |scenario| write!(f, ", {scenario:?}"))
    }
}

impl fmt::Display for BucketStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.fault)?;
        self.operation.map_or(Ok(()), |operation| write!(f, " {operation:?}"))?;
        write!(f, " in the bucket of {} for {} ms", self.region, self.for_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_seeds_have_every_scenario_and_crash_point() {
        assert!(
            (FIRST_TIERED_SEED - 100..FIRST_TIERED_SEED).all(|seed| Plan::from_seed(seed).tiering.is_none())
        );
        let plans: Vec<_> = (FIRST_TIERED_SEED..).take(1200).map(Plan::from_seed).collect();
        plans.iter().for_each(|plan| plan.validate().unwrap());
        let crashes = ["Put", "Get", "List", "Delete"]
            .map(|operation| BucketFault::CRASHES.map(|fault| format!("{fault:?} {operation}")));
        for text in ["no bucket in", "crashing compaction"] {
            assert!(
                plans.iter().find(|plan| plan.mentions(text)).unwrap().seed >= FIRST_MIXED_SEED,
                "{text}"
            );
        }
        for text in Scenario::ALL.map(|scenario| format!("{scenario:?}")).iter().chain(crashes.as_flattened())
        {
            assert!(plans.iter().any(|plan| plan.mentions(text)), "{text}");
        }
    }
}
