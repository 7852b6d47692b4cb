//! Tests the listener from a client's side, over an in-memory connection.

use std::future::ready;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::{BufMut as _, Bytes, BytesMut};
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::messages::{
    ApiKey, ApiVersionsRequest, ApiVersionsResponse, FetchRequest, MetadataRequest, ProduceRequest,
    RequestHeader, SaslAuthenticateRequest, SaslAuthenticateResponse, SaslHandshakeRequest,
    SaslHandshakeResponse, TopicName,
};
use kafka_protocol::protocol::{Decodable, Encodable, StrBytes};
use meridian_access::{Proof, Salt, ScramHash};
use meridian_types::Offset;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::{Settings, serve};
use crate::bus::{Caller as _, Peer};
use crate::fake::{FakeBus, batch};

const SETTINGS: Settings =
    Settings { request_bytes: 1024 * 1024, idle: Duration::from_secs(5), client_port: 7400 };

/// A test client with its own listener.
struct Client {
    io: DuplexStream,
    listener: JoinHandle<()>,
    close: CancellationToken,
}

impl Client {
    fn of(bus: &FakeBus) -> Self {
        let (io, other) = tokio::io::duplex(64 * 1024);
        let peer = Peer { address: ([127, 0, 0, 1], 50_000).into(), certificate: None };
        let incoming = futures::stream::iter([ready(Some((other, peer)))]);
        let close = CancellationToken::new();
        let listener = tokio::spawn(serve(incoming, bus.clone(), SETTINGS, close.clone()));
        Self { io, listener, close }
    }

    /// Sends a request without waiting for the response.
    async fn send(&mut self, key: ApiKey, version: i16, correlation_id: i32, request: &impl Encodable) {
        let header = RequestHeader::default().with_request_api_key(key as i16);
        let header = header.with_request_api_version(version).with_correlation_id(correlation_id);
        let mut bytes = BytesMut::new();
        header.encode(&mut bytes, key.request_header_version(version)).unwrap();
        request.encode(&mut bytes, version).unwrap();
        self.send_frame(&bytes).await;
    }

    async fn send_frame(&mut self, bytes: &[u8]) {
        self.io.write_u32(bytes.len() as u32).await.unwrap();
        self.io.write_all(bytes).await.unwrap();
    }

    /// Returns `None` if the connection was closed.
    async fn receive_frame(&mut self) -> Option<Bytes> {
        let length = self.io.read_u32().await.ok()? as usize;
        let mut bytes = vec![0; length];
        self.io.read_exact(&mut bytes).await.unwrap();
        Some(bytes.into())
    }

    /// Returns the correlation id and body of the next response, or `None` if the connection was closed.
    async fn receive(&mut self) -> Option<(i32, Bytes)> {
        let bytes = self.receive_frame().await?;
        Some((i32::from_be_bytes(bytes[..4].try_into().unwrap()), bytes.slice(4..)))
    }

    async fn ask<A: Decodable>(&mut self, key: ApiKey, version: i16, request: &impl Encodable) -> A {
        self.send(key, version, 7, request).await;
        let (correlation_id, mut answer) = self.receive().await.unwrap();
        assert_eq!(correlation_id, 7);
        A::decode(&mut answer, version).unwrap()
    }

    async fn choose(&mut self, mechanism: &'static str, version: i16) -> SaslHandshakeResponse {
        let request = SaslHandshakeRequest::default().with_mechanism(StrBytes::from_static_str(mechanism));
        self.ask(ApiKey::SaslHandshake, version, &request).await
    }

    async fn show(&mut self, token: &[u8]) -> SaslAuthenticateResponse {
        let request = SaslAuthenticateRequest::default().with_auth_bytes(Bytes::copy_from_slice(token));
        self.ask(ApiKey::SaslAuthenticate, 1, &request).await
    }

    /// Whether the listener answers a Metadata request from this client.
    async fn is_in(&mut self) -> bool {
        self.send(ApiKey::Metadata, 1, 8, &MetadataRequest::default()).await;
        self.receive().await.is_some()
    }
}

fn orders() -> TopicName {
    TopicName(StrBytes::from_static_str("orders"))
}

#[tokio::test]
async fn a_version_that_is_not_known_is_answered_in_one_that_everybody_knows() {
    let mut client = Client::of(&FakeBus::default());
    let mut request = BytesMut::new();
    request.put_i16(ApiKey::ApiVersions as i16);
    request.put_i16(99);
    request.put_i32(7);
    request.put_slice(b"whatever version 99 may have");
    client.send_frame(&request).await;
    let (correlation_id, mut answer) = client.receive().await.unwrap();
    let answer = ApiVersionsResponse::decode(&mut answer, 0).unwrap();
    assert_eq!((correlation_id, answer.error_code), (7, 35));
    assert!(answer.api_keys.iter().any(|offer| offer.api_key == ApiKey::ApiVersions as i16));
    let answer: ApiVersionsResponse =
        client.ask(ApiKey::ApiVersions, 3, &ApiVersionsRequest::default()).await;
    assert_eq!(answer.error_code, 0);
    assert!(client.is_in().await);
}

#[tokio::test]
async fn a_key_is_shown_as_a_password_or_a_token() {
    let bus = FakeBus::with_key("mk_1");
    for (mechanism, token) in
        [("PLAIN", &b"\0app\0mk_1"[..]), ("OAUTHBEARER", &b"n,,\x01auth=Bearer mk_1\x01\x01"[..])]
    {
        let mut client = Client::of(&bus);
        assert_eq!(client.choose(mechanism, 1).await.error_code, 0);
        assert_eq!(client.show(token).await.error_code, 0);
        assert!(client.is_in().await, "{mechanism}");
        // Re-authenticate, as clients do when their sessions expire.
        assert_eq!(client.choose(mechanism, 1).await.error_code, 0);
        assert_eq!(client.show(token).await.error_code, 0);
        assert!(client.is_in().await, "{mechanism}");
    }
    let mut old = Client::of(&bus);
    assert_eq!(old.choose("PLAIN", 0).await.error_code, 0);
    old.send_frame(b"\0app\0mk_1").await;
    assert_eq!(old.io.read_u32().await.unwrap(), 0, "an empty token");
    assert!(old.is_in().await);
}

/// The SCRAM client-first message.
const SCRAM_FIRST: &str = "n,,n=billing,r=theirs";

/// Builds the SCRAM client-final message.
fn scram_last(hash: ScramHash, challenge: &[u8], password: &str) -> String {
    let challenge = std::str::from_utf8(challenge).unwrap();
    let [nonce, salt, "i=4096"] = challenge.split(',').collect::<Vec<_>>()[..] else { panic!("{challenge}") };
    let salt = Salt(BASE64.decode(&salt[2..]).unwrap().try_into().unwrap());
    let exchange = format!("{},{challenge},c=biws,{nonce}", &SCRAM_FIRST[3..]);
    let proof = Proof::new("service:billing".parse().unwrap(), hash, exchange, password, salt);
    format!("c=biws,{nonce},p={}", BASE64.encode(proof.bytes))
}

#[tokio::test]
async fn a_key_is_proven_by_scram() {
    let bus = FakeBus::with_key("mk_1");
    let mut client = Client::of(&bus);
    for (mechanism, hash) in [("SCRAM-SHA-256", ScramHash::Sha256), ("SCRAM-SHA-512", ScramHash::Sha512)] {
        assert_eq!(client.choose(mechanism, 1).await.error_code, 0);
        let challenge = client.show(SCRAM_FIRST.as_bytes()).await.auth_bytes;
        let last = client.show(scram_last(hash, &challenge, "mk_1").as_bytes()).await;
        assert!(last.error_code == 0 && last.auth_bytes.starts_with(b"v="), "{last:?}");
        assert!(client.is_in().await, "{mechanism}");
    }
    let mut old = Client::of(&bus);
    old.choose("SCRAM-SHA-256", 0).await;
    old.send_frame(SCRAM_FIRST.as_bytes()).await;
    let challenge = old.receive_frame().await.unwrap();
    old.send_frame(scram_last(ScramHash::Sha256, &challenge, "mk_1").as_bytes()).await;
    assert!(old.receive_frame().await.unwrap().starts_with(b"v="));
    assert!(old.is_in().await);
}

#[tokio::test(start_paused = true)]
async fn who_proves_no_key_is_not_let_in_and_waits_to_hear_it() {
    let bus = FakeBus::with_key("mk_1");
    let challenged = async || {
        let mut client = Client::of(&bus);
        client.choose("SCRAM-SHA-256", 1).await;
        let challenge = client.show(SCRAM_FIRST.as_bytes()).await.auth_bytes;
        (client, challenge)
    };
    let (mut half_way, before) = challenged().await;
    assert!(!half_way.is_in().await);
    for (password, is_replayed) in [("mk_2", false), ("mk_1", true)] {
        let (mut client, challenge) = challenged().await;
        let last = scram_last(ScramHash::Sha256, if is_replayed { &before } else { &challenge }, password);
        let asked = tokio::time::Instant::now();
        let refused = client.show(last.as_bytes()).await;
        assert!(refused.error_code == 58 && refused.auth_bytes.is_empty(), "{refused:?}");
        assert!(asked.elapsed() >= Duration::from_millis(100));
        assert!(client.receive().await.is_none(), "closed");
    }
}

#[tokio::test]
async fn who_shows_no_key_or_a_wrong_one_is_not_let_in() {
    let bus = FakeBus::with_key("mk_1");
    assert!(!Client::of(&bus).is_in().await);

    let mut client = Client::of(&bus);
    client.choose("PLAIN", 1).await;
    let refused = client.show(b"\0app\0mk_2").await;
    assert_eq!((refused.error_code, &*refused.error_message.unwrap()), (58, "that is not the key"));
    assert!(client.receive().await.is_none(), "closed");

    let mut client = Client::of(&bus);
    let refused = client.choose("GSSAPI", 1).await;
    assert_eq!((refused.error_code, refused.mechanisms.len()), (33, 4));
    assert!(client.receive().await.is_none(), "closed");

    // An unauthenticated client cannot send a large request.
    let mut client = Client::of(&bus);
    client.io.write_u32(100_000).await.unwrap();
    client.io.write_i16(ApiKey::Produce as i16).await.unwrap();
    assert!(client.receive().await.is_none(), "closed");
}

#[tokio::test]
async fn a_key_that_is_revoked_ends_its_connections() {
    let bus = FakeBus::with_key("mk_1");
    let mut client = Client::of(&bus);
    client.choose("PLAIN", 1).await;
    client.show(b"\0app\0mk_1").await;
    assert!(client.is_in().await);
    bus.revoke();
    assert!(!client.is_in().await);
}

#[tokio::test]
async fn a_length_that_lies_closes_the_connection_before_anything_is_kept() {
    for (key, length) in
        [(ApiKey::Produce, 2_000_000), (ApiKey::Metadata, 5_000_000), (ApiKey::Metadata, u32::MAX)]
    {
        let mut client = Client::of(&FakeBus::default());
        client.io.write_u32(length).await.unwrap();
        client.io.write_i16(key as i16).await.unwrap();
        assert!(client.receive().await.is_none(), "{length}");
    }
}

#[tokio::test]
async fn whoever_speaks_http_is_told_where_to_go() {
    for greeting in ["GET /metrics HTTP/1.1\r\n\r\n", "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"] {
        let mut client = Client::of(&FakeBus::default());
        client.io.write_all(greeting.as_bytes()).await.unwrap();
        let mut said = Vec::new();
        client.io.read_to_end(&mut said).await.unwrap();
        assert!(String::from_utf8_lossy(&said).contains("connect to port 7400"), "{greeting}");
    }
}

fn fetch(max_wait_ms: i32) -> FetchRequest {
    let topic = FetchTopic::default().with_topic(orders());
    let topic = topic.with_partitions(vec![FetchPartition::default().with_partition_max_bytes(1024)]);
    let request = FetchRequest::default().with_max_wait_ms(max_wait_ms).with_min_bytes(1);
    request.with_max_bytes(1024).with_topics(vec![topic])
}

#[tokio::test(start_paused = true)]
async fn a_fetch_waits_for_its_quota_and_other_requests_do_not() {
    let (bus, began) = (FakeBus::default(), tokio::time::Instant::now());
    bus.stream("orders", 1);
    bus.throttle_reading(Duration::from_secs(3));
    let mut client = Client::of(&bus);
    assert!(client.is_in().await && began.elapsed() < Duration::from_secs(1));
    client.send(ApiKey::Fetch, 4, 1, &fetch(0)).await;
    assert_eq!((client.receive().await.unwrap().0, began.elapsed().as_secs()), (1, 3));
}

#[tokio::test(start_paused = true)]
async fn answers_come_in_the_order_of_their_requests() {
    let bus = FakeBus::default();
    bus.stream("orders", 1);
    let mut client = Client::of(&bus);
    client.send(ApiKey::Fetch, 4, 1, &fetch(500)).await;
    client.send(ApiKey::ApiVersions, 0, 2, &ApiVersionsRequest::default()).await;
    assert_eq!(client.receive().await.unwrap().0, 1);
    assert_eq!(client.receive().await.unwrap().0, 2);
}

#[tokio::test(start_paused = true)]
async fn what_is_under_way_is_answered_before_the_listener_ends() {
    let bus = FakeBus::default();
    bus.stream("orders", 1);
    let mut client = Client::of(&bus);
    client.send(ApiKey::Fetch, 4, 1, &fetch(500)).await;
    tokio::time::sleep(Duration::from_millis(100)).await;
    client.close.cancel();
    assert_eq!(client.receive().await.unwrap().0, 1);
    assert!(client.receive().await.is_none(), "closed");
    drop(client.io);
    client.listener.await.unwrap();
}

#[tokio::test]
async fn events_are_kept_of_a_client_that_hangs_up_at_once() {
    let bus = FakeBus::default();
    let stream = bus.stream("orders", 1);
    let mut client = Client::of(&bus);
    let partition = PartitionProduceData::default().with_records(Some(batch(&["a", "b"])));
    let topic = TopicProduceData::default().with_name(orders()).with_partition_data(vec![partition]);
    let request = ProduceRequest::default().with_acks(0).with_timeout_ms(1000).with_topic_data(vec![topic]);
    client.send(ApiKey::Produce, 9, 1, &request).await;
    drop(client.io);
    client.listener.await.unwrap();
    let extents = bus.caller().extents(&stream, None).await.unwrap();
    assert_eq!(extents[0].end, Offset(2));
}

#[tokio::test(start_paused = true)]
async fn a_connection_without_a_word_is_closed_and_one_that_waits_is_not() {
    let bus = FakeBus::default();
    bus.stream("orders", 1);
    assert!(Client::of(&bus).receive().await.is_none(), "it said nothing");
    let mut client = Client::of(&bus);
    let longer = SETTINGS.idle * 2;
    client.send(ApiKey::Fetch, 4, 1, &fetch(longer.as_millis() as i32)).await;
    assert_eq!(client.receive().await.unwrap().0, 1);
    assert!(client.receive().await.is_none(), "it asked nothing more");
}
