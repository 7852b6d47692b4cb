//! Handles InitProducerId, which makes a producer's retries idempotent.

use kafka_protocol::ResponseError;
use kafka_protocol::messages::{InitProducerIdRequest, InitProducerIdResponse, ProducerId};
use meridian_wire::{ApiError, Reason, v1};

use crate::backend::Caller;
use crate::session::Session;
use crate::{error_codes, transactions};

/// Handles InitProducerId. As in Kafka, a repeated request gets a new producer id unless it has a transactional id.
pub(crate) async fn init_producer_id<C: Caller>(
    session: &Session<C>,
    version: i16,
    request: InitProducerIdRequest,
) -> InitProducerIdResponse {
    let allocation = session.caller().call_rpc(v1::InitProducerRequest::default()).await;
    let producer = match (allocation, &request.transactional_id) {
        (Err(error), _) => Err(to_kafka_error(&error)),
        (Ok(new_producer), None) => Ok(v1::TransactionProducer { id: new_producer.id, epoch: 0 }),
        (Ok(new_producer), Some(id)) => {
            transactions::init_transactional_producer(session, version, (id, &request), new_producer.id).await
        }
    };
    let response = InitProducerIdResponse::default();
    match producer {
        Ok(producer) => response
            .with_producer_id(ProducerId(producer.id))
            .with_producer_epoch(i16::try_from(producer.epoch).unwrap_or(i16::MAX)),
        Err(error) => response.with_error_code(error.code()).with_producer_epoch(-1),
    }
}

fn to_kafka_error(error: &ApiError) -> ResponseError {
    match error.reason {
        // COORDINATOR_LOAD_IN_PROGRESS is the only transient error that every producer retries.
        reason if reason.is_passing() => ResponseError::CoordinatorLoadInProgress,
        Reason::PermissionDenied => ResponseError::ClusterAuthorizationFailed,
        _ => error_codes::to_kafka_error(error),
    }
}
