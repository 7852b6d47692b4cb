//! Exports the order of a stream to a backup, and restores it (docs/internals/backups.md). Also stores the cuts of a
//! home stream that becomes an ordered stream.

use std::ops::Range;

use bytes::Bytes;
use meridian_batch::{BatchInfo, Codec};
use meridian_metadata::catalog::{Catalog, StreamRow};
use meridian_sequencer::backup::{export_order, last_stored_cut, restored_cut_records};
use meridian_sequencer::conversion::history_records;
use meridian_shard::ShardPublishRequest;
use meridian_types::home::{HOLE_ORIGIN, ORDER_PARTITION, StreamHome};
use meridian_types::limits::RESTORED_CUTS;
use meridian_types::{Cursor, Lane, Offset, Partition, ShardId};
use meridian_wire::{ApiError, Message as _, Reason, parse_origin, v1};
use tokio::time::Instant;

use super::batch::{BatchMemoryPermits, ValidatedBatch, deadline_from_timeout};
use crate::gateway::Gateway;

fn restore_error(reason: Reason, stream: &StreamRow, problem: &str) -> ApiError {
    ApiError::new(reason, format!("cannot restore the order of stream {}: {problem}", stream.name))
}

fn parse_lanes(catalog: &Catalog, stream: &StreamRow, bytes: &[u8]) -> Result<Cursor, ApiError> {
    let is_known = |lane: Lane| {
        lane.partition.0 < stream.settings.partitions
            && (lane.origin == HOLE_ORIGIN || catalog.region(lane.origin.region).is_some())
    };
    let is_valid =
        |cursor: &Cursor| cursor.stream == stream.id && cursor.lanes().all(|(lane, _)| is_known(lane));
    Cursor::from_bytes(bytes).ok().filter(is_valid).ok_or_else(|| {
        ApiError::new(
            Reason::BadCursor,
            format!("the request has a cursor that is not one of stream {}", stream.name),
        )
    })
}

/// Implements `GetStreamOrder`.
///
/// # Errors
/// The request is invalid, or the order cannot be read now.
pub async fn get_stream_order(
    gateway: &Gateway,
    request: v1::GetStreamOrderRequest,
) -> Result<v1::GetStreamOrderResponse, ApiError> {
    let stream = gateway.resolve_locally_stored_stream(request.stream.as_ref(), 0).await?;
    let catalog = gateway.catalog().state();
    let ends = parse_lanes(&catalog, &stream, &request.ends)?;
    let after = (!request.cuts_after.is_empty())
        .then(|| parse_lanes(&catalog, &stream, &request.cuts_after))
        .transpose()?;
    Box::pin(export_order(gateway.sequencer(), &stream, &ends, after, request.min_term)).await
}

/// Appends `cuts` to the order lane of this region, which must be the home of a stream that is being restored.
///
/// # Errors
/// The request is invalid, or must be repeated.
pub async fn restore_cuts(gateway: &Gateway, stream: &StreamRow, cuts: &[Bytes]) -> Result<(), ApiError> {
    let invalid = |problem: &str| restore_error(Reason::InvalidArgument, stream, problem);
    let (catalog, origin) = (gateway.catalog().state(), gateway.shard_host().local_origin());
    let (homes, restores) = (catalog.homes(), catalog.restores());
    if restores.phase(stream.id) != v1::RestorePhase::Placing || homes.home_of_any_stream(stream.id).is_none()
    {
        return Err(invalid(
            "it is not a home stream or an ordered stream that is being restored; call BeginStreamRestore first",
        ));
    }
    let home = homes.home_of_any_stream(stream.id).filter(|home| home.origin == origin);
    let shard = catalog.shard_of(Lane { stream: stream.id, partition: ORDER_PARTITION, origin });
    let (home, shard) =
        home.zip(shard).ok_or_else(|| invalid("its home is another region; restore it there"))?;
    if home.pending_move.is_some() {
        return Err(restore_error(Reason::NotReady, stream, "its home is moving; try again"));
    }
    if cuts.len() > RESTORED_CUTS {
        return Err(invalid(&format!("the request has too many cuts; send at most {RESTORED_CUTS}")));
    }
    let cuts: Vec<Cursor> =
        cuts.iter().map(|cut| parse_lanes(&catalog, stream, cut)).collect::<Result<_, _>>()?;
    let mappings = restores.source(stream.id).map_or(&[][..], |source| source.origins.as_slice());
    for (lane, end) in cuts.iter().flat_map(|cut| cut.lanes()) {
        let is_target = mappings.iter().any(|mapping| mapping.target == Some(v1::Origin::from(lane.origin)));
        let is_valid = match lane.origin == HOLE_ORIGIN {
            true => end.era() <= Offset::MAX_ERA,
            false => is_target && end < restores.restored_before(stream.id),
        };
        if !is_valid {
            return Err(invalid(&format!(
                "offset {end} of lane {lane} is outside the source's `origins` or `era`"
            )));
        }
    }
    if !home.is_ordered() && homes.home_of_cuts(stream.id).is_some() {
        // The cuts are final. The catalog rejects the end of the restore if they do not suffice.
        return Ok(());
    }
    let mut records = Box::pin(restored_cut_records(gateway.sequencer(), stream, home, &cuts)).await?;
    // The first record proves that the lane ended where it was read, and fences writers with an older catalog.
    let later_records = records.split_off(records.len().min(1));
    Box::pin(append_records(gateway, stream, shard, records)).await?;
    Box::pin(append_records(gateway, stream, shard, later_records)).await
}

/// Appends the cuts of a pending conversion to the order lane of this region, which must be the home. Returns their
/// offsets and the last cut.
///
/// # Errors
/// The call must be repeated.
pub async fn store_segments_as_cuts(
    gateway: &Gateway,
    stream: &StreamRow,
    home: &StreamHome,
    ends: &Cursor,
) -> Result<(Range<Offset>, Cursor), ApiError> {
    let shard = gateway.shard_host().local_shard_id(stream.id, ORDER_PARTITION, stream.shard_set_shards);
    if shard.origin != home.origin {
        return Err(ApiError::new(
            Reason::NotLeader,
            format!("this region is not the home of stream {}", stream.name),
        ));
    }
    let history = Box::pin(history_records(gateway.sequencer(), stream, home, ends)).await?;
    for record in history.missing {
        Box::pin(append_records(gateway, stream, shard, vec![record])).await?;
    }
    Ok((history.offsets, history.ends))
}

async fn append_records(
    gateway: &Gateway,
    stream: &StreamRow,
    shard: ShardId,
    records: Vec<ShardPublishRequest>,
) -> Result<(), ApiError> {
    let mut queued = Vec::new();
    for publish_request in records {
        let batch = ValidatedBatch {
            batch_info: BatchInfo {
                event_count: 1,
                producer: None,
                max_timestamp: gateway.clock().now(),
                codec: Codec::None,
                uncompressed_bytes: publish_request.batch.len(),
                has_delivery_times: false,
            },
            publish_request,
            shard,
            started_at: Instant::now(),
            deadline: deadline_from_timeout(0),
            memory: BatchMemoryPermits::default(),
            min_regions: 1,
            is_from_client: false,
            routes_to_current_home: false,
        };
        queued.push(Box::pin(gateway.enqueue_batch(batch)).await?);
    }
    for mut batch in queued {
        if gateway.wait_for_ack(&mut batch).await?.is_err() {
            let message = format!("the order lane of stream {} rejected a cut; try again", stream.name);
            return Err(ApiError::new(Reason::NotLeader, message));
        }
    }
    Ok(())
}

/// Checks that the stored cuts end with the events that they order. Returns the catalog's change, if one is needed.
///
/// # Errors
/// `order` is invalid, or the cuts end elsewhere.
pub async fn check_restored_order(
    gateway: &Gateway,
    stream: &StreamRow,
    ends: &Cursor,
    order: Bytes,
) -> Result<Option<v1::CatalogRestoredOrder>, ApiError> {
    let catalog = gateway.catalog().state();
    let Some(home) = catalog.homes().home_of_any_stream(stream.id) else { return Ok(None) };
    let mut saved = v1::SavedOrder::decode(order).map_err(|_| {
        restore_error(Reason::InvalidArgument, stream, "`order` is not an encoded SavedOrder")
    })?;
    let mut expected = if home.is_ordered() { ends.clone() } else { Cursor::start(stream.id) };
    if catalog.homes().home_of_cuts(stream.id).is_none() {
        for segment in saved.segments.iter().filter(|segment| segment.term == 0) {
            let origin = parse_origin(segment.origin.as_ref())?;
            for (partition, &end) in (0..stream.settings.partitions).map(Partition).zip(&segment.ends) {
                expected.advance(origin, partition, Offset(end).min(ends.next(origin, partition)));
            }
        }
    }
    let mut cut_count = 0;
    if home.is_ordered() || expected.lanes().any(|(_, end)| end > Offset::ZERO) {
        let (last, lane_end) = Box::pin(last_stored_cut(gateway.sequencer(), stream, home)).await?;
        if last.lane_offsets().any(|(origin, partition, end)| expected.next(origin, partition) < end) {
            return Err(restore_error(
                Reason::CatalogRefused,
                stream,
                "its cuts order events that were not restored; delete it, and restore it again",
            ));
        }
        if expected.lanes().any(|(lane, end)| last.get(lane.origin, lane.partition) < end) {
            return Err(restore_error(
                Reason::NotReady,
                stream,
                "some cuts are missing; run the restore again in its home",
            ));
        }
        cut_count = lane_end.0;
        if let Some((origin, lengths)) = last.offsets_and_holes().find(|(origin, _)| *origin == HOLE_ORIGIN) {
            let ends = lengths.iter().map(|length| length.0).collect();
            saved.segments.insert(0, v1::SavedSegment { origin: Some(origin.into()), term: 0, ends });
        }
    }
    let (ends, home_revision) = (ends.to_bytes().into(), home.revision);
    Ok((!home.is_ordered() || saved.term > 1).then_some(v1::CatalogRestoredOrder {
        saved: Some(saved),
        ends,
        home_revision,
        cut_count,
    }))
}
