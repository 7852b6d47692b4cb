//! Marks the events that a restored shard is known to have lost, so that readers get a gap.

use std::collections::BTreeMap;

use futures::future::BoxFuture;
use meridian_batch::TransactionMarker;
use meridian_metadata::catalog::Catalog;
use meridian_shard::{LaneMarker, LogReader, ReadError};
use meridian_types::{Lane, Offset, ShardId};

use crate::tier_recovery::recoverable_end;

/// Returns the offsets that a shard's lanes are known to have reached, according to state outside the shard. Fails
/// with another shard that must become readable first.
pub type KnownEndsLookup =
    Box<dyn Fn(ShardId) -> BoxFuture<'static, Result<KnownEnds, ShardId>> + Send + Sync>;

type KnownEnds = BTreeMap<Lane, Offset>;

/// Adds a marker for each lane that ends before its known end or its tiered events. Blocks on the index.
pub(super) fn add_lost_events_markers(
    catalog: &Catalog,
    reader: &LogReader,
    known_ends: KnownEnds,
    markers: &mut Vec<LaneMarker>,
) -> Result<(), ReadError> {
    for (lane, mut known_end) in known_ends {
        let (end, hlc) =
            reader.lane_state(lane)?.map(|state| (state.end_offset, state.last_hlc)).unwrap_or_default();
        // The marker must follow the events that have survived in a bucket, or it would replace the last one.
        if let Some(tier_end) = recoverable_end(catalog, lane, end, hlc) {
            known_end = known_end.max(tier_end.plus(1));
        }
        if let Some(stream) = catalog.stream(lane.stream).filter(|_| end < known_end) {
            let home_revision =
                catalog.homes().get(lane.stream).map(|home| home.revision).filter(|revision| *revision > 0);
            let (min_offset, marker) = (Offset(known_end.0 - 1), TransactionMarker::LOST_EVENTS);
            insert_before_era(
                markers,
                LaneMarker { tenant: stream.tenant, lane, min_offset, marker, home_revision },
            );
        }
    }
    Ok(())
}

/// The lane's other markers then jump by whole eras from the end of `lost`, which keeps counts of offsets exact.
fn insert_before_era(markers: &mut Vec<LaneMarker>, lost: LaneMarker) {
    for marker in markers.iter_mut().filter(|marker| marker.lane == lost.lane) {
        marker.min_offset = lost.min_offset.plus(1).advanced_to_era(marker.min_offset.era());
    }
    markers.insert(0, lost);
}

#[cfg(test)]
mod tests {
    use meridian_types::TenantId;

    use super::*;

    #[test]
    fn era_starts_after_the_lost_events() {
        let at = |marker, min_offset| LaneMarker {
            tenant: TenantId(1),
            lane: Lane::default(),
            min_offset,
            marker,
            home_revision: None,
        };
        let filler = |end| at(TransactionMarker::FILLER, Offset(end).advanced_to_era(1));
        let (lost, mut markers) = (at(TransactionMarker::LOST_EVENTS, Offset(8)), vec![filler(5)]);
        insert_before_era(&mut markers, lost);
        assert_eq!(markers, [lost, filler(9)]);
    }
}
