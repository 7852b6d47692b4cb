//! Tests the invariant checkers. Enables each deliberate bug in `meridian_types::mutant` in turn, and runs seeds until
//! the checker of the violated invariant reports the bug.

use meridian_types::mutant::Mutant;

use crate::check::{Invariant, Violation};
use crate::{run, topology};

/// The result of searching for a seed that exposes a mutant (a deliberately injected bug).
#[derive(Clone, Debug)]
pub struct MutantResult {
    pub mutant: Mutant,
    /// The first seed with which the expected checker caught the mutant (an injected bug), and the violation that it
    /// reported. The same seed passes without the mutant.
    pub caught_by: Option<(u64, Violation)>,
    /// Number of earlier seeds in which another checker failed first. One bug often violates several invariants.
    pub seeds_failing_other_checkers: usize,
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
        | Mutant::OverlapAckedEarly
        | Mutant::TruncationForgotten => Invariant::RecoveryMatchesDisk,
        Mutant::LeasedBeforeKept | Mutant::CommitNotFenced => Invariant::OneHolder,
        Mutant::CommitsWhatWasRead => Invariant::CommittedWasHandled,
        Mutant::QueueReadsOn => Invariant::NoEventLost,
        Mutant::LettersNotNoted | Mutant::RowsTornApart => Invariant::SettledOnce,
        Mutant::ResidencyIgnored => Invariant::Residency,
        Mutant::DrainNotAwaited => Invariant::DrainLosesNothing,
        Mutant::LimitNotCharged => Invariant::LinkControls,
        Mutant::RestartedLeads => Invariant::OneWriter,
        Mutant::HlcGoesBack => Invariant::MonotonicHlc,
        Mutant::DoubtEndsEarly | Mutant::DoubtNotWritten => Invariant::DoubtUntilRepaired,
    }
}

/// Runs up to `max_seeds` seeds starting at `first_seed`, until one exposes the mutant. A mutant that needs topology
/// changes or overlapping rounds starts at the first seed that has them.
pub fn find_seed_exposing_mutant(
    mutant: Mutant,
    first_seed: u64,
    max_seeds: u64,
    jobs: usize,
) -> MutantResult {
    let first_seed = match violated_invariant(mutant) {
        Invariant::Residency | Invariant::DrainLosesNothing | Invariant::LinkControls => {
            first_seed.max(topology::FIRST_TOPOLOGY_SEED)
        }
        _ if mutant == Mutant::OverlapAckedEarly => first_seed.max(topology::FIRST_TOPOLOGY_SEED),
        _ => first_seed,
    };
    let mut first_catching_run: Option<(u64, Violation)> = None;
    let mut seeds_failing_other_checkers = Vec::new();
    run::run_histories(first_seed..first_seed + max_seeds, jobs, Some(mutant), |outcome| {
        match outcome.violation {
            Some(violation) if violation.invariant != violated_invariant(mutant) => {
                seeds_failing_other_checkers.push(outcome.seed)
            }
            Some(violation)
                if first_catching_run.as_ref().is_none_or(|(seed, _)| outcome.seed < *seed)
                    // A seed that also fails without the mutant proves nothing.
                    && run::run_history(outcome.seed, None, false).violation.is_none() =>
            {
                first_catching_run = Some((outcome.seed, violation));
            }
            _ => {}
        }
        first_catching_run.is_none()
    });
    let catching_seed = first_catching_run.as_ref().map_or(u64::MAX, |(seed, _)| *seed);
    let seeds_tried = if first_catching_run.is_some() { catching_seed - first_seed + 1 } else { max_seeds };
    let seeds_failing_other_checkers =
        seeds_failing_other_checkers.into_iter().filter(|seed| *seed < catching_seed).count();
    MutantResult { mutant, caught_by: first_catching_run, seeds_failing_other_checkers, seeds_tried }
}
