//! Handles FindCoordinator for groups and transactions.

use kafka_protocol::ResponseError;
use kafka_protocol::messages::find_coordinator_response::Coordinator;
use kafka_protocol::messages::{BrokerId, FindCoordinatorRequest, FindCoordinatorResponse};

use super::str_bytes;
use crate::redirects::shuffled_brokers_of_lost_zones;
use crate::session::Session;
use crate::{Broker, Caller, group_ids, transactions};

/// The coordinator key is a group id.
const KEY_TYPE_GROUP: i8 = 0;
/// The coordinator key is a transactional id.
const KEY_TYPE_TRANSACTION: i8 = 1;
/// Broker id in error responses.
const NO_BROKER: BrokerId = BrokerId(-1);

/// Handles FindCoordinator.
pub(crate) async fn find_coordinator<C: Caller>(
    session: &Session<C>,
    version: i16,
    request: FindCoordinatorRequest,
) -> FindCoordinatorResponse {
    let find_broker_for = |key: &str| find_coordinator_broker(session.caller(), request.key_type, key);
    let response = FindCoordinatorResponse::default();
    if version >= 4 {
        let coordinators = request.coordinator_keys.iter().map(|key| {
            let coordinator = Coordinator::default().with_key(key.clone());
            match find_broker_for(key.as_str()) {
                Ok(broker) => coordinator
                    .with_node_id(broker_id(&broker))
                    .with_host(str_bytes(broker.host))
                    .with_port(broker.port.into())
                    .with_error_message(None),
                Err((error, message)) => coordinator
                    .with_node_id(NO_BROKER)
                    .with_error_code(error.code())
                    .with_error_message(Some(str_bytes(message))),
            }
        });
        return response.with_coordinators(coordinators.collect());
    }
    match find_broker_for(request.key.as_str()) {
        Ok(broker) => response
            .with_node_id(broker_id(&broker))
            .with_host(str_bytes(broker.host))
            .with_port(broker.port.into())
            .with_error_message(None),
        Err((error, message)) => response
            .with_node_id(NO_BROKER)
            .with_error_code(error.code())
            .with_error_message(Some(str_bytes(message))),
    }
}

fn broker_id(broker: &Broker) -> BrokerId {
    BrokerId(i32::try_from(broker.node.0).unwrap_or(i32::MAX))
}

fn find_coordinator_broker<C: Caller>(
    caller: &C,
    key_type: i8,
    name: &str,
) -> Result<Broker, (ResponseError, String)> {
    let name = match key_type {
        KEY_TYPE_GROUP => name,
        KEY_TYPE_TRANSACTION => transactions::TRANSACTION_COORDINATOR_GROUP,
        _ => {
            return Err((
                ResponseError::InvalidRequest,
                "unsupported coordinator key type: expected group or transaction".to_owned(),
            ));
        }
    };
    let name =
        group_ids::parse_group_name(name).map_err(|error| (ResponseError::InvalidGroupId, error.message))?;
    if let Some(broker) =
        caller.redirect_brokers().pop().or_else(|| shuffled_brokers_of_lost_zones(caller).pop())
    {
        return Ok(broker);
    }
    let node = caller.coordinator(name.as_str());
    let broker = caller.cluster_info().brokers.into_iter().find(|broker| Some(broker.node) == node);
    let message = "the group has no coordinator at the moment: try again";
    broker.ok_or_else(|| (ResponseError::CoordinatorNotAvailable, message.to_owned()))
}
