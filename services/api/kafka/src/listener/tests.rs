//! Tests the listener from a client's side, over an in-memory connection.

use std::future::ready;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::{BufMut as _, Bytes, BytesMut};
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::messages::{
    AddOffsetsToTxnRequest, ApiKey, ApiVersionsRequest, ApiVersionsResponse, FetchRequest, MetadataRequest,
    ProduceRequest, RequestHeader, SaslAuthenticateRequest, SaslAuthenticateResponse, SaslHandshakeRequest,
    SaslHandshakeResponse, TopicName,
};
use kafka_protocol::protocol::{Decodable, Encodable, StrBytes};
use meridian_access::{Salt, ScramHash, ScramProof};
use meridian_types::Offset;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::{ListenerSettings, serve};
use crate::backend::{Caller as _, Peer};
use crate::fake::{FakeBackend, build_batch};

const SETTINGS: ListenerSettings = ListenerSettings {
    max_pending_request_bytes: 1024 * 1024,
    idle_timeout: Duration::from_secs(5),
    grpc_port: 7400,
    gap_resets_per_connection: false,
};

/// A test client with its own listener.
struct TestClient {
    io: DuplexStream,
    listener: JoinHandle<()>,
    shutdown: CancellationToken,
}

impl TestClient {
    fn connect(backend: &FakeBackend) -> Self {
        let (io, server_io) = tokio::io::duplex(64 * 1024);
        let peer = Peer {
            address: ([127, 0, 0, 1], 50_000).into(),
            certificate_identity: None,
            extra_listener_name: None,
        };
        let incoming = futures::stream::iter([ready(Some((server_io, peer)))]);
        let shutdown = CancellationToken::new();
        let listener =
            tokio::spawn(serve(incoming, backend.clone(), Default::default(), SETTINGS, shutdown.clone()));
        Self { io, listener, shutdown }
    }

    /// Sends a request without waiting for the response.
    async fn send(&mut self, api_key: ApiKey, version: i16, correlation_id: i32, request: &impl Encodable) {
        let header = RequestHeader::default().with_request_api_key(api_key as i16);
        let header = header.with_request_api_version(version).with_correlation_id(correlation_id);
        let mut bytes = BytesMut::new();
        header.encode(&mut bytes, api_key.request_header_version(version)).unwrap();
        request.encode(&mut bytes, version).unwrap();
        self.send_frame(&bytes).await;
    }

    async fn send_frame(&mut self, bytes: &[u8]) {
        self.io.write_u32(bytes.len() as u32).await.unwrap();
        self.io.write_all(bytes).await.unwrap();
    }

    /// Reads the next length-prefixed Kafka frame. Returns `None` if the connection was closed.
    async fn receive_frame(&mut self) -> Option<Bytes> {
        let frame_length = self.io.read_u32().await.ok()? as usize;
        let mut bytes = vec![0; frame_length];
        self.io.read_exact(&mut bytes).await.unwrap();
        Some(bytes.into())
    }

    /// Returns the correlation id and body of the next response, or `None` if the connection was closed.
    async fn receive(&mut self) -> Option<(i32, Bytes)> {
        let bytes = self.receive_frame().await?;
        Some((i32::from_be_bytes(bytes[..4].try_into().unwrap()), bytes.slice(4..)))
    }

    async fn call<A: Decodable>(&mut self, api_key: ApiKey, version: i16, request: &impl Encodable) -> A {
        self.send(api_key, version, 7, request).await;
        let (correlation_id, mut response) = self.receive().await.unwrap();
        assert_eq!(correlation_id, 7);
        A::decode(&mut response, version).unwrap()
    }

    async fn handshake(&mut self, mechanism: &'static str, version: i16) -> SaslHandshakeResponse {
        let request = SaslHandshakeRequest::default().with_mechanism(StrBytes::from_static_str(mechanism));
        self.call(ApiKey::SaslHandshake, version, &request).await
    }

    async fn authenticate(&mut self, token: &[u8]) -> SaslAuthenticateResponse {
        let request = SaslAuthenticateRequest::default().with_auth_bytes(Bytes::copy_from_slice(token));
        self.call(ApiKey::SaslAuthenticate, 1, &request).await
    }

    /// Whether the listener answers a Metadata request from this client.
    async fn is_authenticated(&mut self) -> bool {
        self.send(ApiKey::Metadata, 1, 8, &MetadataRequest::default()).await;
        self.receive().await.is_some()
    }
}

fn orders_topic() -> TopicName {
    TopicName(StrBytes::from_static_str("orders"))
}

#[tokio::test]
async fn answers_unknown_api_versions_request_with_v0() {
    let mut client = TestClient::connect(&FakeBackend::default());
    let mut request = BytesMut::new();
    request.put_i16(ApiKey::ApiVersions as i16);
    request.put_i16(99);
    request.put_i32(7);
    request.put_slice(b"whatever version 99 may have");
    client.send_frame(&request).await;
    let (correlation_id, mut response) = client.receive().await.unwrap();
    let response = ApiVersionsResponse::decode(&mut response, 0).unwrap();
    assert_eq!((correlation_id, response.error_code), (7, 35));
    assert!(response.api_keys.iter().any(|api| api.api_key == ApiKey::ApiVersions as i16));
    let response: ApiVersionsResponse =
        client.call(ApiKey::ApiVersions, 3, &ApiVersionsRequest::default()).await;
    assert_eq!(response.error_code, 0);
    assert!(client.is_authenticated().await);
}

#[tokio::test]
async fn accepts_key_as_password_or_bearer_token() {
    let backend = FakeBackend::with_key("mk_1");
    for (mechanism, token) in
        [("PLAIN", &b"\0app\0mk_1"[..]), ("OAUTHBEARER", &b"n,,\x01auth=Bearer mk_1\x01\x01"[..])]
    {
        let mut client = TestClient::connect(&backend);
        assert_eq!(client.handshake(mechanism, 1).await.error_code, 0);
        assert_eq!(client.authenticate(token).await.error_code, 0);
        assert!(client.is_authenticated().await, "{mechanism}");
        // Re-authenticate, as clients do when their sessions expire.
        assert_eq!(client.handshake(mechanism, 1).await.error_code, 0);
        assert_eq!(client.authenticate(token).await.error_code, 0);
        assert!(client.is_authenticated().await, "{mechanism}");
    }
    let mut legacy_client = TestClient::connect(&backend);
    assert_eq!(legacy_client.handshake("PLAIN", 0).await.error_code, 0);
    legacy_client.send_frame(b"\0app\0mk_1").await;
    assert_eq!(legacy_client.io.read_u32().await.unwrap(), 0, "an empty token");
    assert!(legacy_client.is_authenticated().await);
}

/// The SCRAM client-first message.
const SCRAM_CLIENT_FIRST: &str = "n,,n=billing,r=theirs";

/// Builds the SCRAM client-final message.
fn scram_client_final_message(hash: ScramHash, challenge: &[u8], password: &str) -> String {
    let challenge = std::str::from_utf8(challenge).unwrap();
    let [nonce, salt, "i=4096"] = challenge.split(',').collect::<Vec<_>>()[..] else { panic!("{challenge}") };
    let salt = Salt(BASE64.decode(&salt[2..]).unwrap().try_into().unwrap());
    let auth_message = format!("{},{challenge},c=biws,{nonce}", &SCRAM_CLIENT_FIRST[3..]);
    let scram_proof = ScramProof::new("service:billing".parse().unwrap(), hash, auth_message, password, salt);
    format!("c=biws,{nonce},p={}", BASE64.encode(scram_proof.client_proof))
}

#[tokio::test]
async fn authenticates_with_scram() {
    let backend = FakeBackend::with_key("mk_1");
    let mut client = TestClient::connect(&backend);
    for (mechanism, hash) in [("SCRAM-SHA-256", ScramHash::Sha256), ("SCRAM-SHA-512", ScramHash::Sha512)] {
        assert_eq!(client.handshake(mechanism, 1).await.error_code, 0);
        let challenge = client.authenticate(SCRAM_CLIENT_FIRST.as_bytes()).await.auth_bytes;
        let final_message =
            client.authenticate(scram_client_final_message(hash, &challenge, "mk_1").as_bytes()).await;
        assert!(
            final_message.error_code == 0 && final_message.auth_bytes.starts_with(b"v="),
            "{final_message:?}"
        );
        assert!(client.is_authenticated().await, "{mechanism}");
    }
    let mut legacy_client = TestClient::connect(&backend);
    legacy_client.handshake("SCRAM-SHA-256", 0).await;
    legacy_client.send_frame(SCRAM_CLIENT_FIRST.as_bytes()).await;
    let challenge = legacy_client.receive_frame().await.unwrap();
    legacy_client
        .send_frame(scram_client_final_message(ScramHash::Sha256, &challenge, "mk_1").as_bytes())
        .await;
    assert!(legacy_client.receive_frame().await.unwrap().starts_with(b"v="));
    assert!(legacy_client.is_authenticated().await);
}

#[tokio::test(start_paused = true)]
async fn rejects_bad_scram_proof_after_delay() {
    let backend = FakeBackend::with_key("mk_1");
    let start_scram = async || {
        let mut client = TestClient::connect(&backend);
        client.handshake("SCRAM-SHA-256", 1).await;
        let challenge = client.authenticate(SCRAM_CLIENT_FIRST.as_bytes()).await.auth_bytes;
        (client, challenge)
    };
    let (mut unfinished_client, old_challenge) = start_scram().await;
    assert!(!unfinished_client.is_authenticated().await);
    for (password, is_replayed) in [("mk_2", false), ("mk_1", true)] {
        let (mut client, challenge) = start_scram().await;
        let final_message = scram_client_final_message(
            ScramHash::Sha256,
            if is_replayed { &old_challenge } else { &challenge },
            password,
        );
        let started_at = tokio::time::Instant::now();
        let rejection = client.authenticate(final_message.as_bytes()).await;
        assert!(rejection.error_code == 58 && rejection.auth_bytes.is_empty(), "{rejection:?}");
        assert!(started_at.elapsed() >= Duration::from_millis(100));
        assert!(client.receive().await.is_none(), "closed");
    }
}

#[tokio::test]
async fn rejects_missing_or_wrong_key() {
    let backend = FakeBackend::with_key("mk_1");
    assert!(!TestClient::connect(&backend).is_authenticated().await);

    let mut client = TestClient::connect(&backend);
    client.handshake("PLAIN", 1).await;
    let rejection = client.authenticate(b"\0app\0mk_2").await;
    assert_eq!((rejection.error_code, &*rejection.error_message.unwrap()), (58, "that is not the key"));
    assert!(client.receive().await.is_none(), "closed");

    let mut client = TestClient::connect(&backend);
    let rejection = client.handshake("GSSAPI", 1).await;
    assert_eq!((rejection.error_code, rejection.mechanisms.len()), (33, 4));
    assert!(client.receive().await.is_none(), "closed");

    // An unauthenticated client cannot send a large request.
    let mut client = TestClient::connect(&backend);
    client.io.write_u32(100_000).await.unwrap();
    client.io.write_i16(ApiKey::Produce as i16).await.unwrap();
    assert!(client.receive().await.is_none(), "closed");
}

#[tokio::test]
async fn revoking_key_closes_connections() {
    let backend = FakeBackend::with_key("mk_1");
    let mut client = TestClient::connect(&backend);
    client.handshake("PLAIN", 1).await;
    client.authenticate(b"\0app\0mk_1").await;
    assert!(client.is_authenticated().await);
    backend.revoke_key();
    assert!(!client.is_authenticated().await);
}

#[tokio::test]
async fn oversized_length_closes_connection_before_buffering() {
    for (api_key, frame_length) in
        [(ApiKey::Produce, 2_000_000), (ApiKey::Metadata, 5_000_000), (ApiKey::Metadata, u32::MAX)]
    {
        let mut client = TestClient::connect(&FakeBackend::default());
        client.io.write_u32(frame_length).await.unwrap();
        client.io.write_i16(api_key as i16).await.unwrap();
        assert!(client.receive().await.is_none(), "{frame_length}");
    }
}

#[tokio::test]
async fn points_http_clients_to_client_port() {
    for greeting in ["GET /metrics HTTP/1.1\r\n\r\n", "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"] {
        let mut client = TestClient::connect(&FakeBackend::default());
        client.io.write_all(greeting.as_bytes()).await.unwrap();
        let mut response = Vec::new();
        client.io.read_to_end(&mut response).await.unwrap();
        assert!(String::from_utf8_lossy(&response).contains("connect to port 7400"), "{greeting}");
    }
}

fn fetch_request(max_wait_ms: i32) -> FetchRequest {
    let topic = FetchTopic::default().with_topic(orders_topic());
    let topic = topic.with_partitions(vec![FetchPartition::default().with_partition_max_bytes(1024)]);
    let request = FetchRequest::default().with_max_wait_ms(max_wait_ms).with_min_bytes(1);
    request.with_max_bytes(1024).with_topics(vec![topic])
}

#[tokio::test(start_paused = true)]
async fn read_quota_delays_only_fetches() {
    let (backend, started_at) = (FakeBackend::default(), tokio::time::Instant::now());
    backend.create_stream("orders", 1);
    backend.exhaust_read_quota_for(Duration::from_secs(3));
    let mut client = TestClient::connect(&backend);
    assert!(client.is_authenticated().await && started_at.elapsed() < Duration::from_secs(1));
    client.send(ApiKey::Fetch, 4, 1, &fetch_request(0)).await;
    assert_eq!((client.receive().await.unwrap().0, started_at.elapsed().as_secs()), (1, 3));
}

#[tokio::test(start_paused = true)]
async fn responds_in_request_order() {
    let backend = FakeBackend::default();
    backend.create_stream("orders", 1);
    let mut client = TestClient::connect(&backend);
    client.send(ApiKey::Fetch, 4, 1, &fetch_request(500)).await;
    client.send(ApiKey::ApiVersions, 0, 2, &ApiVersionsRequest::default()).await;
    assert_eq!(client.receive().await.unwrap().0, 1);
    assert_eq!(client.receive().await.unwrap().0, 2);
}

#[tokio::test(start_paused = true)]
async fn answers_in_flight_requests_before_shutdown() {
    let backend = FakeBackend::default();
    backend.create_stream("orders", 1);
    let mut client = TestClient::connect(&backend);
    client.send(ApiKey::Fetch, 4, 1, &fetch_request(500)).await;
    tokio::time::sleep(Duration::from_millis(100)).await;
    client.shutdown.cancel();
    assert_eq!(client.receive().await.unwrap().0, 1);
    assert!(client.receive().await.is_none(), "closed");
    drop(client.io);
    client.listener.await.unwrap();
}

#[tokio::test]
async fn stores_events_if_client_disconnects_immediately() {
    let backend = FakeBackend::default();
    let stream = backend.create_stream("orders", 1);
    let mut client = TestClient::connect(&backend);
    let partition = PartitionProduceData::default().with_records(Some(build_batch(&["a", "b"])));
    let topic = TopicProduceData::default().with_name(orders_topic()).with_partition_data(vec![partition]);
    let request = ProduceRequest::default().with_acks(0).with_timeout_ms(1000).with_topic_data(vec![topic]);
    client.send(ApiKey::Produce, 9, 1, &request).await;
    drop(client.io);
    client.listener.await.unwrap();
    let extents = backend.caller().lane_offsets(&stream, None).await.unwrap();
    assert_eq!(extents[0].end_offset, Offset(2));
}

#[tokio::test(start_paused = true)]
async fn closes_idle_connection_but_not_long_poll() {
    let backend = FakeBackend::default();
    backend.create_stream("orders", 1);
    assert!(TestClient::connect(&backend).receive().await.is_none(), "the client sent nothing");
    let mut client = TestClient::connect(&backend);
    let max_wait = SETTINGS.idle_timeout * 2;
    client.send(ApiKey::Fetch, 4, 1, &fetch_request(max_wait.as_millis() as i32)).await;
    assert_eq!(client.receive().await.unwrap().0, 1);
    assert!(client.receive().await.is_none(), "the client sent no further request");
}

#[tokio::test(start_paused = true)]
async fn closes_connection_early_only_if_librdkafka_is_silent_after_adding_offsets() {
    let seconds_until_closed = async |software_name: &'static str, sends_next_request: bool| {
        let mut client = TestClient::connect(&FakeBackend::default());
        let versions =
            ApiVersionsRequest::default().with_client_software_name(StrBytes::from_static_str(software_name));
        client.call::<ApiVersionsResponse>(ApiKey::ApiVersions, 3, &versions).await;
        client.send(ApiKey::AddOffsetsToTxn, 0, 1, &AddOffsetsToTxnRequest::default()).await;
        assert_eq!(client.receive().await.unwrap().0, 1);
        if sends_next_request {
            assert!(client.is_authenticated().await);
        }
        let silent_since = tokio::time::Instant::now();
        assert!(client.receive().await.is_none());
        silent_since.elapsed().as_secs()
    };
    for name in ["librdkafka", "confluent-kafka-python"] {
        assert_eq!(seconds_until_closed(name, false).await, 3, "{name}");
        assert_eq!(seconds_until_closed(name, true).await, SETTINGS.idle_timeout.as_secs(), "{name}");
    }
    assert_eq!(seconds_until_closed("apache-kafka-java", false).await, SETTINGS.idle_timeout.as_secs());
}
