//! The law of elections that the simulation breaks to show that its checkers notice (`make sim-mutants`); in a build without debug
//! assertions nothing does.

use meridian_types::NodeId;
use meridian_types::mutant::{self, Mutant};

use crate::placement::ShardRow;

/// Whose majorities an election needs: while a changed set has not settled, that of the one before, too.
pub(super) fn electing_sets(row: &ShardRow) -> impl Iterator<Item = &[NodeId]> {
    let before = row.previous.as_deref().filter(|_| !mutant::is(Mutant::OneMajority));
    std::iter::once(&row.members[..]).chain(before)
}
