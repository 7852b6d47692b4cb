//! A synthetic `__consumer_offsets` topic, which Kafka tools and clients expect.
//!
//! The topic is always empty, because offsets are stored in native groups. Its lane must never be passed to the
//! backend.

use std::sync::{Arc, LazyLock};

use meridian_types::{
    Lane, Offset, Origin, Partition, RegionId, RegionName, StreamId, StreamName, Timestamp,
};
use meridian_wire::ApiError;

use crate::{Caller, LaneOffsets, ReadRequest, ReadResult, StreamView, TopicRules, WriterRegion};

/// Name of the internal topic. A real stream with this name takes precedence.
pub(crate) const INTERNAL_TOPIC_NAME: &str = "__consumer_offsets";
/// An internal stream without events. Below feature level 13, each share group's settings are stored in a placeholder
/// queue on this stream.
pub(crate) const SHARE_GROUP_STATE_STREAM: &str = "__share_group_state";
/// Stream id of the internal topic. No real stream has this id.
pub(crate) const INTERNAL_STREAM_ID: StreamId = StreamId(0);
/// The internal topic's only lane.
pub(super) const INTERNAL_LANE: Lane =
    Lane { stream: INTERNAL_STREAM_ID, partition: Partition(0), origin: Origin::first(RegionId(0)) };
/// Error message for attempts to modify the internal topic.
pub(crate) const READ_ONLY_MESSAGE: &str = "topic __consumer_offsets is internal and read-only; change offsets by committing them, or with \
 `meridian group reset`";

/// Returns the synthetic stream behind the internal topic.
pub(super) fn internal_stream() -> Arc<StreamView> {
    static INTERNAL_STREAM: LazyLock<Arc<StreamView>> = LazyLock::new(|| {
        let name =
            StreamName::new(INTERNAL_TOPIC_NAME).expect("the internal topic name is a valid stream name");
        let region = RegionName::new("nowhere").expect("the placeholder is a valid region name");
        let writer_regions =
            vec![WriterRegion { region, origin: INTERNAL_LANE.origin, is_closed_incarnation: false }];
        Arc::new(StreamView {
            id: INTERNAL_STREAM_ID,
            name,
            partition_count: 1,
            writer_regions,
            partition_leaders: vec![None],
            topic_rules: TopicRules::default(),
            home: None,
            is_home_region: false,
            ordered_lane_origins: Vec::new(),
            regional_history: None,
            is_converting: false,
            write_revision: 0,
        })
    });
    Arc::clone(&INTERNAL_STREAM)
}

/// Like [`Caller::lane_offsets`], but also handles the internal topic `__consumer_offsets`, which is always empty.
///
/// # Errors
/// Any error from [`Caller::lane_offsets`].
pub(crate) async fn lane_offsets<C: Caller>(
    caller: &C,
    stream: &Arc<StreamView>,
    since: Option<Timestamp>,
) -> Result<Vec<LaneOffsets>, ApiError> {
    if stream.id != INTERNAL_STREAM_ID {
        return caller.lane_offsets(stream, since).await;
    }
    Ok(vec![LaneOffsets {
        lane: INTERNAL_LANE,
        start_offset: Offset::ZERO,
        end_offset: Offset::ZERO,
        stable_offset: Offset::ZERO,
        offset_at_time: None,
        retained_bytes: 0,
        is_end_provisional: false,
        local_start: Offset::ZERO,
        tiered_end: Offset::ZERO,
    }])
}

/// Like [`Caller::read`], but answers reads of the synthetic `__consumer_offsets` topic itself, with an empty result.
pub(crate) async fn read_including_internal_lane<C: Caller>(
    caller: &C,
    requests: Vec<ReadRequest>,
) -> Vec<Result<ReadResult, ApiError>> {
    let internal_indexes: Vec<usize> =
        (0..requests.len()).filter(|index| requests[*index].lane == INTERNAL_LANE).collect();
    let mut results = caller.read(without_internal_lane(requests)).await;
    for index in internal_indexes {
        let (start_offset, end_offset, stable_offset) = (Offset::ZERO, Offset::ZERO, Offset::ZERO);
        let empty_result = ReadResult {
            batches: Vec::new(),
            start_offset,
            end_offset,
            stable_offset,
            aborted_batch_offsets: Vec::new(),
            stalled_transactions: Vec::new(),
            memory_guard: Box::new(()),
            is_loading: false,
        };
        results.insert(index, Ok(empty_result));
    }
    results
}

/// Removes requests for the internal lane, which never has events.
pub(crate) fn without_internal_lane(mut requests: Vec<ReadRequest>) -> Vec<ReadRequest> {
    requests.retain(|request| request.lane != INTERNAL_LANE);
    requests
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake::{FakeBackend, LOCAL_ORIGIN, build_batch};
    use crate::topic::find;

    #[tokio::test]
    async fn reads_as_empty_alongside_real_lanes() {
        let backend = FakeBackend::default();
        let orders_lane = Lane {
            stream: backend.create_stream("orders", 1).id,
            partition: Partition(0),
            origin: LOCAL_ORIGIN,
        };
        backend.append(orders_lane, build_batch(&["a", "b"])).unwrap();
        let request =
            |lane| ReadRequest { lane, from_offset: Offset::ZERO, max_bytes: 1, read_committed: false };
        let results = read_including_internal_lane(
            &backend.caller(),
            [INTERNAL_LANE, orders_lane, INTERNAL_LANE].map(request).to_vec(),
        )
        .await;
        assert_eq!(
            results.into_iter().map(|results| results.unwrap().end_offset.0).collect::<Vec<_>>(),
            [0, 2, 0]
        );
        let extents = lane_offsets(&backend.caller(), &internal_stream(), None).await.unwrap();
        assert_eq!((extents.len(), extents[0].end_offset), (1, Offset::ZERO));
    }

    #[tokio::test]
    async fn real_stream_shadows_internal_topic() {
        let backend = FakeBackend::default();
        let synthetic_topic = find::topic_by_name(&backend.caller(), INTERNAL_TOPIC_NAME).await.unwrap();
        assert!(synthetic_topic.is_internal() && !synthetic_topic.is_writable_by_clients());
        assert_eq!(
            find::topic_by_id(&backend.caller(), synthetic_topic.id()).unwrap().name(),
            INTERNAL_TOPIC_NAME
        );
        backend.create_stream(INTERNAL_TOPIC_NAME, 2);
        assert!(
            find::topic_by_name(&backend.caller(), INTERNAL_TOPIC_NAME)
                .await
                .unwrap()
                .is_writable_by_clients()
        );
        assert_eq!(find::topic_by_id(&backend.caller(), synthetic_topic.id()), None);
    }
}
