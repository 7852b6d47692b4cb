//! Exports a stream's order for a backup, and turns restored cuts into order records (docs/internals/backups.md).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use meridian_metadata::catalog::StreamRow;
use meridian_order::{Cut, OrderRecord};
use meridian_reads::routed_read::read_lane_in_region;
use meridian_shard::ShardPublishRequest;
use meridian_types::home::{HOLE_ORIGIN, StreamHome};
use meridian_types::{Cursor, Offset, Origin, Partition};
use meridian_wire::{ApiError, Reason, v1};

use crate::lost_cuts::cut_at;
use crate::records::{order_lane, parse_order_record, record_to_publish_request};
use crate::sequencer::Sequencer;
use crate::stream_order::StreamOrder;

const MAX_PAGE_BYTES: usize = 512 * 1024;

fn outdated_order_error(stream: &StreamRow) -> ApiError {
    let message = format!("this node does not have the whole order of stream {} yet; try again", stream.name);
    ApiError::new(Reason::NotReady, message)
}

/// Returns the order up to `ends`, or one page of the cuts between `cuts_after` and `ends`.
///
/// # Errors
/// NOT_READY if this node lacks a part of the order, or INVALID_ARGUMENT for an ordinary stream.
pub async fn export_order(
    sequencer: &Sequencer,
    stream: &StreamRow,
    ends: &Cursor,
    cuts_after: Option<Cursor>,
    min_term: u32,
) -> Result<v1::GetStreamOrderResponse, ApiError> {
    let Some(order) = sequencer.order_of(stream.id).await? else {
        let message = format!("stream {} has no order; name a home stream or an ordered stream", stream.name);
        return Err(ApiError::new(Reason::InvalidArgument, message));
    };
    let mut prefix = cut_at(ends);
    let is_known = match order.home() {
        Some(home) => u32::from(home.term) >= min_term,
        None => order.finished_ends().has_reached(&prefix),
    };
    if !is_known {
        return Err(outdated_order_error(stream));
    }
    if let Some(after) = cuts_after {
        return export_cuts(&order, after, &prefix).await;
    }
    // An event keeps its stream offset only if all offsets before it are restored, at least as holes.
    let lane_ends: Vec<_> = prefix.lane_offsets().collect();
    for (origin, partition, end) in lane_ends {
        let last_event = BTreeMap::from([(origin, Offset(end.0 - 1))]);
        let offset =
            match order.home().and_then(|home| home.stream_offset(partition, origin, Offset(end.0 - 1))) {
                Some(offset) => Some(offset),
                None => order.earliest_offset(partition, &last_event).await?,
            };
        if let Some(offset) = offset {
            let before = order.lane_offsets_at(partition, offset).await?;
            before.lane_offsets().for_each(|(origin, partition, end)| prefix.advance(origin, partition, end));
        }
    }
    let mut saved = saved_order(order.home().map(Arc::as_ref), &prefix);
    let catalog = sequencer.read_router.catalog().state();
    if let Some(former) = catalog.homes().former_home(stream.id) {
        saved.term = saved.term.max(former.term.into());
    }
    if let Some(history) = catalog.homes().regional_history(stream.id) {
        let term = history.regional_segments().next().map(|first| u32::from(first.term));
        saved.regional_segments = saved_order(Some(history.as_ref()), &prefix).segments;
        saved.regional_segments.retain(|segment| Some(segment.term) == term);
    }
    Ok(v1::GetStreamOrderResponse { order: Some(saved), ..Default::default() })
}

/// Returns the segments up to `ends`. Without a home, the cuts order all of them.
fn saved_order(home: Option<&StreamHome>, ends: &Cut) -> v1::SavedOrder {
    let (term, mut segments) = (home.map_or(0, |home| u32::from(home.term)), Vec::new());
    // The cuts have the holes of the frozen term.
    for segment in home.iter().flat_map(|home| &home.segments).filter(|it| it.term > 0 || !it.is_hole()) {
        let origin = (!segment.is_hole()).then_some(segment.origin);
        let limit = |no: u32| origin.map_or(u64::MAX, |origin| ends.get(origin, Partition(no)).0);
        let ends = segment.ends.iter().zip(0..).map(|(end, no)| end.0.min(limit(no))).collect();
        segments.push(v1::SavedSegment { origin: origin.map(Into::into), term: segment.term.into(), ends });
    }
    // The current home comes next. Other lanes can have markers, or events that a move has just made late.
    let unfinished: BTreeSet<Origin> = ends
        .lane_offsets()
        .filter(|&(origin, partition, end)| {
            home.is_none_or(|home| origin != home.origin && home.ordered_end(partition, origin) < end)
        })
        .map(|(origin, ..)| origin)
        .collect();
    for origin in home.map(|home| home.origin).into_iter().chain(unfinished) {
        let offsets =
            ends.offsets_by_origin().filter(|(other, _)| *other == origin).flat_map(|(_, offsets)| offsets);
        segments.push(v1::SavedSegment {
            origin: Some(origin.into()),
            term,
            ends: offsets.map(|end| end.0).collect(),
        });
    }
    v1::SavedOrder { segments, term, regional_segments: Vec::new() }
}

async fn export_cuts(
    order: &StreamOrder,
    mut after: Cursor,
    ends: &Cut,
) -> Result<v1::GetStreamOrderResponse, ApiError> {
    let mut response = v1::GetStreamOrderResponse::default();
    let Some((stream, decided)) = order.cuts() else { return Ok(response) };
    let (mut cuts, mut page_bytes) = (Vec::new(), 0);
    while page_bytes < MAX_PAGE_BYTES {
        let known = cut_at(&after);
        if known.has_reached(ends) || known.has_reached(&decided.end_cut) {
            break;
        }
        let window = stream.cut_window(decided, |cut| !known.has_reached(cut)).await?;
        if !known.has_reached(&window.preceding_cut) {
            if page_bytes > 0 {
                break;
            }
            response.follows_deleted_cuts = true;
        }
        for cut in std::iter::once(&window.preceding_cut).chain(&window.cuts) {
            let mut advanced = Cursor::start(after.stream);
            for (origin, partition, end) in cut.lane_offsets() {
                if after.next(origin, partition) < end {
                    after.set(origin, partition, end);
                    advanced.set(origin, partition, end);
                    if let length @ 1.. = cut.hole_length(partition) {
                        advanced.set(HOLE_ORIGIN, partition, Offset(length));
                    }
                }
            }
            if advanced.lanes().next().is_some() {
                let bytes = advanced.to_bytes();
                page_bytes += bytes.len();
                cuts.push(bytes.into());
            }
        }
    }
    if page_bytes > 0 {
        response.cuts = Some(v1::SavedCuts { cuts, end: after.to_bytes().into() });
    }
    Ok(response)
}

/// Returns the last cut that the home has stored, and the end of its order lane.
///
/// # Errors
/// NOT_READY if the lane cannot be read, or is newer than `home`.
pub async fn last_stored_cut(
    sequencer: &Sequencer,
    stream: &StreamRow,
    home: &StreamHome,
) -> Result<(Cut, Offset), ApiError> {
    let (reads, lane) = (&sequencer.read_router, order_lane(stream.id, home.origin));
    let (_, end) = Box::pin(read_lane_in_region(reads, lane, Offset(u64::MAX), 1)).await?;
    if let Some(last) = end.0.checked_sub(1).map(Offset) {
        let (batches, _) = Box::pin(read_lane_in_region(reads, lane, last, 1)).await?;
        let batch = batches.iter().find(|batch| batch.base_offset == last && batch.event_count > 0);
        let record = parse_order_record(lane, batch.ok_or_else(|| outdated_order_error(stream))?)?;
        if record.home_revision > home.revision && home.is_ordered() {
            return Err(outdated_order_error(stream));
        }
        if record.term == home.term || !home.is_ordered() {
            return Ok((Cut::clone(&record.lane_end_offsets), end));
        }
    }
    if !home.is_ordered() {
        return Ok((Cut::default(), end));
    }
    Ok((cut_at(&sequencer.last_finished_cut(stream.id, home).await?), end))
}

/// Takes a hole only with the events that follow it, because the backup may end before them.
fn advance_restored_cut(last: &mut Cut, cut: &Cut) {
    for (origin, partition, end) in cut.lane_offsets() {
        if last.get(origin, partition) < end {
            last.advance(origin, partition, end);
            last.advance(HOLE_ORIGIN, partition, Offset(cut.hole_length(partition)));
        }
    }
}

/// Returns the home's order records for those of `cuts` that advance the order. Each is valid only at its own offset.
///
/// # Errors
/// Same as [`last_stored_cut`].
pub async fn restored_cut_records(
    sequencer: &Sequencer,
    stream: &StreamRow,
    home: &StreamHome,
    cuts: &[Cursor],
) -> Result<Vec<ShardPublishRequest>, ApiError> {
    let (mut last, mut offset) = last_stored_cut(sequencer, stream, home).await?;
    let (now, mut requests) = (sequencer.read_router.clock().now(), Vec::new());
    for cut in cuts.iter().map(cut_at) {
        if last.has_reached(&cut) {
            continue;
        }
        advance_restored_cut(&mut last, &cut);
        let record = OrderRecord {
            home_revision: home.revision,
            term: home.term,
            accepted_home_lane_end: offset.plus(1),
            stored_home_lane_end: Offset::ZERO,
            lane_end_offsets: Arc::new(last.clone()),
        };
        let request = record_to_publish_request((stream.tenant, stream.id), &record, offset, now);
        requests.push(request.map_err(|error| ApiError::new(Reason::Internal, error.to_string()))?);
        offset = offset.plus(1);
    }
    Ok(requests)
}

#[cfg(test)]
mod tests {
    use meridian_types::home::{HOLE_LENGTH, Move};
    use meridian_types::{RegionId, StreamId, Timestamp};

    use super::*;

    #[test]
    fn restored_partition_does_not_end_with_a_hole() {
        let (us, partition) = (Origin::first(RegionId(1)), Partition(0));
        let mut last = Cut::from_iter([(us, partition, Offset(3))]);
        for (end, expected) in [(3, 3), (4, HOLE_LENGTH + 4)] {
            let cut =
                Cut::from_iter([(us, partition, Offset(end)), (HOLE_ORIGIN, partition, Offset(HOLE_LENGTH))]);
            advance_restored_cut(&mut last, &cut);
            assert_eq!(last.stream_offset(partition), Offset(expected));
        }
    }

    #[test]
    fn saved_order_has_holes_and_covers_exactly_the_ends() {
        let [us, eu] = [1, 2].map(|region| Origin::first(RegionId(region)));
        let (mut home, mut cut) = (StreamHome::new(us, false), Cursor::start(StreamId(1)));
        cut.set(us, Partition(0), Offset(6));
        home.begin_move(Move { to: eu.region, is_forced: true });
        home.finish_move(eu, &cut, Timestamp(1));
        home.add_hole_after_cut(1);
        let saved = |home: Option<&StreamHome>, us_end: u64, eu_end: u64| -> Vec<(u32, u64)> {
            let ends =
                Cut::from_iter([(us, Partition(0), Offset(us_end)), (eu, Partition(0), Offset(eu_end))]);
            saved_order(home, &ends)
                .segments
                .iter()
                .map(|segment| (segment.term, segment.ends.iter().sum::<u64>()))
                .collect()
        };
        assert_eq!(saved(Some(&home), 8, 3), [(1, 6), (1, HOLE_LENGTH), (2, 3), (2, 8)]);
        assert_eq!(saved(Some(&home), 4, 0), [(1, 4), (1, HOLE_LENGTH), (2, 0)]);
        assert_eq!(saved(None, 8, 3), [(0, 8), (0, 3)]);
    }
}
