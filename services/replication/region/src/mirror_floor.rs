//! Tells retention how far all other regions have mirrored a shard, so that it waits before deleting later frames.
//! Regions that have no nodes, or do not store the shard, are ignored.

use std::sync::Arc;

use meridian_metadata::CatalogHandle;
use meridian_metadata::catalog::{Catalog, RegionState};
use meridian_mirror::{DurableMark, DurableMarks};
use meridian_shard::MirroredSeqLookup;
use meridian_types::{Origin, RegionId, RegionName, Seq, ShardId};

/// Builds a function that returns the last seq of a shard that all other regions have mirrored. It covers only shards
/// written by `local_origin`, because only a shard's origin retains frames for mirrors.
pub fn mirrored_seq_lookup(
    local_origin: Origin,
    catalog: CatalogHandle,
    durable_marks: Arc<DurableMarks>,
) -> MirroredSeqLookup {
    Arc::new(move |shard| {
        (shard.origin == local_origin)
            .then(|| min_mirrored_seq(&catalog.state(), shard, &durable_marks.marks_for_shard(shard)))
    })
}

/// Returns the seq up to which every other region has durably mirrored a shard. A region that has not reported since
/// this node started counts as having no frames, unless it is joining: an abandoned join must not block retention.
fn min_mirrored_seq(state: &Catalog, shard: ShardId, marks: &[(RegionName, DurableMark)]) -> Seq {
    min_mirrored_seq_in(state, shard, marks, |_| true)
}

/// Like [`min_mirrored_seq`], for only some regions.
pub(crate) fn min_mirrored_seq_in(
    state: &Catalog,
    shard: ShardId,
    marks: &[(RegionName, DurableMark)],
    is_included: impl Fn(RegionId) -> bool,
) -> Seq {
    let other_regions = state
        .event_storing_regions()
        .filter(|region| is_included(region.id))
        .filter(|region| region.id != shard.origin.region && state.may_store_shard(region.id, shard.no));
    let regions_with_nodes =
        other_regions.filter(|region| !state.nodes_without_replacement(&region.name).is_empty());
    let mirrored_seqs = regions_with_nodes.filter_map(|region| {
        let durable_mark =
            marks.iter().find(|(name, _)| *name == region.name).map(|(_, durable_mark)| *durable_mark);
        let durable_mark = durable_mark.filter(|durable_mark| durable_mark.is_from(region.incarnation));
        let unreported_seq = (region.state != RegionState::Joining).then_some(Seq::ZERO);
        durable_mark.map(|durable_mark| durable_mark.seq).or(unreported_seq)
    });
    mirrored_seqs.min().unwrap_or(Seq(u64::MAX))
}

#[cfg(test)]
mod tests {
    use meridian_metadata::catalog::{CatalogChange, Command};
    use meridian_types::{LeaderEpoch, NodeId, RegionId, ShardNo, Timestamp};

    use super::*;
    use crate::tests_support::{build_catalog, region_name};

    #[test]
    fn uses_slowest_region_and_ignores_regions_without_nodes() {
        let durable_mark = |region, incarnation, seq| {
            let incarnation_and_epoch = (incarnation, LeaderEpoch(3));
            (
                region_name(region),
                DurableMark { seq: Seq(seq), incarnation_and_epoch, ..DurableMark::default() },
            )
        };
        let shard = ShardId { origin: Origin::first(RegionId(1)), no: ShardNo(0) };
        let mirrored_seq_for = |catalog: &Catalog, marks: &[_]| min_mirrored_seq(catalog, shard, marks);
        let mut state = build_catalog(&["us", "eu", "ap"]);
        assert_eq!(mirrored_seq_for(&state, &[durable_mark("eu", 1, 9), durable_mark("ap", 1, 5)]), Seq(5));
        assert_eq!(
            mirrored_seq_for(&state, &[durable_mark("eu", 1, 9)]),
            Seq::ZERO,
            "what it has is not known"
        );
        assert_eq!(
            mirrored_seq_for(&state, &[durable_mark("eu", 0, 9), durable_mark("ap", 1, 5)]),
            Seq::ZERO,
            "of disks that are lost"
        );
        state.apply(Command::new(Timestamp(2), CatalogChange::RemoveNode(NodeId(3)))).unwrap();
        assert_eq!(
            mirrored_seq_for(&state, &[durable_mark("eu", 1, 9)]),
            Seq(9),
            "a region without nodes reads nothing"
        );
        assert_eq!(mirrored_seq_for(&build_catalog(&["us"]), &[]), Seq(u64::MAX), "there is no other");
    }
}
