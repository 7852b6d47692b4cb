//! Tests of stream contracts, observed clients, payload decoding and the check before a schema is deleted permanently.

use bytes::Bytes;
use kafka_protocol::ResponseError;
use kafka_protocol::messages::add_partitions_to_txn_request::AddPartitionsToTxnTopic;
use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::messages::{
    AddPartitionsToTxnRequest, InitProducerIdRequest, ProduceRequest, TransactionalId,
};
use kafka_protocol::protocol::StrBytes;
use meridian_batch::{BatchBuilder, Codec, Header, set_transactional_flag};
use meridian_sdk::{Client, ClientOptions, PublishError, PublisherOptions, Stored};
use meridian_wire::v1::schema_service_client::SchemaServiceClient;
use meridian_wire::v1::{SchemaEnforcement, SchemaFormat};
use meridian_wire::{ApiError, Reason, v1};
use tonic::transport::Channel;

use crate::access::{
    client_with_key, create_service_account, owner_admin, read_owner_key, start_with_auth, stream_settings,
    subscribe, with_api_key,
};
use crate::kafka_client::{KafkaClient, add_kafka_listener, to_topic_name};
use crate::mirror_retention::{enable_fast_retention, wait_for_offset_range};
use crate::support::*;

const ORDER_SCHEMA: &str = r#"{"type": "object", "properties": {"price": {"type": "number"}}}"#;
/// Values with the prefix of schema 1.
const VALID: &str = "\0\0\0\0\x01{\"price\": 1}";
const INVALID: &str = "\0\0\0\0\x01{\"price\": \"free\"}";
const UNKNOWN_ID: &str = "\0\0\0\0\x63{}";
const PRODUCE_TIMEOUT_MS: i32 = 60_000;

fn schemas(node: &TestNode) -> SchemaServiceClient<Channel> {
    SchemaServiceClient::new(node.channel.clone())
}

fn register_request(subject: &str, format: SchemaFormat, text: &str) -> v1::RegisterSchemaRequest {
    let schema = v1::SchemaDefinition { format: format.into(), text: text.to_owned(), ..Default::default() };
    v1::RegisterSchemaRequest { subject: subject.to_owned(), schema: Some(schema), ..Default::default() }
}

/// Creates the stream `orders` with two partitions, and registers schema 1 for its values.
pub async fn create_orders(node: &TestNode) {
    node.create_stream("orders", 2).await;
    let request = register_request("orders-value", SchemaFormat::Json, ORDER_SCHEMA);
    assert_eq!(schemas(node).register_schema(request).await.unwrap().into_inner().version.unwrap().id, 1);
}

fn contract_request(report_only: bool) -> v1::PutStreamContractRequest {
    let contract = v1::StreamContract {
        value_enforcement: SchemaEnforcement::Payload.into(),
        report_only,
        ..Default::default()
    };
    v1::PutStreamContractRequest { stream: Some(stream_ref("orders")), contract: Some(contract) }
}

pub async fn enforce(node: &TestNode, report_only: bool) {
    schemas(node).put_stream_contract(contract_request(report_only)).await.unwrap();
}

async fn publish(node: &TestNode, batch: Bytes) -> Result<v1::PublishedBatch, ApiError> {
    node.publish_batch(batch_request("orders", 0, batch)).await
}

pub async fn list_clients(node: &TestNode) -> v1::ListStreamClientsResponse {
    let request = v1::ListStreamClientsRequest { stream: Some(stream_ref("orders")) };
    schemas(node).list_stream_clients(request).await.unwrap().into_inner()
}

fn delete_request(permanent: bool, force: bool) -> v1::DeleteSchemaVersionsRequest {
    v1::DeleteSchemaVersionsRequest {
        subject: "orders-value".to_owned(),
        permanent,
        force,
        ..Default::default()
    }
}

async fn delete_subject(node: &TestNode, permanent: bool, force: bool) -> Result<(), ApiError> {
    schemas(node).delete_schema_versions(delete_request(permanent, force)).await.map(drop).map_err(api_error)
}

async fn stop(node: &mut TestNode) {
    node.request_stop();
    node.wait_stopped().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn violations_are_first_reported_and_then_rejected() {
    let node = TestNode::start().await;
    create_orders(&node).await;
    let batch = || batch_of(&[VALID, INVALID, "{}", UNKNOWN_ID], None);
    publish(&node, batch()).await.unwrap();
    enforce(&node, true).await;
    publish(&node, batch()).await.unwrap();
    enforce(&node, false).await;
    let error = assert_reason(publish(&node, batch()).await, Reason::BadBatch, "an enforced contract");
    let expected = "event 1 violates the contract of stream orders: the value does not match schema 1";
    assert!(error.message.starts_with(expected), "{error}");
    assert_eq!(
        ["event_index", "part", "path"].map(|key| error.metadata[key].as_str()),
        ["1", "value", "$.price"]
    );
    assert_reason(publish(&node, batch_of(&[UNKNOWN_ID], None)).await, Reason::BadBatch, "an unknown id");
    assert_eq!(node.end_offset("orders", 0).await, 8);
    for (outcome, expected) in [("reported", 2), ("rejected", 3)] {
        let series = format!("meridian_stream_violations_{outcome}_total{{stream=\"orders\"}}");
        wait_until(&series, async || node.read_metric(&series).await == expected).await;
    }

    let request = v1::GetStreamContractRequest { stream: Some(stream_ref("orders")) };
    let response = schemas(&node).get_stream_contract(request).await.unwrap().into_inner();
    assert_eq!(response.contract, contract_request(false).contract);
    let request = v1::PutStreamContractRequest { contract: None, ..contract_request(false) };
    schemas(&node).put_stream_contract(request).await.unwrap();
    publish(&node, batch()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_compressed_batch_is_checked_to_its_end() {
    let node = TestNode::start().await;
    create_orders(&node).await;
    enforce(&node, false).await;
    let batch_ending_with = |last: &'static str| {
        let mut builder = BatchBuilder::new(Codec::Zstd);
        (0..20).for_each(|_| builder.push(&event(VALID.to_owned() + &" ".repeat(100_000))).unwrap());
        builder.push(&event(last)).unwrap();
        builder.build().unwrap()
    };
    publish(&node, batch_ending_with(VALID)).await.unwrap();
    let error =
        assert_reason(publish(&node, batch_ending_with(INVALID)).await, Reason::BadBatch, "the last event");
    assert_eq!(error.metadata["event_index"], "20");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unary_publish_names_position_in_request() {
    let node = TestNode::start().await;
    create_orders(&node).await;
    enforce(&node, false).await;
    let events = [(0, VALID), (1, VALID), (0, VALID), (1, INVALID)]
        .map(|(partition, value)| v1::Event { partition: Some(partition), ..event_with_value(value) });
    let results = node.publish(publish_request("orders", events.to_vec())).await.unwrap();
    let is_stored: Vec<bool> = results.iter().map(|result| published_position(result).is_some()).collect();
    assert_eq!(is_stored, [true, false, true, false]);
    let Some(v1::event_result::Result::Error(error)) = &results[3].result else { panic!("{results:?}") };
    assert!(error.message.starts_with("event 3 ") && error.metadata["event_index"] == "3", "{error:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retry_of_batch_stored_before_the_contract_is_a_duplicate() {
    let node = TestNode::start().await;
    create_orders(&node).await;
    let (producer, unary_producer) = (node.init_producer().await, node.init_producer().await);
    let publish_at = async |sequence: i32, value: &'static str| {
        publish(&node, batch_of(&[value], Some((producer, 0, sequence)))).await
    };
    let publish_unary = async |sequence: i32| {
        let event = v1::Event { partition: Some(1), ..event_with_value(INVALID) };
        let producer = Some(v1::Producer { id: unary_producer, epoch: 0, sequence });
        node.publish(v1::PublishRequest { producer, ..publish_request("orders", vec![event]) }).await
    };
    publish_at(0, INVALID).await.unwrap();
    publish_unary(0).await.unwrap();
    enforce(&node, false).await;
    assert!(publish_at(0, INVALID).await.unwrap().duplicate);
    publish_unary(0).await.unwrap();
    assert_reason(publish_at(1, INVALID).await, Reason::BadBatch, "a new batch");
    assert_reason(publish_unary(1).await, Reason::BadBatch, "a new request");
    assert!(!publish_at(1, VALID).await.unwrap().duplicate, "a rejected batch uses no sequence number");
    assert_eq!((node.end_offset("orders", 0).await, node.end_offset("orders", 1).await), (2, 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rust_publisher_fails_only_the_invalid_events() {
    let node = TestNode::start().await;
    create_orders(&node).await;
    enforce(&node, false).await;
    let client =
        Client::connect(vec![format!("http://{}", node.config.listen.client)], ClientOptions::default());
    let options = PublisherOptions { batch_bytes: 300, ..PublisherOptions::default() };
    let publisher = client.unwrap().publisher("orders", options).await.unwrap();
    let mut deliveries = Vec::new();
    for value in [INVALID, VALID, VALID, INVALID, UNKNOWN_ID, VALID, VALID].repeat(10) {
        deliveries
            .push((value, publisher.send(meridian_sdk::Event::new(value).with_key("k")).await.unwrap()));
    }
    let mut offsets = Vec::new();
    for (value, delivery) in deliveries {
        match delivery.await {
            Ok(ack) if value == VALID => offsets.push(ack.offset.0),
            Err(PublishError::Refused { error, stored: Stored::No }) if value != VALID => {
                assert_eq!(error.metadata["path"], if value == INVALID { "$.price" } else { "$" });
            }
            result => panic!("{value:?}: {result:?}"),
        }
    }
    assert_eq!(offsets, Vec::from_iter(0..40));
    assert_eq!(node.end_offset("orders", 0).await + node.end_offset("orders", 1).await, 40);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kafka_producer_gets_record_errors_also_in_a_transaction() {
    let node = TestNode::start_with(add_kafka_listener).await;
    create_orders(&node).await;
    enforce(&node, false).await;
    let mut client = KafkaClient::connect(&node).await;
    let data = PartitionProduceData::default().with_records(Some(batch_of(&[VALID, INVALID, "text"], None)));
    let topic =
        TopicProduceData::default().with_name(to_topic_name("orders")).with_partition_data(vec![data]);
    let request = ProduceRequest::default().with_acks(-1).with_timeout_ms(PRODUCE_TIMEOUT_MS);
    let response = client.call(9, request.with_topic_data(vec![topic])).await;
    let rejection = &response.responses[0].partition_responses[0];
    let indexes: Vec<i32> = rejection.record_errors.iter().map(|error| error.batch_index).collect();
    assert_eq!((rejection.error_code, indexes), (ResponseError::InvalidRecord.code(), vec![1, 2]));
    assert!(
        rejection.error_message.as_ref().is_some_and(|message| message.contains("at $.price")),
        "{rejection:?}"
    );
    assert_eq!(rejection.record_errors[0].batch_index_error_message, rejection.error_message);

    let id = TransactionalId(StrBytes::from_static_str("checkout"));
    let request = InitProducerIdRequest::default().with_transactional_id(Some(id.clone()));
    let producer = client.call(4, request.with_transaction_timeout_ms(60_000)).await;
    let topic =
        AddPartitionsToTxnTopic::default().with_name(to_topic_name("orders")).with_partitions(vec![0]);
    let request = AddPartitionsToTxnRequest::default()
        .with_v3_and_below_transactional_id(id)
        .with_v3_and_below_producer_id(producer.producer_id)
        .with_v3_and_below_producer_epoch(producer.producer_epoch)
        .with_v3_and_below_topics(vec![topic]);
    client.call(3, request).await;
    for (value, expected) in [(INVALID, Err(ResponseError::InvalidRecord)), (VALID, Ok(0))] {
        let batch = batch_of(&[value], Some((producer.producer_id.0, producer.producer_epoch, 0)));
        assert_eq!(
            client.produce("orders", set_transactional_flag(batch), PRODUCE_TIMEOUT_MS).await,
            expected
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cut_off_region_enforces_contract_but_does_not_reject_unknown_id() {
    let mut nodes = TestNode::start_regions(&["us", "eu"], |_| {}).await;
    let (mut eu, us) = (nodes.pop().unwrap(), nodes.pop().unwrap());
    create_orders(&eu).await;
    enforce(&eu, false).await;
    stop(&mut eu).await;
    publish(&us, batch_of(&[VALID], None)).await.unwrap();
    assert_reason(publish(&us, batch_of(&[INVALID], None)).await, Reason::BadBatch, "a known schema");
    let result = publish(&us, batch_of(&[UNKNOWN_ID], None)).await;
    assert!(assert_reason(result, Reason::CatalogUnavailable, "an unknown id").retry_after.is_some());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lists_clients_of_both_protocols_in_all_reachable_regions() {
    let mut nodes = TestNode::start_regions(&["us", "eu"], add_kafka_listener).await;
    let (mut eu, us) = (nodes.pop().unwrap(), nodes.pop().unwrap());
    create_orders(&us).await;
    enforce(&us, true).await;
    publish(&us, batch_of(&[VALID], None)).await.unwrap();
    let _subscription = subscribe(&us.channel, "orders", None).await;
    let mut kafka = KafkaClient::connect(&eu).await;
    kafka.produce("orders", batch_of(&[INVALID, INVALID], None), PRODUCE_TIMEOUT_MS).await.unwrap();
    kafka.fetch("orders", 0).await.unwrap();

    let clients = list_clients(&us).await.clients;
    let mut summary: Vec<_> = clients
        .iter()
        .map(|client| (client.region.as_str(), client.protocol.as_str(), client.publishes, client.violations))
        .collect();
    summary.sort_unstable();
    let expected = [
        ("eu", "kafka", false, 0),
        ("eu", "kafka", true, 2),
        ("us", "grpc", false, 0),
        ("us", "grpc", true, 0),
    ];
    assert_eq!(summary, expected);
    for client in &clients {
        assert_eq!(client.client_id.contains("tonic"), client.protocol == "grpc", "{client:?}");
        assert_eq!(client.last_violation.contains("$.price"), client.violations > 0, "{client:?}");
    }
    stop(&mut eu).await;
    let response = list_clients(&us).await;
    assert_eq!((response.clients.len(), response.unreachable_nodes), (2, vec!["2 (eu)".to_owned()]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn decodes_payloads_and_explains_those_that_it_cannot() {
    let node = TestNode::start().await;
    node.create_stream("orders", 1).await;
    let schema = r#"{"type": "record", "name": "Order", "fields": [{"name": "price", "type": "long"}]}"#;
    schemas(&node)
        .register_schema(register_request("orders-value", SchemaFormat::Avro, schema))
        .await
        .unwrap();
    let encoded = |data: &'static str, header: &'static str| v1::EncodedPayload {
        data: data.into(),
        schema_id_header: header.into(),
        is_key: false,
    };
    let payloads = vec![
        encoded("\0\0\0\0\x01\x06", ""),
        encoded("\x06", "\0\0\0\0\x01"),
        encoded("\0\0\0\0\x01", ""),
        encoded(UNKNOWN_ID, ""),
        encoded("text", ""),
        encoded("\0\0\0\x05", ""),
    ];
    let request = v1::DecodePayloadsRequest { stream: Some(stream_ref("orders")), payloads };
    let decoded = schemas(&node).decode_payloads(request).await.unwrap().into_inner().payloads;
    assert_eq!((decoded[0].schema_id, decoded[0].json.as_str()), (1, r#"{"price":3}"#));
    assert_eq!((decoded[0].format(), &decoded[1]), (SchemaFormat::Avro, &decoded[0]));
    assert!(decoded[2].error.contains("$.price") && decoded[2].json.is_empty(), "{:?}", decoded[2]);
    assert_eq!(decoded[3].error, "schema 99 is not registered");
    assert_eq!(decoded[4..], [v1::DecodedPayload::default(), v1::DecodedPayload::default()]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn schema_in_use_is_deleted_permanently_only_with_force() {
    let node = TestNode::start().await;
    create_orders(&node).await;
    node.create_stream("archive", 1).await;
    let publish_to_archive =
        async |batch: Bytes| node.publish_batch(batch_request("archive", 0, batch)).await.unwrap();
    for _ in 0..5 {
        publish_to_archive(batch_of(&[UNKNOWN_ID; 1000], None)).await;
    }
    delete_subject(&node, false, false).await.unwrap();
    delete_subject(&node, true, false).await.unwrap();

    let request = register_request("orders-value", SchemaFormat::Json, ORDER_SCHEMA);
    let id = schemas(&node).register_schema(request).await.unwrap().into_inner().version.unwrap().id;
    // This event is backdated, compressed and in another stream, and has the id in a header.
    let header = Header {
        key: "__value_schema_id".to_owned(),
        value: Some([&[0][..], &id.to_be_bytes()[..]].concat().into()),
    };
    let mut builder = BatchBuilder::new(Codec::Lz4);
    builder.push(&meridian_batch::Event { headers: vec![header], ..event("{}") }).unwrap();
    publish_to_archive(builder.build().unwrap()).await;
    delete_subject(&node, false, false).await.unwrap();
    let error =
        assert_reason(delete_subject(&node, true, false).await, Reason::CatalogRefused, "a schema in use");
    assert!(error.message.contains("stream archive") && error.message.contains("offset 5000"), "{error}");
    delete_subject(&node, true, true).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn permanent_deletion_checks_events_that_only_other_regions_retain() {
    let mut nodes = TestNode::start_regions(&["us", "eu", "ap"], enable_fast_retention).await;
    let (_ap, mut eu, us) = (nodes.pop().unwrap(), nodes.pop().unwrap(), nodes.pop().unwrap());
    let large_retention = v1::RegionRetention { retention_ms: None, retention_bytes: Some(1 << 30) };
    let region_retention = [("eu".to_owned(), large_retention)].into();
    let settings =
        Some(v1::StreamSettings { retention_bytes: Some(1), region_retention, ..stream_settings(1) });
    let request = v1::CreateStreamRequest { stream: Some(stream_ref("orders")), settings, timeout_ms: 0 };
    us.streams().create_stream(request).await.unwrap();
    schemas(&us)
        .register_schema(register_request("orders-value", SchemaFormat::Json, ORDER_SCHEMA))
        .await
        .unwrap();
    us.publish_values("orders", 0, &[VALID, "x", "y"]).await;
    wait_for_offset_range(&eu, "orders", 0, 3).await;
    wait_for_offset_range(&us, "orders", 2, 3).await;
    delete_subject(&us, false, false).await.unwrap();
    let error =
        assert_reason(delete_subject(&us, true, false).await, Reason::CatalogRefused, "retained in eu");
    assert!(error.message.contains("offset 0"), "{error}");
    stop(&mut eu).await;
    let error =
        assert_reason(delete_subject(&us, true, false).await, Reason::CatalogRefused, "eu is stopped");
    assert!(
        error.message.contains("region eu is unreachable") && error.message.contains("--force"),
        "{error}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_have_principals_and_hidden_streams_stay_hidden() {
    let node = start_with_auth().await;
    let (owner, owner_key) = (owner_admin(&node), read_owner_key(&node));
    for stream in ["orders", "payroll"] {
        let (stream, settings) = (Some(stream_ref(stream)), Some(stream_settings(1)));
        let request = v1::CreateStreamRequest { stream, settings, timeout_ms: 0 };
        node.streams().create_stream(with_api_key(request, &owner_key)).await.unwrap();
    }
    let shop_key = create_service_account(&owner, "shop", &[("developer", "default/orders")]).await;
    let payroll_key = create_service_account(&owner, "payroll", &[("publisher", "default/payroll")]).await;
    let request = register_request("orders-value", SchemaFormat::Json, ORDER_SCHEMA);
    schemas(&node).register_schema(with_api_key(request, &shop_key)).await.unwrap();
    let client = client_with_key(&node, &payroll_key);
    let publisher = client.publisher("payroll", PublisherOptions::default()).await.unwrap();
    publisher.send(meridian_sdk::Event::new(VALID)).await.unwrap().await.unwrap();

    let request = v1::ListStreamClientsRequest { stream: Some(stream_ref("payroll")) };
    let response =
        schemas(&node).list_stream_clients(with_api_key(request.clone(), &owner_key)).await.unwrap();
    assert_eq!(response.into_inner().clients[0].principal, "service:payroll");
    let result = schemas(&node).list_stream_clients(with_api_key(request, &shop_key)).await;
    assert_reason(result.map_err(api_error), Reason::PermissionDenied, "another team's stream");

    schemas(&node)
        .delete_schema_versions(with_api_key(delete_request(false, false), &shop_key))
        .await
        .unwrap();
    let result =
        schemas(&node).delete_schema_versions(with_api_key(delete_request(true, false), &shop_key)).await;
    let error = assert_reason(result.map_err(api_error), Reason::CatalogRefused, "used in another stream");
    assert!(!error.message.contains("payroll"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn decoding_limits_payload_count_and_response_size() {
    let node = TestNode::start().await;
    node.create_stream("orders", 1).await;
    schemas(&node)
        .register_schema(register_request("orders-value", SchemaFormat::Avro, r#""string""#))
        .await
        .unwrap();
    let decode = async |payloads: Vec<Bytes>| {
        let payloads =
            payloads.into_iter().map(|data| v1::EncodedPayload { data, ..Default::default() }).collect();
        let request = v1::DecodePayloadsRequest { stream: Some(stream_ref("orders")), payloads };
        let response = schemas(&node).decode_payloads(request).await;
        response.map(|response| response.into_inner().payloads).map_err(api_error)
    };
    let empty = Bytes::from_static(&[0, 0, 0, 0, 1, 0]);
    assert!(decode(vec![empty.clone(); 1000]).await.unwrap().iter().all(|decoded| decoded.json == r#""""#));
    assert_reason(decode(vec![empty.clone(); 1001]).await, Reason::InvalidArgument, "too many payloads");

    // A string of 100,000 control characters, each of which takes six bytes in JSON.
    let large = Bytes::from([vec![0, 0, 0, 0, 1, 0xC0, 0x9A, 0x0C], vec![1; 100_000]].concat());
    let decoded = decode([vec![large; 8], vec![empty]].concat()).await.unwrap();
    assert!(decoded[..5].iter().all(|decoded| decoded.json.len() == 600_002));
    assert!(decoded[5..8].iter().all(|decoded| decoded.error.contains("limited to 3 MiB")));
    assert_eq!(decoded[8].json, r#""""#);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn schema_is_deleted_permanently_after_retention_removed_its_events() {
    let node = TestNode::start_with(enable_fast_retention).await;
    let settings = Some(v1::StreamSettings { retention_bytes: Some(1), ..stream_settings(1) });
    let request = v1::CreateStreamRequest { stream: Some(stream_ref("orders")), settings, timeout_ms: 0 };
    node.streams().create_stream(request).await.unwrap();
    schemas(&node)
        .register_schema(register_request("orders-value", SchemaFormat::Json, ORDER_SCHEMA))
        .await
        .unwrap();
    delete_subject(&node, false, false).await.unwrap();
    let keyed = v1::Event { key: Some(VALID.into()), ..event_with_value("x") };
    node.publish(publish_request("orders", vec![keyed])).await.unwrap();
    let error = assert_reason(delete_subject(&node, true, false).await, Reason::CatalogRefused, "a key");
    assert!(error.message.contains("the key at offset 0"), "{error}");
    node.publish_values("orders", 0, &["x", "y"]).await;
    wait_for_offset_range(&node, "orders", 2, 3).await;
    delete_subject(&node, true, false).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn permanent_deletion_tells_contexts_apart_and_finds_guids() {
    let node = TestNode::start().await;
    create_orders(&node).await;
    node.publish_values("orders", 0, &[VALID]).await;
    let register = async |subject: &str| {
        let request = register_request(subject, SchemaFormat::Json, "{}");
        schemas(&node).register_schema(request).await.unwrap().into_inner().version.unwrap()
    };
    let delete = async |subject: &str| {
        let request = |permanent| v1::DeleteSchemaVersionsRequest {
            subject: subject.to_owned(),
            ..delete_request(permanent, false)
        };
        schemas(&node).delete_schema_versions(request(false)).await.unwrap();
        schemas(&node).delete_schema_versions(request(true)).await.map_err(api_error)
    };
    assert_eq!(register(":.staging:orders-value").await.id, 1);
    delete(":.staging:orders-value").await.unwrap();

    let guid = u128::from_str_radix(&register("other").await.guid.replace('-', ""), 16).unwrap();
    let mut builder = BatchBuilder::new(Codec::None);
    builder.push(&event([&[1][..], &guid.to_be_bytes()[..], &b"{}"[..]].concat())).unwrap();
    publish(&node, builder.build().unwrap()).await.unwrap();
    let error = assert_reason(delete("other").await, Reason::CatalogRefused, "a GUID");
    assert!(error.message.contains("the value at offset 1"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_consumers_see_the_description_of_a_violation() {
    let node = start_with_auth().await;
    let (owner, owner_key) = (owner_admin(&node), read_owner_key(&node));
    owner.create_stream("orders", stream_settings(1)).await.unwrap();
    let schema = r#"{"additionalProperties": {"type": "number"}}"#;
    owner.register_schema(register_request("orders-value", SchemaFormat::Json, schema)).await.unwrap();
    schemas(&node).put_stream_contract(with_api_key(contract_request(false), &owner_key)).await.unwrap();
    let client = client_with_key(&node, &owner_key);
    let publisher = client.publisher("orders", PublisherOptions::default()).await.unwrap();
    let sent = publisher.send(meridian_sdk::Event::new(r#"{"ada@example.com": "x"}"#)).await.unwrap();
    assert!(sent.await.unwrap_err().to_string().contains("ada@example.com"));

    for (role, may_see) in [("viewer", false), ("publisher", false), ("operator", false), ("consumer", true)]
    {
        let resource = if role == "operator" { "cluster" } else { "default/orders" };
        let key = create_service_account(&owner, role, &[(role, resource)]).await;
        let request = v1::ListStreamClientsRequest { stream: Some(stream_ref("orders")) };
        let response = schemas(&node).list_stream_clients(with_api_key(request, &key)).await.unwrap();
        let client = response.into_inner().clients.remove(0);
        assert_eq!(client.violations, 1);
        assert_eq!(client.last_violation.contains("ada@example.com"), may_see, "{role}: {client:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn payload_is_not_decoded_with_the_same_id_of_another_context() {
    let node = TestNode::start().await;
    for (subject, field) in [("payments-value", "cents"), (":.sensors:readings-value", "temperature")] {
        let schema = format!(
            r#"{{"type": "record", "name": "R", "fields": [{{"name": "{field}", "type": "long"}}]}}"#
        );
        schemas(&node).register_schema(register_request(subject, SchemaFormat::Avro, &schema)).await.unwrap();
    }
    for (stream, json) in
        [("payments", r#"{"cents":21}"#), ("readings", r#"{"temperature":21}"#), ("archive", "")]
    {
        node.create_stream(stream, 1).await;
        let payloads = vec![v1::EncodedPayload { data: "\0\0\0\0\x01\x2a".into(), ..Default::default() }];
        let request = v1::DecodePayloadsRequest { stream: Some(stream_ref(stream)), payloads };
        let decoded = schemas(&node).decode_payloads(request).await.unwrap().into_inner().payloads.remove(0);
        assert_eq!(decoded.json, json, "{stream}");
        assert_eq!(decoded.error.contains("several contexts"), json.is_empty(), "{decoded:?}");
    }
    let request = v1::GetSchemaRequest { id: 1, subject: "readings-value".to_owned(), ..Default::default() };
    let found = schemas(&node).get_schema(request).await.unwrap().into_inner();
    assert!(found.schema.unwrap().text.contains("temperature"));
}
