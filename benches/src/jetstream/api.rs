//! A minimal client for JetStream's JSON management API. It avoids the JetStream layer of `async-nats` and its
//! dependencies.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use async_nats::{Client, ConnectOptions};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{POLL, patient};
use crate::error::BenchError;

/// Timeout of a management call, far above any round trip that is measured.
const CALL: Duration = Duration::from_secs(10);

/// A connection for management calls.
#[derive(Clone, Debug)]
pub struct Api {
    client: Client,
}

/// The server's response to a stream info request.
#[derive(Debug, Deserialize)]
pub struct Stream {
    pub state: State,
    mirror: Option<Mirror>,
}

/// The message counts and sequence range of a stream.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct State {
    pub messages: u64,
    bytes: u64,
    /// Sequence number of the oldest stored message. Numbers start at 1.
    pub first_seq: u64,
    /// Sequence number of the last message ever stored.
    pub last_seq: u64,
}

#[derive(Debug, Deserialize)]
struct Mirror {
    /// Nanoseconds since the last contact with the origin, or negative if there was none.
    active: i64,
}

impl Stream {
    /// Returns whether this is a mirror that has contacted its origin.
    pub fn is_mirroring(&self) -> bool {
        self.mirror.as_ref().is_some_and(|mirror| mirror.active >= 0)
    }
}

impl State {
    /// Returns whether the stream received exactly `events` messages and still has them all. With `has_retention`, the
    /// oldest may be missing.
    pub fn is_all_of(&self, events: u64, dropped: bool) -> bool {
        let is_whole = self.messages == events && (events == 0 || self.first_seq == 1);
        let is_rest = dropped && self.messages + self.first_seq == events + 1;
        self.last_seq == events && (is_whole || is_rest)
    }
}

impl Api {
    pub async fn connect(address: SocketAddr) -> Result<Self, BenchError> {
        let client = connect(ConnectOptions::new().request_timeout(Some(CALL)), address).await?;
        Ok(Self { client })
    }

    /// Waits until the JetStream `domain` responds, directly or through other servers.
    pub async fn until_reached(&self, domain: &str) -> Result<(), BenchError> {
        let begun = Instant::now();
        while let Err(error) = self.call::<Value>(&format!("$JS.{domain}.API.INFO"), &json!({})).await {
            patient(begun, || format!("the region {domain} is out of reach: {error}"))?;
            sleep(POLL).await;
        }
        Ok(())
    }

    /// Creates a stream whose only subject is its name. `retention` is the retention policy; beyond `limit` bytes the
    /// oldest messages are discarded.
    pub async fn create_stream(
        &self,
        stream: &str,
        retention: &str,
        most: Option<u64>,
    ) -> Result<(), BenchError> {
        let config = json!({
            "name": stream,
            "subjects": [stream],
            "retention": retention,
            "storage": "file",
            "num_replicas": 1,
            "max_bytes": max_bytes(most),
            "discard": "old",
            "allow_batched": true,
        });
        self.call::<Stream>(&format!("$JS.API.STREAM.CREATE.{stream}"), &config).await.map(drop)
    }

    /// Creates a mirror of the same-named stream in domain `origin`, with its own size limit.
    pub async fn create_mirror(
        &self,
        stream: &str,
        origin: &str,
        most: Option<u64>,
    ) -> Result<(), BenchError> {
        let config = json!({
            "name": stream,
            "retention": "limits",
            "storage": "file",
            "num_replicas": 1,
            "max_bytes": max_bytes(most),
            "discard": "old",
            "mirror": { "name": stream, "external": { "api": format!("$JS.{origin}.API"), "deliver": "" } },
        });
        self.call::<Stream>(&format!("$JS.API.STREAM.CREATE.{stream}"), &config).await.map(drop)
    }

    pub async fn stream(&self, stream: &str) -> Result<Stream, BenchError> {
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
            // The default of 1,000 is less than the workers fetch in total.
            "max_ack_pending": -1,
        });
        let request = json!({ "stream_name": stream, "config": config });
        let subject = format!("$JS.API.CONSUMER.DURABLE.CREATE.{stream}.{consumer}");
        self.call::<Value>(&subject, &request).await.map(drop)
    }

    async fn call<T: DeserializeOwned>(&self, subject: &str, request: &Value) -> Result<T, BenchError> {
        let wrong = |what: String| BenchError::wrong(format!("JetStream, {subject}: {what}"));
        let answer = self.client.request(subject.to_owned(), request.to_string().into()).await;
        let answer = answer.map_err(|error| wrong(error.to_string()))?;
        let answer: Value =
            serde_json::from_slice(&answer.payload).map_err(|error| wrong(error.to_string()))?;
        match answer.get("error") {
            Some(error) => Err(wrong(error.to_string())),
            None => serde_json::from_value(answer).map_err(|error| wrong(error.to_string())),
        }
    }
}

/// Encodes a size limit for the stream config, where -1 means unlimited.
fn max_bytes(most: Option<u64>) -> Value {
    most.map_or_else(|| json!(-1), Value::from)
}

/// Connects to the NATS server at `address`.
pub async fn connect(options: ConnectOptions, address: SocketAddr) -> Result<Client, BenchError> {
    // The subjects are generated here, so validating them would only add overhead.
    let options = options.skip_subject_validation(true);
    let client = options.connect(format!("nats://{address}")).await;
    client.map_err(|error| BenchError::wrong(format!("cannot connect to nats-server at {address}: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_oldest_may_be_missing_and_only_where_they_are_dropped() {
        let state = |messages, first_seq, last_seq| State { messages, bytes: 0, first_seq, last_seq };
        for dropped in [false, true] {
            assert!(state(9, 1, 9).is_all_of(9, dropped) && state(0, 0, 0).is_all_of(0, dropped));
            assert!(!state(9, 1, 9).is_all_of(10, dropped) && !state(10, 1, 10).is_all_of(9, dropped));
            assert!(!state(3, 6, 9).is_all_of(9, dropped), "one is missing between others");
            assert_eq!(state(4, 6, 9).is_all_of(9, dropped), dropped);
        }
    }
}
