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
    DescribeClusterRequest, DescribeClusterResponse, DescribeTopicPartitionsRequest,
    DescribeTopicPartitionsResponse, ListPartitionReassignmentsRequest, ListPartitionReassignmentsResponse,
    MetadataRequest, MetadataResponse, TopicName,
};
use kafka_protocol::protocol::StrBytes;
use meridian_wire::{ApiError, Reason};

use super::names::Topic;
use super::permissions::AuthorizedOperations;
use super::replicas::{PartitionReplicas, broker_id};
use super::{admin, find, join_with_concurrency_limit, names};
use crate::redirects::shuffled_brokers_of_lost_zones;
use crate::session::Session;
use crate::{Broker, Caller, ClusterInfo, error_codes};

/// Maximum number of partitions in one page of DescribeTopicPartitions.
const MAX_PARTITIONS_PER_PAGE: i32 = 2000;
/// The DescribeCluster endpoint type for brokers, the only one supported.
const BROKER_ENDPOINT_TYPE: i8 = 1;

/// Handles Metadata.
pub(crate) async fn handle_metadata<C: Caller>(
    session: &Session<C>,
    version: i16,
    request: MetadataRequest,
) -> MetadataResponse {
    let mut response = build_metadata(session.caller(), version, request).await;
    let mut brokers = session.caller().redirect_brokers();
    if brokers.is_empty() {
        // Clients forget the brokers that are not listed, and would never leave a zone that is cut off.
        brokers = shuffled_brokers_of_lost_zones(session.caller());
        if !brokers.is_empty() && !session.recent_redirects().try_other_zones() {
            return response;
        }
    }
    redirect(&mut response, &brokers);
    response
}

/// Makes other regions' or zones' `brokers` the leaders and the controller, if there are any. This node stays listed, so that a
/// client that cannot reach them can return.
fn redirect(response: &mut MetadataResponse, brokers: &[Broker]) {
    let Some(controller) = brokers.first() else { return };
    let local_broker = std::mem::replace(&mut response.controller_id, broker_id(controller.node));
    response.brokers.retain(|broker| broker.node_id == local_broker);
    response.brokers.extend(brokers.iter().map(metadata_broker));
    for topic in &mut response.topics {
        // This node's catalog may lack new topics and terms. Clients ignore a leader with an outdated epoch.
        if topic.error_code == ResponseError::UnknownTopicOrPartition.code() {
            topic.error_code = ResponseError::LeaderNotAvailable.code();
        }
        for (partition, broker) in topic.partitions.iter_mut().zip(brokers.iter().cycle()) {
            let leader = broker_id(broker.node);
            (partition.leader_id, partition.leader_epoch) = (leader, -1);
            (partition.replica_nodes, partition.isr_nodes) = (vec![leader], vec![leader]);
            partition.offline_replicas.clear();
        }
    }
}

async fn build_metadata<C: Caller>(caller: &C, version: i16, request: MetadataRequest) -> MetadataResponse {
    let cluster = caller.cluster_info();
    let permissions = AuthorizedOperations::load(caller, request.include_topic_authorized_operations).await;
    // In version 0, an empty list requests all topics. In later versions null does, and an empty list requests only
    // the brokers.
    let wants_all_topics = request.topics.as_ref().is_none_or(|topics| version == 0 && topics.is_empty());
    let mut topics = Vec::new();
    if wants_all_topics {
        for topic in names::listed_topics(&caller.streams()).values() {
            topics.push(
                topic_metadata(caller, version, topic, &cluster)
                    .with_topic_authorized_operations(permissions.allowed_topic_operations(topic).await),
            );
        }
    } else {
        let mut requested_topics = request.topics.unwrap_or_default();
        let mut seen_topics = HashSet::new();
        requested_topics.retain(|topic| seen_topics.insert((topic.topic_id, topic.name.clone())));
        let auto_create = cluster.auto_create_topics && request.allow_auto_topic_creation;
        let lookup_results = join_with_concurrency_limit(
            requested_topics
                .iter()
                .map(|topic| find_or_create_topic(caller, topic, auto_create, &cluster))
                .collect(),
        )
        .await;
        for (requested, lookup) in requested_topics.into_iter().zip(lookup_results) {
            topics.push(match lookup {
                Ok(topic) => topic_metadata(caller, version, &topic, &cluster)
                    .with_topic_authorized_operations(permissions.allowed_topic_operations(&topic).await),
                Err(error) => MetadataResponseTopic::default()
                    .with_error_code(error.code())
                    .with_name(requested.name)
                    .with_topic_id(requested.topic_id),
            });
        }
    }
    let permissions = AuthorizedOperations::load(caller, request.include_cluster_authorized_operations)
        .await
        .allowed_cluster_operations()
        .await;
    MetadataResponse::default()
        .with_brokers(metadata_brokers(&cluster))
        .with_controller_id(broker_id(cluster.local_node))
        .with_cluster_id(Some(StrBytes::from_string(cluster.cluster_id)))
        .with_topics(topics)
        .with_cluster_authorized_operations(permissions)
}

/// Looks up a topic, and creates it if it is missing and `auto_create` is set.
async fn find_or_create_topic<C: Caller>(
    caller: &C,
    requested: &MetadataRequestTopic,
    auto_create: bool,
    cluster: &ClusterInfo,
) -> Result<Topic, ResponseError> {
    let lookup_result = find_requested_topic_in_local_catalog(caller, requested);
    let is_missing = matches!(lookup_result, Err(ResponseError::UnknownTopicOrPartition));
    // Never auto-create two kinds of name. A name with a region prefix, such as `eu.orders`, would permanently hide
    // the events from `eu` of a stream `orders` that is created later. One of Kafka's internal topics, such as
    // `__transaction_state`, would never contain what its readers expect.
    let is_reserved = |name: &TopicName| {
        name.starts_with("__") || cluster.regions.iter().any(|region| names::has_region_prefix(name, region))
    };
    let Some(name) = requested.name.clone().filter(|name| auto_create && is_missing && !is_reserved(name))
    else {
        return lookup_result;
    };
    // Query the catalog before creating the topic, because a lookup fails immediately if the catalog has no leader,
    // whereas a creation would wait for one.
    match find::topic_by_name(caller, &name).await {
        Err(error) if error.reason == Reason::StreamNotFound => {}
        lookup_result => return lookup_result.map_err(|error| to_metadata_error(&error)),
    }
    match admin::create_default_topic(caller, name).await {
        Ok(()) => find_requested_topic_in_local_catalog(caller, requested),
        Err(error) if error.is_retriable() => Err(ResponseError::LeaderNotAvailable),
        Err(error) => Err(error),
    }
}

/// Looks up a topic in this node's local state only, as a Kafka broker does. A remote lookup would delay every later
/// request on the connection.
fn find_requested_topic_in_local_catalog<C: Caller>(
    caller: &C,
    requested: &MetadataRequestTopic,
) -> Result<Topic, ResponseError> {
    if !requested.topic_id.is_nil() {
        return find::topic_by_id(caller, requested.topic_id).ok_or(ResponseError::UnknownTopicId);
    }
    let name = requested.name.as_ref().map_or("", |name| name.as_str());
    find::find_topic_in_local_catalog(caller, name).map_err(|error| to_metadata_error(&error))
}

fn to_metadata_error(error: &ApiError) -> ResponseError {
    // LEADER_NOT_AVAILABLE is the only retriable error that all clients accept in Metadata.
    if error.reason.is_passing() {
        ResponseError::LeaderNotAvailable
    } else {
        error_codes::to_kafka_error(error)
    }
}

fn metadata_broker(broker: &Broker) -> MetadataResponseBroker {
    MetadataResponseBroker::default()
        .with_node_id(broker_id(broker.node))
        .with_host(StrBytes::from_string(broker.host.clone()))
        .with_port(broker.port.into())
}

/// A broker's rack is its zone, or its region if it has no zone.
fn metadata_brokers(cluster: &ClusterInfo) -> Vec<MetadataResponseBroker> {
    let rack = |broker: &Broker| {
        StrBytes::from_string(
            broker.zone.as_ref().map_or_else(|| cluster.region.to_string(), ToString::to_string),
        )
    };
    cluster.brokers.iter().map(|broker| metadata_broker(broker).with_rack(Some(rack(broker)))).collect()
}

fn to_topic_name(name: &str) -> TopicName {
    TopicName(StrBytes::from_string(name.to_owned()))
}

fn topic_metadata(
    caller: &impl Caller,
    version: i16,
    topic: &Topic,
    cluster: &ClusterInfo,
) -> MetadataResponseTopic {
    let partitions = (0..topic.stream().partition_count).map(|partition| {
        let mut replicas = PartitionReplicas::look_up(caller, topic, partition, cluster);
        if version == 0 {
            // Clients of this version expect every replica to be a listed broker.
            replicas.all.retain(|id| cluster.brokers.iter().any(|broker| broker_id(broker.node) == *id));
            replicas.in_sync.retain(|id| replicas.all.contains(id));
        }
        MetadataResponsePartition::default()
            .with_error_code(replicas.error_code)
            .with_partition_index(partition.cast_signed())
            .with_leader_id(replicas.leader)
            .with_leader_epoch(topic.leader_epoch())
            .with_isr_nodes(replicas.in_sync)
            .with_replica_nodes(replicas.all)
            .with_offline_replicas(replicas.offline)
    });
    MetadataResponseTopic::default()
        .with_name(Some(to_topic_name(&topic.name())))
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
    let cluster = caller.cluster_info();
    if request.endpoint_type != BROKER_ENDPOINT_TYPE {
        let message = "controller endpoints are not supported: send controller requests to any broker";
        return DescribeClusterResponse::default()
            .with_error_code(ResponseError::MismatchedEndpointType.code())
            .with_error_message(Some(StrBytes::from_static_str(message)))
            .with_endpoint_type(request.endpoint_type);
    }
    let permissions = AuthorizedOperations::load(caller, request.include_cluster_authorized_operations)
        .await
        .allowed_cluster_operations()
        .await;
    let brokers = metadata_brokers(&cluster).into_iter().map(|broker| {
        DescribeClusterBroker::default()
            .with_broker_id(broker.node_id)
            .with_host(broker.host)
            .with_port(broker.port)
            .with_rack(broker.rack)
    });
    DescribeClusterResponse::default()
        .with_brokers(brokers.collect())
        .with_controller_id(broker_id(cluster.local_node))
        .with_cluster_id(StrBytes::from_string(cluster.cluster_id))
        .with_cluster_authorized_operations(permissions)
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
    describe_partitions_page(session.caller(), request).await
}

async fn describe_partitions_page<C: Caller>(
    caller: &C,
    request: DescribeTopicPartitionsRequest,
) -> DescribeTopicPartitionsResponse {
    let (cluster, permissions) = (caller.cluster_info(), AuthorizedOperations::load(caller, true).await);
    let (first_topic, mut first_partition) = match &request.cursor {
        Some(cursor) => (cursor.topic_name.to_string(), cursor.partition_index.max(0).cast_unsigned()),
        None => (String::new(), 0),
    };
    let mut topic_names: BTreeSet<String> =
        request.topics.iter().map(|topic| topic.name.to_string()).collect();
    if topic_names.is_empty() {
        topic_names = names::listed_topics(&caller.streams()).into_keys().collect();
    }
    let mut partitions_left =
        request.response_partition_limit.clamp(1, MAX_PARTITIONS_PER_PAGE).cast_unsigned();
    let mut response = DescribeTopicPartitionsResponse::default();
    for name in topic_names.range(first_topic.clone()..) {
        if *name != first_topic {
            first_partition = 0;
        }
        if partitions_left == 0 {
            return response.with_next_cursor(Some(page_cursor(name, first_partition)));
        }
        let topic_entry =
            DescribeTopicPartitionsResponseTopic::default().with_name(Some(to_topic_name(name)));
        let topic = match find::topic_by_name(caller, name).await {
            Ok(topic) => topic,
            Err(error) => {
                response.topics.push(topic_entry.with_error_code(error_codes::kafka_error_code(&error)));
                continue;
            }
        };
        let end_partition =
            topic.stream().partition_count.min(first_partition.saturating_add(partitions_left));
        partitions_left -= end_partition.saturating_sub(first_partition);
        let topic_entry = topic_entry
            .with_topic_id(topic.id())
            .with_is_internal(topic.is_hidden())
            .with_topic_authorized_operations(permissions.allowed_topic_operations(&topic).await)
            .with_partitions(
                (first_partition..end_partition)
                    .map(|partition| partition_description(caller, &topic, partition, &cluster))
                    .collect(),
            );
        response.topics.push(topic_entry);
        if end_partition < topic.stream().partition_count {
            return response.with_next_cursor(Some(page_cursor(name, end_partition)));
        }
    }
    response
}

/// Builds the cursor at which the next page starts.
fn page_cursor(name: &str, partition: u32) -> Cursor {
    Cursor::default().with_topic_name(to_topic_name(name)).with_partition_index(partition.cast_signed())
}

fn partition_description(
    caller: &impl Caller,
    topic: &Topic,
    partition: u32,
    cluster: &ClusterInfo,
) -> DescribeTopicPartitionsResponsePartition {
    let replicas = PartitionReplicas::look_up(caller, topic, partition, cluster);
    DescribeTopicPartitionsResponsePartition::default()
        .with_error_code(replicas.error_code)
        .with_partition_index(partition.cast_signed())
        .with_leader_id(replicas.leader)
        .with_leader_epoch(topic.leader_epoch())
        .with_isr_nodes(replicas.in_sync)
        .with_replica_nodes(replicas.all)
        .with_offline_replicas(replicas.offline)
        // Set the eligible leader replica lists to empty, because their default, null, makes the Java client fail.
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
    use crate::fake::{FakeBackend, REMOTE_ORIGIN};

    fn request_topic(name: &str) -> MetadataRequestTopic {
        MetadataRequestTopic::default().with_name(Some(to_topic_name(name)))
    }

    async fn topic_summaries(
        backend: &FakeBackend,
        version: i16,
        topics: Option<Vec<MetadataRequestTopic>>,
    ) -> Vec<String> {
        let request = MetadataRequest::default().with_topics(topics);
        let response = build_metadata(&backend.caller(), version, request).await;
        response.encode(&mut BytesMut::new(), version).unwrap();
        assert_eq!((response.brokers.len(), response.controller_id), (1, response.brokers[0].node_id));
        let topics = response.topics.iter();
        topics
            .map(|topic| format!("{} {}", topic.name.as_ref().unwrap().as_str(), topic.error_code))
            .collect()
    }

    #[tokio::test]
    async fn empty_topic_list_means_all_only_in_v0() {
        let backend = FakeBackend::default();
        backend.create_stream("orders", 2);
        for version in 0..=13 {
            let all_topics = ["__consumer_offsets 0", "eu.orders 0", "orders 0"];
            let no_topics: [&str; 0] = [];
            assert_eq!(topic_summaries(&backend, version, None).await, all_topics);
            let empty_list_summaries = topic_summaries(&backend, version, Some(Vec::new())).await;
            assert_eq!(
                empty_list_summaries,
                if version == 0 { &all_topics[..] } else { &no_topics[..] },
                "{version}"
            );
            let topics_by_name = ["orders", "none", "orders"].map(request_topic).to_vec();
            assert_eq!(
                topic_summaries(&backend, version, Some(topics_by_name)).await,
                ["orders 0", "none 3"]
            );
        }
    }

    #[tokio::test]
    async fn auto_creates_only_if_node_and_client_allow() {
        let backend = FakeBackend::default();
        let handler_backend = backend.clone();
        backend.on_rpc(move |request: v1::CreateStreamRequest| {
            handler_backend
                .create_stream(&request.stream.unwrap().stream, request.settings.unwrap().partitions);
            Ok(v1::CreateStreamResponse { created: true, ..v1::CreateStreamResponse::default() })
        });
        let topics_by_name = || Some(["eu.bills", "shop.orders"].map(request_topic).to_vec());
        assert_eq!(topic_summaries(&backend, 12, topics_by_name()).await, ["eu.bills 3", "shop.orders 3"]);
        backend.enable_auto_create();
        let request =
            MetadataRequest::default().with_topics(topics_by_name()).with_allow_auto_topic_creation(false);
        assert_eq!(build_metadata(&backend.caller(), 12, request).await.topics[1].error_code, 3);
        assert_eq!(topic_summaries(&backend, 12, topics_by_name()).await, ["eu.bills 3", "shop.orders 0"]);
        assert_eq!(
            topic_summaries(&backend, 12, Some(vec![request_topic("__transaction_state")])).await,
            ["__transaction_state 3"]
        );
        let aliases = Some(["us.bills", "us-v1.bills"].map(request_topic).to_vec());
        assert_eq!(topic_summaries(&backend, 12, aliases).await, ["us.bills 3", "us-v1.bills 3"]);
    }

    #[test]
    fn rack_is_the_zone_or_else_the_region() {
        let backend = FakeBackend::default();
        backend.set_zones(&["a", ""], &[]);
        let brokers = metadata_brokers(&backend.caller().cluster_info());
        assert_eq!(
            brokers.iter().map(|broker| broker.rack.as_deref()).collect::<Vec<_>>(),
            [Some("a"), Some("us")]
        );
    }

    #[tokio::test]
    async fn marks_internal_topics() {
        let backend = FakeBackend::default();
        backend.create_stream("orders", 2);
        let topics =
            build_metadata(&backend.caller(), 12, MetadataRequest::default().with_topics(None)).await.topics;
        assert_eq!(topics.iter().map(|topic| topic.is_internal).collect::<Vec<_>>(), [true, false, false]);
        assert_eq!((topics[0].partitions.len(), topics[0].partitions[0].error_code), (1, 0));
    }

    #[tokio::test]
    async fn alias_resolves_by_name_and_id_until_a_stream_takes_its_name() {
        let backend = FakeBackend::default();
        backend.create_stream("orders", 2);
        for name in ["us.orders", "us-v1.orders", "eu-v1.orders"] {
            let request = MetadataRequest::default().with_topics(Some(vec![request_topic(name)]));
            let topic = build_metadata(&backend.caller(), 12, request).await.topics.remove(0);
            assert_eq!((topic.name, topic.partitions.len()), (Some(to_topic_name(name)), 2));
            let by_id = MetadataRequestTopic::default().with_topic_id(topic.topic_id).with_name(None);
            assert_eq!(topic_summaries(&backend, 12, Some(vec![by_id])).await, [format!("{name} 0")]);
            backend.create_stream(name, 1);
            assert!(
                find::find_topic_in_local_catalog(&backend.caller(), name).unwrap().is_writable_by_clients()
            );
            assert_eq!(find::topic_by_id(&backend.caller(), topic.topic_id), None);
        }
    }

    #[tokio::test]
    async fn finds_topic_by_id() {
        let backend = FakeBackend::default();
        let topic = Topic::for_origin(backend.create_stream("orders", 3), REMOTE_ORIGIN).unwrap();
        let topic_ids = [topic.id(), Uuid::from_u128(7)];
        let requested_topics =
            topic_ids.map(|id| MetadataRequestTopic::default().with_topic_id(id).with_name(None));
        let request = MetadataRequest::default().with_topics(Some(requested_topics.to_vec()));
        let response = build_metadata(&backend.caller(), 12, request).await;
        response.encode(&mut BytesMut::new(), 12).unwrap();
        let [known_topic, unknown_topic] = &response.topics[..] else { panic!("{:?}", response.topics) };
        assert_eq!(
            (known_topic.name.clone(), known_topic.partitions.len()),
            (Some(to_topic_name("eu.orders")), 3)
        );
        assert_eq!(
            (unknown_topic.name.clone(), unknown_topic.topic_id, unknown_topic.error_code),
            (None, topic_ids[1], 100)
        );
    }

    #[tokio::test]
    async fn paginates_partitions() {
        let backend = FakeBackend::default();
        backend.on_rpc(|_: v1::WhoAmIRequest| Ok(v1::WhoAmIResponse::default()));
        for (name, partitions) in [("a", 3), ("b", 2), ("c", 1)] {
            backend.create_stream(name, partitions);
        }
        let topics = ["c", "b", "none", "a"];
        let topics = topics.map(|name| TopicRequest::default().with_name(to_topic_name(name))).to_vec();
        let (mut pages, mut from) = (Vec::new(), None);
        loop {
            let request = DescribeTopicPartitionsRequest::default()
                .with_topics(topics.clone())
                .with_response_partition_limit(2)
                .with_cursor(from);
            let response = describe_partitions_page(&backend.caller(), request).await;
            response.encode(&mut BytesMut::new(), 0).unwrap();
            for partition in response.topics.iter().flat_map(|topic| &topic.partitions) {
                assert!(partition.eligible_leader_replicas.is_some() && partition.last_known_elr.is_some());
            }
            let summaries = response.topics.iter().map(|topic| {
                let partitions: Vec<i32> =
                    topic.partitions.iter().map(|entry| entry.partition_index).collect();
                format!("{}{partitions:?}", topic.name.as_ref().unwrap().as_str())
            });
            pages.push(summaries.collect::<Vec<_>>().join(" "));
            let Some(next_cursor) = response.next_cursor else { break };
            let next_cursor = describe_topic_partitions_request::Cursor::default()
                .with_topic_name(next_cursor.topic_name)
                .with_partition_index(next_cursor.partition_index);
            from = Some(next_cursor);
        }
        assert_eq!(pages, ["a[0, 1]", "a[2] b[0]", "b[1] c[0]", "none[]"]);
    }
}
