//! A minimal client for JetStream's JSON management API. It avoids the JetStream layer of `async-nats` and its
//! dependencies.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use async_nats::{Client, ConnectOptions};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{POLL_INTERVAL, check_step_timeout};
use crate::error::BenchError;

/// Timeout of a JetStream management call, far above the longest simulated network round trip.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The client listener of a server.
#[derive(Clone, Debug)]
pub struct Endpoint {
    pub address: SocketAddr,
    /// The CA that signed the server's certificate, or `None` if the server has no TLS.
    pub ca_path: Option<PathBuf>,
}

/// A connection for management calls.
#[derive(Clone, Debug)]
pub struct ManagementClient {
    client: Client,
}

/// The server's response to a stream info request.
#[derive(Debug, Deserialize)]
pub struct StreamInfo {
    pub state: StreamState,
    mirror: Option<MirrorInfo>,
    cluster: Option<ClusterInfo>,
}

#[derive(Debug, Deserialize)]
struct ClusterInfo {
    leader: Option<String>,
}

/// The message counts and sequence range of a stream.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct StreamState {
    #[serde(rename = "messages")]
    pub message_count: u64,
    #[serde(rename = "bytes")]
    stored_bytes: u64,
    /// Sequence number of the oldest stored message. Numbers start at 1.
    pub first_seq: u64,
    /// Sequence number of the last message ever stored.
    pub last_seq: u64,
}

#[derive(Debug, Deserialize)]
struct MirrorInfo {
    /// Nanoseconds since the mirror last contacted its source stream, or negative if it never has.
    #[serde(rename = "active")]
    nanos_since_last_contact: i64,
}

impl StreamInfo {
    /// Returns the name of the server that leads a replicated stream.
    pub fn leader(&self) -> Option<&str> {
        self.cluster.as_ref()?.leader.as_deref()
    }

    /// Returns whether this stream is a mirror that has contacted its source stream.
    pub fn is_mirroring(&self) -> bool {
        self.mirror.as_ref().is_some_and(|mirror| mirror.nanos_since_last_contact >= 0)
    }
}

impl StreamState {
    /// Returns whether the stream received exactly `events` messages and still has them all. With `has_retention`, the
    /// oldest may be missing.
    pub fn has_expected_messages(&self, events: u64, has_retention: bool) -> bool {
        let has_all_messages = self.message_count == events && (events == 0 || self.first_seq == 1);
        let has_newest_messages = has_retention && self.message_count + self.first_seq == events + 1;
        self.last_seq == events && (has_all_messages || has_newest_messages)
    }
}

impl ManagementClient {
    pub async fn connect(endpoint: &Endpoint) -> Result<Self, BenchError> {
        let client = connect(ConnectOptions::new().request_timeout(Some(CALL_TIMEOUT)), endpoint).await?;
        Ok(Self { client })
    }

    /// Waits until the JetStream `domain` responds, directly or through other servers.
    pub async fn wait_until_reachable(&self, domain: &str) -> Result<(), BenchError> {
        let started = Instant::now();
        while let Err(error) = self.call::<Value>(&format!("$JS.{domain}.API.INFO"), &json!({})).await {
            check_step_timeout(started, || format!("the region {domain} is out of reach: {error}"))?;
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Creates a stream whose only subject is its name. `retention` is the retention policy; beyond `limit_bytes` the
    /// oldest messages are discarded.
    pub async fn create_stream(
        &self,
        stream: &str,
        retention: &str,
        replicas: usize,
        limit_bytes: Option<u64>,
    ) -> Result<(), BenchError> {
        let config = json!({
            "name": stream,
            "subjects": [stream],
            "retention": retention,
            "storage": "file",
            "num_replicas": replicas,
            "max_bytes": size_limit_to_json(limit_bytes),
            "discard": "old",
            "allow_batched": true,
        });
        self.call::<StreamInfo>(&format!("$JS.API.STREAM.CREATE.{stream}"), &config).await.map(drop)
    }

    /// Creates a mirror of the same-named stream in domain `origin`, with its own size limit.
    pub async fn create_mirror(
        &self,
        stream: &str,
        origin: &str,
        limit_bytes: Option<u64>,
    ) -> Result<(), BenchError> {
        let config = json!({
            "name": stream,
            "retention": "limits",
            "storage": "file",
            "num_replicas": 1,
            "max_bytes": size_limit_to_json(limit_bytes),
            "discard": "old",
            "mirror": { "name": stream, "external": { "api": format!("$JS.{origin}.API"), "deliver": "" } },
        });
        self.call::<StreamInfo>(&format!("$JS.API.STREAM.CREATE.{stream}"), &config).await.map(drop)
    }

    pub async fn stream_info(&self, stream: &str) -> Result<StreamInfo, BenchError> {
        self.call(&format!("$JS.API.STREAM.INFO.{stream}"), &json!({})).await
    }

    /// Creates an ephemeral consumer.
    pub async fn create_consumer(&self, stream: &str, config: &Value) -> Result<(), BenchError> {
        let request = json!({ "stream_name": stream, "config": config });
        self.call::<Value>(&format!("$JS.API.CONSUMER.CREATE.{stream}"), &request).await.map(drop)
    }

    /// Creates a durable pull consumer with an explicit ack for each message.
    pub async fn create_queue(&self, stream: &str, consumer: &str) -> Result<(), BenchError> {
        let config = json!({
            "durable_name": consumer,
            "deliver_policy": "all",
            "ack_policy": "explicit",
            // Allow any number of unacknowledged messages, because the workers together fetch more than the default
            // limit of 1,000.
            "max_ack_pending": -1,
        });
        let request = json!({ "stream_name": stream, "config": config });
        let subject = format!("$JS.API.CONSUMER.DURABLE.CREATE.{stream}.{consumer}");
        self.call::<Value>(&subject, &request).await.map(drop)
    }

    async fn call<T: DeserializeOwned>(&self, subject: &str, request: &Value) -> Result<T, BenchError> {
        let to_error = |message: String| BenchError::other(format!("JetStream, {subject}: {message}"));
        let response = self.client.request(subject.to_owned(), request.to_string().into()).await;
        let response = response.map_err(|error| to_error(error.to_string()))?;
        let response: Value =
            serde_json::from_slice(&response.payload).map_err(|error| to_error(error.to_string()))?;
        match response.get("error") {
            Some(error) => Err(to_error(error.to_string())),
            None => serde_json::from_value(response).map_err(|error| to_error(error.to_string())),
        }
    }
}

/// Encodes a size limit for the stream config, where -1 means unlimited.
fn size_limit_to_json(limit_bytes: Option<u64>) -> Value {
    limit_bytes.map_or_else(|| json!(-1), Value::from)
}

/// Connects to the NATS server at `endpoint`.
pub async fn connect(options: ConnectOptions, endpoint: &Endpoint) -> Result<Client, BenchError> {
    // The subjects are generated here, so validating them would only add overhead.
    let mut options = options.skip_subject_validation(true);
    if let Some(ca_path) = &endpoint.ca_path {
        options = options.add_root_certificates(ca_path.clone()).require_tls(true);
    }
    let address = endpoint.address;
    let client = options.connect(format!("nats://{address}")).await;
    client.map_err(|error| BenchError::other(format!("cannot connect to nats-server at {address}: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_oldest_messages_may_be_missing_with_retention() {
        let state = |message_count, first_seq, last_seq| StreamState {
            message_count,
            stored_bytes: 0,
            first_seq,
            last_seq,
        };
        for has_retention in [false, true] {
            assert!(
                state(9, 1, 9).has_expected_messages(9, has_retention)
                    && state(0, 0, 0).has_expected_messages(0, has_retention)
            );
            assert!(
                !state(9, 1, 9).has_expected_messages(10, has_retention)
                    && !state(10, 1, 10).has_expected_messages(9, has_retention)
            );
            assert!(!state(3, 6, 9).has_expected_messages(9, has_retention), "one is missing between others");
            assert_eq!(state(4, 6, 9).has_expected_messages(9, has_retention), has_retention);
        }
    }
}
