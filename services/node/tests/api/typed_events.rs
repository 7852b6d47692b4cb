//! Tests of the Rust client's typed publishers and consumers.

use meridian_sdk::{Client, ClientOptions, ConsumerOptions, Event, Publisher, PublisherOptions, v1};
use meridian_typed::{Serializer, TypedConsumer, TypedError, TypedItem, TypedPublisher, ValueSchema};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::access::{client_with_key, create_service_account, owner_admin, read_owner_key, start_with_auth};
use crate::support::*;

const STREAM: &str = "orders";
const AVRO_V1: &str = r#"{"type": "record", "name": "Order", "fields": [{"name": "id", "type": "string"}]}"#;
const AVRO_V2: &str = r#"{"type": "record", "name": "Order", "fields": [
    {"name": "id", "type": "string"}, {"name": "cents", "type": ["null", "long"], "default": null}]}"#;
const JSON: &str = r#"{"type": "object", "properties": {"cents": {"minimum": 0}}}"#;
const PROTO: &str = r#"syntax = "proto3"; package shop; import "money.proto";
    message Refund { string id = 1; } message Payment { string id = 1; Money total = 2; }"#;
const MONEY_PROTO: &str = r#"syntax = "proto3"; package shop; message Money { int64 cents = 1; }"#;

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Order {
    id: String,
    cents: Option<i64>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Payment {
    #[prost(string, tag = "1")]
    id: String,
}

fn order(id: &str, cents: Option<i64>) -> Order {
    Order { id: id.to_owned(), cents }
}

async fn start() -> (TestNode, Client) {
    let node = TestNode::start().await;
    node.create_stream(STREAM, 1).await;
    let endpoints = vec![format!("http://{}", node.config.listen.client)];
    (node, Client::connect(endpoints, ClientOptions::default()).unwrap())
}

async fn typed_publisher<T>(client: &Client, schema: &ValueSchema<T>) -> TypedPublisher<T> {
    Box::pin(TypedPublisher::new(client, STREAM, schema, PublisherOptions::default())).await.unwrap()
}

async fn publish_raw(publisher: &Publisher, event: Event) {
    publisher.send(event).await.unwrap().await.unwrap();
}

/// Returns the first `count` values, with the reason for each one that cannot be decoded.
async fn consume<T>(
    client: &Client,
    schema: &ValueSchema<T>,
    count: usize,
) -> Vec<Result<Option<T>, String>> {
    let mut consumer = TypedConsumer::new(client, STREAM, schema, ConsumerOptions::default()).unwrap();
    let mut values = Vec::new();
    while values.len() < count {
        match tokio::time::timeout(TEST_TIMEOUT, Box::pin(consumer.next())).await.unwrap().unwrap() {
            TypedItem::Event { value, .. } => values.push(Ok(value)),
            TypedItem::Undecodable { error, .. } => values.push(Err(error.reason)),
            _ => {}
        }
    }
    values
}

async fn registry_code<T>(client: &Client, schema: ValueSchema<T>) -> Option<u32> {
    match Serializer::new(client, STREAM, &schema).await {
        Ok(_) => None,
        Err(TypedError::Registry(error)) => Some(error.registry_code().expect("a registry error")),
        Err(error) => panic!("{error}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn avro_consumer_reads_every_version_and_continues_after_undecodable_events() {
    let (_node, client) = start().await;
    let old_serializer =
        Serializer::new(&client, STREAM, &ValueSchema::<Value>::avro(AVRO_V1)).await.unwrap();
    let old_event = old_serializer.event(&json!({ "id": "a" })).unwrap();
    assert_eq!(old_event, Event::new("\0\0\0\0\x01\x02a"));
    let request = v1::GetSchemaRequest { id: old_serializer.schema_id(), ..Default::default() };
    let guid: uuid::Uuid = client.admin().get_schema(request).await.unwrap().guid.parse().unwrap();
    let id_header = [&[1_u8][..], &guid.as_bytes()[..]].concat();

    let schema = ValueSchema::<Order>::avro(AVRO_V2);
    let publisher = typed_publisher(&client, &schema).await;
    for invalid in ["no id", "\0\0\0\0\x63", "\0\0\0\0\x01\x08a"] {
        publish_raw(&publisher, Event::new(invalid)).await;
    }
    publish_raw(&publisher, old_event).await;
    publish_raw(&publisher, Event::new("\x02b").with_header("__value_schema_id", id_header)).await;
    publish_raw(&publisher, Event::default().with_key("a")).await;
    publisher.send_with_key("c", &order("c", Some(5))).await.unwrap().await.unwrap();

    let values = consume(&client, &schema, 7).await;
    for (value, reason) in values.iter().zip(["schema id", "schema 99 not found", "$.id"]) {
        assert!(value.as_ref().is_err_and(|error| error.contains(reason)), "{value:?}");
    }
    let expected = [Some(order("a", None)), Some(order("b", None)), None, Some(order("c", Some(5)))];
    assert_eq!(values[3..], expected.map(Ok::<_, String>));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn json_is_validated_before_publishing_and_needs_no_id_to_be_consumed() {
    let (_node, client) = start().await;
    let schema = ValueSchema::<Order>::json(JSON).subject(":.staging:orders-value");
    let publisher = typed_publisher(&client, &schema).await;
    let error = publisher.send(&order("a", Some(-1))).await.expect_err("a negative amount is invalid");
    assert!(matches!(&error, TypedError::Encode { reason, .. } if reason.contains("$.cents")), "{error}");
    publisher.send(&order("b", Some(1))).await.unwrap().await.unwrap();
    publish_raw(&publisher, Event::new(r#"{"id": "c"}"#)).await;
    assert_eq!(
        consume(&client, &schema, 2).await,
        [Ok(Some(order("b", Some(1)))), Ok(Some(order("c", None)))]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn protobuf_consumer_accepts_only_its_message() {
    let (_node, client) = start().await;
    let money = ValueSchema::<()>::protobuf(MONEY_PROTO, "Money").subject("money");
    assert_eq!(registry_code(&client, money).await, None);
    let schema_of =
        |message: &str| ValueSchema::<Payment>::protobuf(PROTO, message).reference("money.proto", "money", 1);
    let payment = Payment { id: "a".to_owned() };
    for message in ["shop.Refund", "shop.Payment"] {
        typed_publisher(&client, &schema_of(message)).await.send(&payment).await.unwrap().await.unwrap();
    }
    let values = consume(&client, &schema_of("shop.Payment"), 2).await;
    assert!(values[0].as_ref().is_err_and(|reason| reason.contains("shop.Payment")), "{values:?}");
    assert_eq!(values[1], Ok(Some(payment)));
    let result = Serializer::new(&client, STREAM, &schema_of("shop.Missing")).await;
    assert!(matches!(result, Err(TypedError::Schema { .. })));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publisher_role_can_use_a_registered_schema() {
    let node = start_with_auth().await;
    let owner = client_with_key(&node, &read_owner_key(&node));
    let avro = |text: &str| ValueSchema::<Order>::avro(text);
    assert_eq!(registry_code(&owner, avro(AVRO_V1).require_registered()).await, Some(40401));
    assert_eq!(registry_code(&owner, avro(AVRO_V1)).await, None);
    assert_eq!(registry_code(&owner, avro(AVRO_V2).require_registered()).await, Some(40403));
    assert_eq!(registry_code(&owner, avro(r#""long""#)).await, Some(409));

    let key = create_service_account(&owner_admin(&node), "shop", &[("publisher", "default/*")]).await;
    assert_eq!(registry_code(&client_with_key(&node, &key), avro(AVRO_V1)).await, None);
}
