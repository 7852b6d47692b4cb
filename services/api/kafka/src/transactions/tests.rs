//! Tests how backend responses map to Kafka responses. Transaction logic is tested in the backend and with real
//! clients.

use std::net::Ipv4Addr;
use std::sync::Arc;

use kafka_protocol::messages::{TopicName, TransactionalId};
use kafka_protocol::protocol::StrBytes;
use parking_lot::Mutex;

use super::*;
use crate::fake::{FakeBackend, FakeCaller};

/// Returns a session whose backend answers every transaction request with `refusal`. Also returns the list in which the
/// backend records those requests.
fn refusing_session(refusal: Refusal) -> (Session<FakeCaller>, Arc<Mutex<Vec<v1::TransactionRequest>>>) {
    let (backend, requests) = (FakeBackend::default(), Arc::new(Mutex::new(Vec::new())));
    backend.create_stream("orders", 2);
    let recorded_requests = requests.clone();
    backend.on_transaction(move |request: v1::TransactionRequest| {
        recorded_requests.lock().push(request);
        Ok(v1::TransactionResponse { refusal: refusal.into(), ..v1::TransactionResponse::default() })
    });
    (Session::new(backend.caller(), Ipv4Addr::LOCALHOST.into(), Arc::default()), requests)
}

async fn add_partitions_to_txn(
    session: &Session<FakeCaller>,
    topics: &[(&'static str, i32)],
) -> Vec<Option<ResponseError>> {
    let to_topic = |(name, partition): &(&'static str, i32)| {
        let name = TopicName(StrBytes::from_static_str(name));
        AddPartitionsToTxnTopic::default().with_name(name).with_partitions(vec![*partition])
    };
    let request = AddPartitionsToTxnRequest::default()
        .with_v3_and_below_transactional_id(TransactionalId(StrBytes::from_static_str("t")))
        .with_v3_and_below_topics(topics.iter().map(to_topic).collect());
    let topics = super::add_partitions_to_txn(session, 3, request).await.results_by_topic_v3_and_below;
    topics
        .iter()
        .map(|topic| ResponseError::try_from_code(topic.results_by_partition[0].partition_error_code))
        .collect()
}

#[tokio::test]
async fn adds_all_partitions_or_none() {
    let (session, requests) = refusing_session(Refusal::Unspecified);
    let partition_errors =
        add_partitions_to_txn(&session, &[("orders", 0), ("orders", 2), ("eu.orders", 0), ("odrers", 0)])
            .await;
    let (unknown, read_only) =
        (ResponseError::UnknownTopicOrPartition, ResponseError::TopicAuthorizationFailed);
    assert_eq!(
        partition_errors,
        [ResponseError::OperationNotAttempted, unknown, read_only, unknown].map(Some)
    );
    assert!(requests.lock().is_empty());
    assert_eq!(add_partitions_to_txn(&session, &[("orders", 0), ("orders", 1)]).await, [None; 2]);
    assert!(matches!(&requests.lock()[0].ask, Some(Ask::Add(add)) if add.lanes.len() == 2));
}

#[tokio::test]
async fn fencing_error_depends_on_request_version() {
    let (session, _) = refusing_session(Refusal::Fenced);
    for (version, error) in [(1, ResponseError::InvalidProducerEpoch), (2, ResponseError::ProducerFenced)] {
        assert_eq!(end_txn(&session, version, EndTxnRequest::default()).await.error_code, error.code());
    }
}
