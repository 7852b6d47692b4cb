//! Volume invariants that the simulation can disable one at a time, to show that its checkers detect the violation
//! (`make sim-mutants`).
//!
//! Builds without debug assertions compile these switches out.

use meridian_types::mutant::{self, Mutant};

/// Each log's end must be rewritten before a file is released. Otherwise truncated frames would reappear once their
/// truncation record is gone.
pub(crate) fn must_rewrite_log_ends() -> bool {
    !mutant::is(Mutant::TruncationForgotten)
}

/// A frame must be retained while any state row that it wrote is current, because a new replica has no other source for
/// the row.
pub(crate) fn must_retain_frame(has_live_rows: bool) -> bool {
    has_live_rows && !mutant::is(Mutant::RowsForgotten)
}
