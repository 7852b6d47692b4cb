//! Volume invariants that the simulation can disable one at a time, to show that its checkers detect the violation
//! (`make sim-mutants`).
//!
//! Builds without debug assertions compile these switches out.

use meridian_types::mutant::{self, Mutant};

/// Returns whether the end of each shard's log must be recorded again before a volume file is released. Without that
/// record, truncated frames would reappear once the file with their truncation record is gone. Always true, except in a
/// mutation test.
pub(crate) fn must_record_log_ends_before_file_release() -> bool {
    !mutant::is(Mutant::TruncationForgotten)
}

/// A round may be acknowledged only once it and all earlier rounds are synced, because recovery discards a complete
/// round that follows a torn one.
pub(crate) fn must_ack_rounds_in_order() -> bool {
    !mutant::is(Mutant::OverlapAckedEarly)
}

/// A frame must be retained while any key-value state that it wrote (such as a consumer group's position) is current,
/// because a new replica can get that state only from the frame.
pub(crate) fn must_retain_frame(has_live_rows: bool) -> bool {
    has_live_rows && !mutant::is(Mutant::RowsForgotten)
}
