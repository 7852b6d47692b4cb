//! Handles DescribeProducers, which lists a partition's idempotent and transactional producers. Flink uses it to find
//! transactions that it left open.

use kafka_protocol::ResponseError;
use kafka_protocol::messages::describe_producers_request::TopicRequest;
use kafka_protocol::messages::describe_producers_response::{
    PartitionResponse, ProducerState, TopicResponse,
};
use kafka_protocol::messages::{DescribeProducersRequest, DescribeProducersResponse, ProducerId};
use meridian_wire::v1;

use super::names::Topic;
use super::{TopicError, find, join_with_concurrency_limit};
use crate::Caller;
use crate::session::Session;

/// Handles DescribeProducers.
pub(crate) async fn describe_producers<C: Caller>(
    session: &Session<C>,
    _version: i16,
    request: DescribeProducersRequest,
) -> DescribeProducersResponse {
    let mut topics = Vec::new();
    for requested in &request.topics {
        topics.push(describe_topic_producers(session.caller(), requested).await);
    }
    DescribeProducersResponse::default().with_topics(topics)
}

async fn describe_topic_producers<C: Caller>(caller: &C, requested: &TopicRequest) -> TopicResponse {
    let topic = find::topic_by_name(caller, &requested.name).await.map_err(TopicError::from);
    let lookups =
        requested.partition_indexes.iter().map(|index| partition_producers(caller, &topic, *index)).collect();
    let partitions = requested.partition_indexes.iter().zip(join_with_concurrency_limit(lookups).await).map(
        |(index, result)| {
            let partition = PartitionResponse::default().with_partition_index(*index);
            match result {
                Ok(producers) => {
                    partition.with_active_producers(producers.iter().map(producer_state).collect())
                }
                Err(error) => {
                    partition.with_error_code(error.code()).with_error_message(error.into_message())
                }
            }
        },
    );
    TopicResponse::default().with_name(requested.name.clone()).with_partitions(partitions.collect())
}

async fn partition_producers<C: Caller>(
    caller: &C,
    topic: &Result<Topic, TopicError>,
    partition: i32,
) -> Result<Vec<v1::LaneProducer>, TopicError> {
    let topic = topic.as_ref().map_err(TopicError::clone)?;
    let lane = topic.lane(partition).ok_or_else(|| {
        let message = format!("topic {} has no partition {partition}", topic.name());
        TopicError::new(ResponseError::UnknownTopicOrPartition, message)
    })?;
    if topic.is_internal() {
        return Ok(Vec::new());
    }
    Ok(caller.producers(lane).await?)
}

fn producer_state(producer: &v1::LaneProducer) -> ProducerState {
    ProducerState::default()
        .with_producer_id(ProducerId(producer.id))
        .with_producer_epoch(producer.epoch)
        .with_last_sequence(producer.last_sequence.unwrap_or(-1))
        .with_last_timestamp(producer.last_stored_ms.map_or(-1, u64::cast_signed))
        .with_coordinator_epoch(-1)
        .with_current_txn_start_offset(producer.transaction_start.map_or(-1, u64::cast_signed))
}
