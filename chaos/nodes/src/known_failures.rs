//! The faults that the simulation finds and that await a redesign. A run still reports them, but passes.
//!
//! Keep each trigger as narrow as the fault, and delete an entry together with its fault.

use crate::plan::{Plan, StreamKind, Workload};
use crate::report::{Failure, Move};
use crate::violation::Invariant::{self, *};

pub struct KnownFailure {
    pub name: &'static str,
    invariants: &'static [Invariant],
    trigger: fn(&Plan, &Failure) -> bool,
}

const KNOWN_FAILURES: &[KnownFailure] = &[KnownFailure {
    name: "a forced move of a home stream loses or splits transactions",
    invariants: &[TransactionsAreWhole, ConfirmedCommitsSurvive, InputIsProcessedOnce],
    trigger: |_, failure| {
        failure.workload == Some((Workload::Bank, StreamKind::Home)) && failure.moves.contains(&Move::Forced)
    },
}];

pub fn find(plan: &Plan, failure: &Failure) -> Option<&'static KnownFailure> {
    KNOWN_FAILURES.iter().find(|known| {
        known.invariants.contains(&failure.violation.invariant) && (known.trigger)(plan, failure)
    })
}
