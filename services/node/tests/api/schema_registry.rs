//! Tests of the schema registry's REST listener: credentials, tenants, audit records and requests from browsers.

use std::net::SocketAddr;

use axum::body::Body;
use http::Request;
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use meridian_node::config::NodeConfig;
use serde_json::{Value, json};

use crate::access::*;
use crate::audit::read_audit_log;
use crate::support::*;

pub fn add_registry_listener(config: &mut NodeConfig) {
    let port = meridian_node::ports::reserve_free_ports(1).unwrap()[0];
    config.listen.schema_registry = Some(SocketAddr::from(([127, 0, 0, 1], port)));
}

/// Sends a request such as `GET /subjects`, and returns the status and the JSON response.
async fn send(node: &TestNode, headers: &[(&str, &str)], line: &str, body: Option<Value>) -> (u16, Value) {
    let (method, path) = line.split_once(' ').unwrap();
    let address = node.config.listen.schema_registry.unwrap();
    let mut request = Request::builder().method(method).uri(format!("http://{address}{path}"));
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let body = body.map_or_else(Body::empty, |body| Body::from(body.to_string()));
    let client = Client::builder(TokioExecutor::new()).build_http::<Body>();
    let (parts, body) = client.request(request.body(body).unwrap()).await.unwrap().into_parts();
    let bytes = axum::body::to_bytes(Body::new(body), usize::MAX).await.unwrap();
    (parts.status.as_u16(), serde_json::from_slice(&bytes).unwrap())
}

fn avro(type_name: &str) -> Option<Value> {
    Some(json!({ "schema": json!(type_name).to_string() }))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn callers_are_limited_to_their_tenant_and_permissions() {
    let node = TestNode::start_with(|config| {
        config.auth.required = true;
        add_registry_listener(config);
    })
    .await;
    let owner = owner_admin(&node);
    for tenant in ["shop", "bank"] {
        owner.create_tenant(tenant).await.unwrap();
    }
    let shop = create_service_account(&owner, "shop", &[("owner", "shop/*")]).await;
    let bank = create_service_account(&owner, "bank", &[("owner", "bank/*")]).await;
    let reader = create_service_account(&owner, "reader", &[("consumer", "shop/orders")]).await;
    let call = async |key: &str, line: &str, body: Option<Value>| {
        let authorization = format!("Bearer {key}");
        send(&node, &[("authorization", authorization.as_str())], line, body).await
    };
    let register = "POST /subjects/orders-value/versions";

    let (status, error) = send(&node, &[], "GET /subjects", None).await;
    assert_eq!(status, 401);
    assert!(error["message"].as_str().unwrap().contains("Basic"), "{error}");
    assert_eq!(call("mk_wrong", "GET /subjects", None).await.0, 401);

    // Each tenant has its own subjects and ids.
    assert_eq!(call(&shop, register, avro("string")).await, (200, json!({ "id": 1 })));
    assert_eq!(call(&bank, "GET /subjects", None).await, (200, json!([])));
    assert_eq!(call(&bank, register, avro("long")).await, (200, json!({ "id": 1 })));
    assert_eq!(call(&reader, "GET /schemas/ids/1/schema", None).await, (200, json!("string")));
    assert_eq!(call(&bank, "GET /schemas/ids/1/schema", None).await, (200, json!("long")));
    assert_eq!(call(&bank, "GET /tenants/shop/schemas/ids/1", None).await.0, 403);
    let owner_key = read_owner_key(&node);
    assert_eq!(call(&owner_key, "GET /tenants/bank/schemas/ids/1/schema", None).await, (200, json!("long")));

    assert_eq!(call(&reader, register, avro("bytes")).await.0, 403);
    assert_eq!(call(&reader, "PUT /config", Some(json!({ "compatibility": "NONE" }))).await.0, 403);
    let (status, error) = call(&shop, register, avro("boolean")).await;
    assert_eq!((status, error["error_code"].as_u64()), (409, Some(409)), "{error}");

    wait_until("the registration is in the audit stream", async || {
        read_audit_log(&node, &owner_key).await.unwrap().iter().any(|event| {
            event.principal.as_deref() == Some("service:shop")
                && event.target.as_deref() == Some("shop, subject orders-value")
                && event.remote_address.is_some()
        })
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pages_of_other_sites_cannot_use_a_registry_without_authentication() {
    let mut node = TestNode::start_with(|config| {
        config.console.hosts = vec!["registry.example".to_owned()];
        add_registry_listener(config);
    })
    .await;
    let register = "POST /subjects/a%2Fb/versions";
    for header in
        [("origin", "https://other.example"), ("sec-fetch-site", "cross-site"), ("host", "other.example")]
    {
        assert_eq!(send(&node, &[header], register, avro("int")).await.0, 403, "{header:?}");
    }
    assert_eq!(send(&node, &[], "GET /subjects", None).await, (200, json!([])));
    assert_eq!(send(&node, &[("host", "registry.example:8081")], register, avro("int")).await.0, 200);

    node.request_stop();
    node.wait_stopped().await;
    node.restart().await;
    assert_eq!(send(&node, &[], "GET /subjects", None).await, (200, json!(["a/b"])));
}
