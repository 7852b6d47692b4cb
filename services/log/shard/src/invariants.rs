//! The safety rules of shard replication, with one function per rule. The simulation breaks one rule at a time, to
//! prove that its checkers detect the bug (`make sim-mutants`).
//!
//! The mutant branches are compiled out of builds without debug assertions.

use meridian_types::mutant::{self, Mutant};
use meridian_types::{Hlc, Seq, Timestamp};

use crate::ReplicationError;

/// A leader's own frames count towards the majority only after they are flushed.
pub(crate) fn leader_seq_counted_in_quorum(appended: Seq, flushed: Seq) -> Seq {
    if mutant::is(Mutant::AckBeforeFlush) { appended } else { flushed }
}

/// A leader commits no frame of an earlier epoch until a majority has flushed the first frame of its own epoch.
pub(crate) fn leader_may_commit(majority_flushed: Seq, epoch_first_seq: Seq) -> bool {
    majority_flushed >= epoch_first_seq || mutant::is(Mutant::OldEpochCounts)
}

/// A follower truncates everything after the last frame that it has in common with its leader.
pub(crate) fn follower_must_truncate(log_end: Seq, last_common_seq: Seq) -> bool {
    last_common_seq < log_end && !mutant::is(Mutant::NoTruncation)
}

/// A follower keeps a stored frame only if it matches the leader's.
pub(crate) fn follower_may_keep_frame(matches_leader: bool) -> bool {
    matches_leader || mutant::is(Mutant::NoTruncation)
}

/// A retried batch is acknowledged only once the original batch has committed.
pub(crate) fn may_acknowledge_duplicate(original_seq: Seq, committed: Seq) -> bool {
    original_seq <= committed || mutant::is(Mutant::DuplicateEarly)
}

/// Enforces that a frame is rejected if its predecessor is missing. Returns `rejection` unchanged, unless the
/// `ResumeTooFar` mutant (a deliberate bug) is enabled.
pub(crate) fn enforce_seq_gap_rejection(
    rejection: Result<(), ReplicationError>,
) -> Result<(), ReplicationError> {
    if mutant::is(Mutant::ResumeTooFar) { Ok(()) } else { rejection }
}

/// Returns the last seq that may be applied. A frame must be both committed and flushed locally, because otherwise a
/// power loss could leave an index that points past the end of the volume.
pub(crate) fn last_applicable_seq(committed: Seq, flushed: Seq) -> Seq {
    if mutant::is(Mutant::AppliedPastFlushed) { committed } else { committed.min(flushed) }
}

/// A log's HLC always increases, even if the leader's clock goes back.
pub(crate) fn next_hlc(last_hlc: Hlc, now: Timestamp) -> Hlc {
    if mutant::is(Mutant::HlcGoesBack) { Hlc::ZERO.tick(now) } else { last_hlc.tick(now) }
}
