//! Laws of the volume that it alone can keep, each in one place, so that the simulation can break them one at a time and show that its checkers
//! notice (`make sim-mutants`).
//!
//! In: nothing. Out: what the law says. In a build without debug assertions nothing breaks them, and no branch of that is left.

use meridian_types::mutant::{self, Mutant};

/// Before a file goes, it is said again where each log ends: frames that were truncated would be back once the record is gone that says so.
pub(crate) fn must_restate_ends() -> bool {
    !mutant::is(Mutant::TruncationForgotten)
}

/// A frame stays as long as a row stands that it wrote: who comes later has the row from nowhere else.
pub(crate) fn must_stay(has_rows: bool) -> bool {
    has_rows && !mutant::is(Mutant::RowsForgotten)
}
