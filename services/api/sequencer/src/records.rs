//! Reads an ordered stream's order records (cuts and votes), and converts them to and from batches.

use std::sync::Arc;

use meridian_batch::{
    BatchBuilder, BatchError, BatchLimits, Codec, Event, decode_batch, with_offset_and_epoch,
};
use meridian_order::OrderRecord;
use meridian_reads::lane_read::{LaneBatch, damaged_batch_error};
use meridian_reads::other_regions::read_from_other_regions;
use meridian_reads::reads::ReadRouter;
use meridian_reads::routed_read::read_lane_in_region;
use meridian_reads::tier::errors::is_tier_error;
use meridian_shard::{RequestId, ShardPublishRequest};
use meridian_types::home::ORDER_PARTITION;
use meridian_types::{Lane, LogEpoch, Offset, Origin, Partition, StreamId, TenantId, Timestamp};
use meridian_wire::{ApiError, Message as _, Reason, parse_origin, v1};

pub(crate) const fn order_lane(stream: StreamId, origin: Origin) -> Lane {
    Lane { stream, partition: ORDER_PARTITION, origin }
}

/// Like [`read_lane_in_region`], but asks other regions for records that are in a failing bucket.
pub(crate) async fn read_order_lane(
    reads: &ReadRouter,
    lane: Lane,
    from: Offset,
    max_bytes: usize,
) -> Result<(Vec<LaneBatch>, Offset), ApiError> {
    let error = match Box::pin(read_lane_in_region(reads, lane, from, max_bytes)).await {
        Err(error) if is_tier_error(&error) => error,
        read => return read,
    };
    let mut batches = Box::pin(read_from_other_regions(reads, lane, from, max_bytes)).await.batches;
    let (_, end) = Box::pin(read_lane_in_region(reads, lane, Offset(u64::MAX), 1)).await?;
    batches.retain(|batch| batch.base_offset < end);
    if batches.first().is_some_and(|first| first.previous_end() <= from) {
        Ok((batches, end))
    } else {
        Err(error)
    }
}

/// Builds the request that appends `record` to this region's order lane, but only at `offset`.
pub(crate) fn record_to_publish_request(
    (tenant, stream): (TenantId, StreamId),
    record: &OrderRecord,
    offset: Offset,
    timestamp: Timestamp,
) -> Result<ShardPublishRequest, BatchError> {
    let ends = record.lane_end_offsets.offsets_and_holes().map(|(origin, offsets)| v1::OrderEnds {
        origin: Some(origin.into()),
        offsets: offsets.iter().map(|offset| offset.0).collect(),
    });
    let message = v1::OrderRecord {
        revision: record.home_revision,
        term: record.term.into(),
        accepted: record.accepted_home_lane_end.0,
        stored: record.stored_home_lane_end.0,
        ends: ends.collect(),
    };
    let mut builder = BatchBuilder::new(Codec::None);
    builder.push(&Event {
        key: None,
        value: Some(message.encode_to_vec().into()),
        headers: Vec::new(),
        timestamp,
    })?;
    Ok(ShardPublishRequest {
        request_id: RequestId(0),
        tenant,
        stream,
        partition: ORDER_PARTITION,
        batch: with_offset_and_epoch(builder.build()?, offset, LogEpoch(0)),
        event_count: 1,
        producer: None,
        partitioning: None,
        position: None,
        keys: None,
    })
}

/// Decodes the record in a batch of an order lane. A marker stands for lost records, and belongs to no term.
pub(crate) fn parse_order_record(lane: Lane, batch: &LaneBatch) -> Result<OrderRecord, ApiError> {
    if batch.is_marker_or_aborted() {
        return Ok(OrderRecord::default());
    }
    let mut events = decode_batch(batch.batch.clone(), &BatchLimits::FOR_STORED_BATCHES)
        .map_err(|error| damaged_batch_error(lane, batch.base_offset, &error))?;
    let parse = |message: v1::OrderRecord| {
        let mut ends = Vec::new();
        for v1::OrderEnds { origin, offsets } in message.ends {
            let origin = parse_origin(origin.as_ref()).ok()?;
            ends.extend(
                offsets.into_iter().zip(0..).map(|(offset, no)| (origin, Partition(no), Offset(offset))),
            );
        }
        Some(OrderRecord {
            home_revision: message.revision,
            term: message.term.try_into().ok()?,
            accepted_home_lane_end: Offset(message.accepted),
            stored_home_lane_end: Offset(message.stored),
            lane_end_offsets: Arc::new(ends.into_iter().collect()),
        })
    };
    events.next().and_then(|stored| parse(v1::OrderRecord::decode(stored.event.value?).ok()?)).ok_or_else(
        || {
            ApiError::new(
                Reason::Damaged,
                format!("the order record at offset {} of lane {lane} is invalid", batch.base_offset),
            )
        },
    )
}

#[cfg(test)]
mod tests {
    use meridian_types::RegionId;
    use meridian_types::home::HOLE_ORIGIN;

    use super::*;

    #[test]
    fn record_survives_encoding() {
        let (stream, origin) = (StreamId(7), Origin::first(RegionId(2)));
        let lane_end_offsets = Arc::new(
            [(origin, Partition(3), Offset(9)), (HOLE_ORIGIN, Partition(3), Offset(7))].into_iter().collect(),
        );
        let record = OrderRecord {
            home_revision: 4,
            term: 3,
            accepted_home_lane_end: Offset(2),
            stored_home_lane_end: Offset(1),
            lane_end_offsets,
        };
        let publish =
            record_to_publish_request((TenantId::DEFAULT, stream), &record, Offset(5), Timestamp(1)).unwrap();
        let batch = LaneBatch { batch: publish.batch, event_count: 1, ..LaneBatch::gap_before(Offset(5)) };
        assert_eq!(parse_order_record(order_lane(stream, origin), &batch).unwrap(), record);
    }
}
