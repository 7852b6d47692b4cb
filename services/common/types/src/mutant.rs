//! Deliberate bugs (mutants), which prove that the checkers of both simulations detect violations.
//!
//! A [`Mutant`] is usually injected in `chaos/sim`, which ignores a state machine's effects or gives it false input.
//! Inside a state machine, it is switched on only in `rules.rs` or `invariants.rs`. A [`NodeMutant`] is a branch in the
//! server or a workload, which `chaos/nodes` enables. Without debug assertions, all mutants are compiled out.

use std::sync::LazyLock;

/// A bug that can be enabled in the simulation of the cores. Each violates one invariant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Mutant {
    /// A leader counts its own frames as flushed when it appends them.
    AckBeforeFlush,
    /// A replica answers an election's fence request before syncing its promise to reject older epochs.
    PromiseNotSynced,
    /// A leader commits frames of earlier epochs before a frame of its own epoch is flushed at a majority.
    OldEpochCounts,
    /// A follower keeps frames that its new leader does not have.
    NoTruncation,
    /// A follower reports frames as flushed although they are not known to match its leader's log, and the leader
    /// counts them towards a majority.
    BeyondMatched,
    /// A duplicate batch is acknowledged before the original batch is committed.
    DuplicateEarly,
    /// A leader exposes frames to readers and mirrors before they are committed.
    UncommittedLeaves,
    /// A frame is lost on a cross-region link, and the mirror still accepts the frames after it.
    ResumeTooFar,
    /// A leader serves a linearizable read without consulting its followers.
    StaleRead,
    /// Frames are applied to the index before this node has flushed them.
    AppliedPastFlushed,
    /// An election during a membership change consults only the new replica set.
    OneMajority,
    /// A truncation is not written to disk.
    TruncationNotWritten,
    /// A restarted process acts as shard leader because of an election that it won before the restart.
    RestartedLeads,
    /// A leader that a newer epoch has fenced continues to commit and acknowledge frames.
    FencedCounts,
    /// A follower continues to append and acknowledge an old leader's frames after being fenced with a newer epoch.
    FencedReports,
    /// The first replica to respond wins an election, instead of the one with the longest log.
    ShortestWins,
    /// A mirror's report of how far it has stored the log is trusted although the report comes from an earlier leader
    /// epoch.
    OldDurableMark,
    /// The HLC moves backwards with the leader's clock.
    HlcGoesBack,
    /// An election trusts the log end that a damaged replica reports.
    DoubtCounts,
    /// A damaged replica is trusted again as soon as its log agrees with a leader's.
    DoubtEndsEarly,
    /// A damaged replica does not persist the flag that marks its log as untrustworthy.
    DoubtNotWritten,
    /// A damaged replica follows a leader without first finding out which election promises it may have lost.
    DoubtFollowsAtOnce,
    /// A replica that survives a region restore keeps unapplied frames of the old incarnation.
    PastIsReplayed,
    /// A replica that survives a region restore ignores the applied position recorded in its volume, and keeps only
    /// what its index has flushed.
    MarkForgotten,
    /// A restored region does not look for a producer's earlier batches in the region's past incarnations.
    PastForgotten,
    /// A restored region accepts publishes before it has recovered the surviving data of past incarnations.
    PublishesTooEarly,
    /// A lane is trimmed by one batch more than retention allows.
    TrimmedPastReader,
    /// A volume file is released before the index with the new locations of its frames is durable.
    ReleasedTooEarly,
    /// A truncation record is not rewritten when the file that contains it is deleted.
    TruncationForgotten,
    /// A state row in the shard log is lost when the volume file that contains it is compacted.
    RowsForgotten,
    /// When a replica skips a run of deleted frames, it updates the end offset of only one of the lanes in that run.
    SliceSkipped,
    /// A reader is not notified of events that are no longer retained.
    GapNotTold,
    /// A source serves a restricted shard to a region that may not store it.
    ResidencyIgnored,
    /// A region leaves the cluster or a stream without waiting until the other regions have its events.
    DrainNotAwaited,
    /// The frames that a link receives are not charged against its bandwidth limit.
    LimitNotCharged,
    /// Two rounds in flight are both acknowledged as soon as the later one is synced.
    OverlapAckedEarly,
}

impl Mutant {
    /// All mutants.
    pub const ALL: [Self; 36] = [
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
        Self::ResidencyIgnored,
        Self::DrainNotAwaited,
        Self::LimitNotCharged,
        Self::OverlapAckedEarly,
    ];
}

/// A bug that the simulation of whole nodes enables in all its processes, by naming it in [`Self::VARIABLE`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeMutant {
    /// The home accepts events while it is moving.
    NoWriteFence,
    /// A reader that is past a cut continues without an error.
    ReaderNotToldOfCut,
    /// A node serves a reader whose cursor includes events from a new home that the node does not know yet.
    LaggingNodeDelivers,
    /// The home does not append the events that arrive from earlier homes.
    LateEventsNotAppended,
    /// A cut of an ordered stream counts as decided as soon as the home has written it.
    DecideWithoutMajority,
    /// A move treats ordinary votes as promises, so their regions are not fenced and keep accepting cuts.
    MoveWithoutFencing,
    /// A worker receives events before their lease is stored in the log.
    LeasedBeforeKept,
    /// An offset commit is accepted from a group member that no longer owns the partition.
    CommitNotFenced,
    /// A group member commits the offset that it has read, not the offset that it has processed.
    CommitsWhatWasRead,
    /// A work queue that is restored from its persisted state resumes at the previous coordinator's read position.
    QueueReadsOn,
    /// Dead letters are published before their batch is recorded in the shard log.
    LettersNotNoted,
    /// Pending state rows are written to the log in arbitrary order, one per frame, instead of together.
    RowsTornApart,
    /// A home with automatic failover confirms writes without a lease.
    NoLease,
    /// A commit is confirmed before other regions store it, although its streams require them.
    CommitWithoutMajority,
    /// A forced move keeps a commit whose events are not all mirrored.
    CutNotClosed,
    /// A failover domain confirms a write that only its home stores.
    ConfirmedByHomeAlone,
    /// A receipt counts although its region already knew of a move.
    ReceiptsNotFenced,
    /// The new home of a failover domain cuts at its own mirror, without asking the other regions.
    CutWithoutSurvey,
    /// A coordinator in a failover domain responds before other regions store its rows.
    RowsNotConfirmed,
    /// Readers of a failover domain receive events that are not confirmed.
    ReadsUnconfirmed,
    /// Log compaction purges a tombstone, but keeps the value that it deleted.
    PurgeTombstoneKeepValue,
    /// Log compaction lets an aborted event supersede the earlier events of its key.
    AbortedEventSupersedes,
    /// A node applies the local retention to events that are not in the bucket yet.
    EvictBeforeUpload,
    /// A stream switches to its copy without the events that were published since the previous round.
    SwitchWithoutTail,
    /// A node confirms the cleanup of a move without purging the old copy from its files.
    OldCopyNotPurged,
    /// A repeat of an idempotency key is acknowledged although its content differs.
    ReusedKeyAccepted,
    /// An event on which a filter cannot be evaluated is treated as one that does not match.
    FilterFailureHidden,
    /// A work queue that is restored from its persisted state forgets the jobs that wait for their delivery time.
    ScheduledJobsForgotten,
    /// A failover continues from a mirror that has skipped state rows, and has not received their replacements.
    IncompleteStateUsed,
}

impl NodeMutant {
    /// The environment variable. Builds without debug assertions ignore it.
    pub const VARIABLE: &str = "MERIDIAN_SIMULATION_MUTANT";

    /// Returns whether this process has the bug.
    #[inline]
    pub fn is_enabled(self) -> bool {
        static NAME: LazyLock<Option<String>> = LazyLock::new(|| std::env::var(NodeMutant::VARIABLE).ok());
        cfg!(debug_assertions) && NAME.as_ref().is_some_and(|name| *name == format!("{self:?}"))
    }
}

#[cfg(debug_assertions)]
mod switch {
    use std::cell::Cell;

    use super::Mutant;

    thread_local!(static ACTIVE_MUTANT: Cell<Option<Mutant>> = const { Cell::new(None) });

    /// Returns whether `mutant` is enabled on this thread.
    pub fn is(mutant: Mutant) -> bool {
        ACTIVE_MUTANT.get() == Some(mutant)
    }

    /// Runs `work` with `mutant` enabled on this thread only.
    pub fn with<T>(mutant: Option<Mutant>, work: impl FnOnce() -> T) -> T {
        struct MutantResetGuard(Option<Mutant>);
        impl Drop for MutantResetGuard {
            fn drop(&mut self) {
                ACTIVE_MUTANT.set(self.0);
            }
        }
        let _restore = MutantResetGuard(ACTIVE_MUTANT.replace(mutant));
        work()
    }
}

#[cfg(debug_assertions)]
pub use switch::{is, with};

/// Always returns `false`, because mutants (deliberately injected bugs) exist only in builds with debug assertions.
#[cfg(not(debug_assertions))]
#[inline(always)]
pub const fn is(_mutant: Mutant) -> bool {
    false
}
