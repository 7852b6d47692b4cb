//! The quorum rule for shard leader elections. It is in its own file so that `make sim-mutants` can inject a bug into
//! it, and check that the simulation detects the bug. Only builds with debug assertions can enable the bug.

use meridian_types::NodeId;
use meridian_types::mutant::{self, Mutant};

use meridian_metadata::placement::ShardRow;

/// Returns the replica sets in which an election needs a majority: the current set and, during a set change, the
/// previous set.
pub(super) fn replica_sets_for_election(row: &ShardRow) -> impl Iterator<Item = &[NodeId]> {
    let previous_members = row.previous_members.as_deref().filter(|_| !mutant::is(Mutant::OneMajority));
    std::iter::once(&row.members[..]).chain(previous_members)
}
