//! Laws of the replica that its core alone can keep, each in one place, so that the simulation can break them one at a time and show
//! that its checkers notice (`make sim-mutants`).
//!
//! In: what the core knows. Out: what the law says of it. In a build without debug assertions nothing breaks them, and no branch of
//! that is left.

use meridian_types::mutant::{self, Mutant};
use meridian_types::{Hlc, Seq, Timestamp};

use crate::CopyFault;

/// A leader's own frames count for its majority once they are flushed.
pub(crate) fn counted_here(appended: Seq, flushed: Seq) -> Seq {
    if mutant::is(Mutant::AckBeforeFlush) { appended } else { flushed }
}

/// A leader commits nothing of earlier epochs before a majority has flushed a frame of its own: its `first`.
pub(crate) fn may_commit(agreed: Seq, first: Seq) -> bool {
    agreed >= first || mutant::is(Mutant::OldEpochCounts)
}

/// A follower keeps nothing beyond what it has in common with its leader.
pub(crate) fn must_truncate(end: Seq, common: Seq) -> bool {
    common < end && !mutant::is(Mutant::NoTruncation)
}

/// A frame that a follower holds stays if it is the leader's.
pub(crate) fn may_stay(is_leaders: bool) -> bool {
    is_leaders || mutant::is(Mutant::NoTruncation)
}

/// A duplicate is acknowledged once its original has committed.
pub(crate) fn may_acknowledge_duplicate(original: Seq, committed: Seq) -> bool {
    original <= committed || mutant::is(Mutant::DuplicateEarly)
}

/// No frame is taken behind one that is missing.
pub(crate) fn refuse_hole(refused: Result<(), CopyFault>) -> Result<(), CopyFault> {
    if mutant::is(Mutant::ResumeTooFar) { Ok(()) } else { refused }
}

/// Nothing is applied that this node has not flushed, or a power cut leaves an index that points past its volume.
pub(crate) fn applicable(committed: Seq, flushed: Seq) -> Seq {
    if mutant::is(Mutant::AppliedPastFlushed) { committed } else { committed.min(flushed) }
}

/// A log's hlc rises, whatever the leader's clock does.
pub(crate) fn next_hlc(last: Hlc, now: Timestamp) -> Hlc {
    if mutant::is(Mutant::HlcGoesBack) { Hlc::ZERO.tick(now) } else { last.tick(now) }
}
