//! Tests of the share group handlers against an in-memory backend with a scripted queue.

use std::net::Ipv4Addr;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use kafka_protocol::messages::alter_share_group_offsets_request::{
    AlterShareGroupOffsetsRequestPartition, AlterShareGroupOffsetsRequestTopic,
};
use kafka_protocol::messages::delete_share_group_offsets_request::DeleteShareGroupOffsetsRequestTopic;
use kafka_protocol::messages::describe_share_group_offsets_request::DescribeShareGroupOffsetsRequestGroup;
use kafka_protocol::messages::share_fetch_request::{AcknowledgementBatch, FetchPartition, FetchTopic};
use kafka_protocol::messages::{
    AlterShareGroupOffsetsRequest, DeleteGroupsRequest, DeleteShareGroupOffsetsRequest,
    DescribeShareGroupOffsetsRequest, GroupId, ListGroupsRequest, ShareAcknowledgeRequest, ShareFetchRequest,
    ShareFetchResponse, ShareGroupDescribeRequest, ShareGroupHeartbeatRequest, ShareGroupHeartbeatResponse,
    TopicName,
};
use kafka_protocol::protocol::Encodable as _;
use kafka_protocol::records::RecordBatchDecoder;
use meridian_types::{Cursor, Offset};
use meridian_wire::v1::settlement::Outcome;
use meridian_wire::{Reason, v1};
use parking_lot::Mutex;

use super::settings::put_queue_settings;
use super::*;
use crate::Caller as _;
use crate::coordinator::GroupRegistry;
use crate::fake::{FakeBackend, FakeCaller};
use crate::groups::{delete_groups, list_groups};
use crate::session::Session;
use crate::topic::names::{self, Topic};

/// A fake that serves the queue `mails` of every stream. Each event's value is also its lease token.
#[derive(Default)]
struct FakeQueue {
    ready_events: Vec<v1::LeasedEvent>,
    settlements: Vec<String>,
    cursor: Bytes,
    /// Error to return from the next Settle call.
    next_error: Option<Reason>,
}

struct Fixture {
    backend: FakeBackend,
    groups: Arc<GroupRegistry<FakeCaller>>,
    queue: Arc<Mutex<FakeQueue>>,
}

fn group_id() -> GroupId {
    GroupId("mails".into())
}

impl Fixture {
    /// Creates a fixture whose clients have all permissions for the share group `mails` and the consumer group
    /// `billing`.
    fn new() -> Self {
        let (backend, shared_queue) = (FakeBackend::default(), Arc::<Mutex<FakeQueue>>::default());
        shared_queue.lock().cursor = Cursor::start(backend.create_stream("orders", 2).id).to_bytes().into();
        backend.on_rpc(|request: v1::CheckAccessRequest| {
            if request.resource.contains('^') {
                return Err(ApiError::new(Reason::InvalidArgument, "no stream can be called so"));
            }
            let allowed = ["@mails", "@billing"].iter().any(|name| request.resource.ends_with(name));
            Ok(v1::CheckAccessResponse { allowed, ..Default::default() })
        });
        backend.on_rpc(|_: v1::HeartbeatRequest| {
            Err::<v1::HeartbeatResponse, _>(ApiError::new(Reason::PermissionDenied, "only denials are sent"))
        });
        let queue = shared_queue.clone();
        backend.on_rpc(move |request: v1::ReceiveRequest| {
            let mut queue = queue.lock();
            let matching_events = queue
                .ready_events
                .extract_if(.., |event| request.lanes.contains(event.lane.as_ref().unwrap()));
            let events = matching_events.take(request.max_events as usize).collect();
            Ok(v1::ReceiveResponse { events, ..Default::default() })
        });
        let queue = shared_queue.clone();
        backend.on_rpc(move |request: v1::SettleRequest| {
            let mut queue = queue.lock();
            if let Some(reason) = queue.next_error.take() {
                return Err(ApiError::new(reason, "not now"));
            }
            let leases = request.settlements.into_iter().map(|settlement| {
                let outcome_label = match settlement.outcome.unwrap() {
                    Outcome::Done(_) => "done",
                    Outcome::GiveBack(release) if release.untried => "untried",
                    Outcome::GiveBack(_) => "again",
                    Outcome::Reject(_) => "dead",
                    Outcome::ExtendMs(9_000) => "longer",
                    Outcome::ExtendMs(other) => panic!("renewed for {other} ms"),
                };
                queue
                    .settlements
                    .push(format!("{} {outcome_label}", String::from_utf8_lossy(&settlement.lease)));
                let is_lease_lost = settlement.lease == "late";
                v1::SettledLease { error: is_lease_lost.then(|| ApiError::new(Reason::LeaseLost, "").into()) }
            });
            Ok(v1::SettleResponse { leases: leases.collect() })
        });
        let queue = shared_queue.clone();
        backend.on_rpc(move |request: v1::GetGroupRequest| {
            let settings = (request.group == "mails").then(v1::QueueSettings::default);
            let group =
                v1::Group { queue: settings, cursor: queue.lock().cursor.clone(), ..Default::default() };
            Ok(v1::GetGroupResponse { group: Some(group) })
        });
        backend.on_rpc(|_: v1::ListGroupsRequest| {
            let stream = Some(v1::StreamRef { stream: "orders".into(), ..Default::default() });
            let queue =
                v1::GroupSummary { stream, group: "mails".into(), is_queue: true, ..Default::default() };
            Ok(v1::ListGroupsResponse { groups: vec![queue], ..Default::default() })
        });
        let queue = shared_queue.clone();
        backend.on_rpc(move |request: v1::ResetGroupRequest| {
            let Some(v1::group_start::From::Cursor(cursor)) = request.to.unwrap().from else {
                panic!("no cursor")
            };
            let before = queue.lock().cursor.clone();
            if !request.dry_run {
                queue.lock().cursor = cursor;
            }
            Ok(v1::ResetGroupResponse { before, ..Default::default() })
        });
        backend
            .on_rpc(|_: v1::ListShareGroupSettingsRequest| Ok(v1::ListShareGroupSettingsResponse::default()));
        backend.on_rpc(|_: v1::DeleteGroupRequest| Ok(v1::DeleteGroupResponse {}));
        Self { backend, groups: Arc::default(), queue: shared_queue }
    }

    fn connect(&self) -> Session<FakeCaller> {
        Session::new(self.backend.caller(), Ipv4Addr::LOCALHOST.into(), self.groups.clone())
    }

    fn topic(&self, name: &str) -> Topic {
        names::resolve_topic_name(name, |stream| self.backend.caller().cached_stream(stream)).unwrap()
    }

    /// Queues events in a topic's first partition, each given as offset, attempt count and value.
    fn enqueue_events(&self, topic: &str, events: &[(u64, u32, &'static str)]) {
        let lane = Some(self.topic(topic).lane(0).unwrap().into());
        self.queue.lock().ready_events.extend(events.iter().map(|&(offset, tries, value)| {
            let event = Some(v1::StoredEvent { offset, value: Some(value.into()), ..Default::default() });
            v1::LeasedEvent { lease: value.into(), lane, hlc: 0, event, tries, lease_ms: 9_000 }
        }));
    }

    /// Builds a fetch of each topic's first partition. `acks` holds offsets and acknowledge types.
    fn fetch_request(&self, epoch: i32, topics: &[&str], acks: &[(i64, i8)]) -> ShareFetchRequest {
        let batches = acks.iter().map(|&(offset, ack_type)| {
            let batch = AcknowledgementBatch::default().with_first_offset(offset).with_last_offset(offset);
            batch.with_acknowledge_types(vec![ack_type])
        });
        let partition = FetchPartition::default().with_acknowledgement_batches(batches.collect());
        let topics = topics.iter().map(|topic| {
            FetchTopic::default()
                .with_topic_id(self.topic(topic).id())
                .with_partitions(vec![partition.clone()])
        });
        ShareFetchRequest::default()
            .with_group_id(Some(group_id()))
            .with_member_id(Some("one".into()))
            .with_share_session_epoch(epoch)
            .with_max_records(10)
            .with_topics(topics.collect())
    }

    fn take_settlements(&self) -> Vec<String> {
        std::mem::take(&mut self.queue.lock().settlements)
    }
}

async fn fetch(session: &Session<FakeCaller>, request: ShareFetchRequest) -> ShareFetchResponse {
    let response = share_fetch(session, 1, request).await;
    response.encode(&mut BytesMut::new(), 1).unwrap();
    response
}

/// Returns each event as `value offset/delivery_count`, using an independent decoder.
fn delivered_events(response: &ShareFetchResponse) -> Vec<String> {
    let mut events = Vec::new();
    for partition in response.responses.iter().flat_map(|topic| &topic.partitions) {
        let batches = RecordBatchDecoder::decode_all(&mut partition.records.clone().unwrap()).unwrap();
        for record in batches.into_iter().flat_map(|batch| batch.records) {
            let mut ranges = partition.acquired_records.iter();
            let range =
                ranges.find(|range| (range.first_offset..=range.last_offset).contains(&record.offset));
            let value = String::from_utf8(record.value.unwrap().into()).unwrap();
            events.push(format!("{value} {}/{}", record.offset, range.unwrap().delivery_count));
        }
    }
    events
}

fn ack_error_code(response: &ShareFetchResponse) -> i16 {
    response.responses[0].partitions[0].acknowledge_error_code
}

#[tokio::test]
async fn session_fetches_own_partitions_and_settles_each_event() {
    let fixture = Fixture::new();
    let session = fixture.connect();
    fixture.enqueue_events("eu.orders", &[(0, 1, "far")]);
    fixture.enqueue_events("orders", &[(7, 1, "c"), (8, 1, "d"), (2, 3, "a"), (6, 2, "b")]);
    let response = fetch(&session, fixture.fetch_request(0, &["orders"], &[])).await;
    assert_eq!(delivered_events(&response), ["a 2/3", "b 6/2", "c 7/1", "d 8/1"]);
    assert_eq!(response.acquisition_lock_timeout_ms, 9_000);
    let response =
        fetch(&session, fixture.fetch_request(1, &["orders"], &[(2, 1), (6, 2), (7, 3), (8, 0)])).await;
    assert_eq!((ack_error_code(&response), delivered_events(&response)), (0, vec![]));
    assert_eq!(fixture.take_settlements(), ["a done", "b again", "c dead", "d again"]);
    let response = fetch(&session, fixture.fetch_request(2, &["orders"], &[(2, 1)])).await;
    assert_eq!(ack_error_code(&response), ResponseError::InvalidRecordState.code());
    assert_eq!(
        delivered_events(&fetch(&session, fixture.fetch_request(3, &["eu.orders"], &[])).await),
        ["far 0/1"]
    );
}

#[tokio::test]
async fn failed_ack_can_be_retried_and_lost_lease_is_reported() {
    let fixture = Fixture::new();
    let session = fixture.connect();
    fixture.enqueue_events("orders", &[(0, 1, "a"), (1, 1, "late")]);
    fetch(&session, fixture.fetch_request(0, &["orders"], &[])).await;
    fixture.queue.lock().next_error = Some(Reason::NotLeader);
    let mut error_codes = Vec::new();
    for (epoch, offset) in [(1, 0), (2, 0), (3, 1)] {
        error_codes.push(ack_error_code(
            &fetch(&session, fixture.fetch_request(epoch, &["orders"], &[(offset, 1)])).await,
        ));
    }
    assert_eq!(
        error_codes,
        [ResponseError::RequestTimedOut.code(), 0, ResponseError::InvalidRecordState.code()]
    );
}

#[tokio::test]
async fn member_and_its_ack_outlast_a_pause_of_the_tenant() {
    let fixture = Fixture::new();
    let session = fixture.connect();
    let epoch = heartbeat(&session, "mails", 0).await.member_epoch;
    fixture.enqueue_events("orders", &[(0, 1, "a")]);
    fetch(&session, fixture.fetch_request(0, &["orders"], &[])).await;

    fixture.backend.set_tenant_paused(true);
    fixture.queue.lock().next_error = Some(Reason::NotLeader);
    fixture.backend.on_rpc(|_: v1::GetGroupRequest| Err(ApiError::new(Reason::NotLeader, "paused")));
    let mut ack = Box::pin(fetch(&session, fixture.fetch_request(1, &["orders"], &[(0, 1)])));
    assert!(futures::FutureExt::now_or_never(&mut ack).is_none());
    let response = heartbeat(&session, "mails", epoch).await;
    assert_eq!((response.error_code, response.member_epoch), (0, epoch));

    fixture.backend.set_tenant_paused(false);
    assert_eq!(ack_error_code(&ack.await), 0);
    assert_eq!(fixture.take_settlements(), ["a done"]);
}

#[tokio::test]
async fn rejects_ack_for_deleted_topic() {
    let fixture = Fixture::new();
    let session = fixture.connect();
    fetch(&session, fixture.fetch_request(0, &["orders"], &[])).await;
    let mut request = fixture.fetch_request(1, &["orders"], &[(0, 1)]).with_max_records(0);
    request.topics[0].topic_id = uuid::Uuid::max();
    assert_eq!(ack_error_code(&fetch(&session, request).await), ResponseError::UnknownTopicId.code());
}

#[tokio::test]
async fn renewed_lease_stays_with_member() {
    let fixture = Fixture::new();
    let session = fixture.connect();
    fixture.enqueue_events("orders", &[(0, 1, "a"), (1, 1, "late")]);
    fetch(&session, fixture.fetch_request(0, &["orders"], &[])).await;
    let mut error_codes = Vec::new();
    for (epoch, acks) in (1..).zip([(0, 4), (0, 4), (0, 1), (1, 4), (1, 1)]) {
        error_codes
            .push(ack_error_code(&fetch(&session, fixture.fetch_request(epoch, &["orders"], &[acks])).await));
    }
    let lease_lost_code = ResponseError::InvalidRecordState.code();
    assert_eq!(error_codes, [0, 0, 0, lease_lost_code, lease_lost_code]);
    assert_eq!(fixture.take_settlements(), ["a longer", "a longer", "a done", "late longer"]);
    let ack_request =
        ShareAcknowledgeRequest::default().with_group_id(Some(group_id())).with_member_id(Some("one".into()));
    let ack_response = share_acknowledge(&session, 2, ack_request.with_share_session_epoch(6)).await;
    assert_eq!(ack_response.acquisition_lock_timeout_ms, 9_000);
}

#[tokio::test]
async fn releases_leases_when_session_or_connection_closes() {
    let fixture = Fixture::new();
    let (session, other_session) = (fixture.connect(), fixture.connect());
    fixture.enqueue_events("orders", &[(0, 1, "a")]);
    fetch(&session, fixture.fetch_request(0, &["orders"], &[])).await;
    let close_request =
        ShareAcknowledgeRequest::default().with_group_id(Some(group_id())).with_member_id(Some("one".into()));
    let close_response =
        share_acknowledge(&other_session, 2, close_request.with_share_session_epoch(-1)).await;
    assert_eq!((close_response.error_code, fixture.take_settlements()), (0, vec!["a again".to_owned()]));
    fixture.enqueue_events("orders", &[(1, 1, "b")]);
    fetch(&session, fixture.fetch_request(0, &["orders"], &[])).await;
    fixture.enqueue_events("orders", &[(2, 1, "c")]);
    fetch(&other_session, fixture.fetch_request(0, &["orders"], &[])).await;
    drop(session);
    tokio::task::yield_now().await;
    assert_eq!(fixture.take_settlements(), ["b again"], "the replacement session continues");
    drop(other_session);
    tokio::task::yield_now().await;
    assert_eq!(fixture.take_settlements(), ["c again"]);
}

#[tokio::test]
async fn rejects_out_of_order_and_unauthorized_requests() {
    let fixture = Fixture::new();
    let session = fixture.connect();
    let requests = [
        (fixture.fetch_request(1, &[], &[]), ResponseError::ShareSessionNotFound.code()),
        (fixture.fetch_request(0, &["orders"], &[(0, 1)]), ResponseError::InvalidRequest.code()),
        (fixture.fetch_request(0, &["orders"], &[]).with_group_id(Some(GroupId("other".into()))), 30),
        (fixture.fetch_request(0, &["orders"], &[]), 0),
        (fixture.fetch_request(2, &[], &[]), ResponseError::InvalidShareSessionEpoch.code()),
        (fixture.fetch_request(1, &[], &[]), 0),
    ];
    for (index, (request, code)) in requests.into_iter().enumerate() {
        assert_eq!(fetch(&session, request).await.error_code, code, "{index}");
    }
}

#[tokio::test]
async fn releases_events_that_do_not_fit_without_counting_attempt() {
    let fixture = Fixture::new();
    let session = fixture.connect();
    fixture.enqueue_events("orders", &[(0, 1, "large"), (1, 1, "b"), (2, 1, "c")]);
    let response =
        fetch(&session, fixture.fetch_request(0, &["orders"], &[]).with_max_records(2).with_max_bytes(1))
            .await;
    assert_eq!(
        (delivered_events(&response), fixture.take_settlements()),
        (vec!["large 0/1".to_owned()], vec!["b untried".to_owned()])
    );
    let mut reservation = fixture.groups.share_groups.memory_budget.reserve(0).unwrap();
    let _ = (0..).step_by(16).take_while(|bytes| reservation.resize(*bytes)).count();
    assert_eq!(delivered_events(&fetch(&session, fixture.fetch_request(1, &[], &[])).await), [""; 0]);
    assert_eq!(fixture.queue.lock().ready_events.len(), 1, "nothing is leased while the node has no room");
    drop(reservation);
    assert_eq!(delivered_events(&fetch(&session, fixture.fetch_request(2, &[], &[])).await), ["c 2/1"]);
}

#[tokio::test]
async fn only_first_event_may_exceed_max_bytes() {
    let fixture = Fixture::new();
    let session = fixture.connect();
    let large_value: &'static str = "x".repeat(1000).leak();
    for (epoch, max_bytes, events) in [(0, 1500, 1), (1, 2100, 1), (2, 2500, 2)] {
        fixture.enqueue_events(
            "orders",
            &[(0, 1, large_value), (2, 1, large_value), (4, 1, large_value), (5, 1, "small")],
        );
        let response =
            fetch(&session, fixture.fetch_request(epoch, &["orders"], &[]).with_max_bytes(max_bytes)).await;
        assert_eq!(
            (delivered_events(&response).len(), fixture.take_settlements().len()),
            (events, 4 - events),
            "{max_bytes}"
        );
        let bytes = response.responses[0].partitions[0].records.as_ref().unwrap().len();
        assert!(bytes <= max_bytes as usize, "{bytes} of {max_bytes}");
    }
}

#[tokio::test]
async fn polls_streams_round_robin() {
    let fixture = Fixture::new();
    fixture.backend.create_stream("parcels", 1);
    let session = fixture.connect();
    fixture.enqueue_events("orders", &[(0, 1, "a"), (1, 1, "b"), (2, 1, "c")]);
    fixture.enqueue_events("parcels", &[(0, 1, "p")]);
    let mut events = Vec::new();
    for epoch in 0..5 {
        let request = fixture.fetch_request(epoch, &["orders", "parcels"], &[]).with_max_records(1);
        events.extend(delivered_events(&fetch(&session, request).await));
    }
    assert_eq!(events, ["a 0/1", "p 0/1", "b 1/1", "c 2/1"]);
}

async fn heartbeat(
    session: &Session<FakeCaller>,
    group: &'static str,
    epoch: i32,
) -> ShareGroupHeartbeatResponse {
    let names = ["orders", "none"].map(|name| TopicName(name.into()));
    let request = ShareGroupHeartbeatRequest::default()
        .with_group_id(GroupId(group.into()))
        .with_member_id("one".into())
        .with_member_epoch(epoch)
        .with_subscribed_topic_names((epoch == 0).then(|| names.into()));
    share_group_heartbeat(session, 1, request).await
}

#[tokio::test]
async fn invalid_topic_name_yields_empty_assignment() {
    let fixture = Fixture::new();
    let session = fixture.connect();
    let join_request = ShareGroupHeartbeatRequest::default()
        .with_member_id("one".into())
        .with_subscribed_topic_names(Some(vec![TopicName("^orders$".into())]));
    let join_response =
        share_group_heartbeat(&session, 1, join_request.clone().with_group_id(group_id())).await;
    assert_eq!(
        (
            join_response.error_code,
            join_response.assignment.map(|assigned_topics| assigned_topics.topic_partitions.len())
        ),
        (0, Some(0))
    );
    let rejected_response =
        share_group_heartbeat(&session, 1, join_request.with_group_id(GroupId("other".into()))).await;
    assert_eq!(rejected_response.error_code, ResponseError::GroupAuthorizationFailed.code());
}

#[tokio::test]
async fn member_gets_all_partitions_and_blocks_group_deletion() {
    let fixture = Fixture::new();
    let session = fixture.connect();
    assert_eq!(
        heartbeat(&session, "billing", 0).await.error_code,
        ResponseError::InconsistentGroupProtocol.code()
    );
    assert_eq!(
        heartbeat(&session, "other", 0).await.error_code,
        ResponseError::GroupAuthorizationFailed.code()
    );
    let assigned_topics = heartbeat(&session, "mails", 0).await.assignment.unwrap().topic_partitions;
    assert_eq!(
        (assigned_topics.len(), assigned_topics[0].topic_id, &assigned_topics[0].partitions[..]),
        (1, fixture.topic("orders").id(), &[0, 1][..])
    );
    assert_eq!(heartbeat(&session, "mails", 1).await.assignment, None);
    let group_summary = async || {
        let listed_group = list_groups(&session, 5, ListGroupsRequest::default()).await.groups.remove(0);
        let request = ShareGroupDescribeRequest::default().with_group_ids(vec![group_id()]);
        let member_count = share_group_describe(&session, 1, request).await.groups[0].members.len();
        let request = DeleteGroupsRequest::default().with_groups_names(vec![group_id()]);
        let delete_error_code = delete_groups(&session, 2, request).await.results[0].error_code;
        format!("{} {} {member_count} {delete_error_code}", listed_group.group_type, listed_group.group_state)
    };
    assert_eq!(group_summary().await, "share Stable 1 68");
    heartbeat(&session, "mails", -1).await;
    assert_eq!(group_summary().await, "share Empty 0 0");
    assert_eq!(heartbeat(&session, "mails", 1).await.error_code, ResponseError::UnknownMemberId.code());
}

#[tokio::test]
async fn new_queue_uses_preset_settings() {
    let fixture = Fixture::new();
    let queues = Arc::<Mutex<std::collections::BTreeMap<String, v1::QueueSettings>>>::default();
    let backend = fixture.backend.clone();
    fixture.backend.on_rpc(move |request: v1::CreateStreamRequest| {
        backend.create_stream(&request.stream.unwrap().stream, 1);
        Ok(v1::CreateStreamResponse::default())
    });
    let shared_queue = queues.clone();
    fixture.backend.on_rpc(move |request: v1::PutQueueRequest| {
        shared_queue.lock().insert(request.stream.unwrap().stream, request.settings.unwrap());
        Ok(v1::PutQueueResponse::default())
    });
    let shared_queue = queues.clone();
    fixture.backend.on_rpc(move |request: v1::GetGroupRequest| {
        let queue = shared_queue.lock().get(&request.stream.unwrap().stream).cloned();
        let group = queue.map(|queue| v1::Group { queue: Some(queue), ..Default::default() });
        Ok(v1::GetGroupResponse { group })
    });
    let (stream, defaults) = prepare_queue_for_settings(&fixture.backend.caller()).await.unwrap();
    assert!(fixture.topic(&stream).is_hidden());
    let custom_settings = v1::QueueSettings { lease_ms: 15_000, dead_letters: "its own".into(), ..defaults };
    put_queue_settings(&fixture.backend.caller(), "mails", vec![(stream, custom_settings)]).await.unwrap();
    assert_eq!(heartbeat(&fixture.connect(), "mails", 0).await.error_code, 0);
    assert_eq!(queues.lock()["orders"], v1::QueueSettings { lease_ms: 15_000, ..Default::default() });

    // Share group settings in the catalog take precedence over those stored in the queue on the hidden stream.
    fixture.backend.on_rpc(|request: v1::ListShareGroupSettingsRequest| {
        let settings = vec![v1::ShareGroupSettings { group: request.group, lease_ms: 0, max_tries: 3 }];
        Ok(v1::ListShareGroupSettingsResponse { settings })
    });
    let preset = super::settings::initial_queue_settings(
        &fixture.backend.caller(),
        &meridian_types::StreamName::new("mails").unwrap(),
    )
    .await;
    assert_eq!(preset.unwrap(), Some(v1::QueueSettings { max_tries: 3, ..Default::default() }));
}

#[tokio::test]
async fn altering_one_partition_leaves_others_unchanged() {
    let fixture = Fixture::new();
    let session = fixture.connect();
    let remote_lane = fixture.topic("eu.orders").lane(0).unwrap();
    let mut cursor = Cursor::start(remote_lane.stream);
    cursor.set(remote_lane.origin, remote_lane.partition, Offset(4));
    fixture.queue.lock().cursor = cursor.to_bytes().into();
    let partitions = [1, 2].map(|partition| {
        AlterShareGroupOffsetsRequestPartition::default().with_partition_index(partition).with_start_offset(9)
    });
    let topic = AlterShareGroupOffsetsRequestTopic::default().with_topic_name(TopicName("orders".into()));
    let request = AlterShareGroupOffsetsRequest::default().with_group_id(group_id());
    let request = request.with_topics(vec![topic.with_partitions(partitions.into())]);
    let alter_response = alter_share_group_offsets(&session, 0, request.clone()).await;
    assert_eq!(
        alter_response.responses[0].partitions.iter().map(|entry| entry.error_code).collect::<Vec<_>>(),
        [0, 3]
    );
    let all_topics_request =
        DescribeShareGroupOffsetsRequestGroup::default().with_group_id(group_id()).with_topics(None);
    let describe_request = DescribeShareGroupOffsetsRequest::default().with_groups(vec![all_topics_request]);
    let topics = describe_share_group_offsets(&session, 0, describe_request).await.groups.remove(0).topics;
    let summaries = topics.iter().map(|topic| {
        let start_offsets: Vec<i64> = topic.partitions.iter().map(|entry| entry.start_offset).collect();
        format!("{} {start_offsets:?}", topic.topic_name.as_str())
    });
    assert_eq!(summaries.collect::<Vec<_>>(), ["eu.orders [4, 0]", "orders [0, 9]"]);
    heartbeat(&session, "mails", 0).await;
    assert_eq!(
        alter_share_group_offsets(&session, 0, request).await.error_code,
        ResponseError::NonEmptyGroup.code()
    );
}

#[tokio::test]
async fn delivers_each_event_once_if_two_names_are_fetched() {
    let fixture = Fixture::new();
    let session = fixture.connect();
    fixture.enqueue_events("orders", &[(0, 1, "a")]);
    let response = fetch(&session, fixture.fetch_request(0, &["us.orders", "us-v1.orders"], &[])).await;
    assert_eq!(delivered_events(&response), ["a 0/1"]);
}

#[tokio::test]
async fn deleting_offsets_under_two_names_keeps_other_regions_offsets() {
    let fixture = Fixture::new();
    let topics = ["orders", "us.orders"]
        .map(|name| DeleteShareGroupOffsetsRequestTopic::default().with_topic_name(TopicName(name.into())));
    let request =
        DeleteShareGroupOffsetsRequest::default().with_group_id(group_id()).with_topics(topics.into());
    assert_eq!(delete_share_group_offsets(&fixture.connect(), 0, request).await.error_code, 0);
    assert!(!fixture.backend.called_rpc_paths().iter().any(|path| path.ends_with("DeleteGroup")));
}
