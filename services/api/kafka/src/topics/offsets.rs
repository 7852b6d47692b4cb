//! Handles ListOffsets and OffsetForLeaderEpoch, which find a partition's start, end, or offset at a given time.

use std::collections::{HashMap, HashSet};

use kafka_protocol::ResponseError;
use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::messages::list_offsets_response::{
    ListOffsetsPartitionResponse, ListOffsetsTopicResponse,
};
use kafka_protocol::messages::offset_for_leader_epoch_request::{
    OffsetForLeaderPartition, OffsetForLeaderTopic,
};
use kafka_protocol::messages::offset_for_leader_epoch_response::{
    EpochEndOffset, OffsetForLeaderTopicResult,
};
use kafka_protocol::messages::{
    ListOffsetsRequest, ListOffsetsResponse, OffsetForLeaderEpochRequest, OffsetForLeaderEpochResponse,
};
use meridian_types::{Lane, Offset, Timestamp};
use meridian_wire::ApiError;

use super::names::Topic;
use super::{find, internal, join_with_concurrency_limit, time_lookup};
use crate::notices::Notices;
use crate::session::Session;
use crate::{Caller, LaneOffsets, error_codes};

/// Special timestamp values in ListOffsets requests.
const LATEST_TIMESTAMP: i64 = -1;
const EARLIEST_TIMESTAMP: i64 = -2;
const MAX_TIMESTAMP_SENTINEL: i64 = -3;
const EARLIEST_LOCAL_TIMESTAMP: i64 = -4;
const LATEST_TIERED_TIMESTAMP: i64 = -5;
/// Kafka's `read_committed` isolation level, at which a reader sees a partition only up to its first open transaction.
const READ_COMMITTED: i8 = 1;
/// First ListOffsets version whose response has the leader epoch.
const FIRST_VERSION_WITH_LEADER_EPOCH: i16 = 4;
/// How far a producer's clock may be ahead of the receiving node's.
const MAX_PRODUCER_CLOCK_SKEW_MS: i64 = 1000;

/// Handles ListOffsets.
pub(crate) async fn list_offsets<C: Caller>(
    session: &Session<C>,
    version: i16,
    request: ListOffsetsRequest,
) -> ListOffsetsResponse {
    build_list_offsets_response(session.caller(), &session.notices(), version, request).await
}

async fn build_list_offsets_response<C: Caller>(
    caller: &C,
    notices: &Notices,
    version: i16,
    request: ListOffsetsRequest,
) -> ListOffsetsResponse {
    let is_read_committed = request.isolation_level == READ_COMMITTED;
    let topics = request
        .topics
        .iter()
        .map(|topic| list_topic_offsets(caller, notices, (version, is_read_committed), topic))
        .collect();
    ListOffsetsResponse::default().with_topics(join_with_concurrency_limit(topics).await)
}

async fn list_topic_offsets<C: Caller>(
    caller: &C,
    notices: &Notices,
    options: (i16, bool),
    requested_topic: &ListOffsetsTopic,
) -> ListOffsetsTopicResponse {
    let result = look_up_partition_offsets(caller, notices, options, requested_topic).await;
    let partitions = result.unwrap_or_else(|error| {
        requested_topic.partitions.iter().map(|partition| error_response(partition, error)).collect()
    });
    ListOffsetsTopicResponse::default().with_name(requested_topic.name.clone()).with_partitions(partitions)
}

fn error_response(requested: &ListOffsetsPartition, error: ResponseError) -> ListOffsetsPartitionResponse {
    ListOffsetsPartitionResponse::default()
        .with_partition_index(requested.partition_index)
        .with_error_code(error.code())
}

async fn look_up_partition_offsets<C: Caller>(
    caller: &C,
    notices: &Notices,
    (version, is_read_committed): (i16, bool),
    requested: &ListOffsetsTopic,
) -> Result<Vec<ListOffsetsPartitionResponse>, ResponseError> {
    // All searches start from the earliest requested timestamp and read forward.
    let earliest_timestamp =
        requested.partitions.iter().map(|partition| partition.timestamp).filter(|time| *time >= 0).min();
    let search_start_time = earliest_timestamp
        .map(|time| Timestamp(time.saturating_sub(MAX_PRODUCER_CLOCK_SKEW_MS).max(0).cast_unsigned()));
    let needs_starts = requested.partitions.iter().any(|partition| partition.timestamp != LATEST_TIMESTAMP);
    let (topic, mut extents) =
        topic_and_lane_offsets(caller, &requested.name, search_start_time, needs_starts)
            .await
            .map_err(|error| error_codes::to_kafka_error(&error))?;
    if is_read_committed {
        for extent in extents.values_mut() {
            (extent.end_offset, extent.offset_at_time) = (
                extent.stable_offset,
                extent.offset_at_time.filter(|position| *position < extent.stable_offset),
            );
        }
    }
    let (mut seen_partitions, mut lookups) = (HashSet::new(), Vec::new());
    for partition in &requested.partitions {
        // As in Kafka, a duplicate partition is an error.
        let extent = match seen_partitions.insert(partition.partition_index) {
            true => requested_partition_offsets(&topic, partition, &extents),
            false => Err(ResponseError::InvalidRequest),
        };
        let extent = extent.map(|extent| skip_reported_gap(extent, notices));
        lookups.push(find_offset(caller, extent, partition.timestamp));
    }
    let result = requested.partitions.iter().zip(join_with_concurrency_limit(lookups).await).map(
        |(partition, lookup_result)| match lookup_result {
            Ok((offset, timestamp)) => ListOffsetsPartitionResponse::default()
                .with_partition_index(partition.partition_index)
                .with_offset(offset)
                .with_timestamp(timestamp)
                .with_leader_epoch(if version >= FIRST_VERSION_WITH_LEADER_EPOCH {
                    topic.leader_epoch()
                } else {
                    -1
                }),
            Err(error) => error_response(partition, error),
        },
    );
    Ok(result.collect())
}

/// Looks up a topic and the offset ranges of its stream's lanes.
async fn topic_and_lane_offsets<C: Caller>(
    caller: &C,
    name: &str,
    since: Option<Timestamp>,
    needs_starts: bool,
) -> Result<(Topic, OffsetsByLane), ApiError> {
    let topic = find::topic_by_name(caller, name).await?;
    let extents = if needs_starts || topic.is_internal() {
        internal::lane_offsets(caller, topic.stream(), since).await?
    } else {
        caller.lane_ends(topic.stream()).await?
    };
    Ok((topic, index_offsets_by_lane(extents)))
}

/// The offset range (extent) of each lane of a stream.
pub(super) type OffsetsByLane = HashMap<Lane, LaneOffsets>;

pub(super) fn index_offsets_by_lane(extents: Vec<LaneOffsets>) -> OffsetsByLane {
    extents.into_iter().map(|extent| (extent.lane, extent)).collect()
}

fn requested_partition_offsets(
    topic: &Topic,
    requested_partition: &ListOffsetsPartition,
    extents: &OffsetsByLane,
) -> Result<LaneOffsets, ResponseError> {
    let lane =
        topic.lane(requested_partition.partition_index).ok_or(ResponseError::UnknownTopicOrPartition)?;
    topic
        .leader_epoch_error(requested_partition.current_leader_epoch)
        .map_or_else(|| offsets_for_lane(lane, extents), Err)
}

/// Moves the start of `extent` to the end of a gap that was reported to the client, so that the client's offset reset
/// skips exactly the gap. This lowers the start if another region retains older events than this one.
fn skip_reported_gap(extent: LaneOffsets, notices: &Notices) -> LaneOffsets {
    let Some(resume_offset) = notices.resume_offset(extent.lane) else { return extent };
    let start_offset = resume_offset.min(extent.end_offset);
    LaneOffsets {
        start_offset,
        offset_at_time: extent.offset_at_time.map(|offset| offset.max(start_offset)),
        ..extent
    }
}

/// Returns the offset and timestamp that `ListOffsets` reports for `requested_timestamp`, with -1 for a missing value.
async fn find_offset<C: Caller>(
    caller: &C,
    extent: Result<LaneOffsets, ResponseError>,
    requested_timestamp: i64,
) -> Result<(i64, i64), ResponseError> {
    let extent = extent?;
    let found_event = match requested_timestamp {
        LATEST_TIMESTAMP if extent.is_end_provisional => return Err(ResponseError::NotLeaderOrFollower),
        LATEST_TIMESTAMP => return Ok((extent.end_offset.0.cast_signed(), -1)),
        EARLIEST_TIMESTAMP => return Ok((extent.start_offset.0.cast_signed(), -1)),
        EARLIEST_LOCAL_TIMESTAMP => {
            let start = extent.local_start.min(extent.end_offset).max(extent.start_offset);
            return Ok((start.0.cast_signed(), -1));
        }
        MAX_TIMESTAMP_SENTINEL => time_lookup::max_timestamp_event(caller, extent).await?,
        LATEST_TIERED_TIMESTAMP => {
            let end = extent.tiered_end.min(extent.end_offset);
            return Ok((if end > extent.start_offset { end.0.cast_signed() - 1 } else { -1 }, -1));
        }
        0.. => time_lookup::first_event_since(caller, extent, requested_timestamp).await?,
        _ => return Err(ResponseError::UnsupportedVersion),
    };
    // A retained batch can contain events from before the lane's start, so clamp the offset.
    Ok(found_event.map_or((-1, -1), |found_event| {
        (found_event.offset.max(extent.start_offset).0.cast_signed(), found_event.timestamp)
    }))
}

/// Returns a lane's offset range, or a retriable error if no reachable node has the lane.
pub(super) fn offsets_for_lane(lane: Lane, extents: &OffsetsByLane) -> Result<LaneOffsets, ResponseError> {
    extents.get(&lane).copied().ok_or(ResponseError::NotLeaderOrFollower)
}

/// Handles OffsetForLeaderEpoch.
pub(crate) async fn offset_for_leader_epoch<C: Caller>(
    session: &Session<C>,
    _version: i16,
    request: OffsetForLeaderEpochRequest,
) -> OffsetForLeaderEpochResponse {
    let caller = session.caller();
    let topics = request.topics.iter().map(|topic| topic_epoch_end_offsets(caller, topic)).collect();
    OffsetForLeaderEpochResponse::default().with_topics(join_with_concurrency_limit(topics).await)
}

async fn topic_epoch_end_offsets<C: Caller>(
    caller: &C,
    requested: &OffsetForLeaderTopic,
) -> OffsetForLeaderTopicResult {
    let extents_lookup = topic_and_lane_offsets(caller, &requested.topic, None, false)
        .await
        .map_err(|error| error_codes::to_kafka_error(&error));
    let partitions = requested.partitions.iter().map(|partition| {
        let epoch_end_result = match &extents_lookup {
            Ok((topic, extents)) => leader_epoch_end_offset(topic, partition, extents),
            Err(error) => Err(*error),
        };
        let result = EpochEndOffset::default().with_partition(partition.partition);
        match epoch_end_result {
            Ok(Some((epoch, epoch_end_result))) => {
                result.with_leader_epoch(epoch).with_end_offset(epoch_end_result.0.cast_signed())
            }
            Ok(None) => result,
            Err(error) => result.with_error_code(error.code()),
        }
    });
    OffsetForLeaderTopicResult::default()
        .with_topic(requested.topic.clone())
        .with_partitions(partitions.collect())
}

/// Returns the leader epoch that the client asked about, and the offset at which that epoch ends. Returns `None` if
/// there was no such epoch.
fn leader_epoch_end_offset(
    topic: &Topic,
    partition_request: &OffsetForLeaderPartition,
    extents: &OffsetsByLane,
) -> Result<Option<(i32, Offset)>, ResponseError> {
    let lane = topic.lane(partition_request.partition).ok_or(ResponseError::UnknownTopicOrPartition)?;
    if let Some(error) = topic.leader_epoch_error(partition_request.current_leader_epoch) {
        return Err(error);
    }
    let (extent, epoch) = (offsets_for_lane(lane, extents)?, topic.leader_epoch());
    Ok(match partition_request.leader_epoch {
        requested_epoch if requested_epoch == epoch => Some((epoch, extent.end_offset)),
        // Clients without epoch support commit leader epoch 0, which no region ever has. Treat 0 as the current epoch,
        // because resuming from such a client's offsets skips no events.
        0 => Some((0, extent.end_offset)),
        // The client's offset is from this region's lane before a conversion. Any later end could make it skip events.
        earlier_epoch if topic.stream().renumbered_lane(lane, earlier_epoch).is_some() => {
            Some((earlier_epoch, extent.start_offset))
        }
        // The client last read before the stream's home moved. Return the end of that epoch, so that a client that read
        // past a forced cut detects the truncation.
        earlier_epoch @ 1..
            if earlier_epoch < epoch && topic.stream().home.is_some() && !topic.is_alias() =>
        {
            Some((
                earlier_epoch,
                topic.stream().clamp_offset_to_epoch_end(
                    lane,
                    Offset(i64::MAX.cast_unsigned()),
                    earlier_epoch,
                ),
            ))
        }
        // The client last read before the region was restored. Those events are in other lanes, so the client continues
        // at the start of the current lane.
        earlier_epoch @ 1.. if earlier_epoch < epoch => Some((earlier_epoch, extent.start_offset)),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use kafka_protocol::messages::TopicName;
    use kafka_protocol::protocol::Encodable as _;
    use meridian_types::Partition;

    use super::*;
    use crate::fake::{FakeBackend, LOCAL_ORIGIN, REMOTE_ORIGIN, build_batch};
    use crate::notices::ReportedGap;

    /// Returns the error code, offset, timestamp and epoch of each partition.
    async fn query_offsets(
        backend: &FakeBackend,
        version: i16,
        topic: &str,
        requested: &[(i32, i64)],
    ) -> Vec<(i16, i64, i64, i32)> {
        let partitions = requested.iter().map(|(partition, time)| {
            ListOffsetsPartition::default().with_partition_index(*partition).with_timestamp(*time)
        });
        let topic = ListOffsetsTopic::default()
            .with_name(TopicName(topic.to_owned().into()))
            .with_partitions(partitions.collect());
        let response = build_list_offsets_response(
            &backend.caller(),
            &Notices::default(),
            version,
            ListOffsetsRequest::default().with_topics(vec![topic]),
        )
        .await;
        response.encode(&mut BytesMut::new(), version).unwrap();
        let result = response.topics[0].partitions.iter();
        result.map(|entry| (entry.error_code, entry.offset, entry.timestamp, entry.leader_epoch)).collect()
    }

    #[tokio::test]
    async fn lists_offsets_by_position_and_timestamp() {
        let backend = FakeBackend::default();
        let lane = Lane {
            stream: backend.create_stream("orders", 2).id,
            partition: Partition(0),
            origin: LOCAL_ORIGIN,
        };
        for values in [&["a", "b", "c"][..], &["d"]] {
            backend.append(lane, build_batch(values)).unwrap();
        }
        for version in 1..=10 {
            let epoch = if version < 4 { -1 } else { 1 };
            for (partition, time, offset, timestamp) in [
                (0, LATEST_TIMESTAMP, 4, -1),
                (0, EARLIEST_TIMESTAMP, 0, -1),
                (0, 2, 1, 2),
                (0, 4, -1, -1),
                (0, MAX_TIMESTAMP_SENTINEL, 2, 3),
                (1, LATEST_TIMESTAMP, 0, -1),
                (1, 2, -1, -1),
            ] {
                let result = query_offsets(&backend, version, "orders", &[(partition, time)]).await;
                assert_eq!(result, [(0, offset, timestamp, epoch)], "{partition} {time} {version}");
            }
        }
        let error_result = |error| (error, -1, -1, -1);
        let results_with_duplicate = query_offsets(
            &backend,
            4,
            "orders",
            &[(0, LATEST_TIMESTAMP), (0, EARLIEST_TIMESTAMP), (2, LATEST_TIMESTAMP)],
        )
        .await;
        assert_eq!(results_with_duplicate, [(0, 4, -1, 1), error_result(42), error_result(3)]);
        assert_eq!(query_offsets(&backend, 4, "eu.orders", &[(0, LATEST_TIMESTAMP)]).await, [(0, 0, -1, 1)]);
        assert_eq!(query_offsets(&backend, 4, "none", &[(0, LATEST_TIMESTAMP)]).await, [error_result(3)]);
        backend.trim(lane, Offset(2));
        assert_eq!(query_offsets(&backend, 4, "orders", &[(0, EARLIEST_TIMESTAMP)]).await, [(0, 2, -1, 1)]);
        assert_eq!(query_offsets(&backend, 4, "orders", &[(0, 0)]).await, [(0, 2, 3, 1)]);
    }

    #[tokio::test]
    async fn reset_resumes_at_the_end_of_the_reported_gap() {
        let (backend, notices) = (FakeBackend::default(), Notices::default());
        let stream = backend.create_stream("orders", 1).id;
        let lane = Lane { stream, partition: Partition(0), origin: LOCAL_ORIGIN };
        backend.append(lane, build_batch(&["a", "b", "c", "d"])).unwrap();
        backend.trim(lane, Offset(2));
        let (_, extents) = topic_and_lane_offsets(&backend.caller(), "orders", None, true).await.unwrap();
        for (gap_end, expected_start) in [(1, 1), (3, 3), (9, 4)] {
            notices.record_gap(ReportedGap {
                lane,
                fetch_offset: Offset::ZERO,
                resume_offset: Offset(gap_end),
            });
            assert_eq!(skip_reported_gap(extents[&lane], &notices).start_offset, Offset(expected_start));
        }
    }

    #[test]
    fn epoch_before_restore_ends_at_lane_start() {
        let stream = FakeBackend::default().create_stream("orders", 1);
        let mut restored_stream = crate::StreamView::clone(&stream);
        restored_stream.writer_regions[1].origin.incarnation.0 = 3;
        let origin = restored_stream.writer_regions[1].origin;
        assert_eq!(origin.region, REMOTE_ORIGIN.region);
        let topic = Topic::for_origin(restored_stream.into(), origin).unwrap();
        let lane = topic.lane(0).unwrap();
        let extents = index_offsets_by_lane(vec![LaneOffsets {
            lane,
            start_offset: Offset(5),
            end_offset: Offset(9),
            stable_offset: Offset(9),
            offset_at_time: None,
            retained_bytes: 0,
            is_end_provisional: false,
            local_start: Offset::ZERO,
            tiered_end: Offset::ZERO,
        }]);
        let query_epoch_end = |epoch, current_epoch| {
            let requested = OffsetForLeaderPartition::default()
                .with_leader_epoch(epoch)
                .with_current_leader_epoch(current_epoch);
            leader_epoch_end_offset(&topic, &requested, &extents)
        };
        assert_eq!(query_epoch_end(3, 3), Ok(Some((3, Offset(9)))));
        assert_eq!(query_epoch_end(1, 3), Ok(Some((1, Offset(5)))));
        assert_eq!(query_epoch_end(0, 3), Ok(Some((0, Offset(9)))));
        assert_eq!(query_epoch_end(4, -1), Ok(None));
        assert_eq!(query_epoch_end(1, 1), Err(ResponseError::FencedLeaderEpoch));
        let result_without_extents =
            leader_epoch_end_offset(&topic, &OffsetForLeaderPartition::default(), &OffsetsByLane::new());
        assert_eq!(result_without_extents, Err(ResponseError::NotLeaderOrFollower));
    }

    #[tokio::test]
    async fn lists_the_boundaries_of_the_tiers() {
        let backend = FakeBackend::default();
        let (caller, stream) = (backend.caller(), backend.create_stream("orders", 1));
        let empty = caller.lane_offsets(&stream, None).await.unwrap()[0];
        for (offsets, expected) in [
            ([2, 0, 0, 9], [2, -1]),
            ([2, 4, 7, 9], [4, 6]),
            ([7, 4, 7, 9], [7, -1]),
            ([0, 9, 12, 9], [9, 8]),
        ] {
            let [start_offset, local_start, tiered_end, end_offset] = offsets.map(Offset);
            let extent = LaneOffsets { start_offset, end_offset, local_start, tiered_end, ..empty };
            for (time, offset) in
                [EARLIEST_LOCAL_TIMESTAMP, LATEST_TIERED_TIMESTAMP].into_iter().zip(expected)
            {
                assert_eq!(find_offset(&caller, Ok(extent), time).await, Ok((offset, -1)), "{offsets:?}");
            }
        }
    }
}
