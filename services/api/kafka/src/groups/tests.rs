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
use crate::fake::{ELSEWHERE, FakeBus, FakeCaller, HERE, batch};
use crate::session::Session;
use crate::topic::find::by_id;

/// State of the native group `billing` on the stream `orders`.
#[derive(Default)]
struct Kept {
    member: String,
    committed: BTreeMap<Lane, (u64, String)>,
}

struct Rig {
    bus: FakeBus,
    session: Session<FakeCaller>,
    kept: Arc<Mutex<Kept>>,
}

impl Rig {
    /// Clients have all permissions for the group `billing` on streams whose names start with `orders`, and no others.
    fn new() -> Self {
        let (bus, kept) = (FakeBus::default(), Arc::<Mutex<Kept>>::default());
        bus.stream("orders", 2);
        bus.on(|request: v1::CheckAccessRequest| {
            let allowed = request.resource.contains("/orders") && request.resource.ends_with("@billing");
            Ok(v1::CheckAccessResponse { allowed, ..v1::CheckAccessResponse::default() })
        });
        let group = kept.clone();
        bus.on(move |request: v1::HeartbeatRequest| {
            group.lock().member = if request.leaves { String::new() } else { request.member };
            let part =
                |partition| v1::AssignedPartition { partition, epoch: 1, ..v1::AssignedPartition::default() };
            let partitions = (0..2).map(part).collect();
            Ok(v1::HeartbeatResponse {
                generation: 1,
                partitions,
                stream_partitions: 2,
                ..v1::HeartbeatResponse::default()
            })
        });
        let group = kept.clone();
        bus.on(move |request: v1::CommitRequest| {
            let mut group = group.lock();
            if group.member != request.member {
                let lost = request.holds.iter().map(|held| held.partition).collect();
                return Ok(v1::CommitResponse { lost });
            }
            for (lane, next) in Cursor::from_bytes(&request.cursor).unwrap().lanes() {
                let of_lane = |note: &&v1::LaneNote| note.lane == Some(lane.into());
                let note = request.notes.iter().find(of_lane).map(|note| note.note.clone());
                group.committed.insert(lane, (next.0, note.unwrap_or_default()));
            }
            Ok(v1::CommitResponse::default())
        });
        let group = kept.clone();
        bus.on(move |_: v1::GetGroupRequest| {
            let lane = |(lane, (next, note)): (&Lane, &(u64, String))| v1::CommittedLane {
                lane: Some((*lane).into()),
                next: *next,
                committed_ms: 1,
                note: note.clone(),
            };
            let committed = group.lock().committed.iter().map(lane).collect();
            Ok(v1::GetGroupResponse { group: Some(v1::Group { committed, ..v1::Group::default() }) })
        });
        bus.on(|request: v1::ListGroupsRequest| {
            let stream = Some(v1::StreamRef { tenant: String::new(), stream: "orders".into() });
            let group = v1::GroupSummary { stream, group: "billing".into(), ..v1::GroupSummary::default() };
            let groups = if request.group == "billing" { vec![group] } else { Vec::new() };
            Ok(v1::ListGroupsResponse { groups, next_page_token: String::new() })
        });
        let group = kept.clone();
        bus.on(move |_: v1::ResetGroupRequest| {
            group.lock().committed.clear();
            Ok(v1::ResetGroupResponse::default())
        });
        bus.on(|_: v1::DeleteGroupRequest| Ok(v1::DeleteGroupResponse {}));
        let session = Session::new(bus.caller(), IpAddr::V4(Ipv4Addr::LOCALHOST), Arc::default());
        Self { bus, session: session.next(Some(text("shop"))), kept }
    }

    async fn join(&self, group: &str, member: &str) -> JoinGroupResponse {
        let mut metadata = BytesMut::new();
        metadata.put_i16(0);
        let subscription = ConsumerProtocolSubscription::default().with_topics(vec![text("orders")]);
        subscription.encode(&mut metadata, 0).unwrap();
        let range =
            JoinGroupRequestProtocol::default().with_name(text("range")).with_metadata(metadata.freeze());
        let request = JoinGroupRequest::default()
            .with_group_id(id(group))
            .with_member_id(text(member))
            .with_session_timeout_ms(10_000)
            .with_rebalance_timeout_ms(10_000)
            .with_protocol_type(text("consumer"))
            .with_protocols(vec![range]);
        join_group(&self.session, 9, request).await
    }

    /// Joins and syncs as the only member. Returns the member id and generation.
    async fn member(&self) -> (String, i32) {
        let named = self.join("billing", "").await;
        assert_eq!(named.error_code, ResponseError::MemberIdRequired.code());
        let joined = self.join("billing", &named.member_id).await;
        assert_eq!((joined.error_code, &joined.leader, joined.members.len()), (0, &named.member_id, 1));
        let all = SyncGroupRequestAssignment::default()
            .with_member_id(joined.member_id.clone())
            .with_assignment(Bytes::from_static(b"all"));
        let request = SyncGroupRequest::default()
            .with_group_id(id("billing"))
            .with_generation_id(joined.generation_id)
            .with_member_id(joined.member_id.clone())
            .with_assignments(vec![all]);
        let synced = sync_group(&self.session, 5, request).await;
        assert_eq!((synced.error_code, &synced.assignment[..]), (0, &b"all"[..]));
        (joined.member_id.to_string(), joined.generation_id)
    }

    /// Commits `next` to partitions 0 and 9, and returns their error codes.
    async fn commit(&self, member: &str, generation: i32, next: i64) -> Vec<i16> {
        let partition = |partition| {
            OffsetCommitRequestPartition::default()
                .with_partition_index(partition)
                .with_committed_offset(next)
                .with_committed_metadata(Some(text("here")))
        };
        let orders = OffsetCommitRequestTopic::default()
            .with_name(TopicName(text("orders")))
            .with_partitions(vec![partition(0), partition(9)]);
        let request = OffsetCommitRequest::default()
            .with_group_id(id("billing"))
            .with_member_id(text(member))
            .with_generation_id_or_member_epoch(generation)
            .with_topics(vec![orders]);
        let answer = offset_commit(&self.session, 8, request).await;
        answer.topics[0].partitions.iter().map(|partition| partition.error_code).collect()
    }

    /// Returns the committed offsets of these topics, or of all topics.
    async fn fetch(&self, topics: Option<&[&str]>) -> Vec<(String, i32, i64, String)> {
        let topics = topics.map(|topics| {
            let wanted = |topic: &&str| {
                let wanted = OffsetFetchRequestTopics::default().with_name(TopicName(text(topic)));
                wanted.with_partition_indexes(vec![0, 1])
            };
            topics.iter().map(wanted).collect()
        });
        let group = OffsetFetchRequestGroup::default().with_group_id(id("billing")).with_topics(topics);
        let request = OffsetFetchRequest::default().with_groups(vec![group]);
        let mut answer = offset_fetch(&self.session, 8, request).await;
        let group = answer.groups.remove(0);
        assert_eq!(group.error_code, 0);
        let mut found = Vec::new();
        for topic in group.topics {
            for at in topic.partitions {
                assert_eq!(at.error_code, 0);
                let note = at.metadata.unwrap().to_string();
                found.push((topic.name.to_string(), at.partition_index, at.committed_offset, note));
            }
        }
        found
    }
}

fn id(group: &str) -> GroupId {
    GroupId(text(group))
}

#[tokio::test]
async fn a_member_commits_for_its_group_and_whoever_comes_next_goes_on_there() {
    let rig = Rig::new();
    let (member, generation) = rig.member().await;
    let unknown = ResponseError::UnknownTopicOrPartition.code();
    assert_eq!(rig.commit(&member, generation, 7).await, [0, unknown]);
    assert!(!rig.kept.lock().member.is_empty(), "the group has its place on the bus");
    let stale = ResponseError::IllegalGeneration.code();
    assert_eq!(rig.commit(&member, generation - 1, 9).await, [stale, unknown]);
    let nobody = ResponseError::UnknownMemberId.code();
    assert_eq!(rig.commit("", -1, 9).await, [nobody, unknown], "tools wait until there are no members");
    let found =
        |topic: &str, partition, next, note: &str| (topic.to_owned(), partition, next, note.to_owned());
    assert_eq!(
        rig.fetch(Some(&["orders", "other"])).await,
        [
            found("orders", 0, 7, "here"),
            found("orders", 1, -1, ""),
            found("other", 0, -1, ""),
            found("other", 1, -1, "")
        ]
    );
    assert_eq!(rig.fetch(None).await, [found("orders", 0, 7, "here")]);
    let delete = || DeleteGroupsRequest::default().with_groups_names(vec![id("billing"), id("none")]);
    let deleted = delete_groups(&rig.session, 2, delete()).await;
    let codes = |response: kafka_protocol::messages::DeleteGroupsResponse| {
        response.results.iter().map(|result| result.error_code).collect::<Vec<_>>()
    };
    let (in_use, not_found) = (ResponseError::NonEmptyGroup.code(), ResponseError::GroupIdNotFound.code());
    assert_eq!(codes(deleted), [in_use, not_found]);

    let leave = LeaveGroupRequest::default().with_group_id(id("billing")).with_member_id(text(&member));
    assert_eq!(leave_group(&rig.session, 2, leave).await.error_code, 0);
    assert_eq!(rig.commit("", -1, 3).await, [0, unknown], "a tool has it go back");
    assert_eq!(rig.fetch(None).await, [found("orders", 0, 3, "here")]);
    let first = OffsetDeleteRequestPartition::default().with_partition_index(0);
    let orders =
        OffsetDeleteRequestTopic::default().with_name(TopicName(text("orders"))).with_partitions(vec![first]);
    let forget = OffsetDeleteRequest::default().with_group_id(id("billing")).with_topics(vec![orders]);
    let forgotten = offset_delete(&rig.session, 0, forget).await;
    assert_eq!((forgotten.error_code, forgotten.topics[0].partitions[0].error_code), (0, 0));
    assert!(rig.fetch(None).await.is_empty(), "positions are forgotten, and not with the whole group");
    assert_eq!(codes(delete_groups(&rig.session, 2, delete()).await), [0, not_found]);
    assert!(rig.kept.lock().member.is_empty(), "the group has left the bus");
}

#[tokio::test]
async fn a_lane_without_a_commit_resumes_at_the_start_of_the_group() {
    let rig = Rig::new();
    let stream = rig.session.caller().known("orders").unwrap().id;
    let mut cursor = Cursor::start(stream);
    cursor.set(HERE, Partition(0), Offset(4));
    let trimmed = Lane { stream, partition: Partition(1), origin: ELSEWHERE };
    for _ in 0..3 {
        rig.bus.append(trimmed, batch(&["old"])).unwrap();
    }
    rig.bus.trim(trimmed, Offset(2));
    let set = |scope: v1::GroupScope, cursor: Vec<u8>| {
        let group = v1::Group { scope: scope.into(), cursor: cursor.into(), ..v1::Group::default() };
        rig.bus.on(move |_: v1::GetGroupRequest| Ok(v1::GetGroupResponse { group: Some(group.clone()) }));
    };
    for (scope, wanted) in [(v1::GroupScope::Region, [4, -1, -1, -1]), (v1::GroupScope::Global, [4, 0, 0, 2])]
    {
        set(scope, cursor.to_bytes());
        let found = rig.fetch(Some(&["orders", "eu.orders"])).await;
        assert_eq!(found.iter().map(|found| found.2).collect::<Vec<_>>(), wanted, "{scope:?}");
    }

    set(v1::GroupScope::Global, Vec::new());
    let orders = OffsetFetchRequestTopics::default().with_name(TopicName(text("orders")));
    let group =
        OffsetFetchRequestGroup::default().with_group_id(id("billing")).with_topics(Some(vec![orders]));
    let answer = offset_fetch(&rig.session, 8, OffsetFetchRequest::default().with_groups(vec![group])).await;
    assert_eq!(answer.groups[0].error_code, ResponseError::NotCoordinator.code(), "positions are unknown");
}

#[tokio::test]
async fn who_may_not_act_as_a_group_does_not_join_it() {
    let rig = Rig::new();
    let refused = rig.join("mails", "").await;
    assert_eq!(refused.error_code, ResponseError::GroupAuthorizationFailed.code());
    assert_eq!(rig.join("", "").await.error_code, ResponseError::InvalidGroupId.code());
    let beat = HeartbeatRequest::default().with_group_id(id("billing")).with_member_id(text("nobody"));
    let unknown = ResponseError::UnknownMemberId.code();
    assert_eq!(heartbeat(&rig.session, 4, beat).await.error_code, unknown);
    let describe = DescribeGroupsRequest::default().with_groups(vec![id("billing"), id("mails")]);
    let groups = describe_groups(&rig.session, 5, describe).await.groups;
    assert_eq!(groups.iter().map(|group| &*group.group_state).collect::<Vec<_>>(), ["Empty", "Dead"]);
}

#[tokio::test]
async fn a_member_of_the_consumer_protocol_hears_what_it_has() {
    let rig = Rig::new();
    let joins = || {
        ConsumerGroupHeartbeatRequest::default()
            .with_group_id(id("billing"))
            .with_member_id(text("m"))
            .with_rebalance_timeout_ms(1000)
            .with_subscribed_topic_names(Some(vec![TopicName(text("orders"))]))
            .with_topic_partitions(Some(Vec::new()))
    };
    let joined = consumer_group_heartbeat(&rig.session, 1, joins()).await;
    let own = joined.assignment.unwrap().topic_partitions;
    assert_eq!((joined.error_code, &own[0].partitions[..]), (0, &[0, 1][..]));
    let beats = ConsumerGroupHeartbeatRequest::default()
        .with_group_id(id("billing"))
        .with_member_id(text("m"))
        .with_member_epoch(joined.member_epoch);
    let owned = TopicPartitions::default().with_topic_id(own[0].topic_id).with_partitions(vec![0, 1]);
    let acknowledges = beats.clone().with_topic_partitions(Some(vec![owned]));
    let heard = consumer_group_heartbeat(&rig.session, 1, acknowledges).await;
    assert_eq!((heard.error_code, heard.member_epoch, heard.assignment), (0, joined.member_epoch, None));
    assert_eq!(rig.join("billing", "").await.error_code, ResponseError::InconsistentGroupProtocol.code());
    consumer_group_heartbeat(&rig.session, 1, beats.with_member_epoch(-1)).await;
    tokio::time::sleep(Duration::from_millis(200)).await;
    assert!(rig.kept.lock().member.is_empty(), "the group has left the bus");
}

#[tokio::test(start_paused = true)]
async fn a_member_has_what_its_pattern_matches_and_it_may_read() {
    let rig = Rig::new();
    rig.bus.stream("offers", 2);
    let sign =
        ConsumerGroupHeartbeatRequest::default().with_group_id(id("billing")).with_member_id(text("m"));
    let joins = sign.clone().with_rebalance_timeout_ms(1000).with_topic_partitions(Some(Vec::new()));
    let hear = async |request| {
        let heard = consumer_group_heartbeat(&rig.session, 1, request).await;
        assert_eq!(heard.error_code, 0, "{heard:?}");
        let own = heard.assignment.iter().flat_map(|own| &own.topic_partitions);
        let own = own.map(|own| by_id(rig.session.caller(), own.topic_id).unwrap().name());
        (sign.clone().with_member_epoch(heard.member_epoch), own.collect::<Vec<_>>())
    };
    let bad = joins.clone().with_subscribed_topic_regex(Some(text("o(")));
    let refused = consumer_group_heartbeat(&rig.session, 1, bad).await;
    assert_eq!(refused.error_code, ResponseError::InvalidRegularExpression.code());
    assert!(refused.error_message.unwrap().contains("unclosed group"));

    let (beats, has) = hear(joins.with_subscribed_topic_regex(Some(text("o.*")))).await;
    assert_eq!(has, ["orders"]);
    let checks = || rig.bus.called().iter().filter(|path| path.ends_with("CheckAccess")).count();
    let before = checks();
    hear(beats.clone()).await;
    assert_eq!(checks(), before, "nothing has changed");
    let asked = ConsumerGroupDescribeRequest::default().with_group_ids(vec![id("billing")]);
    let described = consumer_group_describe(&rig.session, 1, asked).await;
    assert_eq!(described.groups[0].members[0].subscribed_topic_regex.as_deref(), Some("o.*"));

    rig.bus.stream("orders-2", 2);
    tokio::time::sleep(Duration::from_secs(3)).await;
    let (beats, has) = hear(beats).await;
    assert_eq!(has, ["orders", "orders-2"]);
    let by_name = beats.with_subscribed_topic_names(Some(vec![TopicName(text("orders-2"))]));
    assert_eq!(hear(by_name.with_subscribed_topic_regex(Some(text("")))).await.1, ["orders-2"]);
}

#[tokio::test]
async fn a_pattern_matches_the_internal_topic_and_the_bus_hears_nothing_of_it() {
    let rig = Rig::new();
    let joins = ConsumerGroupHeartbeatRequest::default()
        .with_group_id(id("billing"))
        .with_member_id(text("m"))
        .with_rebalance_timeout_ms(1000)
        .with_topic_partitions(Some(Vec::new()))
        .with_subscribed_topic_regex(Some(text("orders|__.*")));
    let heard = consumer_group_heartbeat(&rig.session, 1, joins).await;
    let has = heard.assignment.unwrap().topic_partitions;
    let has = has.iter().map(|own| by_id(rig.session.caller(), own.topic_id).unwrap().name());
    assert_eq!(has.collect::<Vec<_>>(), ["__consumer_offsets", "orders"]);
    let topic = OffsetCommitRequestTopic::default()
        .with_name(TopicName(text("__consumer_offsets")))
        .with_partitions(vec![OffsetCommitRequestPartition::default()]);
    let commit = OffsetCommitRequest::default()
        .with_group_id(id("billing"))
        .with_member_id(text("m"))
        .with_generation_id_or_member_epoch(heard.member_epoch)
        .with_topics(vec![topic]);
    assert_eq!(offset_commit(&rig.session, 9, commit).await.topics[0].partitions[0].error_code, 0);
    assert!(!rig.bus.called().iter().any(|path| path.ends_with("/Commit")));
}

#[tokio::test]
async fn a_transaction_is_refused_positions_of_a_group_that_works_elsewhere() {
    use kafka_protocol::messages::TxnOffsetCommitRequest;
    use kafka_protocol::messages::txn_offset_commit_request::{
        TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic,
    };

    let rig = Rig::new();
    let here = rig.session.caller().world().region.to_string();
    for (active, error) in [(here, 0), ("far".to_owned(), ResponseError::UnknownMemberId.code())] {
        rig.bus.on(move |_: v1::GetGroupRequest| {
            let group = v1::Group { active_region: active.clone(), ..v1::Group::default() };
            Ok(v1::GetGroupResponse { group: Some(group) })
        });
        let topic = TxnOffsetCommitRequestTopic::default()
            .with_name(TopicName(text("orders")))
            .with_partitions(vec![TxnOffsetCommitRequestPartition::default().with_committed_offset(3)]);
        let request = TxnOffsetCommitRequest::default()
            .with_transactional_id(text("copier").into())
            .with_group_id(id("billing"))
            .with_generation_id(-1)
            .with_topics(vec![topic]);
        let answer = txn_offset_commit(&rig.session, 3, request).await;
        assert_eq!(answer.topics[0].partitions[0].error_code, error);
    }
}

#[tokio::test]
async fn an_epoch_is_given_back_where_this_region_knows_the_end() {
    let rig = Rig::new();
    let topics = ["eu.orders", "orders"].map(|name| {
        let at =
            OffsetCommitRequestPartition::default().with_committed_offset(7).with_committed_leader_epoch(1);
        OffsetCommitRequestTopic::default().with_name(TopicName(text(name))).with_partitions(vec![at])
    });
    let request = OffsetCommitRequest::default()
        .with_group_id(id("billing"))
        .with_generation_id_or_member_epoch(-1)
        .with_topics(topics.into());
    offset_commit(&rig.session, 8, request).await;
    let request = OffsetFetchRequest::default().with_group_id(id("billing")).with_topics(None);
    let answer = offset_fetch(&rig.session, 7, request).await;
    let told = answer.topics.iter().map(|topic| {
        let at = &topic.partitions[0];
        (topic.name.as_str(), at.committed_offset, at.committed_leader_epoch)
    });
    assert_eq!(told.collect::<Vec<_>>(), [("eu.orders", 7, -1), ("orders", 7, 1)]);
}

#[tokio::test]
async fn a_transaction_keeps_the_epoch_with_its_position() {
    use kafka_protocol::messages::TxnOffsetCommitRequest;
    use kafka_protocol::messages::txn_offset_commit_request::{
        TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic,
    };

    let rig = Rig::new();
    rig.bus.on_transaction(|asked: v1::TransactionRequest| {
        let Some(v1::transaction_request::Ask::Add(add)) = asked.ask else { panic!("expected an Add request") };
        let position = &add.positions[0].lanes[0];
        assert_eq!(notes::told(position.next, &position.note).epoch, 1);
        Ok(v1::TransactionResponse::default())
    });
    let at = TxnOffsetCommitRequestPartition::default().with_committed_leader_epoch(1);
    let topic =
        TxnOffsetCommitRequestTopic::default().with_name(TopicName(text("orders"))).with_partitions(vec![at]);
    let request = TxnOffsetCommitRequest::default()
        .with_group_id(id("billing"))
        .with_generation_id(-1)
        .with_topics(vec![topic]);
    txn_offset_commit(&rig.session, 3, request).await;
    assert!(rig.bus.called().contains(&crate::fake::TRANSACT));
}

#[tokio::test]
async fn a_group_whose_id_is_no_name_is_listed_by_its_id() {
    let rig = Rig::new();
    rig.bus.on(|request: v1::ListGroupsRequest| {
        let group = v1::GroupSummary { group: "_kafka.my_20group".into(), ..v1::GroupSummary::default() };
        let is_meant = request.group.is_empty() || request.group == group.group;
        let groups = if is_meant { vec![group] } else { Vec::new() };
        Ok(v1::ListGroupsResponse { groups, next_page_token: String::new() })
    });
    let listed = list_groups(&rig.session, 4, kafka_protocol::messages::ListGroupsRequest::default()).await;
    assert_eq!(listed.groups[0].group_id, id("my group"));
    let describe = DescribeGroupsRequest::default().with_groups(vec![id("my group")]);
    let shown = describe_groups(&rig.session, 5, describe).await.groups.remove(0);
    assert_eq!((&shown.group_id, shown.group_state.as_str()), (&id("my group"), "Empty"));
}
