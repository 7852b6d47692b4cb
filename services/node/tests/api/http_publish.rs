//! Tests of publishing over HTTP. Every response is checked against the OpenAPI document.

use meridian_access::AuditStage;
use meridian_wire::v1;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::access::{
    create_service_account, owner_admin, read_owner_key, start_with_auth, stream_settings, with_api_key,
};
use crate::audit::read_audit_log;
use crate::subscribe::{AMPLE_CREDIT_BYTES, SubscriptionReader, from_earliest, values_by_partition};
use crate::support::*;
use crate::{contracts, link_controls, quotas};

const OPENAPI: &str = include_str!("../../../api/http/openapi.json");
pub const EVENT: &str = r#"{"value":1}"#;

#[derive(Debug)]
pub struct Reply {
    pub status: u16,
    head: String,
    body: Value,
}

impl Reply {
    #[track_caller]
    pub fn assert_error(&self, status: u16, reason: &str, may_be_stored: bool) {
        let error = &self.body["error"];
        assert!(
            self.status == status && error["reason"] == reason && error["may_be_stored"] == may_be_stored,
            "{self:?}"
        );
    }
}

fn request_head(query: &str, headers: &str) -> String {
    format!(
        "POST /v1/streams/orders/events?{query} HTTP/1.1\r\nhost: node\r\nconnection: close\r\n\
         content-type: application/json\r\n{headers}\r\n"
    )
}

pub fn request(query: &str, headers: &str, body: &str) -> String {
    request_head(query, &format!("{headers}content-length: {}\r\n", body.len())) + body
}

pub async fn exchange(stream: &mut (impl AsyncRead + AsyncWrite + Unpin), request: &str) -> Reply {
    stream.write_all(request.as_bytes()).await.unwrap();
    stream.flush().await.unwrap();
    let mut text = String::new();
    tokio::time::timeout(TEST_TIMEOUT, stream.read_to_string(&mut text)).await.unwrap().unwrap();
    let (head, body) = text.split_once("\r\n\r\n").expect(&text);
    let (status, body) = (&head[9..12], serde_json::from_str::<Value>(body).expect(&text));
    let document: Value = serde_json::from_str(OPENAPI).unwrap();
    let response = &document["paths"]["/v1/streams/{stream}/events"]["post"]["responses"][status];
    let response = response["$ref"].as_str().map_or(response, |path| document.pointer(&path[1..]).unwrap());
    let reference = response["content"]["application/json"]["schema"]["$ref"].as_str().expect(&text);
    jsonschema::validate(&json!({"$ref": reference, "components": document["components"]}), &body).unwrap();
    Reply { status: status.parse().unwrap(), head: head.to_owned(), body }
}

async fn connect(node: &TestNode) -> TcpStream {
    TcpStream::connect(node.config.listen.client).await.unwrap()
}

async fn send(node: &TestNode, request: &str) -> Reply {
    exchange(&mut connect(node).await, request).await
}

pub async fn post(node: &TestNode, query: &str, body: &str) -> Reply {
    send(node, &request(query, "", body)).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn contract_violation_fails_its_partition_and_the_request() {
    let node = TestNode::start().await;
    post(&node, "", EVENT).await.assert_error(404, "STREAM_NOT_FOUND", false);
    contracts::create_orders(&node).await;
    contracts::enforce(&node, false).await;
    let valid = r#"{"partition":0,"value":{"z":1, "price":1.50}}"#;
    let invalid = r#"{"partition":1,"value":{"price":"free"}}"#;
    assert_eq!(post(&node, "", valid).await.status, 200);
    post(&node, "", invalid).await.assert_error(400, "BAD_BATCH", false);
    let reply = post(&node, "", &format!("[{valid},{invalid}]")).await;
    reply.assert_error(400, "BAD_BATCH", true);
    assert_eq!(reply.body["results"][0]["position"]["offset"], "1");
    assert_eq!(reply.body["results"][1]["error"]["metadata"]["path"], "$.price");
    let mut reader = SubscriptionReader::open(&node, "orders", from_earliest(), AMPLE_CREDIT_BYTES).await;
    let values = values_by_partition(&reader.read_until_caught_up().await.0);
    assert_eq!(values.into_values().flatten().collect::<Vec<_>>(), [r#"{"z":1, "price":1.50}"#; 2]);
    let clients = contracts::list_clients(&node).await.clients;
    assert!(clients.iter().any(|client| client.publishes && client.protocol == "http"), "{clients:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idempotency_key_stands_for_the_whole_batch() {
    let node = TestNode::start().await;
    contracts::create_orders(&node).await;
    let publish = async |key: &str, values: &[u32]| {
        let events =
            Value::from_iter(values.iter().map(|value| json!({"partition": value % 2, "value": value})));
        send(&node, &request("", &format!("idempotency-key: {key}\r\n"), &events.to_string())).await
    };
    let mut expected = publish("a", &[1, 2, 1]).await.body;
    for result in expected["results"].as_array_mut().unwrap() {
        assert!(result.as_object_mut().unwrap().insert("duplicate".into(), true.into()).is_none());
    }
    assert_eq!(publish("\"a\"", &[1, 2, 1]).await.body, expected);
    for other_batch in [&[1][..], &[1, 2], &[1, 2, 1, 4], &[1, 4, 1], &[2, 1, 1]] {
        publish("a", other_batch).await.assert_error(422, "INVALID_ARGUMENT", false);
    }
    let with_invalid_event = r#"[{"value":5},{"value":6,"deliver_at":"soon"}]"#;
    send(&node, &request("", "idempotency-key: b\r\n", with_invalid_event)).await.assert_error(
        400,
        "BAD_BATCH",
        false,
    );
    assert_eq!(publish("b", &[7]).await.status, 200);
    let reply = post(
        &node,
        "",
        r#"[{"idempotency_key":"b","partition":1,"value":7},{"idempotency_key":"a","value":8}]"#,
    )
    .await;
    reply.assert_error(422, "INVALID_ARGUMENT", true);
    assert_eq!(reply.body["results"][0]["duplicate"], true);
    let mut reader = SubscriptionReader::open(&node, "orders", from_earliest(), AMPLE_CREDIT_BYTES).await;
    let values = values_by_partition(&reader.read_until_caught_up().await.0);
    assert_eq!(values.into_values().flatten().collect::<Vec<_>>(), ["2", "1", "1", "7"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tenants_have_their_own_permissions_and_quotas() {
    let node = start_with_auth().await;
    let (owner, owner_key) = (owner_admin(&node), read_owner_key(&node));
    owner.create_tenant("shop").await.unwrap();
    let mut credentials = Vec::new();
    for tenant in ["default", "shop"] {
        let stream = Some(v1::StreamRef { tenant: tenant.into(), stream: "orders".into() });
        let create = v1::CreateStreamRequest { stream, settings: Some(stream_settings(1)), timeout_ms: 0 };
        let row = node.streams().create_stream(with_api_key(create, &owner_key)).await.unwrap().into_inner();
        let key =
            create_service_account(&owner, tenant, &[("publisher", format!("{tenant}/orders").as_str())])
                .await;
        let header = format!("authorization: Bearer {key}\r\n");
        let reply = send(&node, &request("", &header, EVENT)).await;
        assert_eq!(reply.body["results"][0]["position"]["stream_id"], row.stream.unwrap().id.to_string());
        assert!(reply.head.contains("x-request-id: "));
        credentials.push(header);
    }
    // The node neither asks for the body nor waits for it.
    let anonymous = request_head("", "expect: 100-continue\r\ncontent-length: 100\r\n");
    send(&node, &anonymous).await.assert_error(401, "UNAUTHENTICATED", false);
    send(&node, &request("tenant=default", &credentials[1], EVENT)).await.assert_error(
        403,
        "PERMISSION_DENIED",
        false,
    );
    wait_until("the denial is audited", async || {
        let events = read_audit_log(&node, &owner_key).await.unwrap();
        events.iter().any(|event| {
            event.stage == AuditStage::Refused && event.principal.as_deref() == Some("service:shop")
        })
    })
    .await;

    let quota =
        v1::Quota { tenant: "default".into(), ingress_bytes_per_second: Some(100), ..Default::default() };
    quotas::set_quota(&owner, quota).await;
    let large = json!({"value": "x".repeat(100_000)}).to_string();
    assert_eq!(send(&node, &request("", &credentials[0], &large)).await.status, 200);
    let reply = send(&node, &request("", &credentials[0], EVENT)).await;
    reply.assert_error(429, "QUOTA_EXCEEDED", false);
    assert!(reply.head.contains("retry-after: "));
    assert_eq!(send(&node, &request("", &credentials[1], EVENT)).await.status, 200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missed_durability_is_an_error_with_a_position() {
    let nodes = TestNode::start_regions(&["us", "eu"], |_| {}).await;
    let us = &nodes[0];
    us.create_stream("orders", 1).await;
    assert_eq!(post(us, "regions=2", EVENT).await.status, 200);
    post(us, "regions=3", EVENT).await.assert_error(409, "DURABILITY_UNAVAILABLE", false);
    link_controls::pause(&nodes[1]).await;
    let reply = post(us, "regions=2&deadline_ms=3000", EVENT).await;
    reply.assert_error(504, "DEADLINE_EXCEEDED", true);
    assert_eq!(reply.body["results"][0]["position"]["regions"], json!(["us"]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oversized_slow_and_refused_requests_store_nothing() {
    let node = TestNode::start().await;
    node.create_stream("orders", 1).await;
    let chunked = request_head("", "transfer-encoding: chunked\r\n");
    let cases = [
        (request_head("", "content-length: 8388609\r\n"), 413, "BATCH_TOO_LARGE"),
        (format!("{chunked}800001\r\n{}", " ".repeat(0x80_0001)), 413, "BATCH_TOO_LARGE"),
        (request("", "", &json!({"value": "x".repeat(1 << 20)}).to_string()), 413, "EVENT_TOO_LARGE"),
        (request_head("", "content-length: 100\r\n") + EVENT, 408, "INVALID_ARGUMENT"),
        ("POST /v1/streams/orders/events HTTP/1.1\r\nhost".to_owned(), 408, "INVALID_ARGUMENT"),
        (format!("{chunked}b\r\n{EVENT}\r\nbroken\r\n"), 400, "INVALID_ARGUMENT"),
        (request("", "", "[]"), 400, "INVALID_ARGUMENT"),
        (request("", "idempotency-key: \r\n", EVENT), 400, "INVALID_ARGUMENT"),
        (request("", "", r#"{"value":1,"deliver_at":1781524800}"#), 400, "BAD_BATCH"),
        (request("", "content-encoding: gzip\r\n", EVENT), 415, "INVALID_ARGUMENT"),
        // After DNS rebinding, the origin matches the host.
        (request("", "origin: http://node\r\n", EVENT), 403, "PERMISSION_DENIED"),
    ];
    let replies = futures::future::join_all(cases.iter().map(|case| send(&node, &case.0))).await;
    for (reply, (_, status, reason)) in replies.iter().zip(cases) {
        reply.assert_error(status, reason, false);
    }
    let reply = send(&node, &format!("{chunked}b\r\n{EVENT}\r\n0\r\n\r\n")).await;
    assert_eq!(reply.body["results"][0]["position"]["offset"], "0");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_web_pages_need_the_grpc_content_type() {
    let node = TestNode::start().await;
    node.create_stream("orders", 1).await;
    let (mut client, connection) = h2::client::handshake(connect(&node).await).await.unwrap();
    tokio::spawn(connection);
    let head = http::Request::post("http://node/meridian.v1.EventService/Publish").header("origin", "null");
    let (response, mut body) = client.send_request(head.body(()).unwrap(), false).unwrap();
    let message = publish_request("orders", vec![event_with_value("x")]);
    // Sending fails if the node has already refused the request.
    let _ = body.send_data(meridian_wire::encode_grpc_frame(&message), true);
    assert_eq!(response.await.unwrap().status(), 403);
    assert_eq!(node.end_offset("orders", 0).await, 0);

    let head = http::Request::post("http://node/meridian.v1.EventService/Publish");
    let mut client = client.ready().await.unwrap();
    let (response, mut body) = client.send_request(head.body(()).unwrap(), false).unwrap();
    body.send_data(meridian_wire::encode_grpc_frame(&message), true).unwrap();
    assert_eq!(response.await.unwrap().status(), 200);
    assert_eq!(node.end_offset("orders", 0).await, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopping_node_answers_an_open_request() {
    let node = TestNode::start().await;
    node.create_stream("orders", 1).await;
    let mut stream = connect(&node).await;
    let head = request_head("", "expect: 100-continue\r\ncontent-length: 11\r\n");
    stream.write_all(head.as_bytes()).await.unwrap();
    let mut interim = [0; 25];
    stream.read_exact(&mut interim).await.unwrap();
    assert_eq!(&interim, b"HTTP/1.1 100 Continue\r\n\r\n");
    node.request_stop();
    wait_until("the listener closes", async || TcpStream::connect(node.config.listen.client).await.is_err())
        .await;
    exchange(&mut stream, EVENT).await.assert_error(503, "NOT_READY", true);
}
