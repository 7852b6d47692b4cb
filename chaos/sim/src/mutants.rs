//! Tests the checkers: enables each bug in `meridian_types::mutant` in turn, until the checker of the invariant that it
//! violates catches it.

use meridian_types::mutant::Mutant;

use crate::check::{Invariant, Violation};
use crate::run;

/// The result of searching for a seed that exposes a mutant (a deliberately injected bug).
#[derive(Clone, Debug)]
pub struct MutantResult {
    pub mutant: Mutant,
    /// The first seed in which the expected checker caught the mutant, with the violation. The seed passes without the
    /// mutant.
    pub caught_by: Option<(u64, Violation)>,
    /// Number of earlier seeds in which another checker failed first. One bug often violates several invariants.
    pub other_violations: usize,
    pub seeds_tried: u64,
}

/// Returns the invariant that a mutant violates, whose checker must catch it.
pub fn violated_invariant(mutant: Mutant) -> Invariant {
    match mutant {
        Mutant::AckBeforeFlush
        | Mutant::OldEpochCounts
        | Mutant::BeyondMatched
        | Mutant::DuplicateEarly
        | Mutant::OneMajority
        | Mutant::ShortestWins
        | Mutant::OldDurableMark
        | Mutant::DoubtCounts => Invariant::DurableAck,
        Mutant::PromiseNotSynced
        | Mutant::FencedCounts
        | Mutant::FencedReports
        | Mutant::DoubtFollowsAtOnce => Invariant::PromisesHold,
        Mutant::NoTruncation => Invariant::SameBytes,
        Mutant::UncommittedLeaves => Invariant::OnlyCommittedVisible,
        Mutant::ResumeTooFar | Mutant::PastForgotten | Mutant::PublishesTooEarly => {
            Invariant::NoGapOrDuplicate
        }
        Mutant::StaleRead => Invariant::LinearizableReads,
        Mutant::TrimmedPastReader => Invariant::Retention,
        Mutant::RowsForgotten => Invariant::RowsMatchLog,
        Mutant::GapNotTold => Invariant::NoCursorAhead,
        Mutant::SliceSkipped => Invariant::NoFault,
        Mutant::AppliedPastFlushed => Invariant::MarksInOrder,
        Mutant::TruncationNotWritten
        | Mutant::PastIsReplayed
        | Mutant::MarkForgotten
        | Mutant::ReleasedTooEarly
        | Mutant::TruncationForgotten => Invariant::RecoveryMatchesDisk,
        Mutant::LeasedBeforeKept | Mutant::CommitNotFenced => Invariant::OneHolder,
        Mutant::CommitsWhatWasRead => Invariant::CommittedWasHandled,
        Mutant::QueueReadsOn => Invariant::NoEventLost,
        Mutant::LettersNotNoted | Mutant::RowsTornApart => Invariant::SettledOnce,
        Mutant::RestartedLeads => Invariant::OneWriter,
        Mutant::HlcGoesBack => Invariant::MonotonicHlc,
        Mutant::DoubtEndsEarly | Mutant::DoubtNotWritten => Invariant::DoubtUntilRepaired,
    }
}

/// Runs up to `max_seeds` seeds starting at `first_seed`, until one exposes the mutant.
pub fn catch(mutant: Mutant, from: u64, seeds: u64, jobs: usize) -> MutantResult {
    let mut first: Option<(u64, Violation)> = None;
    let mut other_violations = Vec::new();
    run::histories(from..from + seeds, jobs, Some(mutant), |outcome| {
        match outcome.violation {
            Some(violation) if violation.invariant != violated_invariant(mutant) => {
                other_violations.push(outcome.seed)
            }
            Some(violation)
                if first.as_ref().is_none_or(|(seed, _)| outcome.seed < *seed)
                    // A seed that also fails without the mutant proves nothing.
                    && run::history(outcome.seed, None, false).violation.is_none() =>
            {
                first = Some((outcome.seed, violation));
            }
            _ => {}
        }
        first.is_none()
    });
    let caught_at = first.as_ref().map_or(u64::MAX, |(seed, _)| *seed);
    let seeds_tried = if first.is_some() { caught_at - from + 1 } else { seeds };
    let other_violations = other_violations.into_iter().filter(|seed| *seed < caught_at).count();
    MutantResult { mutant, caught_by: first, other_violations, seeds_tried }
}
