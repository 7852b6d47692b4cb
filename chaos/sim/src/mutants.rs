//! Tests the invariant checkers. Enables each [`Mutant`] (a deliberate bug) in turn, and runs seeds until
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
    pub exposing_seed_and_violation: Option<(u64, Violation)>,
    /// Number of earlier seeds in which another checker failed first. One bug often violates several invariants.
    pub seeds_failing_other_checkers: usize,
    pub seeds_tried: u64,
}

/// Returns the invariant that a mutant violates, whose checker must catch it.
pub fn invariant_violated_by_mutant(mutant: Mutant) -> Invariant {
    match mutant {
        Mutant::AckBeforeFlush
        | Mutant::OldEpochCounts
        | Mutant::BeyondMatched
        | Mutant::DuplicateEarly
        | Mutant::OneMajority
        | Mutant::ShortestWins
        | Mutant::OldDurableMark
        | Mutant::DoubtCounts => Invariant::AckedFramesAreDurable,
        Mutant::PromiseNotSynced
        | Mutant::FencedCounts
        | Mutant::FencedReports
        | Mutant::DoubtFollowsAtOnce => Invariant::EpochPromisesHold,
        Mutant::NoTruncation => Invariant::ReplicasAgree,
        Mutant::UncommittedLeaves => Invariant::OnlyCommittedVisible,
        Mutant::ResumeTooFar | Mutant::PastForgotten | Mutant::PublishesTooEarly => {
            Invariant::NoGapOrDuplicate
        }
        Mutant::StaleRead => Invariant::LinearizableReads,
        Mutant::TrimmedPastReader => Invariant::RetainedEventsStayReadable,
        Mutant::RowsForgotten => Invariant::StateRowsMatchLog,
        Mutant::GapNotTold => Invariant::ConsumedOnceInOrder,
        Mutant::SliceSkipped => Invariant::NoShardFaultWithoutDamage,
        Mutant::AppliedPastFlushed => Invariant::LogPositionsInOrder,
        Mutant::TruncationNotWritten
        | Mutant::PastIsReplayed
        | Mutant::MarkForgotten
        | Mutant::ReleasedTooEarly
        | Mutant::OverlapAckedEarly
        | Mutant::TruncationForgotten => Invariant::RecoveryMatchesDisk,
        Mutant::ResidencyIgnored => Invariant::DataResidency,
        Mutant::DrainNotAwaited => Invariant::DrainLosesNothing,
        Mutant::LimitNotCharged => Invariant::LinkPauseAndLimitHold,
        Mutant::RestartedLeads => Invariant::OneWriterPerEpoch,
        Mutant::HlcGoesBack => Invariant::MonotonicHlc,
        Mutant::DoubtEndsEarly | Mutant::DoubtNotWritten => Invariant::InDoubtUntilRepaired,
    }
}

/// Runs up to `max_seeds` seeds starting at `first_seed`, until one exposes the mutant. A mutant that needs topology
/// changes or overlapping write rounds starts at the first seed that has them.
pub fn find_seed_exposing_mutant(
    mutant: Mutant,
    first_seed: u64,
    max_seeds: u64,
    jobs: usize,
) -> MutantResult {
    let first_seed = match invariant_violated_by_mutant(mutant) {
        Invariant::DataResidency | Invariant::DrainLosesNothing | Invariant::LinkPauseAndLimitHold => {
            first_seed.max(topology::FIRST_TOPOLOGY_SEED)
        }
        _ if mutant == Mutant::OverlapAckedEarly => first_seed.max(topology::FIRST_TOPOLOGY_SEED),
        _ => first_seed,
    };
    let mut first_catching_run: Option<(u64, Violation)> = None;
    let mut seeds_failing_other_checkers = Vec::new();
    run::run_histories(first_seed..first_seed + max_seeds, jobs, Some(mutant), |outcome| {
        match outcome.violation {
            Some(violation) if violation.invariant != invariant_violated_by_mutant(mutant) => {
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
    MutantResult {
        mutant,
        exposing_seed_and_violation: first_catching_run,
        seeds_failing_other_checkers,
        seeds_tried,
    }
}
