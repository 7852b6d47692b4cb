//! Handles requests from transactional producers: InitProducerId with a transactional id, AddPartitionsToTxn,
//! AddOffsetsToTxn and EndTxn. Any node can pass them to the backend, which decides.
//!
//! Only the versions before the second part of KIP-890 are supported: a producer adds its partitions explicitly, and
//! keeps its epoch between transactions.

mod lists;
#[cfg(test)]
mod tests;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::add_partitions_to_txn_request::AddPartitionsToTxnTopic;
use kafka_protocol::messages::add_partitions_to_txn_response::{
    AddPartitionsToTxnPartitionResult, AddPartitionsToTxnTopicResult,
};
use kafka_protocol::messages::{
    AddOffsetsToTxnRequest, AddOffsetsToTxnResponse, AddPartitionsToTxnRequest, AddPartitionsToTxnResponse,
    EndTxnRequest, EndTxnResponse, InitProducerIdRequest, ProducerId,
};
use meridian_types::Lane;
use meridian_wire::{ApiError, Reason, v1};
use v1::transaction_request::{Add, Ask, Init};
use v1::transaction_response::Refusal;

pub(crate) use self::lists::{describe_transactions, list_transactions};
use crate::session::Session;
use crate::topic::find;
use crate::{Caller, group_ids, refusals};

/// The coordinator of the group with this name also coordinates the tenant's transactions. Sending clients there saves
/// a hop.
pub(crate) const COORDINATED_AS: &str = "transactions";
/// First request versions whose clients understand PRODUCER_FENCED.
const INIT_KNOWS_FENCED: i16 = 4;
const KNOWS_FENCED: i16 = 2;

/// A transactional producer, as identified in its request.
pub(crate) struct Producer<'a> {
    pub transactional_id: &'a str,
    pub id: ProducerId,
    pub epoch: i16,
    /// Whether the client understands PRODUCER_FENCED. Older clients get INVALID_PRODUCER_EPOCH.
    pub knows_fenced: bool,
}

impl Producer<'_> {
    /// Sends a transaction operation to the backend.
    ///
    /// # Errors
    /// The Kafka error to return to the client.
    pub async fn ask<C: Caller>(
        &self,
        caller: &C,
        ask: Ask,
    ) -> Result<v1::TransactionResponse, ResponseError> {
        let producer = v1::TransactionProducer { id: self.id.0, epoch: self.epoch.into() };
        let request = v1::TransactionRequest {
            id: self.transactional_id.to_owned(),
            producer: Some(producer).filter(|producer| producer.id >= 0),
            ask: Some(ask),
            ..v1::TransactionRequest::default()
        };
        let answer = caller.transact(request).await.map_err(|error| refused(&error))?;
        Err(match answer.refusal() {
            Refusal::Unspecified => return Ok(answer),
            Refusal::Fenced if self.knows_fenced => ResponseError::ProducerFenced,
            Refusal::Fenced => ResponseError::InvalidProducerEpoch,
            Refusal::UnknownProducer => ResponseError::InvalidProducerIdMapping,
            Refusal::Ending => ResponseError::ConcurrentTransactions,
            Refusal::WrongState => ResponseError::InvalidTxnState,
            Refusal::NotOwner => ResponseError::TransactionalIdAuthorizationFailed,
            Refusal::TimeoutTooLong => ResponseError::InvalidTransactionTimeout,
            Refusal::TooMuch => ResponseError::PolicyViolation,
        })
    }
}

fn refused(error: &ApiError) -> ResponseError {
    match error.reason {
        reason if reason.is_passing() => ResponseError::CoordinatorLoadInProgress,
        // The publish permission was checked earlier, so the denial concerns a group.
        Reason::PermissionDenied => ResponseError::GroupAuthorizationFailed,
        _ => refusals::error(error),
    }
}

fn code<T>(result: &Result<T, ResponseError>) -> i16 {
    result.as_ref().err().map_or(0, ResponseError::code)
}

/// Initialises a transactional id and returns the producer that now owns it. `unused_id` must be a new producer id.
///
/// # Errors
/// The Kafka error to return to the client.
pub(crate) async fn init<C: Caller>(
    caller: &C,
    version: i16,
    (transactional_id, request): (&str, &InitProducerIdRequest),
    unused: i64,
) -> Result<v1::TransactionProducer, ResponseError> {
    let (id, epoch) = (request.producer_id, request.producer_epoch);
    let producer = Producer { transactional_id, id, epoch, knows_fenced: version >= INIT_KNOWS_FENCED };
    let init = Init {
        timeout_ms: u32::try_from(request.transaction_timeout_ms).unwrap_or(0),
        unused_producer: unused,
        max_timeout_ms: caller.world().max_transaction_timeout_ms,
    };
    producer.ask(caller, Ask::Init(init)).await?.producer.ok_or(ResponseError::UnknownServerError)
}

/// Handles AddPartitionsToTxn. Either all partitions are added or none.
pub(crate) async fn add_partitions<C: Caller>(
    session: &Session<C>,
    version: i16,
    request: AddPartitionsToTxnRequest,
) -> AddPartitionsToTxnResponse {
    let (caller, mut lanes) = (session.caller(), Vec::new());
    for topic in &request.v3_and_below_topics {
        lanes.push(lanes_of(caller, topic).await);
    }
    let all: Result<Vec<v1::Lane>, _> = lanes.iter().flatten().map(|lane| lane.map(v1::Lane::from)).collect();
    let producer = Producer {
        transactional_id: &request.v3_and_below_transactional_id,
        id: request.v3_and_below_producer_id,
        epoch: request.v3_and_below_producer_epoch,
        knows_fenced: version >= KNOWS_FENCED,
    };
    let added = match all {
        Ok(lanes) => producer.ask(caller, Ask::Add(Add { lanes, positions: Vec::new() })).await.map(drop),
        Err(_) => Err(ResponseError::OperationNotAttempted),
    };
    let topics = request.v3_and_below_topics.iter().zip(lanes).map(|(topic, lanes)| {
        let partitions = topic.partitions.iter().zip(lanes).map(|(partition, lane)| {
            let result = AddPartitionsToTxnPartitionResult::default().with_partition_index(*partition);
            result.with_partition_error_code(code(&lane.and(added)))
        });
        let result = AddPartitionsToTxnTopicResult::default().with_name(topic.name.clone());
        result.with_results_by_partition(partitions.collect())
    });
    AddPartitionsToTxnResponse::default().with_results_by_topic_v3_and_below(topics.collect())
}

async fn lanes_of<C: Caller>(
    caller: &C,
    asked: &AddPartitionsToTxnTopic,
) -> Vec<Result<Lane, ResponseError>> {
    let topic = match find::by_name(caller, &asked.name).await {
        Err(error) if error.reason.is_passing() => Err(ResponseError::CoordinatorLoadInProgress),
        Err(error) => Err(refusals::error(&error)),
        // Another region's topic is read-only. This error makes the producer abort the transaction and continue.
        Ok(topic) if !topic.is_own() || !caller.may_publish(topic.stream().id) => {
            Err(ResponseError::TopicAuthorizationFailed)
        }
        Ok(topic) => Ok(topic),
    };
    let lane = |partition: &i32| {
        topic.as_ref().map_err(|error| *error)?.lane(*partition).ok_or(ResponseError::UnknownTopicOrPartition)
    };
    asked.partitions.iter().map(lane).collect()
}

/// Handles AddOffsetsToTxn, which starts a transaction. The group is recorded and authorized later, when the offsets
/// arrive.
pub(crate) async fn add_offsets<C: Caller>(
    session: &Session<C>,
    version: i16,
    request: AddOffsetsToTxnRequest,
) -> AddOffsetsToTxnResponse {
    let (id, epoch, knows_fenced) = (request.producer_id, request.producer_epoch, version >= KNOWS_FENCED);
    let producer = Producer { transactional_id: &request.transactional_id, id, epoch, knows_fenced };
    let added = match group_ids::name_of(&request.group_id) {
        Ok(_) => producer.ask(session.caller(), Ask::Add(Add::default())).await,
        Err(_) => Err(ResponseError::InvalidGroupId),
    };
    AddOffsetsToTxnResponse::default().with_error_code(code(&added))
}

/// Handles EndTxn.
pub(crate) async fn end<C: Caller>(
    session: &Session<C>,
    version: i16,
    request: EndTxnRequest,
) -> EndTxnResponse {
    let (id, epoch, knows_fenced) = (request.producer_id, request.producer_epoch, version >= KNOWS_FENCED);
    let producer = Producer { transactional_id: &request.transactional_id, id, epoch, knows_fenced };
    let ended = producer.ask(session.caller(), Ask::Commit(request.committed)).await;
    EndTxnResponse::default().with_error_code(code(&ended))
}

/// Returns the lanes in which unfinished transactions have pending offsets for a group.
///
/// # Errors
/// If the backend is unavailable.
pub(crate) async fn moving<C: Caller>(caller: &C, group: &str) -> Result<Vec<Lane>, ApiError> {
    let ask = Some(Ask::MovingGroup(group.to_owned()));
    let answer = caller.transact(v1::TransactionRequest { ask, ..v1::TransactionRequest::default() }).await?;
    answer.moving.iter().map(|lane| Ok(Lane::try_from(lane)?)).collect()
}
