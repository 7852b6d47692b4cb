//! Parses JetStream acks and builds their reply subjects.
//!
//! A single message uses the reply subject `prefix.DUE`, which carries its due time. One subscription to `prefix.*`
//! receives all acks, as in the Go client. In fast batched ingest (NATS ADR-50) the subject describes the message:
//! `prefix.ACK_EVERY.fail.NUMBER.OPERATION.$FI`, where the last token of the prefix names the batch.

use std::time::Duration;

use serde::Deserialize;
use serde_json::value::RawValue;

use crate::error::BenchError;

/// The role of a message in a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// The first message of a batch.
    Start = 0,
    /// A later message of the batch.
    Append = 1,
    /// The end marker, which is not stored as a message.
    End = 3,
}

/// A successful JetStream ack.
#[derive(Debug, PartialEq, Eq)]
pub enum Ack {
    /// A single message was stored.
    Stored,
    /// The messages of a batch were stored up to this number.
    Upto(u64),
}

#[derive(Deserialize)]
struct RawAck<'a> {
    #[serde(borrow, rename = "type")]
    kind: Option<&'a str>,
    seq: Option<u64>,
    /// Number of messages in the batch. Set only in the batch's final ack.
    count: Option<u64>,
    #[serde(default)]
    duplicate: bool,
    #[serde(borrow)]
    error: Option<&'a RawValue>,
}

impl Ack {
    /// Parses an ack payload.
    ///
    /// # Errors
    /// Fails if the payload reports a failure or is not an ack.
    pub fn parse(payload: &[u8]) -> Result<Self, BenchError> {
        let rejected = || {
            let text = String::from_utf8_lossy(payload);
            BenchError::other(format!("JetStream did not take a message: {text}"))
        };
        let wire: RawAck<'_> = serde_json::from_slice(payload).map_err(|_| rejected())?;
        if wire.error.is_some() || wire.duplicate {
            return Err(rejected());
        }
        match (wire.kind, wire.seq, wire.count) {
            (None, Some(1..), None) => Ok(Self::Stored),
            (None, Some(_), Some(count)) => Ok(Self::Upto(count)),
            (Some("ack"), Some(seq), None) => Ok(Self::Upto(seq)),
            // Includes {"type":"gap"}, which means that messages of a batch were lost.
            _ => Err(rejected()),
        }
    }
}

/// Returns the reply subject for a single message.
pub fn reply_subject(prefix: &str, due: Duration) -> String {
    format!("{prefix}.{}", due.as_nanos())
}

/// Extracts the scheduled send time from the reply subject of an unbatched message.
pub fn parse_due(subject: &str) -> Option<Duration> {
    let (_, nanos) = subject.rsplit_once('.')?;
    nanos.parse().ok().map(Duration::from_nanos)
}

/// Returns the reply subject for a batched message. `number` starts at 1.
pub fn batch_reply_subject(prefix: &str, ack_every: u16, number: u64, operation: Operation) -> String {
    format!("{prefix}.{ack_every}.fail.{number}.{}.$FI", operation as u8)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_acks() {
        let parse = |text: &str| Ack::parse(text.as_bytes()).ok();
        assert_eq!(parse(r#"{"stream":"s","domain":"us","seq":7}"#), Some(Ack::Stored));
        assert_eq!(parse(r#"{"type":"ack","seq":0,"msgs":64}"#), Some(Ack::Upto(0)));
        assert_eq!(parse(r#"{"stream":"s","seq":9,"batch":"b","count":4}"#), Some(Ack::Upto(4)));
        for rejected in [
            r#"{"stream":"s","seq":7,"duplicate":true}"#,
            r#"{"error":{"code":503,"description":"busy"},"stream":"s","seq":0}"#,
            r#"{"type":"gap","last_seq":3,"seq":5}"#,
            r#"{"type":"err","seq":3,"error":{"code":503}}"#,
            "",
        ] {
            assert_eq!(parse(rejected), None, "{rejected}");
        }
    }

    #[test]
    fn reply_subject_round_trips_due_time() {
        let late = Duration::from_nanos(1_234_567_890_123);
        assert_eq!(parse_due(&reply_subject("_INBOX.x", late)), Some(late));
        assert_eq!(parse_due("_INBOX.x.y"), None);
        assert_eq!(batch_reply_subject("p", 64, 5, Operation::Append), "p.64.fail.5.1.$FI");
        assert_eq!(batch_reply_subject("p", 64, 6, Operation::End), "p.64.fail.6.3.$FI");
    }
}
