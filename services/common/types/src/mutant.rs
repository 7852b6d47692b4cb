//! Deliberate faults, so that the simulation can show that its checkers bite.
//!
//! Most are made from outside, by a shell that does not do what a core wants, or lies to it: those are in `chaos/sim`. What a core
//! alone can do wrong is asked for in a `rules.rs` beside it, and nowhere else. Builds without debug assertions have no switch: [`is`]
//! is `false` there, and the branches that ask it are gone.

/// A fault that can be switched on. Each breaks one law.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Mutant {
    /// A leader counts its own frames as flushed when it appends them.
    AckBeforeFlush,
    /// A fence is answered before its promise is synced.
    PromiseNotSynced,
    /// A leader counts frames of earlier epochs before one of its own is flushed at a majority.
    OldEpochCounts,
    /// A follower keeps what its new leader does not have.
    NoTruncation,
    /// A follower reports what it has flushed beyond what it has in common with its leader, and that counts.
    BeyondMatched,
    /// A duplicate is acknowledged while its original is not committed.
    DuplicateEarly,
    /// A leader shows frames to readers and mirrors before they are committed.
    UncommittedLeaves,
    /// A frame is lost between a link and its copy, which takes what follows.
    ResumeTooFar,
    /// A leader answers a linearizable read without asking its followers.
    StaleRead,
    /// The index is given frames that this node has not flushed.
    AppliedPastFlushed,
    /// An election under a changed replica set asks the new set alone.
    OneMajority,
    /// A truncation is made in memory alone.
    TruncationNotWritten,
    /// A process leads on the word of an election of its earlier life.
    RestartedLeads,
    /// A fenced leader goes on counting and acknowledging.
    FencedCounts,
    /// A fenced follower goes on appending and reporting in the lower epoch.
    FencedReports,
    /// An election is won by whoever answers first, not by the longest log.
    ShortestWins,
    /// A durable mark of an earlier leadership of a copy counts.
    OldDurableMark,
    /// A leader's clock that goes back takes the hlc with it.
    HlcGoesBack,
    /// What a damaged replica says of its log counts in an election, as if it were sure.
    DoubtCounts,
    /// A doubt is over as soon as the log agrees with a leader's.
    DoubtEndsEarly,
    /// A doubt is in memory alone.
    DoubtNotWritten,
    /// A damaged replica follows without having asked what it may have promised.
    DoubtFollowsAtOnce,
    /// A survivor keeps what it had not applied under an incarnation that is over.
    PastIsReplayed,
    /// What the volume says was applied is not heeded: a survivor keeps only what its index has flushed.
    MarkForgotten,
    /// A restored region does not look for a producer in its past incarnations.
    PastForgotten,
    /// A restored region takes publishes before it holds again what is left of the past.
    PublishesTooEarly,
    /// A lane loses a batch more than retention lets go.
    TrimmedPastReader,
    /// A file of the volume is released before the index is durable that knows where its frames are now.
    ReleasedTooEarly,
    /// What a log was truncated to is not said again when the file goes that said so.
    TruncationForgotten,
    /// A row is lost when the file is settled that holds the frame which wrote it.
    RowsForgotten,
    /// A log that goes on behind dropped frames is told where one of their lanes ends, and not of the others.
    SliceSkipped,
    /// A reader is not told of events that are not kept any more.
    GapNotTold,
    /// A worker is given events before the log has kept that they are its.
    LeasedBeforeKept,
    /// A commit counts of a member that has lost the partition.
    CommitNotFenced,
    /// A member commits how far it has read, not how far it has handled.
    CommitsWhatWasRead,
    /// A queue that comes back from its rows reads on where the coordinator before it had got to.
    QueueReadsOn,
    /// Dead letters are published before the log has kept as which batch.
    LettersNotNoted,
    /// Rows that wait for the log are kept in any order, one a frame.
    RowsTornApart,
}

impl Mutant {
    /// All of them.
    pub const ALL: [Self; 38] = [
        Self::AckBeforeFlush,
        Self::PromiseNotSynced,
        Self::OldEpochCounts,
        Self::NoTruncation,
        Self::BeyondMatched,
        Self::DuplicateEarly,
        Self::UncommittedLeaves,
        Self::ResumeTooFar,
        Self::StaleRead,
        Self::AppliedPastFlushed,
        Self::OneMajority,
        Self::TruncationNotWritten,
        Self::RestartedLeads,
        Self::FencedCounts,
        Self::FencedReports,
        Self::ShortestWins,
        Self::OldDurableMark,
        Self::HlcGoesBack,
        Self::DoubtCounts,
        Self::DoubtEndsEarly,
        Self::DoubtNotWritten,
        Self::DoubtFollowsAtOnce,
        Self::PastIsReplayed,
        Self::MarkForgotten,
        Self::PastForgotten,
        Self::PublishesTooEarly,
        Self::TrimmedPastReader,
        Self::ReleasedTooEarly,
        Self::TruncationForgotten,
        Self::RowsForgotten,
        Self::SliceSkipped,
        Self::GapNotTold,
        Self::LeasedBeforeKept,
        Self::CommitNotFenced,
        Self::CommitsWhatWasRead,
        Self::QueueReadsOn,
        Self::LettersNotNoted,
        Self::RowsTornApart,
    ];
}

#[cfg(debug_assertions)]
mod switch {
    use std::cell::Cell;

    use super::Mutant;

    thread_local!(static ACTIVE: Cell<Option<Mutant>> = const { Cell::new(None) });

    /// Whether this thread runs with that fault.
    pub fn is(mutant: Mutant) -> bool {
        ACTIVE.get() == Some(mutant)
    }

    /// Runs `work` with a fault, on this thread alone.
    pub fn with<T>(mutant: Option<Mutant>, work: impl FnOnce() -> T) -> T {
        struct Restore(Option<Mutant>);
        impl Drop for Restore {
            fn drop(&mut self) {
                ACTIVE.set(self.0);
            }
        }
        let _restore = Restore(ACTIVE.replace(mutant));
        work()
    }
}

#[cfg(debug_assertions)]
pub use switch::{is, with};

/// Never: this build has no switch.
#[cfg(not(debug_assertions))]
#[inline(always)]
pub const fn is(_mutant: Mutant) -> bool {
    false
}
