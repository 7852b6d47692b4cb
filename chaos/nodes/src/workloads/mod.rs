//! The workloads. Each records what its clients see, and checks that history against what users are promised.

mod at_risk;
mod backup;
mod bank;
mod compaction;
mod content;
mod conversion;
mod deletion;
pub mod disks;
mod dry_runs;
mod durability;
mod error_texts;
mod events;
mod filter_failures;
mod group;
mod idempotency;
mod lag;
mod queue;
mod regions;
pub mod resources;
mod restore;
mod restriction;
mod retention;
pub mod tiering;
mod writer;

use crate::context::Context;
use crate::plan::Workload;
use crate::violation::Violation;

/// Returns the first violation of each invariant, or an error if the workload could not finish.
pub async fn run(workload: Workload, context: &Context) -> Result<Vec<Violation>, Violation> {
    match workload {
        Workload::Events => Box::pin(events::run(context)).await,
        Workload::Group => Box::pin(group::run(context)).await,
        Workload::Queue => Box::pin(queue::run(context)).await,
        Workload::Bank => Box::pin(bank::run(context)).await,
        Workload::Retention => Box::pin(retention::run(context)).await,
        Workload::Backup => Box::pin(backup::run(context)).await,
        Workload::Regions => Box::pin(regions::run(context)).await,
        Workload::Compaction => Box::pin(compaction::run(context)).await,
        Workload::Conversion => Box::pin(conversion::run(context)).await,
        Workload::Restriction => Box::pin(restriction::run(context)).await,
        Workload::Idempotency => Box::pin(idempotency::run(context)).await,
        Workload::Durability => Box::pin(durability::run(context)).await,
        Workload::DryRuns => Box::pin(dry_runs::run(context)).await,
        Workload::ErrorTexts => {
            Box::pin(at_risk::with_sole_copy_check(context, Box::pin(error_texts::run(context)))).await
        }
    }
}
