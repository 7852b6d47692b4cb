//! Tests of the share group handlers against an in-memory backend with a scripted queue.

use std::net::Ipv4Addr;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use kafka_protocol::messages::alter_share_group_offsets_request::{
    AlterShareGroupOffsetsRequestPartition, AlterShareGroupOffsetsRequestTopic,
};
use kafka_protocol::messages::describe_share_group_offsets_request::DescribeShareGroupOffsetsRequestGroup;
use kafka_protocol::messages::share_fetch_request::{AcknowledgementBatch, FetchPartition, FetchTopic};
use kafka_protocol::messages::{
    AlterShareGroupOffsetsRequest, DeleteGroupsRequest, DescribeShareGroupOffsetsRequest, GroupId,
    ListGroupsRequest, ShareAcknowledgeRequest, ShareFetchRequest, ShareFetchResponse,
    ShareGroupDescribeRequest, ShareGroupHeartbeatRequest, ShareGroupHeartbeatResponse, TopicName,
};
use kafka_protocol::protocol::Encodable as _;
use kafka_protocol::records::RecordBatchDecoder;
use meridian_types::{Cursor, Offset};
use meridian_wire::v1::settlement::Outcome;
use meridian_wire::{Reason, v1};
use parking_lot::Mutex;

use super::*;
use crate::Caller as _;
use crate::coordinator::Groups;
use crate::fake::{FakeBus, FakeCaller};
use crate::groups::{delete_groups, list_groups};
use crate::session::Session;
use crate::topic::names::{self, Topic};

/// Stands in for all queues named `mails`. An event's lease token is its value.
#[derive(Default)]
struct Queue {
    ready: Vec<v1::LeasedEvent>,
    settled: Vec<String>,
    cursor: Bytes,
    /// Error to return from the next Settle call.
    refusal: Option<Reason>,
}

struct Rig {
    bus: FakeBus,
    groups: Arc<Groups<FakeCaller>>,
    queue: Arc<Mutex<Queue>>,
}

fn mails() -> GroupId {
    GroupId("mails".into())
}

impl Rig {
    /// Clients have all permissions for the share group `mails` and the consumer group `billing`.
    fn new() -> Self {
        let (bus, kept) = (FakeBus::default(), Arc::<Mutex<Queue>>::default());
        kept.lock().cursor = Cursor::start(bus.stream("orders", 2).id).to_bytes().into();
        bus.on(|request: v1::CheckAccessRequest| {
            if request.resource.contains('^') {
                return Err(ApiError::new(Reason::InvalidArgument, "no stream can be called so"));
            }
            let allowed = ["@mails", "@billing"].iter().any(|name| request.resource.ends_with(name));
            Ok(v1::CheckAccessResponse { allowed, ..Default::default() })
        });
        bus.on(|_: v1::HeartbeatRequest| {
            Err::<v1::HeartbeatResponse, _>(ApiError::new(Reason::PermissionDenied, "only denials are sent"))
        });
        let queue = kept.clone();
        bus.on(move |request: v1::ReceiveRequest| {
            let mut queue = queue.lock();
            let asked =
                queue.ready.extract_if(.., |event| request.lanes.contains(event.lane.as_ref().unwrap()));
            let events = asked.take(request.max_events as usize).collect();
            Ok(v1::ReceiveResponse { events, ..Default::default() })
        });
        let queue = kept.clone();
        bus.on(move |request: v1::SettleRequest| {
            let mut queue = queue.lock();
            if let Some(reason) = queue.refusal.take() {
                return Err(ApiError::new(reason, "not now"));
            }
            let leases = request.settlements.into_iter().map(|said| {
                let how = match said.outcome.unwrap() {
                    Outcome::Done(_) => "done",
                    Outcome::GiveBack(back) if back.untried => "untried",
                    Outcome::GiveBack(_) => "again",
                    Outcome::Reject(_) => "dead",
                    Outcome::ExtendMs(9_000) => "longer",
                    Outcome::ExtendMs(other) => panic!("renewed for {other} ms"),
                };
                queue.settled.push(format!("{} {how}", String::from_utf8_lossy(&said.lease)));
                let is_lost = said.lease == "late";
                v1::SettledLease { error: is_lost.then(|| ApiError::new(Reason::LeaseLost, "").into()) }
            });
            Ok(v1::SettleResponse { leases: leases.collect() })
        });
        let queue = kept.clone();
        bus.on(move |request: v1::GetGroupRequest| {
            let settings = (request.group == "mails").then(v1::QueueSettings::default);
            let group =
                v1::Group { queue: settings, cursor: queue.lock().cursor.clone(), ..Default::default() };
            Ok(v1::GetGroupResponse { group: Some(group) })
        });
        bus.on(|_: v1::ListGroupsRequest| {
            let stream = Some(v1::StreamRef { stream: "orders".into(), ..Default::default() });
            let queue =
                v1::GroupSummary { stream, group: "mails".into(), is_queue: true, ..Default::default() };
            Ok(v1::ListGroupsResponse { groups: vec![queue], ..Default::default() })
        });
        let queue = kept.clone();
        bus.on(move |request: v1::ResetGroupRequest| {
            let Some(v1::group_start::From::Cursor(cursor)) = request.to.unwrap().from else {
                panic!("no cursor")
            };
            queue.lock().cursor = cursor;
            Ok(v1::ResetGroupResponse::default())
        });
        bus.on(|_: v1::ListShareGroupSettingsRequest| Ok(v1::ListShareGroupSettingsResponse::default()));
        bus.on(|_: v1::DeleteGroupRequest| Ok(v1::DeleteGroupResponse {}));
        Self { bus, groups: Arc::default(), queue: kept }
    }

    fn connect(&self) -> Session<FakeCaller> {
        Session::new(self.bus.caller(), Ipv4Addr::LOCALHOST.into(), self.groups.clone())
    }

    fn topic(&self, name: &str) -> Topic {
        names::meant(name, |stream| self.bus.caller().known(stream)).unwrap()
    }

    /// Queues events in a topic's first partition, each given as offset, attempt count and value.
    fn ready(&self, topic: &str, events: &[(u64, u32, &'static str)]) {
        let lane = Some(self.topic(topic).lane(0).unwrap().into());
        self.queue.lock().ready.extend(events.iter().map(|&(offset, tries, value)| {
            let event = Some(v1::StoredEvent { offset, value: Some(value.into()), ..Default::default() });
            v1::LeasedEvent { lease: value.into(), lane, hlc: 0, event, tries, lease_ms: 9_000 }
        }));
    }

    /// Builds a fetch of each topic's first partition. `acks` holds offsets and acknowledge types.
    fn request(&self, epoch: i32, topics: &[&str], said: &[(i64, i8)]) -> ShareFetchRequest {
        let batches = said.iter().map(|&(offset, verdict)| {
            let batch = AcknowledgementBatch::default().with_first_offset(offset).with_last_offset(offset);
            batch.with_acknowledge_types(vec![verdict])
        });
        let partition = FetchPartition::default().with_acknowledgement_batches(batches.collect());
        let topics = topics.iter().map(|topic| {
            FetchTopic::default()
                .with_topic_id(self.topic(topic).id())
                .with_partitions(vec![partition.clone()])
        });
        ShareFetchRequest::default()
            .with_group_id(Some(mails()))
            .with_member_id(Some("one".into()))
            .with_share_session_epoch(epoch)
            .with_max_records(10)
            .with_topics(topics.collect())
    }

    fn settled(&self) -> Vec<String> {
        std::mem::take(&mut self.queue.lock().settled)
    }
}

async fn fetch(session: &Session<FakeCaller>, request: ShareFetchRequest) -> ShareFetchResponse {
    let answer = share_fetch(session, 1, request).await;
    answer.encode(&mut BytesMut::new(), 1).unwrap();
    answer
}

/// Returns each event as `value offset/delivery_count`, using an independent decoder.
fn given(answer: &ShareFetchResponse) -> Vec<String> {
    let mut given = Vec::new();
    for partition in answer.responses.iter().flat_map(|topic| &topic.partitions) {
        let batches = RecordBatchDecoder::decode_all(&mut partition.records.clone().unwrap()).unwrap();
        for record in batches.into_iter().flat_map(|batch| batch.records) {
            let mut ranges = partition.acquired_records.iter();
            let range =
                ranges.find(|range| (range.first_offset..=range.last_offset).contains(&record.offset));
            let value = String::from_utf8(record.value.unwrap().into()).unwrap();
            given.push(format!("{value} {}/{}", record.offset, range.unwrap().delivery_count));
        }
    }
    given
}

fn acknowledged(answer: &ShareFetchResponse) -> i16 {
    answer.responses[0].partitions[0].acknowledge_error_code
}

#[tokio::test]
async fn a_session_gets_its_own_partitions_and_says_what_became_of_each_event() {
    let rig = Rig::new();
    let session = rig.connect();
    rig.ready("eu.orders", &[(0, 1, "far")]);
    rig.ready("orders", &[(7, 1, "c"), (8, 1, "d"), (2, 3, "a"), (6, 2, "b")]);
    let answer = fetch(&session, rig.request(0, &["orders"], &[])).await;
    assert_eq!(given(&answer), ["a 2/3", "b 6/2", "c 7/1", "d 8/1"]);
    assert_eq!(answer.acquisition_lock_timeout_ms, 9_000);
    let answer = fetch(&session, rig.request(1, &["orders"], &[(2, 1), (6, 2), (7, 3), (8, 0)])).await;
    assert_eq!((acknowledged(&answer), given(&answer)), (0, vec![]));
    assert_eq!(rig.settled(), ["a done", "b again", "c dead", "d again"]);
    let answer = fetch(&session, rig.request(2, &["orders"], &[(2, 1)])).await;
    assert_eq!(acknowledged(&answer), ResponseError::InvalidRecordState.code());
    assert_eq!(given(&fetch(&session, rig.request(3, &["eu.orders"], &[])).await), ["far 0/1"]);
}

#[tokio::test]
async fn what_the_bus_did_not_hear_can_be_said_again_and_a_lost_lease_is_told() {
    let rig = Rig::new();
    let session = rig.connect();
    rig.ready("orders", &[(0, 1, "a"), (1, 1, "late")]);
    fetch(&session, rig.request(0, &["orders"], &[])).await;
    rig.queue.lock().refusal = Some(Reason::NotLeader);
    let mut codes = Vec::new();
    for (epoch, offset) in [(1, 0), (2, 0), (3, 1)] {
        codes.push(acknowledged(&fetch(&session, rig.request(epoch, &["orders"], &[(offset, 1)])).await));
    }
    assert_eq!(codes, [ResponseError::RequestTimedOut.code(), 0, ResponseError::InvalidRecordState.code()]);
}

#[tokio::test]
async fn what_is_said_of_a_topic_that_is_gone_is_refused_for_that() {
    let rig = Rig::new();
    let session = rig.connect();
    fetch(&session, rig.request(0, &["orders"], &[])).await;
    let mut request = rig.request(1, &["orders"], &[(0, 1)]).with_max_records(0);
    request.topics[0].topic_id = uuid::Uuid::max();
    assert_eq!(acknowledged(&fetch(&session, request).await), ResponseError::UnknownTopicId.code());
}

#[tokio::test]
async fn an_event_whose_lease_is_renewed_stays_with_its_member() {
    let rig = Rig::new();
    let session = rig.connect();
    rig.ready("orders", &[(0, 1, "a"), (1, 1, "late")]);
    fetch(&session, rig.request(0, &["orders"], &[])).await;
    let mut codes = Vec::new();
    for (epoch, said) in (1..).zip([(0, 4), (0, 4), (0, 1), (1, 4), (1, 1)]) {
        codes.push(acknowledged(&fetch(&session, rig.request(epoch, &["orders"], &[said])).await));
    }
    let lost = ResponseError::InvalidRecordState.code();
    assert_eq!(codes, [0, 0, 0, lost, lost]);
    assert_eq!(rig.settled(), ["a longer", "a longer", "a done", "late longer"]);
    let next =
        ShareAcknowledgeRequest::default().with_group_id(Some(mails())).with_member_id(Some("one".into()));
    assert_eq!(share_acknowledge(&session, next.with_share_session_epoch(6)).await.1, 9_000);
}

#[tokio::test]
async fn leases_are_given_back_when_their_session_ends_or_its_connection() {
    let rig = Rig::new();
    let (session, other) = (rig.connect(), rig.connect());
    rig.ready("orders", &[(0, 1, "a")]);
    fetch(&session, rig.request(0, &["orders"], &[])).await;
    let close =
        ShareAcknowledgeRequest::default().with_group_id(Some(mails())).with_member_id(Some("one".into()));
    let (closed, _) = share_acknowledge(&other, close.with_share_session_epoch(-1)).await;
    assert_eq!((closed.error_code, rig.settled()), (0, vec!["a again".to_owned()]));
    rig.ready("orders", &[(1, 1, "b")]);
    fetch(&session, rig.request(0, &["orders"], &[])).await;
    rig.ready("orders", &[(2, 1, "c")]);
    fetch(&other, rig.request(0, &["orders"], &[])).await;
    drop(session);
    tokio::task::yield_now().await;
    assert_eq!(rig.settled(), ["b again"], "the session that has taken its place goes on");
    drop(other);
    tokio::task::yield_now().await;
    assert_eq!(rig.settled(), ["c again"]);
}

#[tokio::test]
async fn requests_come_in_their_order_and_from_who_may() {
    let rig = Rig::new();
    let session = rig.connect();
    let requests = [
        (rig.request(1, &[], &[]), ResponseError::ShareSessionNotFound.code()),
        (rig.request(0, &["orders"], &[(0, 1)]), ResponseError::InvalidRequest.code()),
        (rig.request(0, &["orders"], &[]).with_group_id(Some(GroupId("other".into()))), 30),
        (rig.request(0, &["orders"], &[]), 0),
        (rig.request(2, &[], &[]), ResponseError::InvalidShareSessionEpoch.code()),
        (rig.request(1, &[], &[]), 0),
    ];
    for (at, (request, code)) in requests.into_iter().enumerate() {
        assert_eq!(fetch(&session, request).await.error_code, code, "{at}");
    }
}

#[tokio::test]
async fn what_an_answer_has_no_room_for_was_not_tried() {
    let rig = Rig::new();
    let session = rig.connect();
    rig.ready("orders", &[(0, 1, "large"), (1, 1, "b"), (2, 1, "c")]);
    let answer =
        fetch(&session, rig.request(0, &["orders"], &[]).with_max_records(2).with_max_bytes(1)).await;
    assert_eq!((given(&answer), rig.settled()), (vec!["large 0/1".to_owned()], vec!["b untried".to_owned()]));
    let mut all = rig.groups.shares.room.take(0).unwrap();
    let _ = (0..).step_by(16).take_while(|bytes| all.resize(*bytes)).count();
    assert_eq!(given(&fetch(&session, rig.request(1, &[], &[])).await), [""; 0]);
    assert_eq!(rig.queue.lock().ready.len(), 1, "nothing is leased while the node has no room");
    drop(all);
    assert_eq!(given(&fetch(&session, rig.request(2, &[], &[])).await), ["c 2/1"]);
}

#[tokio::test]
async fn no_event_but_the_first_goes_beyond_the_bytes_that_are_asked_for() {
    let rig = Rig::new();
    let session = rig.connect();
    let large: &'static str = "x".repeat(1000).leak();
    for (epoch, most, events) in [(0, 1500, 1), (1, 2100, 1), (2, 2500, 2)] {
        rig.ready("orders", &[(0, 1, large), (2, 1, large), (4, 1, large), (5, 1, "small")]);
        let answer = fetch(&session, rig.request(epoch, &["orders"], &[]).with_max_bytes(most)).await;
        assert_eq!((given(&answer).len(), rig.settled().len()), (events, 4 - events), "{most}");
        let bytes = answer.responses[0].partitions[0].records.as_ref().unwrap().len();
        assert!(bytes <= most as usize, "{bytes} of {most}");
    }
}

#[tokio::test]
async fn streams_take_turns() {
    let rig = Rig::new();
    rig.bus.stream("parcels", 1);
    let session = rig.connect();
    rig.ready("orders", &[(0, 1, "a"), (1, 1, "b"), (2, 1, "c")]);
    rig.ready("parcels", &[(0, 1, "p")]);
    let mut all = Vec::new();
    for epoch in 0..5 {
        let request = rig.request(epoch, &["orders", "parcels"], &[]).with_max_records(1);
        all.extend(given(&fetch(&session, request).await));
    }
    assert_eq!(all, ["a 0/1", "p 0/1", "b 1/1", "c 2/1"]);
}

async fn beat(session: &Session<FakeCaller>, group: &'static str, epoch: i32) -> ShareGroupHeartbeatResponse {
    let names = ["orders", "none"].map(|name| TopicName(name.into()));
    let request = ShareGroupHeartbeatRequest::default()
        .with_group_id(GroupId(group.into()))
        .with_member_id("one".into())
        .with_member_epoch(epoch)
        .with_subscribed_topic_names((epoch == 0).then(|| names.into()));
    share_group_heartbeat(session, 1, request).await
}

#[tokio::test]
async fn who_names_a_topic_that_cannot_be_is_a_member_without_partitions() {
    let rig = Rig::new();
    let session = rig.connect();
    let joins = ShareGroupHeartbeatRequest::default()
        .with_member_id("one".into())
        .with_subscribed_topic_names(Some(vec![TopicName("^orders$".into())]));
    let joined = share_group_heartbeat(&session, 1, joins.clone().with_group_id(mails())).await;
    assert_eq!((joined.error_code, joined.assignment.map(|has| has.topic_partitions.len())), (0, Some(0)));
    let refused = share_group_heartbeat(&session, 1, joins.with_group_id(GroupId("other".into()))).await;
    assert_eq!(refused.error_code, ResponseError::GroupAuthorizationFailed.code());
}

#[tokio::test]
async fn a_member_has_all_partitions_and_keeps_its_group_from_being_deleted() {
    let rig = Rig::new();
    let session = rig.connect();
    assert_eq!(
        beat(&session, "billing", 0).await.error_code,
        ResponseError::InconsistentGroupProtocol.code()
    );
    assert_eq!(beat(&session, "other", 0).await.error_code, ResponseError::GroupAuthorizationFailed.code());
    let has = beat(&session, "mails", 0).await.assignment.unwrap().topic_partitions;
    assert_eq!(
        (has.len(), has[0].topic_id, &has[0].partitions[..]),
        (1, rig.topic("orders").id(), &[0, 1][..])
    );
    assert_eq!(beat(&session, "mails", 1).await.assignment, None);
    let seen = async || {
        let listed = list_groups(&session, 5, ListGroupsRequest::default()).await.groups.remove(0);
        let request = ShareGroupDescribeRequest::default().with_group_ids(vec![mails()]);
        let members = share_group_describe(&session, 1, request).await.groups[0].members.len();
        let request = DeleteGroupsRequest::default().with_groups_names(vec![mails()]);
        let deleted = delete_groups(&session, 2, request).await.results[0].error_code;
        format!("{} {} {members} {deleted}", listed.group_type, listed.group_state)
    };
    assert_eq!(seen().await, "share Stable 1 68");
    beat(&session, "mails", -1).await;
    assert_eq!(seen().await, "share Empty 0 0");
    assert_eq!(beat(&session, "mails", 1).await.error_code, ResponseError::UnknownMemberId.code());
}

#[tokio::test]
async fn a_queue_begins_with_what_was_set_before_it_was_there() {
    let rig = Rig::new();
    let queues = Arc::<Mutex<std::collections::BTreeMap<String, v1::QueueSettings>>>::default();
    let bus = rig.bus.clone();
    rig.bus.on(move |request: v1::CreateStreamRequest| {
        bus.stream(&request.stream.unwrap().stream, 1);
        Ok(v1::CreateStreamResponse::default())
    });
    let kept = queues.clone();
    rig.bus.on(move |request: v1::PutQueueRequest| {
        kept.lock().insert(request.stream.unwrap().stream, request.settings.unwrap());
        Ok(v1::PutQueueResponse::default())
    });
    let kept = queues.clone();
    rig.bus.on(move |request: v1::GetGroupRequest| {
        let queue = kept.lock().get(&request.stream.unwrap().stream).cloned();
        let group = queue.map(|queue| v1::Group { queue: Some(queue), ..Default::default() });
        Ok(v1::GetGroupResponse { group })
    });
    let (stream, usual) = first_queue(&rig.bus.caller()).await.unwrap();
    assert!(rig.topic(&stream).is_hidden());
    let set = v1::QueueSettings { lease_ms: 15_000, dead_letters: "its own".into(), ..usual };
    change_queues(&rig.bus.caller(), "mails", vec![(stream, set)]).await.unwrap();
    assert_eq!(beat(&rig.connect(), "mails", 0).await.error_code, 0);
    assert_eq!(queues.lock()["orders"], v1::QueueSettings { lease_ms: 15_000, ..Default::default() });

    // A preset in the catalog takes precedence over the placeholder queue.
    rig.bus.on(|request: v1::ListShareGroupSettingsRequest| {
        let settings = vec![v1::ShareGroupSettings { group: request.group, lease_ms: 0, max_tries: 3 }];
        Ok(v1::ListShareGroupSettingsResponse { settings })
    });
    let preset =
        super::settings::preset(&rig.bus.caller(), &meridian_types::StreamName::new("mails").unwrap()).await;
    assert_eq!(preset.unwrap(), Some(v1::QueueSettings { max_tries: 3, ..Default::default() }));
}

#[tokio::test]
async fn one_partition_is_moved_and_the_others_stay() {
    let rig = Rig::new();
    let session = rig.connect();
    let far = rig.topic("eu.orders").lane(0).unwrap();
    let mut cursor = Cursor::start(far.stream);
    cursor.set(far.origin, far.partition, Offset(4));
    rig.queue.lock().cursor = cursor.to_bytes().into();
    let partitions = [1, 2].map(|partition| {
        AlterShareGroupOffsetsRequestPartition::default().with_partition_index(partition).with_start_offset(9)
    });
    let topic = AlterShareGroupOffsetsRequestTopic::default().with_topic_name(TopicName("orders".into()));
    let request = AlterShareGroupOffsetsRequest::default().with_group_id(mails());
    let request = request.with_topics(vec![topic.with_partitions(partitions.into())]);
    let altered = alter_share_group_offsets(&session, 0, request.clone()).await;
    assert_eq!(altered.responses[0].partitions.iter().map(|one| one.error_code).collect::<Vec<_>>(), [0, 3]);
    let all = DescribeShareGroupOffsetsRequestGroup::default().with_group_id(mails()).with_topics(None);
    let asked = DescribeShareGroupOffsetsRequest::default().with_groups(vec![all]);
    let topics = describe_share_group_offsets(&session, 0, asked).await.groups.remove(0).topics;
    let shown = topics.iter().map(|topic| {
        let starts: Vec<i64> = topic.partitions.iter().map(|one| one.start_offset).collect();
        format!("{} {starts:?}", topic.topic_name.as_str())
    });
    assert_eq!(shown.collect::<Vec<_>>(), ["eu.orders [4, 0]", "orders [0, 9]"]);
    beat(&session, "mails", 0).await;
    assert_eq!(
        alter_share_group_offsets(&session, 0, request).await.error_code,
        ResponseError::NonEmptyGroup.code()
    );
}
