//! The faults that the simulation finds and that await a redesign. A run still reports them, but passes.
//!
//! Keep each trigger as narrow as the fault, and delete an entry together with its fault.

use crate::plan::Plan;
use crate::plan::StreamKind::*;
use crate::plan::Workload::*;
use crate::report::Circumstance::*;
use crate::report::Failure;
use crate::violation::Invariant::{self, *};

pub struct KnownFailure {
    pub name: &'static str,
    invariants: &'static [Invariant],
    trigger: fn(&Plan, &Failure) -> bool,
}

const FAILOVER: &[KnownFailure] = &[
    KnownFailure {
        name: "a forced move of a home stream loses or splits transactions",
        invariants: &[TransactionsAreWhole, ConfirmedCommitsSurvive, InputIsProcessedOnce],
        trigger: |_, failure| failure.workload == Some((Bank, Home)) && failure.follows(ForcedMove),
    },
    KnownFailure {
        name: "regions disagree on Kafka offsets after a forced move",
        invariants: &[ReadersAgree],
        trigger: |_, failure| failure.workload == Some((Bank, Home)) && failure.follows(ForcedMove),
    },
    KnownFailure {
        name: "a retry across a forced move is stored twice",
        invariants: &[RetriesAreStoredOnce],
        trigger: |_, failure| matches!(failure.workload, Some((_, Home))) && failure.follows(ForcedMove),
    },
    KnownFailure {
        name: "latest-by-key readers and other readers order late events differently",
        invariants: &[TablesAreCurrent],
        trigger: |_, failure| failure.follows(ForcedMove) && failure.violation.detail.contains("late event"),
    },
    KnownFailure {
        name: "a global group or queue changes region without its latest state",
        invariants: &[FinishedWorkStaysFinished, FailedJobsBecomeDeadLetters],
        trigger: |_, failure| {
            failure.follows(ConsumersChangedRegion) && !failure.violation.detail.contains("no dead letter")
        },
    },
];

const DISKS_AND_BACKUPS: &[KnownFailure] = &[KnownFailure {
    name: "recovery discards a damaged last write, even if it was acknowledged",
    invariants: &[AcknowledgedEventsSurvive, LossesAreReported, ReadersAgree, Progress],
    trigger: |_, failure| {
        failure.follows(LastBlockDamaged)
            && (failure.violation.invariant != Progress || failure.follows(EventSkipped))
    },
}];

pub fn find(plan: &Plan, failure: &Failure) -> Option<&'static KnownFailure> {
    FAILOVER.iter().chain(DISKS_AND_BACKUPS).find(|known| {
        known.invariants.contains(&failure.violation.invariant) && (known.trigger)(plan, failure)
    })
}
