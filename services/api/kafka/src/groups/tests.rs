//! Tests of the consumer group handlers against an in-memory backend with one group.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use bytes::{BufMut as _, Bytes, BytesMut};
use kafka_protocol::messages::consumer_group_heartbeat_request::TopicPartitions;
use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka_protocol::messages::offset_delete_request::{
    OffsetDeleteRequestPartition, OffsetDeleteRequestTopic,
};
use kafka_protocol::messages::offset_fetch_request::{OffsetFetchRequestGroup, OffsetFetchRequestTopics};
use kafka_protocol::messages::sync_group_request::SyncGroupRequestAssignment;
use kafka_protocol::messages::{
    ConsumerGroupDescribeRequest, ConsumerGroupHeartbeatRequest, ConsumerProtocolSubscription,
    DeleteGroupsRequest, DescribeGroupsRequest, GroupId, HeartbeatRequest, JoinGroupRequest,
    JoinGroupResponse, LeaveGroupRequest, OffsetCommitRequest, OffsetDeleteRequest, OffsetFetchRequest,
    SyncGroupRequest, TopicName,
};
use kafka_protocol::protocol::Encodable as _;
use meridian_types::{Cursor, Lane, Offset, Partition};
use meridian_wire::v1;
use parking_lot::Mutex;

use super::*;
use crate::Caller as _;
use crate::fake::{FakeBackend, FakeCaller, LOCAL_ORIGIN, REMOTE_ORIGIN, build_batch};
use crate::session::Session;
use crate::topic::find::topic_by_id;

/// State of the native group `billing` on the stream `orders`.
#[derive(Default)]
struct FakeGroup {
    member: String,
    committed_offsets: BTreeMap<Lane, (u64, String)>,
}

struct Fixture {
    backend: FakeBackend,
    session: Session<FakeCaller>,
    native_group: Arc<Mutex<FakeGroup>>,
}

impl Fixture {
    /// Creates a fixture in which clients have all permissions for the group `billing` on streams whose names start
    /// with `orders`, and no other permissions.
    fn new() -> Self {
        let (backend, native_group) = (FakeBackend::default(), Arc::<Mutex<FakeGroup>>::default());
        backend.create_stream("orders", 2);
        backend.on_rpc(|request: v1::CheckAccessRequest| {
            let allowed = request.resource.contains("/orders") && request.resource.ends_with("@billing");
            Ok(v1::CheckAccessResponse { allowed, ..v1::CheckAccessResponse::default() })
        });
        let group = native_group.clone();
        backend.on_rpc(move |request: v1::HeartbeatRequest| {
            group.lock().member = if request.leaves { String::new() } else { request.member };
            let assigned =
                |partition| v1::AssignedPartition { partition, epoch: 1, ..v1::AssignedPartition::default() };
            let partitions = (0..2).map(assigned).collect();
            Ok(v1::HeartbeatResponse {
                generation: 1,
                partitions,
                stream_partitions: 2,
                ..v1::HeartbeatResponse::default()
            })
        });
        let group = native_group.clone();
        backend.on_rpc(move |request: v1::CommitRequest| {
            let mut group = group.lock();
            if group.member != request.member {
                let lost_partitions = request.holds.iter().map(|held| held.partition).collect();
                return Ok(v1::CommitResponse { lost: lost_partitions });
            }
            for (lane, next_offset) in Cursor::from_bytes(&request.cursor).unwrap().lanes() {
                let is_for_lane = |note: &&v1::LaneNote| note.lane == Some(lane.into());
                let note = request.notes.iter().find(is_for_lane).map(|note| note.note.clone());
                group.committed_offsets.insert(lane, (next_offset.0, note.unwrap_or_default()));
            }
            Ok(v1::CommitResponse::default())
        });
        let group = native_group.clone();
        backend.on_rpc(move |_: v1::GetGroupRequest| {
            let to_committed_lane =
                |(lane, (next_offset, note)): (&Lane, &(u64, String))| v1::CommittedLane {
                    lane: Some((*lane).into()),
                    next: *next_offset,
                    committed_ms: 1,
                    note: note.clone(),
                };
            let committed_lanes = group.lock().committed_offsets.iter().map(to_committed_lane).collect();
            Ok(v1::GetGroupResponse {
                group: Some(v1::Group { committed: committed_lanes, ..v1::Group::default() }),
            })
        });
        backend.on_rpc(|request: v1::ListGroupsRequest| {
            let stream = Some(v1::StreamRef { tenant: String::new(), stream: "orders".into() });
            let group = v1::GroupSummary { stream, group: "billing".into(), ..v1::GroupSummary::default() };
            let groups = if request.group == "billing" { vec![group] } else { Vec::new() };
            Ok(v1::ListGroupsResponse { groups, next_page_token: String::new() })
        });
        let group = native_group.clone();
        backend.on_rpc(move |_: v1::ResetGroupRequest| {
            group.lock().committed_offsets.clear();
            Ok(v1::ResetGroupResponse::default())
        });
        backend
            .on_rpc(|_: v1::ListShareGroupSettingsRequest| Ok(v1::ListShareGroupSettingsResponse::default()));
        backend.on_rpc(|_: v1::DeleteGroupRequest| Ok(v1::DeleteGroupResponse {}));
        let session = Session::new(backend.caller(), IpAddr::V4(Ipv4Addr::LOCALHOST), Arc::default());
        Self { backend, session: session.for_request(Some(str_bytes("shop"))), native_group }
    }

    async fn join(&self, group: &str, member: &str) -> JoinGroupResponse {
        self.join_with_topics(group, member, &["orders"]).await
    }

    async fn join_with_topics(&self, group: &str, member: &str, topics: &[&str]) -> JoinGroupResponse {
        let mut metadata = BytesMut::new();
        metadata.put_i16(0);
        let subscription =
            ConsumerProtocolSubscription::default().with_topics(topics.iter().map(str_bytes).collect());
        subscription.encode(&mut metadata, 0).unwrap();
        let range_protocol = JoinGroupRequestProtocol::default()
            .with_name(str_bytes("range"))
            .with_metadata(metadata.freeze());
        let request = JoinGroupRequest::default()
            .with_group_id(group_id(group))
            .with_member_id(str_bytes(member))
            .with_session_timeout_ms(10_000)
            .with_rebalance_timeout_ms(10_000)
            .with_protocol_type(str_bytes("consumer"))
            .with_protocols(vec![range_protocol]);
        join_group(&self.session, 9, request).await
    }

    /// Joins and syncs as the only member. Returns the member id and generation.
    async fn join_as_only_member(&self) -> (String, i32) {
        let first_join_response = self.join("billing", "").await;
        assert_eq!(first_join_response.error_code, ResponseError::MemberIdRequired.code());
        let join_response = self.join("billing", &first_join_response.member_id).await;
        assert_eq!(
            (join_response.error_code, &join_response.leader, join_response.members.len()),
            (0, &first_join_response.member_id, 1)
        );
        let assignment = SyncGroupRequestAssignment::default()
            .with_member_id(join_response.member_id.clone())
            .with_assignment(Bytes::from_static(b"all"));
        let request = SyncGroupRequest::default()
            .with_group_id(group_id("billing"))
            .with_generation_id(join_response.generation_id)
            .with_member_id(join_response.member_id.clone())
            .with_assignments(vec![assignment]);
        let sync_response = sync_group(&self.session, 5, request).await;
        assert_eq!((sync_response.error_code, &sync_response.assignment[..]), (0, &b"all"[..]));
        (join_response.member_id.to_string(), join_response.generation_id)
    }

    /// Commits `next_offset` to partitions 0 and 9, and returns their error codes.
    async fn commit(&self, member: &str, generation: i32, next_offset: i64) -> Vec<i16> {
        let new_partition = |partition| {
            OffsetCommitRequestPartition::default()
                .with_partition_index(partition)
                .with_committed_offset(next_offset)
                .with_committed_metadata(Some(str_bytes("here")))
        };
        let orders_topic = OffsetCommitRequestTopic::default()
            .with_name(TopicName(str_bytes("orders")))
            .with_partitions(vec![new_partition(0), new_partition(9)]);
        let request = OffsetCommitRequest::default()
            .with_group_id(group_id("billing"))
            .with_member_id(str_bytes(member))
            .with_generation_id_or_member_epoch(generation)
            .with_topics(vec![orders_topic]);
        let response = offset_commit(&self.session, 8, request).await;
        response.topics[0].partitions.iter().map(|partition| partition.error_code).collect()
    }

    /// Returns the committed offsets of these topics, or of all topics.
    async fn fetch(&self, topics: Option<&[&str]>) -> Vec<(String, i32, i64, String)> {
        let topics = topics.map(|topics| {
            let to_requested_topic = |topic: &&str| {
                let requested = OffsetFetchRequestTopics::default().with_name(TopicName(str_bytes(topic)));
                requested.with_partition_indexes(vec![0, 1])
            };
            topics.iter().map(to_requested_topic).collect()
        });
        let group = OffsetFetchRequestGroup::default().with_group_id(group_id("billing")).with_topics(topics);
        let request = OffsetFetchRequest::default().with_groups(vec![group]);
        let mut response = offset_fetch(&self.session, 8, request).await;
        let group = response.groups.remove(0);
        assert_eq!(group.error_code, 0);
        let mut offsets = Vec::new();
        for topic in group.topics {
            for partition in topic.partitions {
                assert_eq!(partition.error_code, 0);
                let note = partition.metadata.unwrap().to_string();
                offsets.push((
                    topic.name.to_string(),
                    partition.partition_index,
                    partition.committed_offset,
                    note,
                ));
            }
        }
        offsets
    }
}

fn group_id(group: &str) -> GroupId {
    GroupId(str_bytes(group))
}

#[tokio::test]
async fn classic_member_uses_its_new_credentials_after_reauthentication() {
    // Each fixture has its own backend, which shows whose credentials the proxy member uses.
    let (old, new) = (Fixture::new(), Fixture::new());
    let (member, generation) = old.join_as_only_member().await;
    let request = HeartbeatRequest::default()
        .with_group_id(group_id("billing"))
        .with_member_id(str_bytes(member.as_str()))
        .with_generation_id(generation);
    let session = old.session.after_reauthentication(new.backend.caller());
    assert_eq!(heartbeat(&session, 4, request).await.error_code, 0);
    let next_proxy_heartbeat = async {
        while new.native_group.lock().member.is_empty() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), next_proxy_heartbeat).await.unwrap();
}

#[tokio::test]
async fn commits_fetches_and_deletes_group_offsets() {
    let fixture = Fixture::new();
    let (member, generation) = fixture.join_as_only_member().await;
    let unknown_partition_code = ResponseError::UnknownTopicOrPartition.code();
    assert_eq!(fixture.commit(&member, generation, 7).await, [0, unknown_partition_code]);
    assert!(!fixture.native_group.lock().member.is_empty(), "the group has its place on the bus");
    let stale_generation_code = ResponseError::IllegalGeneration.code();
    assert_eq!(
        fixture.commit(&member, generation - 1, 9).await,
        [stale_generation_code, unknown_partition_code]
    );
    let unknown_member_code = ResponseError::UnknownMemberId.code();
    assert_eq!(
        fixture.commit("", -1, 9).await,
        [unknown_member_code, unknown_partition_code],
        "tools wait until there are no members"
    );
    let fetched_offset = |topic: &str, partition, next_offset, note: &str| {
        (topic.to_owned(), partition, next_offset, note.to_owned())
    };
    assert_eq!(
        fixture.fetch(Some(&["orders", "other"])).await,
        [
            fetched_offset("orders", 0, 7, "here"),
            fetched_offset("orders", 1, -1, ""),
            fetched_offset("other", 0, -1, ""),
            fetched_offset("other", 1, -1, "")
        ]
    );
    assert_eq!(fixture.fetch(None).await, [fetched_offset("orders", 0, 7, "here")]);
    let delete_request =
        || DeleteGroupsRequest::default().with_groups_names(vec![group_id("billing"), group_id("none")]);
    let delete_response = delete_groups(&fixture.session, 2, delete_request()).await;
    let error_codes_of = |response: kafka_protocol::messages::DeleteGroupsResponse| {
        response.results.iter().map(|result| result.error_code).collect::<Vec<_>>()
    };
    let (in_use, not_found) = (ResponseError::NonEmptyGroup.code(), ResponseError::GroupIdNotFound.code());
    assert_eq!(error_codes_of(delete_response), [in_use, not_found]);

    let leave_request =
        LeaveGroupRequest::default().with_group_id(group_id("billing")).with_member_id(str_bytes(&member));
    assert_eq!(leave_group(&fixture.session, 2, leave_request).await.error_code, 0);
    assert_eq!(fixture.commit("", -1, 3).await, [0, unknown_partition_code], "a tool has it go back");
    assert_eq!(fixture.fetch(None).await, [fetched_offset("orders", 0, 3, "here")]);
    let first_partition = OffsetDeleteRequestPartition::default().with_partition_index(0);
    let orders_topic = OffsetDeleteRequestTopic::default()
        .with_name(TopicName(str_bytes("orders")))
        .with_partitions(vec![first_partition]);
    let delete_offsets =
        OffsetDeleteRequest::default().with_group_id(group_id("billing")).with_topics(vec![orders_topic]);
    let offset_delete_response = offset_delete(&fixture.session, 0, delete_offsets).await;
    assert_eq!(
        (offset_delete_response.error_code, offset_delete_response.topics[0].partitions[0].error_code),
        (0, 0)
    );
    assert!(fixture.fetch(None).await.is_empty(), "positions are forgotten, and not with the whole group");
    assert_eq!(error_codes_of(delete_groups(&fixture.session, 2, delete_request()).await), [0, not_found]);
    assert!(fixture.native_group.lock().member.is_empty(), "the group has left the bus");
}

#[tokio::test]
async fn uncommitted_lane_resumes_at_group_start() {
    let fixture = Fixture::new();
    let stream = fixture.session.caller().cached_stream("orders").unwrap().id;
    let mut cursor = Cursor::start(stream);
    cursor.set(LOCAL_ORIGIN, Partition(0), Offset(4));
    let trimmed_lane = Lane { stream, partition: Partition(1), origin: REMOTE_ORIGIN };
    for _ in 0..3 {
        fixture.backend.append(trimmed_lane, build_batch(&["old"])).unwrap();
    }
    fixture.backend.trim(trimmed_lane, Offset(2));
    let set_group = |scope: v1::GroupScope, cursor: Vec<u8>| {
        let group = v1::Group { scope: scope.into(), cursor: cursor.into(), ..v1::Group::default() };
        fixture
            .backend
            .on_rpc(move |_: v1::GetGroupRequest| Ok(v1::GetGroupResponse { group: Some(group.clone()) }));
    };
    for (scope, expected) in
        [(v1::GroupScope::Region, [4, -1, -1, -1]), (v1::GroupScope::Global, [4, 0, 0, 2])]
    {
        set_group(scope, cursor.to_bytes());
        let fetched_offset = fixture.fetch(Some(&["orders", "eu.orders"])).await;
        assert_eq!(
            fetched_offset.iter().map(|fetched_offset| fetched_offset.2).collect::<Vec<_>>(),
            expected,
            "{scope:?}"
        );
    }

    set_group(v1::GroupScope::Global, Vec::new());
    let orders_topic = OffsetFetchRequestTopics::default().with_name(TopicName(str_bytes("orders")));
    let group = OffsetFetchRequestGroup::default()
        .with_group_id(group_id("billing"))
        .with_topics(Some(vec![orders_topic]));
    let response =
        offset_fetch(&fixture.session, 8, OffsetFetchRequest::default().with_groups(vec![group])).await;
    assert_eq!(response.groups[0].error_code, ResponseError::NotCoordinator.code(), "positions are unknown");
}

#[tokio::test]
async fn offset_committed_under_alias_is_fetched_under_any_name() {
    let fixture = Fixture::new();
    let partition = OffsetCommitRequestPartition::default().with_committed_offset(7);
    let topic = OffsetCommitRequestTopic::default()
        .with_name(TopicName(str_bytes("us.orders")))
        .with_partitions(vec![partition]);
    let request = OffsetCommitRequest::default()
        .with_group_id(group_id("billing"))
        .with_generation_id_or_member_epoch(-1)
        .with_topics(vec![topic]);
    assert_eq!(offset_commit(&fixture.session, 8, request).await.topics[0].partitions[0].error_code, 0);
    for name in ["us.orders", "us-v1.orders", "orders"] {
        assert_eq!(fixture.fetch(Some(&[name])).await[0], (name.to_owned(), 0, 7, String::new()));
    }
    assert_eq!(fixture.fetch(None).await, [("orders".to_owned(), 0, 7, String::new())]);
}

#[tokio::test]
async fn classic_leader_sees_each_lane_under_one_name() {
    for (names, expected) in [
        (["orders", "us.orders", "eu.orders"], ["orders", "eu.orders"]),
        (["us-v1.orders", "us.orders", "eu.orders"], ["us.orders", "eu.orders"]),
    ] {
        let fixture = Fixture::new();
        let member = fixture.join_with_topics("billing", "", &names).await.member_id;
        let response = fixture.join_with_topics("billing", &member, &names).await;
        assert_eq!(response.error_code, 0);
        let topics = aliases::topics_in_subscription(response.members[0].metadata.clone());
        assert_eq!(topics, expected.map(str_bytes));
    }
}

#[tokio::test]
async fn consumer_protocol_assigns_alias_only_if_no_member_uses_the_listed_name() {
    let fixture = Fixture::new();
    let heartbeat_of = |member: &str| {
        ConsumerGroupHeartbeatRequest::default()
            .with_group_id(group_id("billing"))
            .with_member_id(str_bytes(member))
    };
    let mut epoch = 0;
    for (member, topic, assigned_topics) in [("a", "orders", 1), ("b", "us.orders", 0)] {
        let request = heartbeat_of(member)
            .with_rebalance_timeout_ms(1000)
            .with_subscribed_topic_names(Some(vec![TopicName(str_bytes(topic))]))
            .with_topic_partitions(Some(Vec::new()));
        let response = consumer_group_heartbeat(&fixture.session, 1, request).await;
        epoch = response.member_epoch;
        assert_eq!(response.assignment.unwrap().topic_partitions.len(), assigned_topics, "{topic}");
    }
    consumer_group_heartbeat(&fixture.session, 1, heartbeat_of("a").with_member_epoch(-1)).await;
    let response =
        consumer_group_heartbeat(&fixture.session, 1, heartbeat_of("b").with_member_epoch(epoch)).await;
    assert_eq!(response.assignment.unwrap().topic_partitions[0].partitions, [0, 1]);
}

#[tokio::test]
async fn share_group_assigns_each_lane_under_one_name() {
    let fixture = Fixture::new();
    fixture.backend.on_rpc(|_: v1::GetGroupRequest| Ok(v1::GetGroupResponse::default()));
    let request = kafka_protocol::messages::ShareGroupHeartbeatRequest::default()
        .with_group_id(group_id("billing"))
        .with_member_id(str_bytes("m"))
        .with_subscribed_topic_names(Some(
            ["us.orders", "orders"].map(|name| TopicName(str_bytes(name))).into(),
        ));
    let assignment = share_group_heartbeat(&fixture.session, 1, request).await.assignment.unwrap();
    let assigned = assignment.topic_partitions.iter();
    let assigned =
        assigned.map(|topic| topic_by_id(fixture.session.caller(), topic.topic_id).unwrap().name());
    assert_eq!(assigned.collect::<Vec<_>>(), ["orders"]);
}

#[tokio::test]
async fn deleting_a_configured_share_group_without_a_queue_succeeds() {
    let fixture = Fixture::new();
    fixture.backend.on_rpc(|request: v1::ListShareGroupSettingsRequest| {
        let settings = vec![v1::ShareGroupSettings { group: request.group, lease_ms: 15_000, max_tries: 0 }];
        Ok(v1::ListShareGroupSettingsResponse { settings })
    });
    let request = DeleteGroupsRequest::default().with_groups_names(vec![group_id("mails")]);
    assert_eq!(delete_groups(&fixture.session, 2, request).await.results[0].error_code, 0);
}

#[tokio::test]
async fn consumer_protocol_assigns_each_lane_under_one_name() {
    for (names, expected) in
        [(["us-v1.orders", "us.orders"], "us.orders"), (["us.orders", "orders"], "orders")]
    {
        let fixture = Fixture::new();
        let request = ConsumerGroupHeartbeatRequest::default()
            .with_group_id(group_id("billing"))
            .with_member_id(str_bytes("m"))
            .with_rebalance_timeout_ms(1000)
            .with_subscribed_topic_names(Some(names.map(|name| TopicName(str_bytes(name))).into()))
            .with_topic_partitions(Some(Vec::new()));
        let assignment = consumer_group_heartbeat(&fixture.session, 1, request).await.assignment.unwrap();
        let assigned = assignment.topic_partitions.iter();
        let assigned =
            assigned.map(|topic| topic_by_id(fixture.session.caller(), topic.topic_id).unwrap().name());
        assert_eq!(assigned.collect::<Vec<_>>(), [expected]);
    }
}

#[tokio::test]
async fn rejects_unauthorized_join() {
    let fixture = Fixture::new();
    let rejection = fixture.join("mails", "").await;
    assert_eq!(rejection.error_code, ResponseError::GroupAuthorizationFailed.code());
    assert_eq!(fixture.join("", "").await.error_code, ResponseError::InvalidGroupId.code());
    let request =
        HeartbeatRequest::default().with_group_id(group_id("billing")).with_member_id(str_bytes("nobody"));
    let unknown_member_code = ResponseError::UnknownMemberId.code();
    assert_eq!(heartbeat(&fixture.session, 4, request).await.error_code, unknown_member_code);
    let describe_request =
        DescribeGroupsRequest::default().with_groups(vec![group_id("billing"), group_id("mails")]);
    let groups = describe_groups(&fixture.session, 5, describe_request).await.groups;
    assert_eq!(groups.iter().map(|group| &*group.group_state).collect::<Vec<_>>(), ["Empty", "Dead"]);
}

#[tokio::test]
async fn consumer_protocol_member_receives_assignment() {
    let fixture = Fixture::new();
    let join_request = || {
        ConsumerGroupHeartbeatRequest::default()
            .with_group_id(group_id("billing"))
            .with_member_id(str_bytes("m"))
            .with_rebalance_timeout_ms(1000)
            .with_subscribed_topic_names(Some(vec![TopicName(str_bytes("orders"))]))
            .with_topic_partitions(Some(Vec::new()))
    };
    let join_response = consumer_group_heartbeat(&fixture.session, 1, join_request()).await;
    let assigned_partitions = join_response.assignment.unwrap().topic_partitions;
    assert_eq!((join_response.error_code, &assigned_partitions[0].partitions[..]), (0, &[0, 1][..]));
    let heartbeat_request = ConsumerGroupHeartbeatRequest::default()
        .with_group_id(group_id("billing"))
        .with_member_id(str_bytes("m"))
        .with_member_epoch(join_response.member_epoch);
    let owned_partitions =
        TopicPartitions::default().with_topic_id(assigned_partitions[0].topic_id).with_partitions(vec![0, 1]);
    let ack_request = heartbeat_request.clone().with_topic_partitions(Some(vec![owned_partitions]));
    let response = consumer_group_heartbeat(&fixture.session, 1, ack_request).await;
    assert_eq!(
        (response.error_code, response.member_epoch, response.assignment),
        (0, join_response.member_epoch, None)
    );
    assert_eq!(fixture.join("billing", "").await.error_code, ResponseError::InconsistentGroupProtocol.code());
    consumer_group_heartbeat(&fixture.session, 1, heartbeat_request.with_member_epoch(-1)).await;
    tokio::time::sleep(Duration::from_millis(200)).await;
    assert!(fixture.native_group.lock().member.is_empty(), "the group has left the bus");
}

#[tokio::test(start_paused = true)]
async fn consumer_protocol_member_keeps_its_partitions_while_its_tenant_is_paused() {
    let fixture = Fixture::new();
    let send = |request| Box::pin(consumer_group_heartbeat(&fixture.session, 1, request));
    let request = ConsumerGroupHeartbeatRequest::default()
        .with_group_id(group_id("billing"))
        .with_member_id(str_bytes("m"));
    let join = request
        .clone()
        .with_rebalance_timeout_ms(60_000)
        .with_subscribed_topic_names(Some(vec![TopicName(str_bytes("orders"))]))
        .with_topic_partitions(Some(Vec::new()));
    let joined = send(join.clone()).await;
    let keep_alive = request.with_member_epoch(joined.member_epoch);
    let topic = joined.assignment.unwrap().topic_partitions[0].topic_id;
    let owned = TopicPartitions::default().with_topic_id(topic).with_partitions(vec![0, 1]);
    assert_eq!(send(keep_alive.clone().with_topic_partitions(Some(vec![owned]))).await.error_code, 0);

    fixture.backend.set_tenant_paused(true);
    let mut second_join = send(join.with_member_id(str_bytes("n")));
    assert!(futures::FutureExt::now_or_never(&mut second_join).is_none());
    let change = send(keep_alive.clone().with_rebalance_timeout_ms(90_000)).await;
    assert_eq!(change.error_code, ResponseError::NotCoordinator.code());
    let response = send(keep_alive).await;
    assert_eq!(
        (response.error_code, response.member_epoch, response.assignment),
        (0, joined.member_epoch, None)
    );

    fixture.backend.set_tenant_paused(false);
    assert_eq!(second_join.await.error_code, 0);
}

#[tokio::test]
async fn pattern_assigns_only_readable_topics() {
    let fixture = Fixture::new();
    fixture.backend.create_stream("offers", 2);
    let base_request = ConsumerGroupHeartbeatRequest::default()
        .with_group_id(group_id("billing"))
        .with_member_id(str_bytes("m"));
    let join_request =
        base_request.clone().with_rebalance_timeout_ms(1000).with_topic_partitions(Some(Vec::new()));
    let send_heartbeat = async |request| {
        let response = consumer_group_heartbeat(&fixture.session, 1, request).await;
        assert_eq!(response.error_code, 0, "{response:?}");
        let assigned = response.assignment.iter().flat_map(|assigned| &assigned.topic_partitions);
        let assigned =
            assigned.map(|assigned| topic_by_id(fixture.session.caller(), assigned.topic_id).unwrap().name());
        (base_request.clone().with_member_epoch(response.member_epoch), assigned.collect::<Vec<_>>())
    };
    let invalid_regex_request = join_request.clone().with_subscribed_topic_regex(Some(str_bytes("o(")));
    let rejection = consumer_group_heartbeat(&fixture.session, 1, invalid_regex_request).await;
    assert_eq!(rejection.error_code, ResponseError::InvalidRegularExpression.code());
    assert!(rejection.error_message.unwrap().contains("unclosed group"));

    let (heartbeat_request, topics) =
        send_heartbeat(join_request.with_subscribed_topic_regex(Some(str_bytes("o.*")))).await;
    assert_eq!(topics, ["orders"]);
    let count_access_checks =
        || fixture.backend.called_rpc_paths().iter().filter(|path| path.ends_with("CheckAccess")).count();
    let access_checks_before = count_access_checks();
    send_heartbeat(heartbeat_request.clone()).await;
    assert_eq!(count_access_checks(), access_checks_before, "nothing has changed");
    let describe_request = ConsumerGroupDescribeRequest::default().with_group_ids(vec![group_id("billing")]);
    let description = consumer_group_describe(&fixture.session, 1, describe_request).await;
    assert_eq!(description.groups[0].members[0].subscribed_topic_regex.as_deref(), Some("o.*"));

    fixture.backend.create_stream("orders-2", 2);
    tokio::time::sleep(Duration::from_secs(3)).await;
    let (heartbeat_request, topics) = send_heartbeat(heartbeat_request).await;
    assert_eq!(topics, ["orders", "orders-2"]);
    let by_name_request =
        heartbeat_request.with_subscribed_topic_names(Some(vec![TopicName(str_bytes("orders-2"))]));
    assert_eq!(
        send_heartbeat(by_name_request.with_subscribed_topic_regex(Some(str_bytes("")))).await.1,
        ["orders-2"]
    );
}

#[tokio::test]
async fn pattern_matches_internal_topic_and_its_commit_is_ignored() {
    let fixture = Fixture::new();
    let join_request = ConsumerGroupHeartbeatRequest::default()
        .with_group_id(group_id("billing"))
        .with_member_id(str_bytes("m"))
        .with_rebalance_timeout_ms(1000)
        .with_topic_partitions(Some(Vec::new()))
        .with_subscribed_topic_regex(Some(str_bytes("orders|__.*")));
    let response = consumer_group_heartbeat(&fixture.session, 1, join_request).await;
    let topics = response.assignment.unwrap().topic_partitions;
    let topics = topics
        .iter()
        .map(|assigned| topic_by_id(fixture.session.caller(), assigned.topic_id).unwrap().name());
    assert_eq!(topics.collect::<Vec<_>>(), ["__consumer_offsets", "orders"]);
    let topic = OffsetCommitRequestTopic::default()
        .with_name(TopicName(str_bytes("__consumer_offsets")))
        .with_partitions(vec![OffsetCommitRequestPartition::default()]);
    let commit = OffsetCommitRequest::default()
        .with_group_id(group_id("billing"))
        .with_member_id(str_bytes("m"))
        .with_generation_id_or_member_epoch(response.member_epoch)
        .with_topics(vec![topic]);
    assert_eq!(offset_commit(&fixture.session, 9, commit).await.topics[0].partitions[0].error_code, 0);
    assert!(!fixture.backend.called_rpc_paths().iter().any(|path| path.ends_with("/Commit")));
}

#[tokio::test]
async fn rejects_txn_commit_for_group_active_in_other_region() {
    use kafka_protocol::messages::TxnOffsetCommitRequest;
    use kafka_protocol::messages::txn_offset_commit_request::{
        TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic,
    };

    let fixture = Fixture::new();
    let local_region = fixture.session.caller().cluster_info().region.to_string();
    for (active_region, error) in
        [(local_region, 0), ("far".to_owned(), ResponseError::UnknownMemberId.code())]
    {
        fixture.backend.on_rpc(move |_: v1::GetGroupRequest| {
            let group = v1::Group { active_region: active_region.clone(), ..v1::Group::default() };
            Ok(v1::GetGroupResponse { group: Some(group) })
        });
        let topic = TxnOffsetCommitRequestTopic::default()
            .with_name(TopicName(str_bytes("orders")))
            .with_partitions(vec![TxnOffsetCommitRequestPartition::default().with_committed_offset(3)]);
        let request = TxnOffsetCommitRequest::default()
            .with_transactional_id(str_bytes("copier").into())
            .with_group_id(group_id("billing"))
            .with_generation_id_or_member_epoch(-1)
            .with_topics(vec![topic]);
        let response = txn_offset_commit(&fixture.session, 3, request).await;
        assert_eq!(response.topics[0].partitions[0].error_code, error);
    }
}

#[tokio::test]
async fn returns_leader_epoch_only_for_local_topics() {
    let fixture = Fixture::new();
    let topics = ["eu.orders", "orders"].map(|name| {
        let partition =
            OffsetCommitRequestPartition::default().with_committed_offset(7).with_committed_leader_epoch(1);
        OffsetCommitRequestTopic::default()
            .with_name(TopicName(str_bytes(name)))
            .with_partitions(vec![partition])
    });
    let request = OffsetCommitRequest::default()
        .with_group_id(group_id("billing"))
        .with_generation_id_or_member_epoch(-1)
        .with_topics(topics.into());
    offset_commit(&fixture.session, 8, request).await;
    let request = OffsetFetchRequest::default().with_group_id(group_id("billing")).with_topics(None);
    let response = offset_fetch(&fixture.session, 7, request).await;
    let offsets = response.topics.iter().map(|topic| {
        let partition = &topic.partitions[0];
        (topic.name.as_str(), partition.committed_offset, partition.committed_leader_epoch)
    });
    assert_eq!(offsets.collect::<Vec<_>>(), [("eu.orders", 7, -1), ("orders", 7, 1)]);
}

#[tokio::test]
async fn txn_commit_stores_leader_epoch() {
    use kafka_protocol::messages::TxnOffsetCommitRequest;
    use kafka_protocol::messages::txn_offset_commit_request::{
        TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic,
    };

    let fixture = Fixture::new();
    fixture.backend.on_transaction(|txn_request: v1::TransactionRequest| {
        let Some(v1::transaction_request::Ask::Add(add)) = txn_request.ask else {
            panic!("expected an Add request")
        };
        let position = &add.positions[0].lanes[0];
        assert_eq!(notes::decode_committed_offset(position.next, &position.note).leader_epoch, 1);
        Ok(v1::TransactionResponse::default())
    });
    let partition = TxnOffsetCommitRequestPartition::default().with_committed_leader_epoch(1);
    let topic = TxnOffsetCommitRequestTopic::default()
        .with_name(TopicName(str_bytes("orders")))
        .with_partitions(vec![partition]);
    let request = TxnOffsetCommitRequest::default()
        .with_group_id(group_id("billing"))
        .with_generation_id_or_member_epoch(-1)
        .with_topics(vec![topic]);
    txn_offset_commit(&fixture.session, 3, request).await;
    assert!(fixture.backend.called_rpc_paths().contains(&crate::fake::FAKE_TRANSACTION_RPC_PATH));
}

#[tokio::test]
async fn lists_escaped_group_under_its_kafka_id() {
    let fixture = Fixture::new();
    fixture.backend.on_rpc(|request: v1::ListGroupsRequest| {
        let group = v1::GroupSummary { group: "_kafka.my_20group".into(), ..v1::GroupSummary::default() };
        let is_match = request.group.is_empty() || request.group == group.group;
        let groups = if is_match { vec![group] } else { Vec::new() };
        Ok(v1::ListGroupsResponse { groups, next_page_token: String::new() })
    });
    let list_response =
        list_groups(&fixture.session, 4, kafka_protocol::messages::ListGroupsRequest::default()).await;
    assert_eq!(list_response.groups[0].group_id, group_id("my group"));
    let describe_request = DescribeGroupsRequest::default().with_groups(vec![group_id("my group")]);
    let description = describe_groups(&fixture.session, 5, describe_request).await.groups.remove(0);
    assert_eq!((&description.group_id, description.group_state.as_str()), (&group_id("my group"), "Empty"));
}
