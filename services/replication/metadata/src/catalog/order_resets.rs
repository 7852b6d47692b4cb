//! Records the order records that mirror repairs and lost regions discard (docs/internals/ordered-streams.md#lost-cuts).

use meridian_types::feature_level::FeatureLevel;
use meridian_types::home::{HOLE_LENGTH, HOLE_ORIGIN, Move, Segment, SegmentKind, StreamHome};
use meridian_types::{Lane, Offset, Origin, Partition, StreamId};
use meridian_wire::v1;

use super::domains::origin_from_wire;
use super::error::CatalogError;
use super::fields::parse_cursor;
use super::rows::StreamRow;
use super::state::Catalog;

/// Begins or finishes the reset of a mirror repair. Returns `false` if that is done already, or the stream is deleted.
pub(super) fn reset_order(
    catalog: &mut Catalog,
    command: v1::CatalogOrderReset,
) -> Result<bool, CatalogError> {
    let (stream, origin) = (StreamId(command.stream_id), origin_from_wire(command.origin.as_ref())?);
    if !command.is_pending {
        return Ok(finish_resets(catalog, stream, origin));
    }
    if !command.common_cut.is_empty() {
        parse_cursor(&command.common_cut)?;
    }
    let is_new =
        catalog.stream(stream).is_some() && !catalog.restores.order_resets(stream).contains(&command);
    if is_new {
        catalog.restores.record_order_reset(command);
    }
    Ok(is_new)
}

fn finish_resets(catalog: &mut Catalog, stream: StreamId, origin: Origin) -> bool {
    let is_due =
        |reset: &v1::CatalogOrderReset| reset.is_pending && reset.origin == Some(v1::Origin::from(origin));
    let mut resets = catalog.restores.order_resets(stream).to_vec();
    let Some(row) = catalog.stream(stream).filter(|_| resets.iter().any(is_due)) else { return false };
    let highest_era = |origin: Origin| {
        let partitions = (0..row.settings.partitions).map(Partition);
        partitions.map(|partition| catalog.era_of(Lane { stream, partition, origin })).max()
    };
    let lane_eras: u32 = catalog.origins_of(row).filter_map(highest_era).sum();
    let home = catalog.homes.home_of_ordered_stream(stream).map(|home| StreamHome::clone(home));
    let mut loss_number = catalog.restores.order_loss_count(stream);
    for reset in resets.iter_mut().filter(|reset| is_due(reset)) {
        reset.is_pending = false;
        // The segments of a converted stream leave no room for a hole.
        if home.is_some() && !reset.common_cut.is_empty() {
            loss_number += 1;
            (reset.loss_number, reset.lane_eras) = (loss_number, lane_eras);
        }
    }
    catalog.restores.order_resets.insert_mut(stream, resets);
    // In a new term, the votes for discarded cuts do not count for the cuts that replace them.
    if let Some(mut home) = home.filter(|home| home.accepts_events_from(origin) && home.term < u16::MAX) {
        home.begin_move(Move { to: origin.region, is_forced: false });
        catalog.homes.insert(stream, home);
    }
    true
}

/// Counts a loss if a majority of the voters of the ending term was restored or removed, so that no other region need
/// have the last decided cuts. Must be called before the next term is stored.
pub(super) fn record_lost_voters(catalog: &mut Catalog, stream: StreamId) {
    let Some(home) = catalog.homes.home_of_ordered_stream(stream) else { return };
    let lost_count = home.voters.iter().filter(|voter| catalog.origin_has_ended(**voter)).count();
    if catalog.has_feature_level(FeatureLevel::V0_4)
        && catalog.origin_has_ended(home.origin)
        && lost_count > home.voters.len() / 2
    {
        let reset = v1::CatalogOrderReset {
            stream_id: stream.0,
            origin: Some(home.origin.into()),
            loss_number: catalog.restores.order_loss_count(stream) + 1,
            ..Default::default()
        };
        catalog.restores.record_order_reset(reset);
    }
}

/// Adds a hole after the last cut of a stream that has just been converted, if it has ever lost cuts, or if a partition
/// still lacks a hole of its former home. The cuts have holes only in the partitions that they advanced afterwards.
pub(super) fn add_hole_after_conversion(catalog: &Catalog, row: &StreamRow, home: &mut StreamHome) {
    let (loss_count, index) = (catalog.restores.order_loss_count(row.id), home.frozen_segments().count());
    let partitions = || (0..row.settings.partitions).map(Partition);
    let trailing_hole = |partition: Partition| {
        let former_length =
            catalog.homes.former_home(row.id).map_or(0, |former| former.hole_length(partition));
        former_length.saturating_sub(home.hole_length(partition))
    };
    let needs_hole = loss_count > 0 || partitions().any(|partition| trailing_hole(partition) > 0);
    let Some(first) = home.segments.get(index).filter(|_| needs_hole) else { return };
    let lengths = partitions().map(|partition| {
        // The lost cuts may have had an earlier hole, or a lane's jump to its era.
        let jumps = catalog.origins_of(row).map(|origin| {
            let end = home.frozen_end(partition, origin);
            end.advanced_to_era(catalog.era_of(Lane { stream: row.id, partition, origin })).0 - end.0
        });
        Offset(trailing_hole(partition) + loss_count * (HOLE_LENGTH + jumps.sum::<u64>()))
    });
    let hole = Segment { origin: HOLE_ORIGIN, kind: SegmentKind::Late, ends: lengths.collect(), ..*first };
    // A term ends with its first segment, so an empty one ends the ordered stream's Kafka leader epoch at the last cut.
    let ends = partitions().map(|partition| home.frozen_end(partition, first.origin)).collect();
    let empty = Segment { ends, ..*first };
    home.segments.insert(index, empty);
    home.segments.insert(index + 1, hole);
}
