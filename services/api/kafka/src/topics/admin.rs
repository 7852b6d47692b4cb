//! Handles CreateTopics, CreatePartitions, DeleteTopics and DeleteRecords.
//!
//! Changes apply in every region, because streams are cluster-wide. Each region places partitions itself, so a replica
//! assignment is only validated and used for its partition count.

use std::collections::HashSet;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::create_partitions_request::CreatePartitionsTopic;
use kafka_protocol::messages::create_partitions_response::CreatePartitionsTopicResult;
use kafka_protocol::messages::create_topics_request::CreatableTopic;
use kafka_protocol::messages::create_topics_response::{CreatableTopicConfigs, CreatableTopicResult};
use kafka_protocol::messages::delete_records_request::DeleteRecordsTopic;
use kafka_protocol::messages::delete_records_response::{
    DeleteRecordsPartitionResult, DeleteRecordsTopicResult,
};
use kafka_protocol::messages::delete_topics_request::DeleteTopicState;
use kafka_protocol::messages::delete_topics_response::DeletableTopicResult;
use kafka_protocol::messages::{
    BrokerId, CreatePartitionsRequest, CreatePartitionsResponse, CreateTopicsRequest, CreateTopicsResponse,
    DeleteRecordsRequest, DeleteRecordsResponse, DeleteTopicsRequest, DeleteTopicsResponse, TopicName,
};
use kafka_protocol::protocol::StrBytes;
use meridian_types::{Cursor, Offset, StreamName, limits};
use meridian_wire::v1;
use uuid::Uuid;

use super::configs::config_source;
use super::names::{self, Topic};
use super::offsets::{index_offsets_by_lane, offsets_for_lane};
use super::replicas::{broker_id, replica_count};
use super::settings::{self, ConfigValues, DEFAULT_PARTITION_COUNT};
use super::stream_catalog::{self, stream_ref};
use super::{TopicError, find, join_with_concurrency_limit};
use crate::session::Session;
use crate::{Caller, ClusterInfo, LaneOffsets};

/// The DeleteRecords offset that deletes all records.
const DELETE_ALL_RECORDS_OFFSET: i64 = -1;
/// Time to wait for a change to reach the nodes, if the request has no timeout.
const DEFAULT_PROPAGATION_TIMEOUT_MS: u64 = 2000;

/// Converts a request's timeout to the time to wait for a change to reach the nodes. Negative values become 0.
fn propagation_timeout_ms(timeout_ms: i32) -> u64 {
    u64::try_from(timeout_ms).unwrap_or_default()
}

/// The response for one topic of a request, and the change that it made or validated.
type TopicOutcome<T> = Result<(T, v1::ProposedChange), TopicError>;

/// Rejects the changes that are valid alone, but not after the earlier ones, such as those that exceed a quota.
///
/// The changes must first be validated alone, because one denied change makes the rest of a dry run inconclusive.
async fn validate_together<C: Caller, T: Send>(caller: &C, outcomes: &mut [TopicOutcome<T>]) {
    let changes: Vec<v1::ProposedChange> = outcomes.iter().flatten().map(|valid| valid.1.clone()).collect();
    let count = changes.len();
    if count < 2 {
        return;
    }
    let refusals: Vec<_> = match caller.call_rpc(v1::ValidateChangesRequest { changes }).await {
        Ok(response) => response.results.iter().map(|result| result.outcome().err()).collect(),
        Err(error) => vec![Some(error); count],
    };
    for (outcome, refusal) in outcomes.iter_mut().filter(|outcome| outcome.is_ok()).zip(refusals) {
        if let Some(error) = refusal {
            *outcome = Err(error.into());
        }
    }
}

/// Handles CreateTopics.
pub(crate) async fn create_topics<C: Caller>(
    session: &Session<C>,
    _version: i16,
    request: CreateTopicsRequest,
) -> CreateTopicsResponse {
    create_all_topics(session.caller(), request).await
}

async fn create_all_topics<C: Caller>(caller: &C, request: CreateTopicsRequest) -> CreateTopicsResponse {
    let timeout_ms = (!request.validate_only).then(|| propagation_timeout_ms(request.timeout_ms));
    let mut create_results = join_with_concurrency_limit(
        request.topics.iter().map(|topic| create_topic(caller, topic, timeout_ms)).collect(),
    )
    .await;
    if request.validate_only {
        validate_together(caller, &mut create_results).await;
    }
    let topic_results = request.topics.iter().zip(create_results).map(|(topic, outcome)| {
        let result = match outcome {
            Ok((created, _)) => created,
            Err(rejection) => CreatableTopicResult::default()
                .with_error_code(rejection.controller_error_code())
                .with_error_message(rejection.into_message()),
        };
        result.with_name(topic.name.clone())
    });
    CreateTopicsResponse::default().with_topics(topic_results.collect())
}

/// Creates a topic with default settings. Succeeds if the topic already exists.
pub(super) async fn create_default_topic<C: Caller>(
    caller: &C,
    name: TopicName,
) -> Result<(), ResponseError> {
    let requested_topic =
        CreatableTopic::default().with_name(name).with_num_partitions(-1).with_replication_factor(-1);
    match create_topic(caller, &requested_topic, Some(DEFAULT_PROPAGATION_TIMEOUT_MS)).await {
        Err(rejection) if rejection.error != ResponseError::TopicAlreadyExists => Err(rejection.error),
        _ => Ok(()),
    }
}

/// Creates a topic, or only validates the request if `timeout_ms` is `None`.
async fn create_topic<C: Caller>(
    caller: &C,
    requested_topic: &CreatableTopic,
    timeout_ms: Option<u64>,
) -> TopicOutcome<CreatableTopicResult> {
    let (cluster, name) = (caller.cluster_info(), requested_topic.name.as_str());
    StreamName::new(name)
        .map_err(|error| TopicError::new(ResponseError::InvalidTopicException, error.to_string()))?;
    // Ignore aliases, so that a new topic can take an alias's name. For example, MirrorMaker 2 creates `us.orders` for
    // a source cluster named `us`.
    match names::resolve_topic_name(name, |stream| caller.cached_stream(stream))
        .filter(|topic| !topic.is_alias())
    {
        Some(topic) if topic.is_writable_by_clients() => return Err(already_exists_error(name)),
        Some(topic) => {
            let rejection = TopicError::read_only_topic(&topic, "choose another name");
            return Err(TopicError { error: ResponseError::TopicAlreadyExists, ..rejection });
        }
        None => {}
    }
    let settings = stream_settings(requested_topic, &cluster)?;
    let v1::KafkaDefaults { home_topics, ordered_topics, automatic_failover, .. } = caller.tenant_defaults();
    // Do not make compacted or repartition topics ordered. Kafka Streams and Kafka Connect need the offsets of the
    // events that they produce to such topics, and a publish to an ordered stream returns no offset.
    let needs_offsets =
        settings::topic_rules(&settings.labels).is_compacted || name.ends_with("-repartition");
    let global_order = ordered_topics && !needs_offsets;
    let home =
        home_topics.then(|| v1::HomeSettings { region: String::new(), automatic_failover, global_order });
    let stream = Some(stream_ref(name));
    let request = v1::CreateStreamRequest {
        stream,
        settings: Some(v1::StreamSettings { home, ..settings.clone() }),
        timeout_ms: timeout_ms.unwrap_or_default(),
    };
    let change = v1::ProposedChange::new(&request);
    let response = stream_catalog::call_or_validate(caller, request, timeout_ms.is_none())
        .await
        .map_err(TopicError::from_settings_error)?;
    if !response.created {
        return Err(already_exists_error(name));
    }
    let mut id = Uuid::nil();
    if timeout_ms.is_some() {
        id = caller.stream(name).await.ok().and_then(Topic::for_local_region).map_or(id, |topic| topic.id());
    }
    let configs =
        settings::describe_topic_config(&settings, replica_count(&cluster)).into_iter().map(|entry| {
            CreatableTopicConfigs::default()
                .with_name(StrBytes::from_static_str(entry.name))
                .with_config_source(config_source(&entry))
                .with_value(Some(StrBytes::from_string(entry.value)))
        });
    let created = CreatableTopicResult::default()
        .with_error_message(None)
        .with_topic_id(id)
        .with_num_partitions(settings.partitions.cast_signed())
        .with_replication_factor(i16::try_from(replica_count(&cluster)).unwrap_or(i16::MAX))
        .with_configs(Some(configs.collect()));
    Ok((created, change))
}

fn already_exists_error(name: &str) -> TopicError {
    TopicError::new(ResponseError::TopicAlreadyExists, format!("topic {name} already exists"))
}

/// Converts a topic creation request to stream settings.
fn stream_settings(
    requested_topic: &CreatableTopic,
    cluster: &ClusterInfo,
) -> Result<v1::StreamSettings, TopicError> {
    let partitions = match (requested_topic.num_partitions, requested_topic.replication_factor) {
        (-1, -1) if !requested_topic.assignments.is_empty() => {
            let partition_indexes: HashSet<i32> =
                requested_topic.assignments.iter().map(|entry| entry.partition_index).collect();
            let assignment_count = i32::try_from(requested_topic.assignments.len()).unwrap_or(i32::MAX);
            if !(0..assignment_count).all(|partition| partition_indexes.contains(&partition)) {
                let message = "assign each partition exactly once, numbered consecutively from 0";
                return Err(TopicError::new(ResponseError::InvalidReplicaAssignment, message));
            }
            requested_topic
                .assignments
                .iter()
                .try_for_each(|entry| check_assigned_brokers(&entry.broker_ids, cluster))?;
            assignment_count
        }
        _ if !requested_topic.assignments.is_empty() => {
            let message = "the partition count and the replication factor must both be -1 when the request has an \
                 explicit assignment";
            return Err(TopicError::new(ResponseError::InvalidRequest, message));
        }
        (_, replicas) if replicas == 0 || replicas < -1 => {
            let message = "the replication factor must be at least 1, or -1 for the default. Valid values have no \
             effect, because each region sets its own replica count";
            return Err(TopicError::new(ResponseError::InvalidReplicationFactor, message));
        }
        (-1, _) => DEFAULT_PARTITION_COUNT.cast_signed(),
        (partitions, _) => partitions,
    };
    let mut settings = v1::StreamSettings {
        partitions: check_partition_count(partitions)?,
        ..v1::StreamSettings::default()
    };
    let mut configs = ConfigValues::new();
    let mut config_entries = requested_topic.configs.iter();
    config_entries
        .try_for_each(|entry| {
            settings::apply_config_change(
                &mut configs,
                &entry.name,
                settings::CONFIG_OPERATION_SET,
                entry.value.as_deref(),
            )
        })
        .and_then(|()| settings::write_topic_configs(&configs, &mut settings))
        .map_err(|reason| TopicError::new(ResponseError::InvalidConfig, reason))?;
    Ok(settings)
}

/// Validates a partition count.
fn check_partition_count(partitions: i32) -> Result<u32, TopicError> {
    let valid_count = u32::try_from(partitions).ok().filter(|count| (1..=limits::PARTITIONS).contains(count));
    valid_count.ok_or_else(|| {
        let message = format!("a topic must have 1 to {} partitions, not {partitions}", limits::PARTITIONS);
        TopicError::new(ResponseError::InvalidPartitions, message)
    })
}

/// Rejects an assignment that is empty, or names an unknown or duplicate broker.
fn check_assigned_brokers(assigned_brokers: &[BrokerId], cluster: &ClusterInfo) -> Result<(), TopicError> {
    let reject = |message: String| Err(TopicError::new(ResponseError::InvalidReplicaAssignment, message));
    let mut seen_brokers = HashSet::new();
    for id in assigned_brokers {
        if !cluster.brokers.iter().any(|broker| broker_id(broker.node) == *id) {
            return reject(format!("broker {} does not exist", id.0));
        }
        if !seen_brokers.insert(*id) {
            return reject(format!("a partition is assigned to broker {} twice", id.0));
        }
    }
    if assigned_brokers.is_empty() {
        reject("a partition is not assigned to any broker".to_owned())
    } else {
        Ok(())
    }
}

/// Handles CreatePartitions.
pub(crate) async fn create_partitions<C: Caller>(
    session: &Session<C>,
    _version: i16,
    request: CreatePartitionsRequest,
) -> CreatePartitionsResponse {
    add_partitions_to_all_topics(session.caller(), request).await
}

async fn add_partitions_to_all_topics<C: Caller>(
    caller: &C,
    request: CreatePartitionsRequest,
) -> CreatePartitionsResponse {
    let add_outcome: Vec<_> =
        request.topics.iter().map(|topic| add_partitions(caller, topic, request.validate_only)).collect();
    let mut outcomes = join_with_concurrency_limit(add_outcome).await;
    if request.validate_only {
        validate_together(caller, &mut outcomes).await;
    }
    let results = request.topics.iter().zip(outcomes).map(|(topic, outcome)| {
        let (error, message) = outcome.map_or_else(
            |rejection| (rejection.controller_error_code(), rejection.into_message()),
            |_| (0, None),
        );
        CreatePartitionsTopicResult::default()
            .with_name(topic.name.clone())
            .with_error_code(error)
            .with_error_message(message)
    });
    CreatePartitionsResponse::default().with_results(results.collect())
}

async fn add_partitions<C: Caller>(
    caller: &C,
    requested_topic: &CreatePartitionsTopic,
    validate_only: bool,
) -> TopicOutcome<()> {
    let topic = find::topic_by_name(caller, &requested_topic.name).await?;
    if !topic.is_writable_by_clients() {
        return Err(TopicError::read_only_topic(
            &topic,
            "add partitions to the topic that has the same name as the stream; the partitions are added \
             in all regions",
        ));
    }
    let (stream, mut settings) = stream_catalog::get_stream(caller, &topic).await?;
    let (old_count, new_count) = (settings.partitions, check_partition_count(requested_topic.count)?);
    if new_count <= old_count {
        let message = format!(
            "topic {} already has {old_count} partitions; the partition count can only be increased",
            topic.name()
        );
        return Err(TopicError::new(ResponseError::InvalidPartitions, message));
    }
    if let Some(assignments) = &requested_topic.assignments {
        let added_partitions = (new_count - old_count) as usize;
        if assignments.len() != added_partitions {
            let message = format!(
                "the assignment lists {} partitions, but the request adds {added_partitions}",
                assignments.len()
            );
            return Err(TopicError::new(ResponseError::InvalidReplicaAssignment, message));
        }
        let cluster = caller.cluster_info();
        assignments.iter().try_for_each(|entry| check_assigned_brokers(&entry.broker_ids, &cluster))?;
    }
    settings.partitions = new_count;
    let request = stream_catalog::update_request(stream, settings);
    let change = v1::ProposedChange::new(&request);
    stream_catalog::call_or_validate(caller, request, validate_only).await?;
    Ok(((), change))
}

/// Handles DeleteTopics.
pub(crate) async fn delete_topics<C: Caller>(
    session: &Session<C>,
    _version: i16,
    request: DeleteTopicsRequest,
) -> DeleteTopicsResponse {
    delete_requested_topics(session.caller(), request).await
}

async fn delete_requested_topics<C: Caller>(
    caller: &C,
    request: DeleteTopicsRequest,
) -> DeleteTopicsResponse {
    let timeout_ms = propagation_timeout_ms(request.timeout_ms);
    // Up to version 5, topics are identified by name only.
    let named_topics =
        request.topic_names.into_iter().map(|name| DeleteTopicState::default().with_name(Some(name)));
    let topics: Vec<DeleteTopicState> = request.topics.into_iter().chain(named_topics).collect();
    let delete_results = join_with_concurrency_limit(
        topics.iter().map(|topic| delete_topic(caller, topic, timeout_ms)).collect(),
    )
    .await;
    let results = topics.into_iter().zip(delete_results).map(|(requested_topic, result)| match result {
        Ok(topic) => DeletableTopicResult::default()
            .with_name(Some(TopicName(StrBytes::from_string(topic.name()))))
            .with_topic_id(topic.id()),
        Err(rejection) => DeletableTopicResult::default()
            .with_name(requested_topic.name)
            .with_topic_id(requested_topic.topic_id)
            .with_error_code(rejection.controller_error_code())
            .with_error_message(rejection.into_message()),
    });
    DeleteTopicsResponse::default().with_responses(results.collect())
}

async fn delete_topic<C: Caller>(
    caller: &C,
    requested_topic: &DeleteTopicState,
    timeout_ms: u64,
) -> Result<Topic, TopicError> {
    let topic = if requested_topic.topic_id.is_nil() {
        find::topic_by_name(caller, requested_topic.name.as_ref().map_or("", |name| name.as_str())).await?
    } else {
        let unknown_id_error =
            || TopicError::new(ResponseError::UnknownTopicId, "the requested topic id does not exist");
        find::topic_by_id(caller, requested_topic.topic_id).ok_or_else(unknown_id_error)?
    };
    if !topic.is_writable_by_clients() {
        return Err(TopicError::read_only_topic(
            &topic,
            "a view cannot be deleted on its own. To delete the whole stream in all regions, delete the \
             topic that has the same name as the stream",
        ));
    }
    let stream = topic.stream();
    let request = v1::DeleteStreamRequest {
        stream: Some(stream_ref(stream.name.as_str())),
        timeout_ms,
        // Pass the stream id, so that the request cannot delete a newer stream that has since been created under the
        // same name.
        stream_id: stream.id.0,
    };
    caller.call_rpc(request).await?;
    Ok(topic)
}

/// Handles DeleteRecords.
pub(crate) async fn delete_records<C: Caller>(
    session: &Session<C>,
    _version: i16,
    request: DeleteRecordsRequest,
) -> DeleteRecordsResponse {
    trim_all_topics(session.caller(), request).await
}

async fn trim_all_topics<C: Caller>(caller: &C, request: DeleteRecordsRequest) -> DeleteRecordsResponse {
    let trim_results =
        join_with_concurrency_limit(request.topics.iter().map(|topic| trim_topic(caller, topic)).collect())
            .await;
    let results = request.topics.into_iter().zip(trim_results).map(|(topic, result)| {
        let low_watermarks =
            result.unwrap_or_else(|rejection| vec![Err(rejection.error); topic.partitions.len()]);
        let partitions = topic.partitions.iter().zip(low_watermarks).map(|(entry, low_watermark)| {
            DeleteRecordsPartitionResult::default()
                .with_partition_index(entry.partition_index)
                .with_low_watermark(low_watermark.map_or(-1, |low_watermark| low_watermark.0.cast_signed()))
                .with_error_code(low_watermark.map_or_else(|error| error.code(), |_| 0))
        });
        DeleteRecordsTopicResult::default().with_name(topic.name).with_partitions(partitions.collect())
    });
    DeleteRecordsResponse::default().with_topics(results.collect())
}

/// Deletes records and returns each partition's new low watermark.
async fn trim_topic<C: Caller>(
    caller: &C,
    requested_topic: &DeleteRecordsTopic,
) -> Result<Vec<Result<Offset, ResponseError>>, TopicError> {
    let topic = find::topic_by_name(caller, &requested_topic.name).await?;
    if !topic.is_writable_by_clients() {
        return Err(TopicError::read_only_topic(
            &topic,
            "to delete records, connect to the region that published them, and use the topic that has the \
             same name as the stream",
        ));
    }
    if topic.stream().topic_rules.is_compacted
        && !settings::cleanup_policy(&stream_catalog::get_stream(caller, &topic).await?.1).delete
    {
        let message = format!(
            "topic {} has cleanup.policy=compact; to delete records, set cleanup.policy=compact,delete",
            topic.name()
        );
        return Err(TopicError::new(ResponseError::PolicyViolation, message));
    }
    let extents = index_offsets_by_lane(caller.lane_offsets(topic.stream(), None).await?);
    let (mut trim_cursor, mut trims) = (Cursor::start(topic.stream().id), Vec::new());
    let low_watermarks = requested_topic.partitions.iter().map(|entry| -> Result<Offset, ResponseError> {
        let lane = topic.lane(entry.partition_index).ok_or(ResponseError::UnknownTopicOrPartition)?;
        let LaneOffsets { start_offset, end_offset, .. } = offsets_for_lane(lane, &extents)?;
        let requested_offset = if entry.offset == DELETE_ALL_RECORDS_OFFSET {
            Some(end_offset)
        } else {
            u64::try_from(entry.offset).ok().map(Offset)
        };
        let low_watermark = requested_offset
            .filter(|offset| *offset <= end_offset)
            .ok_or(ResponseError::OffsetOutOfRange)?
            .max(start_offset);
        if low_watermark > start_offset {
            trims.push((lane, low_watermark));
        }
        Ok(low_watermark)
    });
    let low_watermarks = low_watermarks.collect();
    for (lane, low_watermark) in trims {
        for (lane, position) in topic.stream().stored_lane_offsets(caller, lane, low_watermark).await? {
            trim_cursor.set(lane.origin, lane.partition, position);
        }
    }
    if trim_cursor.lanes().next().is_some() {
        let stream = Some(stream_ref(topic.stream().name.as_str()));
        let request = v1::TrimStreamRequest { stream, before: trim_cursor.to_bytes().into() };
        caller.call_rpc(request).await?;
    }
    Ok(low_watermarks)
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use kafka_protocol::messages::create_topics_request::{CreatableReplicaAssignment, CreatableTopicConfig};
    use kafka_protocol::messages::delete_records_request::DeleteRecordsPartition;
    use kafka_protocol::protocol::Encodable as _;
    use meridian_types::{Lane, Partition};
    use meridian_wire::{ApiError, Reason};

    use super::*;
    use crate::fake::{FakeBackend, LOCAL_ORIGIN, build_batch};

    fn topic_name(name: &str) -> TopicName {
        TopicName(StrBytes::from_string(name.to_owned()))
    }

    fn creatable_topic(name: &str, partitions: i32, replicas: i16) -> CreatableTopic {
        CreatableTopic::default()
            .with_name(topic_name(name))
            .with_num_partitions(partitions)
            .with_replication_factor(replicas)
    }

    #[test]
    fn partition_count_follows_request_or_assignment() {
        let cluster = FakeBackend::default().caller().cluster_info();
        let partitions =
            |topic: &CreatableTopic| stream_settings(topic, &cluster).map(|settings| settings.partitions);
        let error_code = |topic: &CreatableTopic| partitions(topic).unwrap_err().code();
        assert_eq!(partitions(&creatable_topic("a", -1, -1)), Ok(DEFAULT_PARTITION_COUNT));
        assert_eq!(partitions(&creatable_topic("a", 6, 3)), Ok(6));
        assert_eq!([0, -2, 1025].map(|count| error_code(&creatable_topic("a", count, 1))), [37; 3]);
        assert_eq!([0, -2].map(|replicas| error_code(&creatable_topic("a", 1, replicas))), [38; 2]);
        let topic_with_assignments = |items: &[(i32, i32)]| {
            let items = items.iter().map(|(partition, broker)| {
                CreatableReplicaAssignment::default()
                    .with_partition_index(*partition)
                    .with_broker_ids(vec![BrokerId(*broker)])
            });
            creatable_topic("a", -1, -1).with_assignments(items.collect())
        };
        assert_eq!(partitions(&topic_with_assignments(&[(1, 1), (0, 1)])), Ok(2));
        for invalid_assignment in [&[(1, 1)][..], &[(0, 1), (0, 1)], &[(0, 7)]] {
            assert_eq!(error_code(&topic_with_assignments(invalid_assignment)), 39, "{invalid_assignment:?}");
        }
        assert_eq!(error_code(&topic_with_assignments(&[(0, 1)]).with_num_partitions(1)), 42);
    }

    #[tokio::test]
    async fn creates_stream_and_rejects_duplicate_name() {
        let backend = FakeBackend::default();
        let handler_backend = backend.clone();
        backend.on_rpc(move |request: v1::CreateStreamRequest| {
            let settings = request.settings.unwrap();
            assert_eq!(settings.retention_ms, Some(60_000));
            handler_backend.create_stream(&request.stream.unwrap().stream, settings.partitions);
            Ok(v1::CreateStreamResponse { created: true, ..v1::CreateStreamResponse::default() })
        });
        let config = |name: &'static str, value: &'static str| {
            CreatableTopicConfig::default().with_name(name.into()).with_value(Some(value.into()))
        };
        let orders_topic =
            || creatable_topic("orders", 2, 1).with_configs(vec![config("retention.ms", "60000")]);
        let topics = vec![
            orders_topic(),
            creatable_topic("a/b", 1, 1),
            creatable_topic("c", 1, 1).with_configs(vec![config("x", "1")]),
        ];
        let send_create = async |topics: Vec<CreatableTopic>| {
            let response =
                create_all_topics(&backend.caller(), CreateTopicsRequest::default().with_topics(topics))
                    .await;
            (2..=7).for_each(|version| response.encode(&mut BytesMut::new(), version).unwrap());
            response.topics
        };
        let create_results = send_create(topics).await;
        assert_eq!(create_results.iter().map(|topic| topic.error_code).collect::<Vec<_>>(), [0, 17, 40]);
        let topic = Topic::for_local_region(backend.caller().stream("orders").await.unwrap()).unwrap();
        assert_eq!((create_results[0].topic_id, create_results[0].num_partitions), (topic.id(), 2));
        let duplicate_topic_results =
            send_create(vec![orders_topic(), creatable_topic("eu.orders", 1, 1)]).await;
        assert_eq!(
            duplicate_topic_results.iter().map(|topic| topic.error_code).collect::<Vec<_>>(),
            [36, 36]
        );
        for alias in ["us.orders", "us-v1.orders"] {
            let results = send_create(vec![orders_topic().with_name(topic_name(alias))]).await;
            assert_eq!(results[0].error_code, 0, "{alias}");
            assert!(
                find::find_topic_in_local_catalog(&backend.caller(), alias).unwrap().is_writable_by_clients(),
                "{alias}"
            );
        }
    }

    #[tokio::test]
    async fn stopping_node_returns_not_controller() {
        let backend = FakeBackend::default();
        backend.on_rpc(|_: v1::CreateStreamRequest| {
            Err::<v1::CreateStreamResponse, _>(ApiError::new(Reason::NotReady, "this node is stopping"))
        });
        let request = CreateTopicsRequest::default().with_topics(vec![creatable_topic("orders", 1, 1)]);
        let response = create_all_topics(&backend.caller(), request).await;
        assert_eq!(response.topics[0].error_code, ResponseError::NotController.code());
    }

    #[tokio::test]
    async fn deletes_only_local_topic() {
        let backend = FakeBackend::default();
        let orders_stream = backend.create_stream("orders", 1);
        backend.on_rpc(move |request: v1::DeleteStreamRequest| {
            assert_eq!((request.stream_id, request.timeout_ms), (orders_stream.id.0, 500));
            Ok(v1::DeleteStreamResponse::default())
        });
        let local_topic = Topic::for_local_region(backend.caller().stream("orders").await.unwrap()).unwrap();
        let delete_by_id = |id| DeleteTopicState::default().with_topic_id(id);
        let delete_state_by_name = |name| DeleteTopicState::default().with_name(Some(topic_name(name)));
        let topics = vec![
            delete_by_id(local_topic.id()),
            delete_state_by_name("eu.orders"),
            delete_state_by_name("none"),
            delete_by_id(Uuid::from_u128(7)),
            delete_state_by_name("us.orders"),
            delete_by_id(find::find_topic_in_local_catalog(&backend.caller(), "us-v1.orders").unwrap().id()),
        ];
        let request = DeleteTopicsRequest::default().with_topics(topics).with_timeout_ms(500);
        let response = delete_requested_topics(&backend.caller(), request).await;
        response.encode(&mut BytesMut::new(), 6).unwrap();
        let results = response.responses.iter().map(|entry| entry.error_code);
        assert_eq!(results.collect::<Vec<_>>(), [0, 29, 3, 100, 29, 29]);
        assert_eq!(response.responses[0].name, Some(topic_name("orders")));
        let names = vec![topic_name("orders")];
        let request = DeleteTopicsRequest::default().with_topic_names(names).with_timeout_ms(500);
        let response = delete_requested_topics(&backend.caller(), request).await;
        response.encode(&mut BytesMut::new(), 1).unwrap();
        assert_eq!(response.responses[0].error_code, 0);
    }

    #[tokio::test]
    async fn delete_records_respects_cleanup_policy() {
        for (policy, error) in [("compact", ResponseError::PolicyViolation.code()), ("compact,delete", 0)] {
            let backend = FakeBackend::default();
            let lane = Lane {
                stream: backend.create_stream("users", 1).id,
                partition: Partition(0),
                origin: LOCAL_ORIGIN,
            };
            backend.append(lane, build_batch(&["a"])).unwrap();
            backend.enable_compaction("users");
            backend.on_rpc(move |_: v1::GetStreamRequest| {
                let labels = [("kafka.cleanup.policy".to_owned(), policy.to_owned())].into();
                let settings = Some(v1::StreamSettings { labels, ..Default::default() });
                let stream = Some(v1::Stream { settings, ..Default::default() });
                Ok(v1::GetStreamResponse { stream })
            });
            backend.on_rpc(|_: v1::TrimStreamRequest| Ok(v1::TrimStreamResponse {}));
            let partitions = vec![DeleteRecordsPartition::default().with_offset(DELETE_ALL_RECORDS_OFFSET)];
            let topic =
                DeleteRecordsTopic::default().with_name(topic_name("users")).with_partitions(partitions);
            let response =
                trim_all_topics(&backend.caller(), DeleteRecordsRequest::default().with_topics(vec![topic]))
                    .await;
            assert_eq!(response.topics[0].partitions[0].error_code, error, "{policy}");
            assert_eq!(
                backend.called_rpc_paths().iter().any(|path| path.ends_with("/TrimStream")),
                error == 0,
                "{policy}"
            );
        }
    }

    #[tokio::test]
    async fn delete_records_trims_local_lanes() {
        let backend = FakeBackend::default();
        let stream = backend.create_stream("orders", 4);
        for partition in (0..4).map(Partition) {
            let lane = Lane { stream: stream.id, partition, origin: LOCAL_ORIGIN };
            backend.append(lane, build_batch(&["a", "b", "c"])).unwrap();
        }
        backend.on_rpc(move |request: v1::TrimStreamRequest| {
            let trim_cursor = Cursor::from_bytes(&request.before).unwrap();
            let lanes = trim_cursor.lanes().map(|(lane, next)| (lane.partition.0, lane.origin, next.0));
            assert_eq!(lanes.collect::<Vec<_>>(), [(0, LOCAL_ORIGIN, 3), (1, LOCAL_ORIGIN, 2)]);
            Ok(v1::TrimStreamResponse {})
        });
        let offsets = [(0, DELETE_ALL_RECORDS_OFFSET), (1, 2), (2, 0), (3, 4), (4, 0), (3, -7)];
        let partitions = offsets.map(|(partition, offset)| {
            DeleteRecordsPartition::default().with_partition_index(partition).with_offset(offset)
        });
        let delete_records_topic = |name| {
            DeleteRecordsTopic::default().with_name(topic_name(name)).with_partitions(partitions.to_vec())
        };
        let request = DeleteRecordsRequest::default()
            .with_topics(vec![delete_records_topic("orders"), delete_records_topic("eu.orders")]);
        let response = trim_all_topics(&backend.caller(), request).await;
        (0..=2).for_each(|version| response.encode(&mut BytesMut::new(), version).unwrap());
        let topic_results = |index: usize| {
            let partitions = response.topics[index].partitions.iter();
            partitions.map(|entry| (entry.error_code, entry.low_watermark)).collect::<Vec<_>>()
        };
        assert_eq!(topic_results(0), [(0, 3), (0, 2), (0, 0), (1, -1), (3, -1), (1, -1)]);
        assert_eq!(topic_results(1), [(29, -1); 6]);
    }
}
