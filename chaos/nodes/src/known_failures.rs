//! The faults that the simulation finds and that await a redesign. A run still reports them, but passes.
//!
//! Keep each trigger as narrow as the fault, and delete an entry together with its fault.

use crate::plan::Action::*;
use crate::plan::Plan;
use crate::plan::StreamKind::*;
use crate::plan::Workload::*;
use crate::report::Circumstance::*;
use crate::report::Failure;
use crate::violation::Invariant::{self, *};

struct KnownFailure {
    name: &'static str,
    invariants: &'static [Invariant],
    trigger: fn(&Plan, &Failure) -> bool,
}

const FAILOVER: &[KnownFailure] = &[
    KnownFailure {
        name: "a forced move drops commits that follow an open transaction",
        invariants: &[ConfirmedCommitsSurvive],
        trigger: |_, failure| {
            failure.workload == Some((Bank, Home)) && failure.follows(CommitBehindOpenTransaction)
        },
    },
    KnownFailure {
        name: "a commit succeeds in one region, although its stream requires two",
        invariants: &[ConfirmedCommitsSurvive],
        trigger: |plan, failure| {
            failure.workload == Some((Bank, Home))
                && failure.follows(CommitBeforeMove)
                && plan.min_regions > 1
        },
    },
    KnownFailure {
        name: "a replaced home confirms commits",
        invariants: &[ConfirmedCommitsSurvive],
        trigger: |_, failure| failure.workload == Some((Bank, Home)) && failure.follows(CommitAfterMove),
    },
    KnownFailure {
        name: "a forced move cuts each stream and group separately, and does not report excluded commits",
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
        name: "latest-by-key readers order the events of successive homes by their clocks",
        invariants: &[TablesAreCurrent],
        trigger: |plan, failure| {
            failure.workload == Some((Events, Home))
                && plan.has(ClockJump)
                && (plan.has(PlannedFailover) || failure.follows(ForcedMove))
        },
    },
    KnownFailure {
        name: "a key loses its order across added partitions, after a clock jump or in a trimmed stream",
        invariants: &[KeysStayInOrder],
        trigger: |plan, failure| {
            plan.has(AddPartitions)
                && (plan.has(ClockJump) || matches!(failure.workload, Some((Retention, Home | Ordered))))
        },
    },
    KnownFailure {
        name: "a planned failover repeats finished jobs",
        invariants: &[FinishedWorkStaysFinished],
        trigger: |_, failure| {
            matches!(failure.workload, Some((Queue, _))) && failure.follows(ConsumersMovedAsPlanned)
        },
    },
    KnownFailure {
        name: "a global group or queue changes region without its latest state",
        invariants: &[
            FinishedWorkStaysFinished,
            OneOwnerAtATime,
            KeysStayInOrder,
            InputIsProcessedOnce,
            FailedJobsBecomeDeadLetters,
        ],
        trigger: |_, failure| {
            failure.follows(ConsumersChangedRegion) && !failure.violation.detail.contains("no dead letter")
        },
    },
];

const DISKS_AND_BACKUPS: &[KnownFailure] = &[
    KnownFailure {
        name: "recovery discards a damaged last write, even if it was acknowledged",
        invariants: &[
            AcknowledgedEventsSurvive,
            LossesAreReported,
            ReadersAgree,
            FinishedWorkStaysFinished,
            OneOwnerAtATime,
            Progress,
        ],
        trigger: |_, failure| {
            failure.follows(LastBlockDamaged)
                && (failure.violation.invariant != Progress || failure.follows(EventSkipped))
        },
    },
    KnownFailure {
        name: "a backup that records an outdated partition count cannot be restored",
        invariants: &[Progress],
        trigger: |plan, failure| plan.has(AddPartitions) && failure.follows(RestoreLacksPartition),
    },
    KnownFailure {
        name: "a restored backup reorders keys that moved to another partition",
        invariants: &[KeysStayInOrder],
        trigger: |plan, failure| matches!(failure.workload, Some((Backup, _))) && plan.has(AddPartitions),
    },
];

/// One failure can have several causes.
pub fn matching(plan: &Plan, failure: &Failure) -> Vec<&'static str> {
    let matches = FAILOVER.iter().chain(DISKS_AND_BACKUPS).filter(|known| {
        known.invariants.contains(&failure.violation.invariant) && (known.trigger)(plan, failure)
    });
    matches.map(|known| known.name).collect()
}
