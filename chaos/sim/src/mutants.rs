//! Tests the checkers: enables each bug in `meridian_types::mutant` in turn, until the checker of the invariant that it
//! violates catches it.

use meridian_types::mutant::Mutant;

use crate::check::{Breach, Law};
use crate::run;

/// The result of searching for a seed that catches a mutant.
#[derive(Clone, Debug)]
pub struct Caught {
    pub mutant: Mutant,
    /// First seed in which the expected checker caught the mutant and which passes without it, with the violation.
    pub by: Option<(u64, Breach)>,
    /// Number of earlier seeds in which another checker failed first. One bug often violates several invariants.
    pub others: usize,
    /// Number of seeds tried.
    pub tried: u64,
}

/// Returns the invariant that a mutant violates, whose checker must catch it.
pub fn law(mutant: Mutant) -> Law {
    match mutant {
        Mutant::AckBeforeFlush
        | Mutant::OldEpochCounts
        | Mutant::BeyondMatched
        | Mutant::DuplicateEarly
        | Mutant::OneMajority
        | Mutant::ShortestWins
        | Mutant::OldDurableMark
        | Mutant::DoubtCounts => Law::DurableAck,
        Mutant::PromiseNotSynced
        | Mutant::FencedCounts
        | Mutant::FencedReports
        | Mutant::DoubtFollowsAtOnce => Law::PromisesHold,
        Mutant::NoTruncation => Law::SameBytes,
        Mutant::UncommittedLeaves => Law::OnlyCommittedLeaves,
        Mutant::ResumeTooFar | Mutant::PastForgotten | Mutant::PublishesTooEarly => Law::NoHoleNoTwin,
        Mutant::StaleRead => Law::LinearizableReads,
        Mutant::TrimmedPastReader => Law::Kept,
        Mutant::RowsForgotten => Law::KeptRows,
        Mutant::GapNotTold => Law::NoCursorAhead,
        Mutant::SliceSkipped => Law::NoFault,
        Mutant::AppliedPastFlushed => Law::MarksInOrder,
        Mutant::TruncationNotWritten
        | Mutant::PastIsReplayed
        | Mutant::MarkForgotten
        | Mutant::ReleasedTooEarly
        | Mutant::TruncationForgotten => Law::StoredLast,
        Mutant::LeasedBeforeKept | Mutant::CommitNotFenced => Law::OneHolder,
        Mutant::CommitsWhatWasRead => Law::CommittedWasHandled,
        Mutant::QueueReadsOn => Law::NoEventLost,
        Mutant::LettersNotNoted | Mutant::RowsTornApart => Law::SettledOnce,
        Mutant::RestartedLeads => Law::OneWriter,
        Mutant::HlcGoesBack => Law::HlcRises,
        Mutant::DoubtEndsEarly | Mutant::DoubtNotWritten => Law::InDoubt,
    }
}

/// Runs up to `seeds` seeds starting at `from`, until one catches the mutant.
pub fn catch(mutant: Mutant, from: u64, seeds: u64, jobs: usize) -> Caught {
    let mut first: Option<(u64, Breach)> = None;
    let mut others = Vec::new();
    run::histories(from..from + seeds, jobs, Some(mutant), |outcome| {
        match outcome.breach {
            Some(breach) if breach.law != law(mutant) => others.push(outcome.seed),
            Some(breach)
                if first.as_ref().is_none_or(|(seed, _)| outcome.seed < *seed)
                    // A seed that also fails without the mutant proves nothing.
                    && run::history(outcome.seed, None, false).breach.is_none() =>
            {
                first = Some((outcome.seed, breach));
            }
            _ => {}
        }
        first.is_none()
    });
    let caught_at = first.as_ref().map_or(u64::MAX, |(seed, _)| *seed);
    let tried = if first.is_some() { caught_at - from + 1 } else { seeds };
    let others = others.into_iter().filter(|seed| *seed < caught_at).count();
    Caught { mutant, by: first, others, tried }
}
