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
pub enum BatchOperation {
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
    /// All messages of a batch up to this message number have been stored.
    BatchStoredUpTo(u64),
}

#[derive(Deserialize)]
struct RawAck<'a> {
    #[serde(borrow, rename = "type")]
    kind: Option<&'a str>,
    seq: Option<u64>,
    /// Number of messages in the batch. Set only in the batch's final ack.
    #[serde(rename = "count")]
    batch_message_count: Option<u64>,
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
        let make_rejection_error = || {
            let text = String::from_utf8_lossy(payload);
            BenchError::other(format!("JetStream did not take a message: {text}"))
        };
        let raw_ack: RawAck<'_> = serde_json::from_slice(payload).map_err(|_| make_rejection_error())?;
        if raw_ack.error.is_some() || raw_ack.duplicate {
            return Err(make_rejection_error());
        }
        match (raw_ack.kind, raw_ack.seq, raw_ack.batch_message_count) {
            (None, Some(1..), None) => Ok(Self::Stored),
            (None, Some(_), Some(count)) => Ok(Self::BatchStoredUpTo(count)),
            (Some("ack"), Some(seq), None) => Ok(Self::BatchStoredUpTo(seq)),
            // Any other reply is a rejection. This includes {"type":"gap"}, which means that messages of a batch were
            // lost.
            _ => Err(make_rejection_error()),
        }
    }
}

/// Returns the reply subject for a single message.
pub fn reply_subject(prefix: &str, due: Duration) -> String {
    format!("{prefix}.{}", due.as_nanos())
}

/// Extracts the scheduled send time from the reply subject of an unbatched message.
pub fn parse_send_time(subject: &str) -> Option<Duration> {
    let (_, nanos) = subject.rsplit_once('.')?;
    nanos.parse().ok().map(Duration::from_nanos)
}

/// Returns the reply subject for a batched message. `number` starts at 1.
pub fn batch_reply_subject(prefix: &str, ack_every: u16, number: u64, operation: BatchOperation) -> String {
    format!("{prefix}.{ack_every}.fail.{number}.{}.$FI", operation as u8)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_acks() {
        let parse = |text: &str| Ack::parse(text.as_bytes()).ok();
        assert_eq!(parse(r#"{"stream":"s","domain":"us","seq":7}"#), Some(Ack::Stored));
        assert_eq!(parse(r#"{"type":"ack","seq":0,"msgs":64}"#), Some(Ack::BatchStoredUpTo(0)));
        assert_eq!(parse(r#"{"stream":"s","seq":9,"batch":"b","count":4}"#), Some(Ack::BatchStoredUpTo(4)));
        for rejection in [
            r#"{"stream":"s","seq":7,"duplicate":true}"#,
            r#"{"error":{"code":503,"description":"busy"},"stream":"s","seq":0}"#,
            r#"{"type":"gap","last_seq":3,"seq":5}"#,
            r#"{"type":"err","seq":3,"error":{"code":503}}"#,
            "",
        ] {
            assert_eq!(parse(rejection), None, "{rejection}");
        }
    }

    #[test]
    fn reply_subject_round_trips_due_time() {
        let due_time = Duration::from_nanos(1_234_567_890_123);
        assert_eq!(parse_send_time(&reply_subject("_INBOX.x", due_time)), Some(due_time));
        assert_eq!(parse_send_time("_INBOX.x.y"), None);
        assert_eq!(batch_reply_subject("p", 64, 5, BatchOperation::Append), "p.64.fail.5.1.$FI");
        assert_eq!(batch_reply_subject("p", 64, 6, BatchOperation::End), "p.64.fail.6.3.$FI");
    }
}
