//! Tests of `ReadService`, through which nodes of a region read each other's replicas. It serves only known peers, and
//! only local shards.

use std::collections::BTreeMap;

use meridian_types::{Origin, Partition, RegionId, ShardId, ShardNo, StreamId, shard_of};
use meridian_wire::v1;
use meridian_wire::v1::range_digest::Outcome;
use meridian_wire::v1::read_service_client::ReadServiceClient;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Streaming};

use crate::support::*;

const SHARD_COUNT: u16 = 4;

pub fn read_client(node: &TestNode) -> ReadServiceClient<Channel> {
    let endpoint = Endpoint::from_shared(format!("http://{}", node.config.listen.peer)).unwrap();
    ReadServiceClient::new(endpoint.connect_lazy())
}

/// Builds the header of a peer read call. The node is both the sender and the target, because it is alone in its
/// region.
pub async fn valid_read_call(node: &TestNode) -> v1::ReadCall {
    let topology = node.cluster().get_topology(v1::GetTopologyRequest {}).await.unwrap().into_inner();
    let from = v1::Hello {
        cluster_uuid: topology.cluster_uuid.clone(),
        min_version: 1,
        max_version: 1,
        region: "us".to_owned(),
        node: 1,
        disk_uuid: topology.nodes[0].disk_uuid.clone(),
        boot: 1,
        incarnation: 1,
    };
    v1::ReadCall { from: Some(from), to_node: 1, ..Default::default() }
}

fn all_shard_ids() -> Vec<ShardId> {
    (0..SHARD_COUNT).map(|no| ShardId { origin: Origin::first(RegionId(1)), no: ShardNo(no) }).collect()
}

fn shard_refs(shards: &[ShardId]) -> Vec<v1::ShardRef> {
    shards.iter().map(|shard| (*shard).into()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_unknown_or_misaddressed_peers() {
    let node = TestNode::start().await;
    let valid_call = valid_read_call(&node).await;
    let read_extents = async |call: Option<v1::ReadCall>| {
        let request = v1::ReadExtentsRequest { call, ..v1::ReadExtentsRequest::default() };
        read_client(&node).read_extents(request).await.map(drop).map_err(|status| status.code())
    };
    assert_eq!(read_extents(Some(valid_call.clone())).await, Ok(()));
    let mut invalid_calls = vec![None, Some(v1::ReadCall { to_node: 2, ..valid_call.clone() })];
    for change in [
        |hello: &mut v1::Hello| hello.cluster_uuid = "00000000-0000-4000-8000-00000000000c".to_owned(),
        |hello: &mut v1::Hello| hello.disk_uuid = "00000000-0000-4000-8000-0000000000d4".to_owned(),
        |hello: &mut v1::Hello| hello.node = 7,
        |hello: &mut v1::Hello| hello.region = "eu".to_owned(),
    ] {
        let mut altered_call = valid_call.clone();
        change(altered_call.from.as_mut().unwrap());
        invalid_calls.push(Some(altered_call));
    }
    for call in invalid_calls {
        assert_eq!(read_extents(call.clone()).await, Err(Code::PermissionDenied), "{call:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn serves_local_shards_and_reports_others() {
    let node = TestNode::start().await;
    let stream = node.create_stream("a", 2).await;
    node.create_stream("other", 2).await;
    node.publish_values("a", 0, &["one", "two", "three"]).await;
    let (mut client, call) = (read_client(&node), Some(valid_read_call(&node).await));
    let foreign_shard = ShardId { origin: Origin::first(RegionId(9)), no: ShardNo(0) };
    let (shards, foreign_shard_refs) =
        (shard_refs(&[all_shard_ids(), vec![foreign_shard]].concat()), shard_refs(&[foreign_shard]));

    let request = v1::ReadExtentsRequest {
        call: call.clone(),
        stream_id: stream.id,
        shards: shards.clone(),
        time_ms: None,
    };
    let extents = client.read_extents(request).await.unwrap().into_inner();
    assert_eq!(extents.not_here, foreign_shard_refs);
    let lane = extents.lanes[0].lane;
    let ranges: Vec<_> = extents.lanes.iter().map(|extent| (extent.start, extent.end, extent.at)).collect();
    assert_eq!(ranges, [(0, 3, Some(3))]);

    // `ReadStoredEnds` must not let a missing shard look empty.
    let mut request =
        v1::ReadStoredEndsRequest { call: call.clone(), stream_ids: vec![stream.id], shards: shards.clone() };
    assert!(client.read_stored_ends(request.clone()).await.is_err());
    request.shards = shard_refs(&all_shard_ids());
    let cursors = client.read_stored_ends(request).await.unwrap().into_inner().cursors;
    let ends = meridian_types::Cursor::from_bytes(&cursors[0]).unwrap();
    assert_eq!(Vec::from_iter(ends.lanes().map(|(_, end)| end.0)), [3]);

    // `ReadLatest` returns the same extents, because a single replica is its own majority.
    let request = v1::ReadLatestRequest { call: call.clone(), stream_id: stream.id, shards: shards.clone() };
    assert_eq!(client.read_latest(request).await.unwrap().into_inner(), extents);

    let mut read_lane = async |lane: Option<v1::Lane>, from, max_bytes| {
        let request = v1::ReadLaneRequest { call: call.clone(), lane, from, max_bytes, ..Default::default() };
        let mut responses = client.read_lane(request).await.map_err(api_error)?.into_inner();
        let (mut base_offsets, mut end) = (Vec::new(), None);
        while let Some(response) = responses.message().await.unwrap() {
            assert_eq!(end, None, "the end comes last");
            match response.end {
                Some(end_offset) => end = Some(end_offset),
                None => base_offsets.push(response.base_offset),
            }
        }
        Ok::<_, meridian_wire::ApiError>((base_offsets, end))
    };
    assert_eq!(read_lane(lane, 0, 1 << 20).await, Ok((vec![0, 1, 2], Some(3))));
    assert_eq!(read_lane(lane, 1, 1).await, Ok((vec![1], Some(3))), "one at least");
    assert_eq!(read_lane(lane, 9, 1 << 20).await, Ok((vec![], Some(3))));
    let foreign_lane = lane.map(|lane| v1::Lane { origin: Some(foreign_shard.origin.into()), ..lane });
    assert_eq!(read_lane(foreign_lane, 0, 1).await.unwrap_err().reason, meridian_wire::Reason::NotReady);

    let request = v1::ReadDigestRequest { call: call.clone(), lane, start: 0, end: 3 };
    let digest = client.read_digest(request).await.unwrap().into_inner();
    let request = v1::DigestLaneRequest { stream: Some(stream_ref("a")), lane, start: 0, end: 3 };
    assert_eq!(node.cluster().digest_lane(request).await.unwrap().into_inner(), digest);

    // Request the digests of several ranges at once. Both `ReadService` and `ClusterService` report a lane that the
    // node does not serve as unreachable.
    let lane_range = |lane| v1::LaneRange { lane, start: 0, end: 3, of_batches: false };
    let request = v1::ReadDigestsRequest {
        call: call.clone(),
        ranges: vec![lane_range(foreign_lane), lane_range(lane), lane_range(lane)],
    };
    let mut outcomes = collect_digests(client.read_digests(request).await.unwrap().into_inner()).await;
    assert!(matches!(outcomes.remove(&0), Some(Outcome::Unreachable(_))));
    let expected_digests: Vec<_> =
        [1, 2].into_iter().zip([Outcome::Digest(digest.clone()), Outcome::Digest(digest)]).collect();
    assert_eq!(outcomes.into_iter().collect::<Vec<_>>(), expected_digests);
    let request = v1::DigestLanesRequest {
        stream: Some(stream_ref("a")),
        ranges: vec![lane_range(foreign_lane), lane_range(lane), lane_range(lane)],
    };
    let mut outcomes =
        collect_digests(node.cluster().digest_lanes(request).await.unwrap().into_inner()).await;
    assert!(matches!(outcomes.remove(&0), Some(Outcome::Unreachable(_))));
    assert_eq!(outcomes.into_iter().collect::<Vec<_>>(), expected_digests);
    let other_stream_lane = lane.map(|lane| v1::Lane { stream_id: stream.id + 1, ..lane });
    let request =
        v1::DigestLanesRequest { stream: Some(stream_ref("a")), ranges: vec![lane_range(other_stream_lane)] };
    let result = node.cluster().digest_lanes(request).await.map(drop).map_err(api_error);
    assert_eq!(result.unwrap_err().reason, meridian_wire::Reason::InvalidArgument);

    // `WatchLanes` first lists the node's shards, then reports each of the stream's lanes when it gets new events.
    let (requests, request_receiver) = mpsc::channel(4);
    let watch_request = v1::WatchLanesRequest { call, stream_id: stream.id, watch: shards, leave: vec![] };
    requests.send(watch_request).await.unwrap();
    let mut updates = client.watch_lanes(ReceiverStream::new(request_receiver)).await.unwrap().into_inner();
    let mut receive_report = async || {
        let response =
            tokio::time::timeout(TEST_TIMEOUT, updates.message()).await.expect("an update in time");
        response.unwrap().expect("the watch stays open")
    };
    let report = receive_report().await;
    let no_lanes: Vec<v1::Lane> = vec![];
    assert_eq!(
        (report.here.len(), report.not_here, report.grown),
        (usize::from(SHARD_COUNT), foreign_shard_refs, no_lanes)
    );
    node.publish_values("other", 0, &["not watched"]).await;
    node.publish_values("a", 1, &["four"]).await;
    let report = receive_report().await;
    let lanes: Vec<u32> = report.grown.iter().map(|lane| lane.partition).collect();
    assert_eq!((lanes, report.here.len()), (vec![1], 0));
    // A shard that was removed from the watch is no longer reported.
    let no = shard_of(StreamId(stream.id), Partition(1), SHARD_COUNT);
    let unwatched_shard = ShardId { origin: Origin::first(RegionId(1)), no };
    let other_partition =
        (2..64).map(Partition).find(|partition| shard_of(StreamId(stream.id), *partition, SHARD_COUNT) != no);
    let other_partition = other_partition.expect("a partition of another shard").0;
    let settings = Some(v1::StreamSettings { partitions: 64, ..v1::StreamSettings::default() });
    let update_request = v1::UpdateStreamRequest {
        stream: Some(stream_ref("a")),
        settings,
        expected_version: 0,
        has_region_retention: true,
        has_min_regions: true,
    };
    node.streams().update_stream(update_request).await.unwrap();
    let unwatch_request =
        v1::WatchLanesRequest { leave: shard_refs(&[unwatched_shard]), ..v1::WatchLanesRequest::default() };
    requests.send(unwatch_request).await.unwrap();
    // The response to another watch request confirms that the removal has been processed.
    let rewatched_shards = shard_refs(&shards_without(unwatched_shard)[..1]);
    let watch_request =
        v1::WatchLanesRequest { watch: rewatched_shards.clone(), ..v1::WatchLanesRequest::default() };
    requests.send(watch_request).await.unwrap();
    assert_eq!(receive_report().await.here, rewatched_shards);
    node.publish_values("a", 1, &["five"]).await;
    node.publish_values("a", other_partition, &["six"]).await;
    let report = receive_report().await;
    assert_eq!(report.grown.iter().map(|lane| lane.partition).collect::<Vec<_>>(), [other_partition]);
}

/// Collects the digest outcomes by range index, ignoring progress messages.
async fn collect_digests(mut responses: Streaming<v1::DigestLanesResponse>) -> BTreeMap<u32, Outcome> {
    let mut outcomes = BTreeMap::new();
    while let Some(response) = tokio::time::timeout(TEST_TIMEOUT, responses.message()).await.unwrap().unwrap()
    {
        for digest in response.digests {
            assert!(
                outcomes.insert(digest.range, digest.outcome.unwrap()).is_none(),
                "one outcome per range"
            );
        }
    }
    outcomes
}

fn shards_without(unwatched_shard: ShardId) -> Vec<ShardId> {
    all_shard_ids().into_iter().filter(|shard| *shard != unwatched_shard).collect()
}
