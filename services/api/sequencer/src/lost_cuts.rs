//! Adds the holes that cover the stream offsets of lost cuts (docs/internals/ordered-streams.md#lost-cuts).

use std::sync::Arc;

use meridian_metadata::catalog::{Catalog, StreamRow};
use meridian_order::{Cut, add_trailing_holes};
use meridian_types::home::Segment;
use meridian_types::{Cursor, Lane, Origin, Partition, StreamId};
use meridian_wire::parse_origin;

pub(crate) fn cut_at(cursor: &Cursor) -> Cut {
    cursor.lanes().map(|(lane, next)| (lane.origin, lane.partition, next)).collect()
}

/// Adds the holes of mirror repairs, which a cut lacks if it was stored before the repair.
pub(crate) fn add_repair_holes(catalog: &Catalog, stream: StreamId, cut: &mut Arc<Cut>) {
    let restores = catalog.restores();
    for reset in restores.order_resets(stream).iter().filter(|reset| reset.loss_number > 0) {
        if !reset.common_cut.is_empty()
            && let Ok(common) = Cursor::from_bytes(&reset.common_cut)
        {
            let losses = (restores.restored_before(stream).era(), reset.loss_number);
            Arc::make_mut(cut).skip_lost_offsets(&cut_at(&common), losses, |_| reset.lane_eras);
        }
    }
}

/// Adds all holes to the cut that the home writes after `previous`.
pub(crate) fn add_holes_to_next_cut(catalog: &Catalog, row: &StreamRow, previous: &Cut, cut: &mut Arc<Cut>) {
    let (stream, loss_count) = (row.id, catalog.restores().order_loss_count(row.id));
    let former_home =
        catalog.homes().former_home(stream).filter(|home| home.segments.iter().any(Segment::is_hole));
    if loss_count == 0 && former_home.is_none() {
        return;
    }
    let mut previous = Arc::new(previous.clone());
    if let Some(former_home) = former_home {
        add_trailing_holes(former_home, Arc::make_mut(&mut previous), Arc::make_mut(cut));
    }
    add_repair_holes(catalog, stream, &mut previous);
    add_repair_holes(catalog, stream, cut);
    let lane_eras = |partition: Partition| -> u32 {
        catalog.origins_of(row).map(|origin| catalog.era_of(Lane { stream, partition, origin })).sum()
    };
    let first_era = catalog.restores().restored_before(stream).era();
    Arc::make_mut(cut).skip_lost_offsets(&previous, (first_era, loss_count), lane_eras);
}

/// Whether a repair is replacing the cuts in this region's mirror. Until their hole exists, the same stream offsets
/// would refer to other events.
pub(crate) fn is_order_under_repair(catalog: &Catalog, stream: StreamId, local: Origin) -> bool {
    catalog.restores().order_resets(stream).iter().any(|reset| {
        reset.is_pending
            && !reset.common_cut.is_empty()
            && parse_origin(reset.origin.as_ref())
                .is_ok_and(|origin| origin != local && !catalog.origin_has_ended(origin))
    })
}
