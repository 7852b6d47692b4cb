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

use super::configs::source_of;
use super::names::{self, Topic};
use super::offsets::{by_lane, extent_of};
use super::places::{broker_id, copies};
use super::rights::check_manages;
use super::settings::{self, Configs, PARTITIONS};
use super::stream_rows::{self, named};
use super::{Refused, at_once, find};
use crate::session::Session;
use crate::{Caller, Extent, World};

/// The DeleteRecords offset that deletes all records.
const ALL: i64 = -1;
/// Time to wait for a change to reach the nodes, if the request has no timeout.
const PATIENCE_MS: u64 = 2000;

/// Converts a request's timeout to the time to wait for a change to reach the nodes. Negative values become 0.
fn patience(timeout_ms: i32) -> u64 {
    u64::try_from(timeout_ms).unwrap_or_default()
}

/// Handles CreateTopics.
pub(crate) async fn create_topics<C: Caller>(
    session: &Session<C>,
    _version: i16,
    request: CreateTopicsRequest,
) -> CreateTopicsResponse {
    create_all(session.caller(), request).await
}

async fn create_all<C: Caller>(caller: &C, request: CreateTopicsRequest) -> CreateTopicsResponse {
    let timeout_ms = (!request.validate_only).then(|| patience(request.timeout_ms));
    let made = at_once(request.topics.iter().map(|topic| create(caller, topic, timeout_ms)).collect()).await;
    let told = request.topics.iter().zip(made).map(|(topic, made)| {
        made.unwrap_or_else(|refused| {
            CreatableTopicResult::default()
                .with_error_code(refused.code_of_change())
                .with_error_message(refused.text())
        })
        .with_name(topic.name.clone())
    });
    CreateTopicsResponse::default().with_topics(told.collect())
}

/// Creates a topic with default settings. Succeeds if the topic already exists.
pub(super) async fn create_plain<C: Caller>(caller: &C, name: TopicName) -> Result<(), ResponseError> {
    let asked = CreatableTopic::default().with_name(name).with_num_partitions(-1).with_replication_factor(-1);
    match create(caller, &asked, Some(PATIENCE_MS)).await {
        Err(refused) if refused.error != ResponseError::TopicAlreadyExists => Err(refused.error),
        _ => Ok(()),
    }
}

/// Creates a topic, or only validates the request if `timeout_ms` is `None`.
async fn create<C: Caller>(
    caller: &C,
    asked: &CreatableTopic,
    timeout_ms: Option<u64>,
) -> Result<CreatableTopicResult, Refused> {
    let (world, name) = (caller.world(), asked.name.as_str());
    StreamName::new(name)
        .map_err(|error| Refused::new(ResponseError::InvalidTopicException, error.to_string()))?;
    match names::meant(name, |stream| caller.known(stream)) {
        Some(topic) if topic.is_own() => return Err(is_there(name)),
        Some(topic) => {
            let refused = Refused::elsewhere(&topic, "choose another name");
            return Err(Refused { error: ResponseError::TopicAlreadyExists, ..refused });
        }
        None => {}
    }
    let settings = wanted(asked, &world)?;
    let mut id = Uuid::nil();
    if let Some(timeout_ms) = timeout_ms {
        let (stream, settings) = (Some(named(name)), Some(settings.clone()));
        let request = v1::CreateStreamRequest { stream, settings, timeout_ms };
        let answer = caller.call(request).await.map_err(Refused::of_settings)?;
        if !answer.created {
            return Err(is_there(name));
        }
        id = caller.stream(name).await.ok().and_then(Topic::own).map_or(id, |topic| topic.id());
    } else {
        check_manages(caller, name).await?;
    }
    let told = settings::told(&settings, copies(&world)).into_iter().map(|one| {
        CreatableTopicConfigs::default()
            .with_name(StrBytes::from_static_str(one.name))
            .with_config_source(source_of(&one))
            .with_value(Some(StrBytes::from_string(one.value)))
    });
    Ok(CreatableTopicResult::default()
        .with_error_message(None)
        .with_topic_id(id)
        .with_num_partitions(settings.partitions.cast_signed())
        .with_replication_factor(i16::try_from(copies(&world)).unwrap_or(i16::MAX))
        .with_configs(Some(told.collect())))
}

fn is_there(name: &str) -> Refused {
    Refused::new(ResponseError::TopicAlreadyExists, format!("topic {name} already exists"))
}

/// Converts a topic creation request to stream settings.
fn wanted(asked: &CreatableTopic, world: &World) -> Result<v1::StreamSettings, Refused> {
    let partitions = match (asked.num_partitions, asked.replication_factor) {
        (-1, -1) if !asked.assignments.is_empty() => {
            let places: HashSet<i32> = asked.assignments.iter().map(|one| one.partition_index).collect();
            let all = i32::try_from(asked.assignments.len()).unwrap_or(i32::MAX);
            if !(0..all).all(|partition| places.contains(&partition)) {
                let message = "assign each partition exactly once, numbered consecutively from 0";
                return Err(Refused::new(ResponseError::InvalidReplicaAssignment, message));
            }
            asked.assignments.iter().try_for_each(|one| check_nodes(&one.broker_ids, world))?;
            all
        }
        _ if !asked.assignments.is_empty() => {
            let message = "the partition count and the replication factor must both be -1 when the request has an \
                 explicit assignment";
            return Err(Refused::new(ResponseError::InvalidRequest, message));
        }
        (_, replicas) if replicas == 0 || replicas < -1 => {
            let message = "the replication factor must be at least 1, or -1; the value is otherwise ignored, because \
             each region sets its own replica count";
            return Err(Refused::new(ResponseError::InvalidReplicationFactor, message));
        }
        (-1, _) => PARTITIONS.cast_signed(),
        (partitions, _) => partitions,
    };
    let mut settings = v1::StreamSettings { partitions: count(partitions)?, ..v1::StreamSettings::default() };
    let mut configs = Configs::new();
    let mut all = asked.configs.iter();
    all.try_for_each(|one| settings::change(&mut configs, &one.name, settings::SET, one.value.as_deref()))
        .and_then(|()| settings::write(&configs, &mut settings, copies(world)))
        .map_err(|why| Refused::new(ResponseError::InvalidConfig, why))?;
    Ok(settings)
}

/// Validates a partition count.
fn count(partitions: i32) -> Result<u32, Refused> {
    let count = u32::try_from(partitions).ok().filter(|count| (1..=limits::PARTITIONS).contains(count));
    count.ok_or_else(|| {
        let message = format!("a topic must have 1 to {} partitions, not {partitions}", limits::PARTITIONS);
        Refused::new(ResponseError::InvalidPartitions, message)
    })
}

/// Rejects an assignment that is empty, or names an unknown or duplicate broker.
fn check_nodes(assigned: &[BrokerId], world: &World) -> Result<(), Refused> {
    let refused = |message: String| Err(Refused::new(ResponseError::InvalidReplicaAssignment, message));
    let mut seen = HashSet::new();
    for id in assigned {
        if !world.brokers.iter().any(|broker| broker_id(broker.node) == *id) {
            return refused(format!("broker {} does not exist", id.0));
        }
        if !seen.insert(*id) {
            return refused(format!("a partition is assigned to broker {} twice", id.0));
        }
    }
    if assigned.is_empty() { refused("a partition is not assigned to any broker".to_owned()) } else { Ok(()) }
}

/// Handles CreatePartitions.
pub(crate) async fn create_partitions<C: Caller>(
    session: &Session<C>,
    _version: i16,
    request: CreatePartitionsRequest,
) -> CreatePartitionsResponse {
    grow_all(session.caller(), request).await
}

async fn grow_all<C: Caller>(caller: &C, request: CreatePartitionsRequest) -> CreatePartitionsResponse {
    let grown = request.topics.iter().map(|topic| grow(caller, topic, request.validate_only)).collect();
    let told = request.topics.iter().zip(at_once(grown).await).map(|(topic, grown)| {
        let (error, message) =
            grown.map_or_else(|refused| (refused.code_of_change(), refused.text()), |()| (0, None));
        CreatePartitionsTopicResult::default()
            .with_name(topic.name.clone())
            .with_error_code(error)
            .with_error_message(message)
    });
    CreatePartitionsResponse::default().with_results(told.collect())
}

async fn grow<C: Caller>(caller: &C, asked: &CreatePartitionsTopic, is_trial: bool) -> Result<(), Refused> {
    let topic = find::by_name(caller, &asked.name).await?;
    if !topic.is_own() {
        return Err(Refused::elsewhere(
            &topic,
            "add partitions to the stream's main topic instead; the change applies to all regions",
        ));
    }
    let (stream, mut settings) = stream_rows::read(caller, &topic).await?;
    let (before, after) = (settings.partitions, count(asked.count)?);
    if after <= before {
        let message = format!(
            "topic {} already has {before} partitions; the partition count can only be increased",
            topic.name()
        );
        return Err(Refused::new(ResponseError::InvalidPartitions, message));
    }
    if let Some(assignments) = &asked.assignments {
        let new = (after - before) as usize;
        if assignments.len() != new {
            let message =
                format!("the assignment lists {} partitions, but the request adds {new}", assignments.len());
            return Err(Refused::new(ResponseError::InvalidReplicaAssignment, message));
        }
        let world = caller.world();
        assignments.iter().try_for_each(|one| check_nodes(&one.broker_ids, &world))?;
    }
    if is_trial {
        return check_manages(caller, topic.stream().name.as_str()).await;
    }
    settings.partitions = after;
    stream_rows::update(caller, stream, settings).await.map_err(Refused::from)
}

/// Handles DeleteTopics.
pub(crate) async fn delete_topics<C: Caller>(
    session: &Session<C>,
    _version: i16,
    request: DeleteTopicsRequest,
) -> DeleteTopicsResponse {
    delete_all(session.caller(), request).await
}

async fn delete_all<C: Caller>(caller: &C, request: DeleteTopicsRequest) -> DeleteTopicsResponse {
    let timeout_ms = patience(request.timeout_ms);
    // Up to version 5, topics are identified by name only.
    let named = request.topic_names.into_iter().map(|name| DeleteTopicState::default().with_name(Some(name)));
    let all: Vec<DeleteTopicState> = request.topics.into_iter().chain(named).collect();
    let deleted = at_once(all.iter().map(|topic| delete(caller, topic, timeout_ms)).collect()).await;
    let told = all.into_iter().zip(deleted).map(|(asked, deleted)| match deleted {
        Ok(topic) => DeletableTopicResult::default()
            .with_name(Some(TopicName(StrBytes::from_string(topic.name()))))
            .with_topic_id(topic.id()),
        Err(refused) => DeletableTopicResult::default()
            .with_name(asked.name)
            .with_topic_id(asked.topic_id)
            .with_error_code(refused.code_of_change())
            .with_error_message(refused.text()),
    });
    DeleteTopicsResponse::default().with_responses(told.collect())
}

async fn delete<C: Caller>(caller: &C, asked: &DeleteTopicState, timeout_ms: u64) -> Result<Topic, Refused> {
    let topic = if asked.topic_id.is_nil() {
        find::by_name(caller, asked.name.as_ref().map_or("", |name| name.as_str())).await?
    } else {
        let unknown = || Refused::new(ResponseError::UnknownTopicId, "the requested topic id does not exist");
        find::by_id(caller, asked.topic_id).ok_or_else(unknown)?
    };
    if !topic.is_own() {
        return Err(Refused::elsewhere(
            &topic,
            "to delete this topic, delete the stream's main topic, which deletes the stream in all regions",
        ));
    }
    let stream = topic.stream();
    let request = v1::DeleteStreamRequest {
        stream: Some(named(stream.name.as_str())),
        timeout_ms,
        // The id protects a stream that has since been recreated under the same name.
        stream_id: stream.id.0,
    };
    caller.call(request).await?;
    Ok(topic)
}

/// Handles DeleteRecords.
pub(crate) async fn delete_records<C: Caller>(
    session: &Session<C>,
    _version: i16,
    request: DeleteRecordsRequest,
) -> DeleteRecordsResponse {
    trim_all(session.caller(), request).await
}

async fn trim_all<C: Caller>(caller: &C, request: DeleteRecordsRequest) -> DeleteRecordsResponse {
    let trimmed = at_once(request.topics.iter().map(|topic| trim(caller, topic)).collect()).await;
    let told = request.topics.into_iter().zip(trimmed).map(|(topic, trimmed)| {
        let lows = trimmed.unwrap_or_else(|refused| vec![Err(refused.error); topic.partitions.len()]);
        let partitions = topic.partitions.iter().zip(lows).map(|(one, low)| {
            DeleteRecordsPartitionResult::default()
                .with_partition_index(one.partition_index)
                .with_low_watermark(low.map_or(-1, |low| low.0.cast_signed()))
                .with_error_code(low.map_or_else(|error| error.code(), |_| 0))
        });
        DeleteRecordsTopicResult::default().with_name(topic.name).with_partitions(partitions.collect())
    });
    DeleteRecordsResponse::default().with_topics(told.collect())
}

/// Deletes records and returns each partition's new low watermark.
async fn trim<C: Caller>(
    caller: &C,
    asked: &DeleteRecordsTopic,
) -> Result<Vec<Result<Offset, ResponseError>>, Refused> {
    let topic = find::by_name(caller, &asked.name).await?;
    if !topic.is_own() {
        return Err(Refused::elsewhere(&topic, "delete the records in that region"));
    }
    if topic.stream().rules.is_compacted
        && !settings::cleanup_policy(&stream_rows::read(caller, &topic).await?.1).delete
    {
        let message = format!(
            "topic {} has cleanup.policy=compact; to delete records, set cleanup.policy=compact,delete",
            topic.name()
        );
        return Err(Refused::new(ResponseError::PolicyViolation, message));
    }
    let extents = by_lane(caller.extents(topic.stream(), None).await?);
    let mut before = Cursor::start(topic.stream().id);
    let lows = asked.partitions.iter().map(|one| -> Result<Offset, ResponseError> {
        let lane = topic.lane(one.partition_index).ok_or(ResponseError::UnknownTopicOrPartition)?;
        let Extent { start, end, .. } = extent_of(lane, &extents)?;
        let asked = if one.offset == ALL { Some(end) } else { u64::try_from(one.offset).ok().map(Offset) };
        let low = asked.filter(|asked| *asked <= end).ok_or(ResponseError::OffsetOutOfRange)?.max(start);
        if low > start {
            before.set(lane.origin, lane.partition, low);
        }
        Ok(low)
    });
    let lows = lows.collect();
    if before.lanes().next().is_some() {
        let stream = Some(named(topic.stream().name.as_str()));
        let request = v1::TrimStreamRequest { stream, before: before.to_bytes().into() };
        caller.call(request).await?;
    }
    Ok(lows)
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
    use crate::fake::{FakeBus, HERE, batch};

    fn topic_name(name: &str) -> TopicName {
        TopicName(StrBytes::from_string(name.to_owned()))
    }

    fn asked(name: &str, partitions: i32, replicas: i16) -> CreatableTopic {
        CreatableTopic::default()
            .with_name(topic_name(name))
            .with_num_partitions(partitions)
            .with_replication_factor(replicas)
    }

    #[test]
    fn a_topic_has_the_partitions_that_are_asked_for_or_assigned() {
        let world = FakeBus::default().caller().world();
        let partitions = |topic: &CreatableTopic| wanted(topic, &world).map(|settings| settings.partitions);
        let refused = |topic: &CreatableTopic| partitions(topic).unwrap_err().code();
        assert_eq!(partitions(&asked("a", -1, -1)), Ok(PARTITIONS));
        assert_eq!(partitions(&asked("a", 6, 3)), Ok(6));
        assert_eq!([0, -2, 1025].map(|count| refused(&asked("a", count, 1))), [37; 3]);
        assert_eq!([0, -2].map(|replicas| refused(&asked("a", 1, replicas))), [38; 2]);
        let assigned = |all: &[(i32, i32)]| {
            let all = all.iter().map(|(partition, broker)| {
                CreatableReplicaAssignment::default()
                    .with_partition_index(*partition)
                    .with_broker_ids(vec![BrokerId(*broker)])
            });
            asked("a", -1, -1).with_assignments(all.collect())
        };
        assert_eq!(partitions(&assigned(&[(1, 1), (0, 1)])), Ok(2));
        for bad in [&[(1, 1)][..], &[(0, 1), (0, 1)], &[(0, 7)]] {
            assert_eq!(refused(&assigned(bad)), 39, "{bad:?}");
        }
        assert_eq!(refused(&assigned(&[(0, 1)]).with_num_partitions(1)), 42);
    }

    #[tokio::test]
    async fn a_topic_is_made_as_a_stream_and_its_name_is_taken_then() {
        let bus = FakeBus::default();
        let there = bus.clone();
        bus.on(move |request: v1::CreateStreamRequest| {
            let settings = request.settings.unwrap();
            assert_eq!(settings.retention_ms, Some(60_000));
            there.stream(&request.stream.unwrap().stream, settings.partitions);
            Ok(v1::CreateStreamResponse { created: true, ..v1::CreateStreamResponse::default() })
        });
        let config = |name: &'static str, value: &'static str| {
            CreatableTopicConfig::default().with_name(name.into()).with_value(Some(value.into()))
        };
        let orders = || asked("orders", 2, 1).with_configs(vec![config("retention.ms", "60000")]);
        let topics =
            vec![orders(), asked("a/b", 1, 1), asked("c", 1, 1).with_configs(vec![config("x", "1")])];
        let ask = async |topics: Vec<CreatableTopic>| {
            let answer = create_all(&bus.caller(), CreateTopicsRequest::default().with_topics(topics)).await;
            (2..=7).for_each(|version| answer.encode(&mut BytesMut::new(), version).unwrap());
            answer.topics
        };
        let made = ask(topics).await;
        assert_eq!(made.iter().map(|topic| topic.error_code).collect::<Vec<_>>(), [0, 17, 40]);
        let topic = Topic::own(bus.caller().stream("orders").await.unwrap()).unwrap();
        assert_eq!((made[0].topic_id, made[0].num_partitions), (topic.id(), 2));
        let taken = ask(vec![orders(), asked("eu.orders", 1, 1)]).await;
        assert_eq!(taken.iter().map(|topic| topic.error_code).collect::<Vec<_>>(), [36, 36]);
    }

    #[tokio::test]
    async fn a_node_that_stops_sends_admin_clients_to_another() {
        let bus = FakeBus::default();
        bus.on(|_: v1::CreateStreamRequest| {
            Err::<v1::CreateStreamResponse, _>(ApiError::new(Reason::NotReady, "this node is stopping"))
        });
        let request = CreateTopicsRequest::default().with_topics(vec![asked("orders", 1, 1)]);
        let answer = create_all(&bus.caller(), request).await;
        assert_eq!(answer.topics[0].error_code, ResponseError::NotController.code());
    }

    #[tokio::test]
    async fn only_the_streams_own_topic_is_deleted() {
        let bus = FakeBus::default();
        let orders = bus.stream("orders", 1);
        bus.on(move |request: v1::DeleteStreamRequest| {
            assert_eq!((request.stream_id, request.timeout_ms), (orders.id.0, 500));
            Ok(v1::DeleteStreamResponse::default())
        });
        let own = Topic::own(bus.caller().stream("orders").await.unwrap()).unwrap();
        let by_id = |id| DeleteTopicState::default().with_topic_id(id);
        let by_name = |name| DeleteTopicState::default().with_name(Some(topic_name(name)));
        let topics = vec![by_id(own.id()), by_name("eu.orders"), by_name("none"), by_id(Uuid::from_u128(7))];
        let request = DeleteTopicsRequest::default().with_topics(topics).with_timeout_ms(500);
        let answer = delete_all(&bus.caller(), request).await;
        answer.encode(&mut BytesMut::new(), 6).unwrap();
        let told = answer.responses.iter().map(|one| one.error_code);
        assert_eq!(told.collect::<Vec<_>>(), [0, 29, 3, 100]);
        assert_eq!(answer.responses[0].name, Some(topic_name("orders")));
        let names = vec![topic_name("orders")];
        let request = DeleteTopicsRequest::default().with_topic_names(names).with_timeout_ms(500);
        let answer = delete_all(&bus.caller(), request).await;
        answer.encode(&mut BytesMut::new(), 1).unwrap();
        assert_eq!(answer.responses[0].error_code, 0);
    }

    #[tokio::test]
    async fn records_of_a_compacted_topic_are_deleted_only_if_its_policy_allows_it() {
        for (policy, error) in [("compact", ResponseError::PolicyViolation.code()), ("compact,delete", 0)] {
            let bus = FakeBus::default();
            let lane = Lane { stream: bus.stream("users", 1).id, partition: Partition(0), origin: HERE };
            bus.append(lane, batch(&["a"])).unwrap();
            bus.compact("users");
            bus.on(move |_: v1::GetStreamRequest| {
                let labels = [("kafka.cleanup.policy".to_owned(), policy.to_owned())].into();
                let settings = Some(v1::StreamSettings { labels, ..Default::default() });
                let stream = Some(v1::Stream { settings, ..Default::default() });
                Ok(v1::GetStreamResponse { stream })
            });
            bus.on(|_: v1::TrimStreamRequest| Ok(v1::TrimStreamResponse {}));
            let all = vec![DeleteRecordsPartition::default().with_offset(ALL)];
            let topic = DeleteRecordsTopic::default().with_name(topic_name("users")).with_partitions(all);
            let answer =
                trim_all(&bus.caller(), DeleteRecordsRequest::default().with_topics(vec![topic])).await;
            assert_eq!(answer.topics[0].partitions[0].error_code, error, "{policy}");
            assert_eq!(bus.called().iter().any(|path| path.ends_with("/TrimStream")), error == 0, "{policy}");
        }
    }

    #[tokio::test]
    async fn records_are_deleted_up_to_an_offset_in_the_lanes_of_this_region() {
        let bus = FakeBus::default();
        let stream = bus.stream("orders", 4);
        for partition in (0..4).map(Partition) {
            let lane = Lane { stream: stream.id, partition, origin: HERE };
            bus.append(lane, batch(&["a", "b", "c"])).unwrap();
        }
        bus.on(move |request: v1::TrimStreamRequest| {
            let before = Cursor::from_bytes(&request.before).unwrap();
            let lanes = before.lanes().map(|(lane, next)| (lane.partition.0, lane.origin, next.0));
            assert_eq!(lanes.collect::<Vec<_>>(), [(0, HERE, 3), (1, HERE, 2)]);
            Ok(v1::TrimStreamResponse {})
        });
        let offsets = [(0, ALL), (1, 2), (2, 0), (3, 4), (4, 0), (3, -7)];
        let partitions = offsets.map(|(partition, offset)| {
            DeleteRecordsPartition::default().with_partition_index(partition).with_offset(offset)
        });
        let topic = |name| {
            DeleteRecordsTopic::default().with_name(topic_name(name)).with_partitions(partitions.to_vec())
        };
        let request = DeleteRecordsRequest::default().with_topics(vec![topic("orders"), topic("eu.orders")]);
        let answer = trim_all(&bus.caller(), request).await;
        (0..=2).for_each(|version| answer.encode(&mut BytesMut::new(), version).unwrap());
        let told = |at: usize| {
            let partitions = answer.topics[at].partitions.iter();
            partitions.map(|one| (one.error_code, one.low_watermark)).collect::<Vec<_>>()
        };
        assert_eq!(told(0), [(0, 3), (0, 2), (0, 0), (1, -1), (3, -1), (1, -1)]);
        assert_eq!(told(1), [(29, -1); 6]);
    }
}
