//! Handles Metadata, DescribeCluster, DescribeTopicPartitions and ListPartitionReassignments, which report brokers,
//! topics and partition leaders.

use std::collections::{BTreeSet, HashSet};

use kafka_protocol::ResponseError;
use kafka_protocol::messages::describe_cluster_response::DescribeClusterBroker;
use kafka_protocol::messages::describe_topic_partitions_response::{
    Cursor, DescribeTopicPartitionsResponsePartition, DescribeTopicPartitionsResponseTopic,
};
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::metadata_response::{
    MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic,
};
use kafka_protocol::messages::{
    BrokerId, DescribeClusterRequest, DescribeClusterResponse, DescribeTopicPartitionsRequest,
    DescribeTopicPartitionsResponse, ListPartitionReassignmentsRequest, ListPartitionReassignmentsResponse,
    MetadataRequest, MetadataResponse, TopicName,
};
use kafka_protocol::protocol::StrBytes;
use meridian_wire::{ApiError, Reason};

use super::names::Topic;
use super::places::{broker_id, nodes_of};
use super::rights::Rights;
use super::{admin, at_once, find, names};
use crate::session::Session;
use crate::{Caller, World, refusals};

/// Maximum number of partitions in one page of DescribeTopicPartitions.
const PARTITIONS: i32 = 2000;
/// The DescribeCluster endpoint type for brokers, the only one supported.
const BROKERS: i8 = 1;
const NOBODY: BrokerId = BrokerId(-1);

/// Handles Metadata.
pub(crate) async fn metadata<C: Caller>(
    session: &Session<C>,
    version: i16,
    request: MetadataRequest,
) -> MetadataResponse {
    tell(session.caller(), version, request).await
}

async fn tell<C: Caller>(caller: &C, version: i16, request: MetadataRequest) -> MetadataResponse {
    let world = caller.world();
    let rights = Rights::of(caller, request.include_topic_authorized_operations).await;
    // In version 0, an empty list requests all topics. In later versions null does, and an empty list requests only
    // the brokers.
    let is_all = request.topics.as_ref().is_none_or(|topics| version == 0 && topics.is_empty());
    let mut topics = Vec::new();
    if is_all {
        for topic in names::listed(&caller.streams()).values() {
            topics.push(told(topic, &world).with_topic_authorized_operations(rights.on(topic).await));
        }
    } else {
        let mut asked = request.topics.unwrap_or_default();
        let mut seen = HashSet::new();
        asked.retain(|topic| seen.insert((topic.topic_id, topic.name.clone())));
        let creates = world.creates_topics && request.allow_auto_topic_creation;
        let found = at_once(asked.iter().map(|topic| bring(caller, topic, creates, &world)).collect()).await;
        for (asked, found) in asked.into_iter().zip(found) {
            topics.push(match found {
                Ok(topic) => told(&topic, &world).with_topic_authorized_operations(rights.on(&topic).await),
                Err(error) => MetadataResponseTopic::default()
                    .with_error_code(error.code())
                    .with_name(asked.name)
                    .with_topic_id(asked.topic_id),
            });
        }
    }
    let rights = Rights::of(caller, request.include_cluster_authorized_operations).await.on_cluster().await;
    MetadataResponse::default()
        .with_brokers(brokers(&world))
        .with_controller_id(broker_id(world.me))
        .with_cluster_id(Some(StrBytes::from_string(world.cluster)))
        .with_topics(topics)
        .with_cluster_authorized_operations(rights)
}

/// Looks up a topic, and creates it if it is missing and `auto_create` is set.
async fn bring<C: Caller>(
    caller: &C,
    asked: &MetadataRequestTopic,
    creates: bool,
    world: &World,
) -> Result<Topic, ResponseError> {
    let found = look_up(caller, asked);
    let is_missing = matches!(found, Err(ResponseError::UnknownTopicOrPartition));
    // Never auto-create a name such as `eu.orders`: it would permanently hide eu's part of a later stream `orders`.
    // Kafka's internal topics, such as `__transaction_state`, would never contain what their readers expect.
    let is_reserved = |name: &TopicName| {
        let first = name.split_once('.').map(|(first, _)| first);
        name.starts_with("__") || world.regions.iter().any(|region| Some(region.as_str()) == first)
    };
    let Some(name) = asked.name.clone().filter(|name| creates && is_missing && !is_reserved(name)) else {
        return found;
    };
    // This lookup fails immediately if the catalog has no leader, whereas a proposal would wait for one.
    match find::by_name(caller, &name).await {
        Err(error) if error.reason == Reason::StreamNotFound => {}
        found => return found.map_err(|error| lookup_error(&error)),
    }
    match admin::create_plain(caller, name).await {
        Ok(()) => look_up(caller, asked),
        Err(error) if error.is_retriable() => Err(ResponseError::LeaderNotAvailable),
        Err(error) => Err(error),
    }
}

/// Looks up a topic in local state only, as a Kafka broker does, because later requests on the connection wait for this
/// response.
fn look_up<C: Caller>(caller: &C, asked: &MetadataRequestTopic) -> Result<Topic, ResponseError> {
    if !asked.topic_id.is_nil() {
        return find::by_id(caller, asked.topic_id).ok_or(ResponseError::UnknownTopicId);
    }
    let name = asked.name.as_ref().map_or("", |name| name.as_str());
    find::by_name_locally(caller, name).map_err(|error| lookup_error(&error))
}

fn lookup_error(error: &ApiError) -> ResponseError {
    // The one retriable error that all clients accept in Metadata.
    if error.reason.is_passing() { ResponseError::LeaderNotAvailable } else { refusals::error(error) }
}

fn brokers(world: &World) -> Vec<MetadataResponseBroker> {
    let brokers = world.brokers.iter().map(|broker| {
        MetadataResponseBroker::default()
            .with_node_id(broker_id(broker.node))
            .with_host(StrBytes::from_string(broker.host.clone()))
            .with_port(broker.port.into())
            .with_rack(Some(StrBytes::from_string(world.region.to_string())))
    });
    brokers.collect()
}

fn topic_name(name: &str) -> TopicName {
    TopicName(StrBytes::from_string(name.to_owned()))
}

/// Returns a partition's error code and leader: the first node, or LEADER_NOT_AVAILABLE if there is none.
fn led(nodes: &[BrokerId]) -> (i16, BrokerId) {
    match nodes.first() {
        Some(leader) => (0, *leader),
        None => (ResponseError::LeaderNotAvailable.code(), NOBODY),
    }
}

fn told(topic: &Topic, world: &World) -> MetadataResponseTopic {
    let partitions = (0..topic.stream().partitions).map(|partition| {
        let nodes = nodes_of(topic, partition, world);
        let (error, leader) = led(&nodes);
        MetadataResponsePartition::default()
            .with_error_code(error)
            .with_partition_index(partition.cast_signed())
            .with_leader_id(leader)
            .with_leader_epoch(topic.epoch())
            .with_isr_nodes(nodes.clone())
            .with_replica_nodes(nodes)
    });
    MetadataResponseTopic::default()
        .with_name(Some(topic_name(&topic.name())))
        .with_topic_id(topic.id())
        .with_is_internal(topic.is_hidden())
        .with_partitions(partitions.collect())
}

/// Handles DescribeCluster.
pub(crate) async fn describe_cluster<C: Caller>(
    session: &Session<C>,
    _version: i16,
    request: DescribeClusterRequest,
) -> DescribeClusterResponse {
    let caller = session.caller();
    let world = caller.world();
    if request.endpoint_type != BROKERS {
        let message = "controller endpoints are not supported: send controller requests to any broker";
        return DescribeClusterResponse::default()
            .with_error_code(ResponseError::MismatchedEndpointType.code())
            .with_error_message(Some(StrBytes::from_static_str(message)))
            .with_endpoint_type(request.endpoint_type);
    }
    let rights = Rights::of(caller, request.include_cluster_authorized_operations).await.on_cluster().await;
    let brokers = brokers(&world).into_iter().map(|broker| {
        DescribeClusterBroker::default()
            .with_broker_id(broker.node_id)
            .with_host(broker.host)
            .with_port(broker.port)
            .with_rack(broker.rack)
    });
    DescribeClusterResponse::default()
        .with_brokers(brokers.collect())
        .with_controller_id(broker_id(world.me))
        .with_cluster_id(StrBytes::from_string(world.cluster))
        .with_cluster_authorized_operations(rights)
}

/// Handles ListPartitionReassignments, which tools send when they describe a topic. The list is always empty, because
/// clients cannot start reassignments.
pub(crate) async fn list_partition_reassignments<C: Caller>(
    _session: &Session<C>,
    _version: i16,
    _request: ListPartitionReassignmentsRequest,
) -> ListPartitionReassignmentsResponse {
    ListPartitionReassignmentsResponse::default().with_error_message(None)
}

/// Handles DescribeTopicPartitions.
pub(crate) async fn describe_topic_partitions<C: Caller>(
    session: &Session<C>,
    _version: i16,
    request: DescribeTopicPartitionsRequest,
) -> DescribeTopicPartitionsResponse {
    page(session.caller(), request).await
}

async fn page<C: Caller>(
    caller: &C,
    request: DescribeTopicPartitionsRequest,
) -> DescribeTopicPartitionsResponse {
    let (world, rights) = (caller.world(), Rights::of(caller, true).await);
    let (first, mut from) = match &request.cursor {
        Some(cursor) => (cursor.topic_name.to_string(), cursor.partition_index.max(0).cast_unsigned()),
        None => (String::new(), 0),
    };
    let mut names: BTreeSet<String> = request.topics.iter().map(|topic| topic.name.to_string()).collect();
    if names.is_empty() {
        names = names::listed(&caller.streams()).into_keys().collect();
    }
    let mut left = request.response_partition_limit.clamp(1, PARTITIONS).cast_unsigned();
    let mut answer = DescribeTopicPartitionsResponse::default();
    for name in names.range(first.clone()..) {
        if *name != first {
            from = 0;
        }
        if left == 0 {
            return answer.with_next_cursor(Some(cursor(name, from)));
        }
        let told = DescribeTopicPartitionsResponseTopic::default().with_name(Some(topic_name(name)));
        let topic = match find::by_name(caller, name).await {
            Ok(topic) => topic,
            Err(error) => {
                answer.topics.push(told.with_error_code(refusals::code(&error)));
                continue;
            }
        };
        let end = topic.stream().partitions.min(from.saturating_add(left));
        left -= end.saturating_sub(from);
        let told = told
            .with_topic_id(topic.id())
            .with_is_internal(topic.is_hidden())
            .with_topic_authorized_operations(rights.on(&topic).await)
            .with_partitions((from..end).map(|partition| described(&topic, partition, &world)).collect());
        answer.topics.push(told);
        if end < topic.stream().partitions {
            return answer.with_next_cursor(Some(cursor(name, end)));
        }
    }
    answer
}

/// Builds the cursor at which the next page starts.
fn cursor(name: &str, partition: u32) -> Cursor {
    Cursor::default().with_topic_name(topic_name(name)).with_partition_index(partition.cast_signed())
}

fn described(topic: &Topic, partition: u32, world: &World) -> DescribeTopicPartitionsResponsePartition {
    let nodes = nodes_of(topic, partition, world);
    let (error, leader) = led(&nodes);
    DescribeTopicPartitionsResponsePartition::default()
        .with_error_code(error)
        .with_partition_index(partition.cast_signed())
        .with_leader_id(leader)
        .with_leader_epoch(topic.epoch())
        .with_isr_nodes(nodes.clone())
        .with_replica_nodes(nodes)
        // These lists default to null, which makes the Java client fail.
        .with_eligible_leader_replicas(Some(Vec::new()))
        .with_last_known_elr(Some(Vec::new()))
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use kafka_protocol::messages::describe_topic_partitions_request::{self, TopicRequest};
    use kafka_protocol::protocol::Encodable as _;
    use meridian_wire::v1;
    use uuid::Uuid;

    use super::*;
    use crate::fake::{ELSEWHERE, FakeBus};

    fn asked(name: &str) -> MetadataRequestTopic {
        MetadataRequestTopic::default().with_name(Some(topic_name(name)))
    }

    async fn told_in(bus: &FakeBus, version: i16, topics: Option<Vec<MetadataRequestTopic>>) -> Vec<String> {
        let request = MetadataRequest::default().with_topics(topics);
        let answer = tell(&bus.caller(), version, request).await;
        answer.encode(&mut BytesMut::new(), version).unwrap();
        assert_eq!((answer.brokers.len(), answer.controller_id), (1, answer.brokers[0].node_id));
        let topics = answer.topics.iter();
        topics
            .map(|topic| format!("{} {}", topic.name.as_ref().unwrap().as_str(), topic.error_code))
            .collect()
    }

    #[tokio::test]
    async fn which_topics_are_meant_depends_on_the_version() {
        let bus = FakeBus::default();
        bus.stream("orders", 2);
        for version in 0..=13 {
            let all = ["__consumer_offsets 0", "eu.orders 0", "orders 0"];
            let none: [&str; 0] = [];
            assert_eq!(told_in(&bus, version, None).await, all);
            let of_none = told_in(&bus, version, Some(Vec::new())).await;
            assert_eq!(of_none, if version == 0 { &all[..] } else { &none[..] }, "{version}");
            let named = ["orders", "none", "orders"].map(asked).to_vec();
            assert_eq!(told_in(&bus, version, Some(named)).await, ["orders 0", "none 3"]);
        }
    }

    #[tokio::test]
    async fn a_topic_is_made_by_its_name_only_where_node_and_client_want_that() {
        let bus = FakeBus::default();
        let there = bus.clone();
        bus.on(move |request: v1::CreateStreamRequest| {
            there.stream(&request.stream.unwrap().stream, request.settings.unwrap().partitions);
            Ok(v1::CreateStreamResponse { created: true, ..v1::CreateStreamResponse::default() })
        });
        let named = || Some(["eu.bills", "shop.orders"].map(asked).to_vec());
        assert_eq!(told_in(&bus, 12, named()).await, ["eu.bills 3", "shop.orders 3"]);
        bus.create_topics();
        let request = MetadataRequest::default().with_topics(named()).with_allow_auto_topic_creation(false);
        assert_eq!(tell(&bus.caller(), 12, request).await.topics[1].error_code, 3);
        assert_eq!(told_in(&bus, 12, named()).await, ["eu.bills 3", "shop.orders 0"]);
        assert_eq!(
            told_in(&bus, 12, Some(vec![asked("__transaction_state")])).await,
            ["__transaction_state 3"]
        );
    }

    #[tokio::test]
    async fn what_is_internal_is_marked() {
        let bus = FakeBus::default();
        bus.stream("orders", 2);
        let topics = tell(&bus.caller(), 12, MetadataRequest::default().with_topics(None)).await.topics;
        assert_eq!(topics.iter().map(|topic| topic.is_internal).collect::<Vec<_>>(), [true, false, false]);
        assert_eq!((topics[0].partitions.len(), topics[0].partitions[0].error_code), (1, 0));
    }

    #[tokio::test]
    async fn a_topic_is_known_by_its_id() {
        let bus = FakeBus::default();
        let topic = Topic::of(bus.stream("orders", 3), ELSEWHERE).unwrap();
        let ids = [topic.id(), Uuid::from_u128(7)];
        let asked = ids.map(|id| MetadataRequestTopic::default().with_topic_id(id).with_name(None));
        let request = MetadataRequest::default().with_topics(Some(asked.to_vec()));
        let answer = tell(&bus.caller(), 12, request).await;
        answer.encode(&mut BytesMut::new(), 12).unwrap();
        let [known, unknown] = &answer.topics[..] else { panic!("{:?}", answer.topics) };
        assert_eq!((known.name.clone(), known.partitions.len()), (Some(topic_name("eu.orders")), 3));
        assert_eq!((unknown.name.clone(), unknown.topic_id, unknown.error_code), (None, ids[1], 100));
    }

    #[tokio::test]
    async fn partitions_come_page_by_page() {
        let bus = FakeBus::default();
        bus.on(|_: v1::WhoAmIRequest| Ok(v1::WhoAmIResponse::default()));
        for (name, partitions) in [("a", 3), ("b", 2), ("c", 1)] {
            bus.stream(name, partitions);
        }
        let topics = ["c", "b", "none", "a"];
        let topics = topics.map(|name| TopicRequest::default().with_name(topic_name(name))).to_vec();
        let (mut pages, mut from) = (Vec::new(), None);
        loop {
            let request = DescribeTopicPartitionsRequest::default()
                .with_topics(topics.clone())
                .with_response_partition_limit(2)
                .with_cursor(from);
            let answer = page(&bus.caller(), request).await;
            answer.encode(&mut BytesMut::new(), 0).unwrap();
            for partition in answer.topics.iter().flat_map(|topic| &topic.partitions) {
                assert!(partition.eligible_leader_replicas.is_some() && partition.last_known_elr.is_some());
            }
            let told = answer.topics.iter().map(|topic| {
                let partitions: Vec<i32> = topic.partitions.iter().map(|one| one.partition_index).collect();
                format!("{}{partitions:?}", topic.name.as_ref().unwrap().as_str())
            });
            pages.push(told.collect::<Vec<_>>().join(" "));
            let Some(next) = answer.next_cursor else { break };
            let next = describe_topic_partitions_request::Cursor::default()
                .with_topic_name(next.topic_name)
                .with_partition_index(next.partition_index);
            from = Some(next);
        }
        assert_eq!(pages, ["a[0, 1]", "a[2] b[0]", "b[1] c[0]", "none[]"]);
    }
}
