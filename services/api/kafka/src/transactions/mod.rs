//! Handles requests from transactional producers: InitProducerId with a transactional id, AddPartitionsToTxn,
//! AddOffsetsToTxn and EndTxn. Any node can accept them and pass them to the backend's transaction coordinator.
//!
//! Only the versions before the second part of KIP-890 are supported: a producer adds its partitions explicitly, and
//! keeps its epoch between transactions.

mod lists;
#[cfg(test)]
mod tests;

use std::time::Duration;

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
use v1::transaction_request::{Add, Ask, Init, List};
use v1::transaction_response::Refusal;

pub(crate) use self::lists::{describe_transactions, list_transactions};
use crate::session::Session;
use crate::topic::find;
use crate::{Caller, error_codes, group_ids};

/// The group name used to find the coordinator for transactions. The node that coordinates this name also coordinates
/// the tenant's transactions, so directing clients to that node saves a hop.
pub(crate) const TRANSACTION_COORDINATOR_GROUP: &str = "transactions";
/// How long producers outside a converted stream's home retry before they are rejected. An ordinary stream is briefly a
/// home stream on its way to an ordered stream or into a failover domain, both of which accept their transactions.
const CONVERSION_GRACE_PERIOD: Duration = Duration::from_secs(60);
/// The first version of InitProducerId whose clients understand PRODUCER_FENCED. `FIRST_TXN_VERSION_WITH_FENCED_ERROR` is the equivalent
/// for the other transaction requests.
const FIRST_INIT_VERSION_WITH_FENCED_ERROR: i16 = 4;
const FIRST_TXN_VERSION_WITH_FENCED_ERROR: i16 = 2;

/// A transactional producer, as identified in its request.
pub(crate) struct TransactionalProducer<'a> {
    pub transactional_id: &'a str,
    pub id: ProducerId,
    pub epoch: i16,
    /// Whether the client understands PRODUCER_FENCED. Older clients get INVALID_PRODUCER_EPOCH.
    pub supports_fenced_error: bool,
}

impl TransactionalProducer<'_> {
    /// Sends a transaction operation to the backend.
    ///
    /// # Errors
    /// The Kafka error to return to the client.
    pub async fn send_operation<C: Caller>(
        &self,
        session: &Session<C>,
        operation: Ask,
    ) -> Result<v1::TransactionResponse, ResponseError> {
        let producer = v1::TransactionProducer { id: self.id.0, epoch: self.epoch.into() };
        let request = v1::TransactionRequest {
            id: self.transactional_id.to_owned(),
            producer: Some(producer).filter(|producer| producer.id >= 0),
            ask: Some(operation),
            stamp: session.stamps().stamp(self.transactional_id),
            ..v1::TransactionRequest::default()
        };
        let init = matches!(request.ask, Some(Ask::Init(_))).then(|| request.clone());
        let caller = session.caller();
        let mut response =
            caller.send_transaction_request(request).await.map_err(|error| kafka_error(&error))?;
        // Repeat it here, because sarama retries InitProducerId on a new connection, which has no token.
        if let Some(mut init) = init.filter(|_| response.refusal() == Refusal::PossiblyDelayed) {
            init.stamp.get_or_insert_default().token = response.token;
            response = caller.send_transaction_request(init).await.map_err(|error| kafka_error(&error))?;
        }
        Err(match response.refusal() {
            Refusal::Unspecified => return Ok(response),
            Refusal::Fenced if self.supports_fenced_error => ResponseError::ProducerFenced,
            Refusal::Fenced => ResponseError::InvalidProducerEpoch,
            Refusal::UnknownProducer => ResponseError::InvalidProducerIdMapping,
            Refusal::Ending => ResponseError::ConcurrentTransactions,
            Refusal::PossiblyDelayed => {
                session.stamps().store_token(self.transactional_id, response.token);
                ResponseError::CoordinatorLoadInProgress
            }
            Refusal::WrongState => ResponseError::InvalidTxnState,
            Refusal::NotOwner => ResponseError::TransactionalIdAuthorizationFailed,
            Refusal::TimeoutTooLong => ResponseError::InvalidTransactionTimeout,
            // Clients abort the transaction after this error, and continue with a new epoch.
            Refusal::MustAbort => ResponseError::UnknownProducerId,
            Refusal::TooMuch => ResponseError::PolicyViolation,
        })
    }
}

/// Gives the connection a current token, after the home may have refused its forwarded request as possibly delayed.
pub(crate) async fn refresh_token<C: Caller>(session: &Session<C>, transactional_id: &str) {
    let request = v1::TransactionRequest {
        id: transactional_id.to_owned(),
        ask: Some(Ask::List(List { ids: vec![transactional_id.to_owned()] })),
        stamp: session.stamps().stamp(transactional_id),
        ..v1::TransactionRequest::default()
    };
    if let Ok(response) = session.caller().send_transaction_request(request).await {
        session.stamps().store_token(transactional_id, response.token);
    }
}

fn kafka_error(error: &ApiError) -> ResponseError {
    match error.reason {
        reason if reason.is_passing() => ResponseError::CoordinatorLoadInProgress,
        // The permission to publish was checked earlier, so this denial must be for a consumer group.
        Reason::PermissionDenied => ResponseError::GroupAuthorizationFailed,
        _ => error_codes::to_kafka_error(error),
    }
}

fn error_code<T>(result: &Result<T, ResponseError>) -> i16 {
    result.as_ref().err().map_or(0, ResponseError::code)
}

/// Initialises a transactional id and returns the producer that now owns the id. `unused_producer_id` is a freshly
/// allocated producer id, for use if the transactional id needs a new one.
///
/// # Errors
/// The Kafka error to return to the client.
pub(crate) async fn init_transactional_producer<C: Caller>(
    session: &Session<C>,
    version: i16,
    (transactional_id, request): (&str, &InitProducerIdRequest),
    unused_producer_id: i64,
) -> Result<v1::TransactionProducer, ResponseError> {
    let (id, epoch) = (request.producer_id, request.producer_epoch);
    let producer = TransactionalProducer {
        transactional_id,
        id,
        epoch,
        supports_fenced_error: version >= FIRST_INIT_VERSION_WITH_FENCED_ERROR,
    };
    let init_operation = Init {
        timeout_ms: u32::try_from(request.transaction_timeout_ms).unwrap_or(0),
        unused_producer: unused_producer_id,
        max_timeout_ms: session.caller().cluster_info().max_transaction_timeout_ms,
    };
    producer
        .send_operation(session, Ask::Init(init_operation))
        .await?
        .producer
        .ok_or(ResponseError::UnknownServerError)
}

/// Handles AddPartitionsToTxn. Either all partitions are added or none.
pub(crate) async fn add_partitions_to_txn<C: Caller>(
    session: &Session<C>,
    version: i16,
    request: AddPartitionsToTxnRequest,
) -> AddPartitionsToTxnResponse {
    let (caller, mut lanes) = (session.caller(), Vec::new());
    for topic in &request.v3_and_below_topics {
        lanes.push(resolve_requested_lanes(caller, topic).await);
    }
    let resolved_lanes: Result<Vec<v1::Lane>, _> =
        lanes.iter().flatten().map(|lane| lane.map(v1::Lane::from)).collect();
    let producer = TransactionalProducer {
        transactional_id: &request.v3_and_below_transactional_id,
        id: request.v3_and_below_producer_id,
        epoch: request.v3_and_below_producer_epoch,
        supports_fenced_error: version >= FIRST_TXN_VERSION_WITH_FENCED_ERROR,
    };
    let add_result = match resolved_lanes {
        Ok(lanes) => {
            producer.send_operation(session, Ask::Add(Add { lanes, ..Add::default() })).await.map(drop)
        }
        Err(_) => Err(ResponseError::OperationNotAttempted),
    };
    let topics = request.v3_and_below_topics.iter().zip(lanes).map(|(topic, lanes)| {
        let partitions = topic.partitions.iter().zip(lanes).map(|(partition, lane)| {
            let result = AddPartitionsToTxnPartitionResult::default().with_partition_index(*partition);
            result.with_partition_error_code(error_code(&lane.and(add_result)))
        });
        let result = AddPartitionsToTxnTopicResult::default().with_name(topic.name.clone());
        result.with_results_by_partition(partitions.collect())
    });
    AddPartitionsToTxnResponse::default().with_results_by_topic_v3_and_below(topics.collect())
}

async fn resolve_requested_lanes<C: Caller>(
    caller: &C,
    requested: &AddPartitionsToTxnTopic,
) -> Vec<Result<Lane, ResponseError>> {
    let topic = match find::topic_by_name(caller, &requested.name).await {
        Err(error) if error.reason.is_passing() => Err(ResponseError::CoordinatorLoadInProgress),
        Err(error) => Err(error_codes::to_kafka_error(&error)),
        // Another region's topic is read-only. This error makes the producer abort the transaction and continue.
        Ok(topic) if !topic.is_writable_by_clients() || !caller.can_publish(topic.stream().id) => {
            Err(ResponseError::TopicAuthorizationFailed)
        }
        Ok(topic)
            if topic.stream().is_converting
                || topic.stream().home.as_ref().is_some_and(|home| home.pending_move.is_some()) =>
        {
            Err(ResponseError::CoordinatorLoadInProgress)
        }
        // Log the reason for the rejection, because an AddPartitionsToTxn response cannot carry an error message.
        Ok(topic)
            if !topic.has_authoritative_end_offset()
                && !topic.stream().is_ordered()
                && caller.domain_term().is_none() =>
        {
            if caller.time_since_conversion(topic.stream()).is_some_and(|age| age < CONVERSION_GRACE_PERIOD) {
                Err(ResponseError::CoordinatorLoadInProgress)
            } else {
                tracing::warn!(stream = %topic.stream().name, "rejected a Kafka transaction: it can write to a home stream only in the \
                 stream's home region; connect the producer to that region, or use `meridian stream move`");
                Err(ResponseError::PolicyViolation)
            }
        }
        Ok(topic) => Ok(topic),
    };
    let lane = |partition: &i32| {
        let topic = topic.as_ref().map_err(|error| *error)?;
        let lane = topic.lane(*partition).ok_or(ResponseError::UnknownTopicOrPartition)?;
        Ok(Lane { origin: topic.stream().home.as_ref().map_or(lane.origin, |home| home.origin), ..lane })
    };
    requested.partitions.iter().map(lane).collect()
}

/// Handles AddOffsetsToTxn, which starts a transaction. The consumer group is added to the transaction, and access to
/// it is checked, only when the producer commits the offsets.
pub(crate) async fn add_offsets_to_txn<C: Caller>(
    session: &Session<C>,
    version: i16,
    request: AddOffsetsToTxnRequest,
) -> AddOffsetsToTxnResponse {
    let (id, epoch, supports_fenced_error) =
        (request.producer_id, request.producer_epoch, version >= FIRST_TXN_VERSION_WITH_FENCED_ERROR);
    let producer = TransactionalProducer {
        transactional_id: &request.transactional_id,
        id,
        epoch,
        supports_fenced_error,
    };
    let add_result = match group_ids::parse_group_name(&request.group_id) {
        Ok(_) => producer.send_operation(session, Ask::Add(Add::default())).await,
        Err(_) => Err(ResponseError::InvalidGroupId),
    };
    AddOffsetsToTxnResponse::default().with_error_code(error_code(&add_result))
}

/// Handles EndTxn.
pub(crate) async fn end_txn<C: Caller>(
    session: &Session<C>,
    version: i16,
    request: EndTxnRequest,
) -> EndTxnResponse {
    let (id, epoch, supports_fenced_error) =
        (request.producer_id, request.producer_epoch, version >= FIRST_TXN_VERSION_WITH_FENCED_ERROR);
    let producer = TransactionalProducer {
        transactional_id: &request.transactional_id,
        id,
        epoch,
        supports_fenced_error,
    };
    let result = match producer.send_operation(session, Ask::Commit(request.committed)).await {
        // After a failover, Flink retries the commit of its checkpoint's transaction, which began in another region.
        // Report the producer as fenced, because Flink continues only after that error.
        Err(ResponseError::InvalidProducerIdMapping)
            if session.caller().streams().iter().any(|stream| stream.home.is_some()) =>
        {
            Err(if supports_fenced_error {
                ResponseError::ProducerFenced
            } else {
                ResponseError::InvalidProducerEpoch
            })
        }
        result => result,
    };
    EndTxnResponse::default().with_error_code(error_code(&result))
}

/// Returns the lanes for which an unfinished transaction holds offsets that it will commit for `group`.
///
/// # Errors
/// Fails if the backend is unavailable.
pub(crate) async fn lanes_with_pending_commits<C: Caller>(
    caller: &C,
    group: &str,
) -> Result<Vec<Lane>, ApiError> {
    let operation = Some(Ask::MovingGroup(group.to_owned()));
    let response = caller
        .send_transaction_request(v1::TransactionRequest {
            ask: operation,
            ..v1::TransactionRequest::default()
        })
        .await?;
    response.moving.iter().map(|lane| Ok(Lane::try_from(lane)?)).collect()
}
