//! Replaces a home stream with an ordered stream whose first cuts have the same order (docs/internals/ordered-streams.md).

use std::sync::Arc;

use meridian_types::home::{Segment, SegmentKind, Span, StreamHome};
use meridian_types::limits::PARTITIONS;
use meridian_types::{Lane, Offset, Partition, Timestamp};
use meridian_wire::v1;

use super::error::{CatalogError, malformed_error};
use super::fields::parse_cursor;
use super::home_changes::{possible_homes, require_stream_home, stream_home_error, survives_region_loss};
use super::rows::StreamRow;
use super::state::Catalog;

/// Leaves terms for later moves, without which an ordered stream cannot fail over.
const MAX_FIRST_TERM: u16 = 60_000;

fn refusal(stream: &StreamRow, obstacle: &str) -> CatalogError {
    stream_home_error(format!("stream {} cannot become an ordered stream: {obstacle}", stream.name))
}

/// Returns a term that no record in the stream's order lanes exceeds. Each term takes two revisions, unless it was
/// restored from a backup.
fn last_used_term(catalog: &Catalog, stream: &StreamRow, home: &StreamHome) -> u16 {
    let frozen_term = catalog.homes.home_of_cuts(stream.id).map_or(0, |frozen| frozen.term);
    u16::try_from(home.revision / 2).unwrap_or(u16::MAX).max(home.term).max(frozen_term)
}

/// Checks that an ordinary stream or a home stream can become an ordered stream.
///
/// # Errors
/// The cluster needs a witness, or cuts cannot express the stream's order.
pub fn check_may_order(catalog: &Catalog, stream: &StreamRow) -> Result<(), CatalogError> {
    let (home, resets) = (catalog.homes.get(stream.id), catalog.restores.order_resets(stream.id));
    let obstacle = if possible_homes(catalog, stream).count() > 1 && !survives_region_loss(catalog) {
        "in two regions it needs a witness, because its readers would otherwise stop whenever either region is down; \
         add a region or a witness with `meridian region add`"
    } else if resets.iter().any(|reset| reset.loss_number > 0 && !reset.common_cut.is_empty()) {
        // Readers add that repair's hole to every later cut.
        "a mirror repair has replaced a part of its earlier order, so its offsets could change; copy its events to a \
         new stream"
    } else if home.is_some_and(|home| last_used_term(catalog, stream, home) >= MAX_FIRST_TERM) {
        "its home has moved too often; copy its events to a new stream"
    } else {
        return home.map_or(Ok(()), |home| check_history(catalog, stream, home));
    };
    Err(refusal(stream, obstacle))
}

/// Checks that readers receive all events of `home`'s segments as they are stored, because a cut cannot mark or hide any.
///
/// # Errors
/// The stream has late or quarantined events that are not trimmed.
pub fn check_history(catalog: &Catalog, stream: &StreamRow, home: &StreamHome) -> Result<(), CatalogError> {
    let homes = &catalog.homes;
    // Move fences came with the commit journal. Only transaction markers can follow one.
    let first_fenced_term =
        homes.transaction_cuts.get(&stream.id).map_or(u32::MAX, |history| history.first_term);
    let has_only_markers = |span: &Span| {
        let is_cut = |cut: &&Segment| cut.origin == span.origin && cut.kind != SegmentKind::Late;
        home.segments[..span.segment_index].iter().rfind(is_cut).is_some_and(|cut| {
            let term = u32::from(cut.term);
            cut.kind == SegmentKind::Planned
                && term >= first_fenced_term
                && !homes.quarantined_terms(stream.id).contains(&term)
        })
    };
    for partition in (0..stream.settings.partitions).map(Partition) {
        let is_obstacle = |span: &Span| {
            let trimmed =
                catalog.trimmed_before_offset(Lane { stream: stream.id, partition, origin: span.origin });
            span.is_late && span.lane_start.max(trimmed) < span.lane_end && !has_only_markers(span)
        };
        if let Some(span) = home.spans(partition).filter(is_obstacle).last() {
            let obstacle = format!(
                "region {} stored late events in partition {partition} after the home had moved, which an ordered stream \
                 cannot mark or hide. They end at offset {} of that region's lane; once no reader needs the events up \
                 to there, delete them with `meridian stream trim`",
                catalog.origin_name(span.origin),
                span.lane_end
            );
            return Err(refusal(stream, &obstacle));
        }
    }
    Ok(())
}

/// Ends the pending move of a home stream, and makes the records of `order` a finished term. Changes nothing if it fails.
pub(super) fn start_order(
    catalog: &mut Catalog,
    stream: &StreamRow,
    order: &v1::CatalogFrozenOrder,
    now: Timestamp,
) -> Result<(), CatalogError> {
    check_may_order(catalog, stream)?;
    let (_, mut former) = require_stream_home(catalog, stream.id)?;
    let (origin, term, ends) =
        (former.origin, last_used_term(catalog, stream, &former), parse_cursor(&order.last_cut)?);
    let frozen = catalog.homes.home_of_cuts(stream.id);
    let mut ordered = StreamHome {
        term: term + 1,
        revision: former.revision + 1,
        segments: frozen.map(|frozen| frozen.segments.clone()).unwrap_or_default(),
        voters: possible_homes(catalog, stream).map(|region| region.origin()).collect(),
        ..StreamHome::new(origin, true)
    };
    // The catalog records the offsets of order lanes under partition 0.
    let (start, end) =
        (Offset(order.first_record), parse_cursor(&order.order_ends)?.next(origin, Partition(0)));
    if start < ordered.ordered_end(Partition(0), origin)
        || end.0.checked_sub(start.0) != Some(former.segments.len() as u64 + 1)
        || ends.lanes().any(|(lane, _)| lane.stream != stream.id || lane.partition.0 >= PARTITIONS)
    {
        return Err(malformed_error(format!("the cuts do not match the segments of stream {}", stream.name)));
    }
    debug_assert!(
        ordered.voters.contains(&origin),
        "the caller has checked that the home is an active region"
    );
    // The records before `start` are votes, or belong to cancelled conversions.
    for (kind, end) in [(SegmentKind::Late, start), (SegmentKind::Planned, end)] {
        ordered.segments.push(Segment { origin, term, kind, ends: vec![end], ended_at: now });
    }
    former.finish_move(origin, &ends, now);
    // Only these origins can have forwarded a batch to the home, so only they look for retries in its lanes.
    former.voters = catalog.origins_of(stream).collect();
    let homes = &mut catalog.homes;
    homes.home_streams.remove_mut(&stream.id);
    homes.converted_streams.remove_mut(&stream.id);
    homes.frozen_orders.remove_mut(&stream.id);
    homes.quarantined_terms.remove_mut(&stream.id);
    homes.former_homes.insert_mut(stream.id, Arc::new(former));
    homes.insert(stream.id, ordered);
    Ok(())
}
