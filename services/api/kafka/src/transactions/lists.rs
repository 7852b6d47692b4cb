//! Handles ListTransactions and DescribeTransactions, for `kafka-transactions.sh` and for applications that clean up
//! their own transactions.

use std::collections::BTreeMap;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::{
    DescribeTransactionsRequest, DescribeTransactionsResponse, ListTransactionsRequest,
    ListTransactionsResponse, ProducerId, TopicName, TransactionalId,
    describe_transactions_response as described, list_transactions_response as listed,
};
use kafka_protocol::protocol::StrBytes;
use meridian_types::{Clock as _, Lane, SystemClock};
use meridian_wire::v1;
use v1::stored_transaction::State;
use v1::transaction_request::{Ask, List};

use super::{TRANSACTION_COORDINATOR_GROUP, error_code, kafka_error};
use crate::Caller;
use crate::session::Session;
use crate::topic::find;

/// Kafka's name for each transaction state.
const KAFKA_TRANSACTION_STATE_NAMES: [(State, &str); 6] = [
    (State::Unspecified, "Empty"),
    (State::Open, "Ongoing"),
    (State::Committing, "PrepareCommit"),
    (State::Aborting, "PrepareAbort"),
    (State::Committed, "CompleteCommit"),
    (State::Aborted, "CompleteAbort"),
];
/// Kafka states that never occur in Meridian.
const KAFKA_ONLY_TRANSACTION_STATES: [&str; 2] = ["Dead", "PrepareEpochFence"];

fn transaction_state_name(transaction: &v1::StoredTransaction) -> StrBytes {
    let name = KAFKA_TRANSACTION_STATE_NAMES
        .iter()
        .find(|(state, _)| *state == transaction.state())
        .map_or("", |(_, name)| name);
    StrBytes::from_static_str(name)
}

async fn fetch_transactions<C: Caller>(
    caller: &C,
    ids: Vec<String>,
) -> Result<Vec<v1::StoredTransaction>, ResponseError> {
    let request =
        v1::TransactionRequest { ask: Some(Ask::List(List { ids })), ..v1::TransactionRequest::default() };
    caller
        .send_transaction_request(request)
        .await
        .map(|response| response.listed)
        .map_err(|error| kafka_error(&error))
}

/// Handles ListTransactions. Clients merge the responses of all nodes, so only the coordinator returns transactions.
pub(crate) async fn list_transactions<C: Caller>(
    session: &Session<C>,
    _version: i16,
    request: ListTransactionsRequest,
) -> ListTransactionsResponse {
    let caller = session.caller();
    let transactions = match caller.coordinator(TRANSACTION_COORDINATOR_GROUP) {
        Some(node) if node == caller.cluster_info().local_node => {
            fetch_transactions(caller, Vec::new()).await
        }
        Some(_) => Ok(Vec::new()),
        None => Err(ResponseError::CoordinatorLoadInProgress),
    };
    let (error_code, now) = (error_code(&transactions), SystemClock.now().0);
    let matches_filters = |transaction: &v1::StoredTransaction| {
        let (states, producers) = (&request.state_filters, &request.producer_id_filters);
        let age_ms = now.saturating_sub(transaction.began_ms).cast_signed();
        (states.is_empty() || states.contains(&transaction_state_name(transaction)))
            && (producers.is_empty()
                || producers.contains(&ProducerId(transaction.producer.unwrap_or_default().id)))
            && (request.duration_filter < 0 || transaction.began_ms > 0 && age_ms > request.duration_filter)
    };
    let states = transactions.unwrap_or_default().into_iter().filter(matches_filters).map(|transaction| {
        listed::TransactionState::default()
            .with_producer_id(ProducerId(transaction.producer.unwrap_or_default().id))
            .with_transaction_state(transaction_state_name(&transaction))
            .with_transactional_id(TransactionalId(StrBytes::from_string(transaction.id)))
    });
    let is_known_state = |name: &str| {
        KAFKA_ONLY_TRANSACTION_STATES.contains(&name)
            || KAFKA_TRANSACTION_STATE_NAMES.iter().any(|(_, known_name)| *known_name == name)
    };
    let unknown_states = request.state_filters.iter().filter(|name| !is_known_state(name)).cloned().collect();
    let response = ListTransactionsResponse::default().with_error_code(error_code);
    response.with_transaction_states(states.collect()).with_unknown_state_filters(unknown_states)
}

/// Handles DescribeTransactions.
pub(crate) async fn describe_transactions<C: Caller>(
    session: &Session<C>,
    _version: i16,
    request: DescribeTransactionsRequest,
) -> DescribeTransactionsResponse {
    let (caller, ids) = (session.caller(), request.transactional_ids);
    let transactions = fetch_transactions(caller, ids.iter().map(|id| id.to_string()).collect()).await;
    let transaction_states = ids.into_iter().map(|id| {
        let lookup_result = transactions.as_ref().map_err(|error| *error).and_then(|transactions| {
            transactions
                .iter()
                .find(|transaction| transaction.id == id.as_str())
                .ok_or(ResponseError::TransactionalIdNotFound)
        });
        let state = described::TransactionState::default()
            .with_transactional_id(id)
            .with_error_code(error_code(&lookup_result));
        let Ok(transaction) = lookup_result else { return state };
        let producer = transaction.producer.unwrap_or_default();
        state
            .with_transaction_state(transaction_state_name(transaction))
            .with_transaction_timeout_ms(transaction.timeout_ms.cast_signed())
            .with_transaction_start_time_ms(if transaction.began_ms == 0 {
                -1
            } else {
                transaction.began_ms.cast_signed()
            })
            .with_producer_id(ProducerId(producer.id))
            .with_producer_epoch(i16::try_from(producer.epoch).unwrap_or(i16::MAX))
            .with_topics(visible_topics(caller, &transaction.lanes))
    });
    DescribeTransactionsResponse::default().with_transaction_states(transaction_states.collect())
}

/// Groups lanes by topic, omitting topics that the client cannot see.
fn visible_topics<C: Caller>(caller: &C, lanes: &[v1::Lane]) -> Vec<described::TopicData> {
    let mut topics: BTreeMap<String, Vec<i32>> = BTreeMap::new();
    for lane in lanes.iter().filter_map(|lane| Lane::try_from(lane).ok()) {
        if let Some(topic) = find::topic_for_lane(caller, lane.stream, lane.origin) {
            topics.entry(topic.name()).or_default().push(lane.partition.0.cast_signed());
        }
    }
    let to_topic = |(name, partitions)| {
        described::TopicData::default()
            .with_topic(TopicName(StrBytes::from_string(name)))
            .with_partitions(partitions)
    };
    topics.into_iter().map(to_topic).collect()
}
