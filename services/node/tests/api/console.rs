//! Tests of the console from a browser's side: pages, gRPC-Web calls, sessions and cross-site protection.

use std::net::Ipv4Addr;
use std::time::Duration;

use axum::body::Body;
use bytes::{Buf as _, Bytes};
use futures::StreamExt as _;
use http::header::{
    AUTHORIZATION, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_SECURITY_POLICY, CONTENT_TYPE, COOKIE, ETAG,
    HOST, IF_NONE_MATCH, ORIGIN, SET_COOKIE,
};
use http::{HeaderMap, HeaderName, Method, Request, Response, StatusCode};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use meridian_access::ApiKey;
use meridian_node::config::ConsoleSection;
use meridian_wire::{Message, encode_grpc_frame, v1};
use serde_json::{Value, json};
use tonic::{Code, Status};
use v1::subscribe_response::Response as ResponseKind;
use v1::subscribe_start::Format;

use crate::access::*;
use crate::support::*;

/// An HTTP client that acts like a browser on the console's page.
#[derive(Clone)]
struct Browser {
    http: Client<HttpConnector, Body>,
    /// Address of the admin listener.
    address: String,
    /// Headers sent with every request.
    headers: Vec<(HeaderName, String)>,
}

impl Browser {
    fn new(node: &TestNode) -> Self {
        let address = node.config.listen.admin.to_string();
        let headers = vec![(ORIGIN, format!("http://{address}"))];
        Self { http: Client::builder(TokioExecutor::new()).build_http(), address, headers }
    }

    /// Returns a copy with the header added or replaced.
    fn with_header(&self, name: HeaderName, value: impl Into<String>) -> Self {
        let mut browser = self.clone();
        browser.headers.retain(|(existing, _)| *existing != name);
        browser.headers.push((name, value.into()));
        browser
    }

    async fn send(
        &self,
        method: Method,
        path: &str,
        content_type: &str,
        body: impl Into<Body>,
    ) -> Response<Body> {
        let mut request = Request::builder().method(method).uri(format!("http://{}{path}", self.address));
        for (name, value) in &self.headers {
            request = request.header(name, value);
        }
        let request = request.header(CONTENT_TYPE, content_type).body(body.into()).unwrap();
        self.http.request(request).await.unwrap().map(Body::new)
    }

    async fn get(&self, path: &str) -> (StatusCode, HeaderMap, Bytes) {
        collect_response(self.send(Method::GET, path, "", Body::empty()).await).await
    }

    /// Sends a call and returns once the response headers arrive.
    async fn start_call(&self, path: &str, message: &impl Message) -> Response<Body> {
        self.send(Method::POST, path, "application/grpc-web+proto", encode_grpc_frame(message)).await
    }

    /// Makes a unary call.
    async fn call<T: Message + Default>(&self, path: &str, message: &impl Message) -> Result<T, Status> {
        let response = self.start_call(path, message).await;
        assert_eq!(response.headers()[CONTENT_TYPE], "application/grpc-web+proto");
        GrpcWebStream::new(response)?.next().await.map(|message| message.expect("an answer"))
    }

    async fn who_am_i(&self) -> Result<String, Code> {
        let response: Result<v1::WhoAmIResponse, _> =
            self.call("/meridian.v1.AccessService/WhoAmI", &v1::WhoAmIRequest {}).await;
        response.map(|identity| identity.principal).map_err(|status| status.code())
    }

    async fn session(&self) -> Value {
        let (status, headers, body) = self.get("/session").await;
        assert_eq!((status, headers[CACHE_CONTROL].to_str().unwrap()), (StatusCode::OK, "no-store"));
        serde_json::from_slice(&body).unwrap()
    }

    /// Logs in, and returns a browser with the session cookie, or the error message.
    async fn log_in(&self, key: &str) -> Result<Self, String> {
        let body = json!({ "api_key": key }).to_string();
        let (status, headers, body) =
            collect_response(self.send(Method::POST, "/session", "application/json", body).await).await;
        if status != StatusCode::NO_CONTENT {
            assert_eq!(status, StatusCode::UNAUTHORIZED);
            let error: Value = serde_json::from_slice(&body).unwrap();
            return Err(error["message"].as_str().unwrap().to_owned());
        }
        let cookie = headers[SET_COOKIE].to_str().unwrap();
        let is_encrypted = self.headers.iter().any(|(_, value)| value.starts_with("https://"));
        let (name, attributes) = match is_encrypted {
            true => ("__Host-meridian-session=", "; Path=/; HttpOnly; SameSite=Strict; Secure"),
            // Safari does not accept `Secure` cookies from http://127.0.0.1.
            false => ("meridian-session=", "; Path=/; HttpOnly; SameSite=Strict"),
        };
        assert!(cookie.starts_with(name) && !cookie.contains(key.trim()), "{cookie}");
        Ok(self.with_header(COOKIE, format!("theme=dark; {}", cookie.strip_suffix(attributes).unwrap())))
    }
}

async fn collect_response(response: Response<Body>) -> (StatusCode, HeaderMap, Bytes) {
    let (parts, body) = response.into_parts();
    (parts.status, parts.headers, axum::body::to_bytes(body, usize::MAX).await.unwrap())
}

/// Decodes the frames of a gRPC-Web response. The last frame holds the status.
struct GrpcWebStream {
    body: axum::body::BodyDataStream,
    buffered_bytes: Vec<u8>,
}

impl GrpcWebStream {
    fn new(response: Response<Body>) -> Result<Self, Status> {
        assert_eq!(response.status(), StatusCode::OK);
        match Status::from_header_map(response.headers()) {
            Some(status) => Err(status),
            None => Ok(Self { body: response.into_body().into_data_stream(), buffered_bytes: Vec::new() }),
        }
    }

    async fn next<T: Message + Default>(&mut self) -> Result<Option<T>, Status> {
        loop {
            if let Some((prefix, payload)) = self.buffered_bytes.split_at_checked(5) {
                let message_len = (&prefix[1..]).get_u32() as usize;
                if payload.len() >= message_len {
                    let (flag, message) = (prefix[0], Bytes::copy_from_slice(&payload[..message_len]));
                    self.buffered_bytes.drain(..5 + message_len);
                    return if flag == 0 {
                        Ok(Some(T::decode(message).unwrap()))
                    } else {
                        parse_trailers(&message)
                    };
                }
            }
            let chunk =
                tokio::time::timeout(TEST_TIMEOUT, self.body.next()).await.expect("a response in time");
            self.buffered_bytes.extend_from_slice(&chunk.expect("the response ends with a status").unwrap());
        }
    }
}

fn parse_trailers<T>(trailers: &[u8]) -> Result<Option<T>, Status> {
    let lines = std::str::from_utf8(trailers).unwrap().lines().filter_map(|line| line.split_once(':'));
    let trailers =
        lines.map(|(name, value)| (name.parse::<HeaderName>().unwrap(), value.trim().parse().unwrap()));
    let status = Status::from_header_map(&trailers.collect()).expect("a status");
    if status.code() == Code::Ok { Ok(None) } else { Err(status) }
}

fn create_request(stream: &str) -> v1::CreateStreamRequest {
    v1::CreateStreamRequest {
        stream: Some(stream_ref(stream)),
        settings: Some(stream_settings(1)),
        timeout_ms: 0,
    }
}

const CREATE_STREAM_PATH: &str = "/meridian.v1.StreamService/CreateStream";
const READ_PATH: &str = "/meridian.v1.EventService/Read";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn serves_cacheable_pages_with_strict_csp() {
    let node = TestNode::start().await;
    let browser = Browser::new(&node);
    let (status, headers, page) = browser.get("/").await;
    assert_eq!(
        (status, headers[CONTENT_TYPE].to_str().unwrap()),
        (StatusCode::OK, "text/html; charset=utf-8")
    );
    let content_security_policy = headers[CONTENT_SECURITY_POLICY].to_str().unwrap();
    assert!(
        content_security_policy.starts_with("default-src 'none'; script-src 'self';")
            && !content_security_policy.contains("unsafe"),
        "{content_security_policy}"
    );
    assert_eq!(headers["x-content-type-options"], "nosniff");
    assert_eq!(headers["referrer-policy"], "no-referrer");
    assert_eq!(browser.get("/streams/default/orders").await.2, page, "the console draws it");

    let gzip_browser = browser.with_header(http::header::ACCEPT_ENCODING, "gzip, br");
    let (_, zipped_headers, compressed_page) = gzip_browser.get("/").await;
    assert_eq!(zipped_headers[CONTENT_ENCODING], "gzip");
    assert!(compressed_page.len() < page.len() && zipped_headers[ETAG] != headers[ETAG]);
    let caching_browser = browser.with_header(IF_NONE_MATCH, headers[ETAG].to_str().unwrap());
    let (status, _, body) = caching_browser.get("/").await;
    assert_eq!((status, body.len()), (StatusCode::NOT_MODIFIED, 0));

    assert_eq!(browser.get("/assets/no-such.js").await.0, StatusCode::NOT_FOUND);
    assert_eq!(browser.get("/healthz").await.2, "ok\n");
    assert!(browser.get("/metrics").await.2.starts_with(b"# "), "that stays as it was");
    let form_post_response =
        browser.send(Method::POST, "/", "application/x-www-form-urlencoded", "a=b").await;
    assert_eq!(form_post_response.status(), StatusCode::METHOD_NOT_ALLOWED);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_cross_site_calls_without_auth() {
    let node = TestNode::start_with(|config| {
        config.console = ConsoleSection {
            environment: "staging".into(),
            hosts: vec!["console.example.com".into()],
            ..ConsoleSection::default()
        };
    })
    .await;
    let browser = Browser::new(&node);
    let environment = json!({ "name": "staging", "colour": "#5b6470" });
    let expected_session = json!({ "login": "none", "principal": null, "expires_at_ms": null, "environment": environment, "sso": null });
    assert_eq!(browser.session().await, expected_session);
    let create_response: v1::CreateStreamResponse =
        browser.call(CREATE_STREAM_PATH, &create_request("own")).await.unwrap();
    assert!(create_response.created);
    // Calls through a proxy are allowed if its host is configured, or if the browser marks them as same-origin.
    let proxied_browser =
        browser.with_header(HOST, "console.example.com").with_header(ORIGIN, "https://console.example.com");
    assert_eq!(proxied_browser.who_am_i().await, Ok(String::new()));
    let fetch_site_header = HeaderName::from_static("sec-fetch-site");
    assert_eq!(
        browser
            .with_header(ORIGIN, "https://proxied.example")
            .with_header(fetch_site_header.clone(), "same-origin")
            .who_am_i()
            .await,
        Ok(String::new())
    );

    let port = node.config.listen.admin.port();
    for foreign_browser in [
        browser.with_header(ORIGIN, "https://evil.example"),
        browser.with_header(ORIGIN, "null"),
        browser.with_header(ORIGIN, format!("http://localhost:{port}")),
        browser.with_header(fetch_site_header, "same-site"),
        // Simulates DNS rebinding.
        browser
            .with_header(HOST, format!("evil.example:{port}"))
            .with_header(ORIGIN, format!("http://evil.example:{port}")),
    ] {
        let error = foreign_browser
            .call::<v1::CreateStreamResponse>(CREATE_STREAM_PATH, &create_request("foreign"))
            .await
            .unwrap_err();
        assert_eq!(error.code(), Code::PermissionDenied, "{:?}: {error:?}", foreign_browser.headers);
        assert_eq!(foreign_browser.get("/session").await.0, StatusCode::FORBIDDEN);
    }
    let foreign_host_response = browser.with_header(HOST, "evil.example").get("/").await;
    assert!(
        foreign_host_response.0 == StatusCode::FORBIDDEN
            && foreign_host_response.2.starts_with(b"authentication is disabled on this node"),
        "{foreign_host_response:?}"
    );
    let list_request = v1::ListStreamsRequest::default();
    let streams: v1::ListStreamsResponse =
        browser.call("/meridian.v1.StreamService/ListStreams", &list_request).await.unwrap();
    assert_eq!((streams.total, streams.streams[0].name.clone().unwrap().stream), (1, "own".into()));

    let batch = batch_request("own", 0, batch_of(&["x"], None));
    let batches =
        browser.call::<v1::PublishBatchesResponse>("/meridian.v1.EventService/PublishBatches", &batch);
    assert_eq!(batches.await.unwrap_err().code(), Code::Unimplemented, "gRPC-Web cannot send a stream");
    let lag: v1::GetLagResponse =
        browser.call("/meridian.v1.ClusterService/GetLag", &v1::GetLagRequest {}).await.unwrap();
    assert!(lag.inbound.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn session_has_key_permissions_and_ends_on_revocation() {
    let node = start_with_auth().await;
    let owner = owner_admin(&node);
    for stream in ["orders", "secrets"] {
        owner.create_stream(stream, stream_settings(1)).await.unwrap();
    }
    let key = create_service_account(&owner, "billing", &[("developer", "default/orders")]).await;
    let anonymous_browser = Browser::new(&node);
    assert_eq!(anonymous_browser.session().await["login"], "required");
    assert_eq!(anonymous_browser.who_am_i().await, Err(Code::Unauthenticated));
    let browser_with_bearer_token = anonymous_browser.with_header(AUTHORIZATION, format!("Bearer {key}"));
    assert_eq!(browser_with_bearer_token.who_am_i().await, Ok("service:billing".into()));

    assert!(anonymous_browser.log_in("mk_x").await.err().unwrap().contains("invalid API key"));
    let forged_key = ApiKey::new(key.parse::<ApiKey>().unwrap().id(), [7; 32]).reveal();
    assert!(anonymous_browser.log_in(&forged_key).await.err().unwrap().contains("is not recognised"));
    let plaintext_browser =
        anonymous_browser.with_header(HOST, "eu-1.example").with_header(ORIGIN, "http://eu-1.example");
    assert!(
        plaintext_browser.log_in(&key).await.err().unwrap().contains("tls.admin_cert"),
        "the browser would not keep it"
    );

    let billing_browser = anonymous_browser.log_in(&format!("{key}\n")).await.unwrap();
    let session = billing_browser.session().await;
    assert_eq!(session["principal"], "service:billing");
    assert!(session["expires_at_ms"].as_u64().unwrap() > 1_700_000_000_000);
    assert_eq!(billing_browser.who_am_i().await, Ok("service:billing".into()));
    let list_request = v1::ListStreamsRequest::default();
    let streams: v1::ListStreamsResponse =
        billing_browser.call("/meridian.v1.StreamService/ListStreams", &list_request).await.unwrap();
    assert_eq!((streams.total, streams.streams.len()), (1, 1), "only what it may see");
    let delete_request =
        v1::DeleteStreamRequest { stream: Some(stream_ref("secrets")), timeout_ms: 0, stream_id: 0 };
    let delete_path = "/meridian.v1.StreamService/DeleteStream";
    let denied_status =
        billing_browser.call::<v1::DeleteStreamResponse>(delete_path, &delete_request).await.unwrap_err();
    assert_eq!(denied_status.code(), Code::PermissionDenied);

    // A cross-site request is rejected even if the browser attaches the cookie.
    let cross_site_browser = billing_browser.with_header(ORIGIN, "https://evil.example");
    assert_eq!(cross_site_browser.who_am_i().await, Err(Code::PermissionDenied));
    assert_eq!(
        cross_site_browser.send(Method::DELETE, "/session", "", Body::empty()).await.status(),
        StatusCode::FORBIDDEN
    );
    let publish = publish_request("orders", vec![event_with_value("x")]);
    let result =
        cross_site_browser.call::<v1::PublishResponse>("/meridian.v1.EventService/Publish", &publish).await;
    assert_eq!(result.unwrap_err().code(), Code::PermissionDenied);
    // Cookies ignore ports, so the client listener receives the session too. It does not accept it.
    let mut client_port = Browser { address: node.config.listen.client.to_string(), ..cross_site_browser };
    client_port.headers.retain(|(name, _)| *name == COOKIE);
    let response = client_port
        .send(Method::POST, "/v1/streams/orders/events", "application/json", r#"{"value":1}"#)
        .await;
    assert_eq!(response.status(), StatusCode::UNAUTHORIZED);
    assert_eq!(billing_browser.who_am_i().await, Ok("service:billing".into()));

    let read_request =
        v1::SubscribeStart { stream: Some(stream_ref("orders")), ..v1::SubscribeStart::default() };
    let mut responses =
        GrpcWebStream::new(billing_browser.start_call(READ_PATH, &read_request).await).unwrap();
    responses.next::<v1::SubscribeResponse>().await.unwrap().expect("it started");
    assert!(owner.revoke_api_key(&key.parse::<ApiKey>().unwrap().id().to_string()).await.unwrap());
    let final_status = async {
        loop {
            if let Err(status) = responses.next::<v1::SubscribeResponse>().await {
                return status.code();
            }
        }
    };
    assert_eq!(tokio::time::timeout(MAX_REVOCATION_DELAY, final_status).await, Ok(Code::Unauthenticated));
    assert_eq!(billing_browser.who_am_i().await, Err(Code::Unauthenticated));
    assert_eq!(billing_browser.session().await["principal"], Value::Null);

    let owner_browser = anonymous_browser.log_in(&read_owner_key(&node)).await.unwrap();
    assert_eq!(owner_browser.who_am_i().await, Ok("user:owner".into()));
    assert_eq!(
        owner_browser.send(Method::DELETE, "/session", "", Body::empty()).await.status(),
        StatusCode::NO_CONTENT
    );
    assert_eq!(owner_browser.who_am_i().await, Err(Code::Unauthenticated));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exposed_console_serves_pages_and_requires_login() {
    let node = TestNode::start_with(|config| {
        config.auth.required = true;
        config.listen.insecure_non_loopback = true;
        // Listen on `::ffff:127.0.0.1`. The address is local, but the node treats it as non-loopback and so as
        // exposed.
        config.listen.admin.set_ip(Ipv4Addr::LOCALHOST.to_ipv6_mapped().into());
    })
    .await;
    let browser = Browser::new(&node)
        .with_header(HOST, "eu-1.example:7601")
        .with_header(ORIGIN, "https://eu-1.example:7601");
    assert_eq!(browser.get("/").await.0, StatusCode::OK);
    assert_eq!(browser.get("/metrics").await.0, StatusCode::UNAUTHORIZED);
    assert_eq!(browser.who_am_i().await, Err(Code::Unauthenticated));
    let owner_browser = browser.log_in(&read_owner_key(&node)).await.unwrap();
    assert_eq!(owner_browser.who_am_i().await, Ok("user:owner".into()));
    let (_, cookie) = owner_browser.headers.iter().find(|(name, _)| name == COOKIE).unwrap();
    let unprefixed_cookie_browser = owner_browser.with_header(COOKIE, cookie.replace("__Host-", ""));
    assert_eq!(
        unprefixed_cookie_browser.who_am_i().await,
        Err(Code::Unauthenticated),
        "any page of the domain could set that"
    );
    assert_eq!(owner_browser.get("/metrics").await.0, StatusCode::UNAUTHORIZED, "a scraper shows its key");
}

/// Enough events to far exceed the socket buffers and the reader's flow-control credit.
const EVENT_COUNT: usize = 800;
const EVENT_BYTES: usize = 100_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_browser_gets_backpressure_and_all_events() {
    let node = TestNode::start_with(|config| {
        config.limits.slow_reader = meridian_node::config::ConfigDuration::from_millis(60_000)
    })
    .await;
    node.create_stream("a", 1).await;
    let value = "x".repeat(EVENT_BYTES);
    for _ in 0..EVENT_COUNT / 50 {
        node.publish(publish_request("a", vec![event_with_value(&value); 50])).await.unwrap();
    }
    let start = v1::SubscribeStart {
        stream: Some(stream_ref("a")),
        format: Format::Events.into(),
        credit_bytes: 256 << 10,
        ..v1::SubscribeStart::default()
    };
    let mut responses = GrpcWebStream::new(Browser::new(&node).start_call(READ_PATH, &start).await).unwrap();
    responses.next::<v1::SubscribeResponse>().await.unwrap().expect("it started");
    // While the browser does not read, delivery must stall.
    let mut previous_delivered_count = 0;
    wait_until("it stands still", async || {
        tokio::time::sleep(Duration::from_millis(500)).await;
        let delivered_events = node.read_metric("meridian_delivered_events_total").await;
        std::mem::replace(&mut previous_delivered_count, delivered_events) == delivered_events
            && delivered_events > 0
    })
    .await;
    assert!(
        previous_delivered_count < EVENT_COUNT as u64 / 2,
        "{previous_delivered_count} of {EVENT_COUNT} events are on their way to who takes none"
    );

    let mut next_offset = 0;
    while next_offset < EVENT_COUNT as u64 {
        match responses.next::<v1::SubscribeResponse>().await.unwrap().unwrap().response.unwrap() {
            ResponseKind::Events(events) => {
                for event in events.events {
                    assert_eq!((event.offset, event.value.unwrap().len()), (next_offset, EVENT_BYTES));
                    next_offset += 1;
                }
            }
            ResponseKind::Mark(_) => {}
            other => panic!("{other:?}"),
        }
    }
    drop(responses);
    wait_until("its place is free", async || node.read_metric("meridian_subscribers").await == 0).await;
}
