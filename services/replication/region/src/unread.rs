//! Computes the last frame of a shard that all other regions have mirrored, beyond which retention waits. Regions
//! without nodes are ignored.

use std::sync::Arc;

use meridian_metadata::CatalogHandle;
use meridian_metadata::catalog::Catalog;
use meridian_mirror::{DurableBoard, DurableMark};
use meridian_shard::ReadByAll;
use meridian_types::{Origin, RegionId, RegionName, Seq};

/// Builds the lookup for the shards that `home` writes. Other origins retain their own shards for this region.
pub fn read_by_all(home: Origin, catalog: CatalogHandle, board: Arc<DurableBoard>) -> ReadByAll {
    Arc::new(move |shard| {
        (shard.origin == home).then(|| read_by_others(&catalog.state(), home.region, &board.of(shard)))
    })
}

/// Returns the lowest durable seq of the other regions. One that has not reported since this node started counts as
/// having nothing.
fn read_by_others(state: &Catalog, home: RegionId, marks: &[(RegionName, DurableMark)]) -> Seq {
    let others = state.regions().filter(|region| region.id != home);
    let waited_for = others.filter(|region| !state.remaining(&region.name).is_empty());
    let read = waited_for.map(|region| {
        let mark = marks.iter().find(|(name, _)| *name == region.name).map(|(_, mark)| *mark);
        // An earlier incarnation's data was lost with its disks.
        let mark = mark.filter(|mark| mark.hosting.0 >= u32::from(region.incarnation.0));
        mark.map_or(Seq::ZERO, |mark| mark.seq)
    });
    read.min().unwrap_or(Seq(u64::MAX))
}

#[cfg(test)]
mod tests {
    use meridian_metadata::catalog::{Change, Command};
    use meridian_types::{LeaderEpoch, NodeId, Timestamp};

    use super::*;
    use crate::tests_support::{catalog, name};

    #[test]
    fn the_slowest_region_counts_and_one_that_is_gone_does_not() {
        let mark = |region, incarnation, seq| {
            let hosting = (incarnation, LeaderEpoch(3));
            (name(region), DurableMark { seq: Seq(seq), hosting, ..DurableMark::default() })
        };
        let read = |catalog: &Catalog, marks: &[_]| read_by_others(catalog, RegionId(1), marks);
        let mut three = catalog(&["us", "eu", "ap"]);
        assert_eq!(read(&three, &[mark("eu", 1, 9), mark("ap", 1, 5)]), Seq(5));
        assert_eq!(read(&three, &[mark("eu", 1, 9)]), Seq::ZERO, "what it has is not known");
        assert_eq!(read(&three, &[mark("eu", 0, 9), mark("ap", 1, 5)]), Seq::ZERO, "of disks that are lost");
        three.apply(Command::new(Timestamp(2), Change::RemoveNode(NodeId(3)))).unwrap();
        assert_eq!(read(&three, &[mark("eu", 1, 9)]), Seq(9), "a region without nodes reads nothing");
        assert_eq!(read(&catalog(&["us"]), &[]), Seq(u64::MAX), "there is no other");
    }
}
