//! Message size limits and byte budget costs for each kind of call.

use meridian_metadata::catalog::CARD_BYTES;
use meridian_types::limits::{BATCH_BYTES, CURSOR_LANES};
use meridian_wire::{ApiError, Reason};

/// Fits the largest batch plus its enclosing message.
pub const MESSAGE_BYTES: usize = BATCH_BYTES + 64 * 1024;
/// Memory that a batch uses in the shard and writer queues, in addition to its own bytes.
pub const BATCH_OVERHEAD: u64 = 2048;
/// A `Publish` reserves overhead for this many batches. The excess is released after decoding.
pub const PUBLISH_BATCHES: u64 = 32;
/// Fits the largest cursor, at 16 bytes per lane, plus its enclosing message.
const SUBSCRIBE_BYTES: usize = 16 * CURSOR_LANES + 64 * 1024;
/// Fits a 48-byte range for the maximum number of lanes, plus the enclosing message.
const DIGEST_LANES_BYTES: usize = 48 * CURSOR_LANES + 64 * 1024;
/// Fits an organisation with the maximum number of tenants and labels, including protobuf overhead.
const ORGANISATION_BYTES: usize = 2 * 1024 * 1024;
/// Twice the largest rate card, so that a slightly oversized card gets the specific rate card error.
const RATE_CARD_BYTES: usize = 2 * CARD_BYTES;
/// Limit for all other messages. The largest is a stream's settings with all labels, about 20 KiB.
const SMALL_BYTES: usize = 32 * 1024;
/// Non-publish messages up to this size need no permit. The fixed allowance per request covers them, so credit and
/// health checks do not queue behind a flood of publishes.
const FREE_BYTES: u64 = 64 * 1024;

/// Classifies a call by the number and size of its request messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Call {
    /// One message of events.
    Publish,
    /// A stream of messages with one batch each.
    PublishBatches,
    /// A start message followed by credit messages.
    Subscribe,
    /// A single start message.
    Read,
    /// One message with a cursor.
    Cursor,
    /// One message of ranges.
    DigestLanes,
    /// One message with an organisation.
    Organisation,
    /// One message with a rate card.
    RateCard,
    /// A stream of small messages, as used by server reflection.
    SmallMessages,
    /// One small message.
    SmallMessage,
}

impl Call {
    pub fn of(path: &str) -> Self {
        match path {
            "/meridian.v1.EventService/Publish" => Self::Publish,
            "/meridian.v1.EventService/PublishBatches" => Self::PublishBatches,
            "/meridian.v1.EventService/Subscribe" => Self::Subscribe,
            "/meridian.v1.EventService/Read" => Self::Read,
            "/meridian.v1.StreamService/TrimStream"
            | "/meridian.v1.ClusterService/GetRetention"
            | "/meridian.v1.GroupService/Heartbeat"
            | "/meridian.v1.GroupService/Commit"
            | "/meridian.v1.GroupService/CreateGroup"
            | "/meridian.v1.GroupService/ResetGroup"
            | "/meridian.v1.BackupService/RestoreQueue"
            | "/meridian.v1.QueueService/PutQueue"
            | "/meridian.v1.QueueService/Receive"
            // `Settle` carries the outcomes of a thousand events, each with a reason.
            | "/meridian.v1.QueueService/Settle" => Self::Cursor,
            "/meridian.v1.ClusterService/DigestLanes" => Self::DigestLanes,
            "/meridian.v1.BillingService/PutOrganisation" => Self::Organisation,
            "/meridian.v1.BillingService/PutRateCard" => Self::RateCard,
            // The only other calls with a stream of requests.
            path if path.ends_with("/ServerReflectionInfo") => Self::SmallMessages,
            _ => Self::SmallMessage,
        }
    }

    /// Whether the client may send one message only.
    pub fn has_one_message(self) -> bool {
        !matches!(self, Self::PublishBatches | Self::Subscribe | Self::SmallMessages)
    }

    /// Returns whether the call's request messages bypass tonic.
    pub fn is_received(self) -> bool {
        matches!(self, Self::Publish | Self::PublishBatches | Self::Subscribe)
    }

    /// Returns the size of the permit needed for a message of `bytes`.
    ///
    /// # Errors
    /// Fails if the message exceeds this call's size limit.
    pub fn room(self, bytes: u64) -> Result<u64, ApiError> {
        let limit = match self {
            Self::Publish | Self::PublishBatches => MESSAGE_BYTES,
            Self::Subscribe | Self::Read | Self::Cursor => SUBSCRIBE_BYTES,
            Self::DigestLanes => DIGEST_LANES_BYTES,
            Self::Organisation => ORGANISATION_BYTES,
            Self::RateCard => RATE_CARD_BYTES,
            Self::SmallMessages | Self::SmallMessage => SMALL_BYTES,
        };
        if bytes > limit as u64 {
            let (reason, advice) = match self {
                Self::Publish | Self::PublishBatches => (Reason::BatchTooLarge, "send smaller batches"),
                _ => (Reason::InvalidArgument, "no valid request for this call is that large"),
            };
            let message =
                format!("the message is too large: {bytes} bytes, and the limit is {limit}; {advice}");
            return Err(ApiError::new(reason, message).with("limit", limit));
        }
        Ok(match self {
            Self::Publish => bytes + PUBLISH_BATCHES * BATCH_OVERHEAD,
            Self::PublishBatches => bytes + BATCH_OVERHEAD,
            _ if bytes <= FREE_BYTES => 0,
            _ => bytes,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_publishing_takes_room_for_small_messages() {
        let publish = Call::of("/meridian.v1.EventService/Publish");
        let batches = Call::of("/meridian.v1.EventService/PublishBatches");
        assert_eq!(publish.room(10), Ok(10 + PUBLISH_BATCHES * BATCH_OVERHEAD));
        assert_eq!(batches.room(10), Ok(10 + BATCH_OVERHEAD));
        for path in [
            "/meridian.v1.EventService/Subscribe",
            "/meridian.v1.EventService/InitProducer",
            "/meridian.v1.ClusterService/GetLag",
            "/grpc.health.v1.Health/Check",
            "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
        ] {
            let call = Call::of(path);
            assert_eq!(call.room(SMALL_BYTES as u64), Ok(0), "{path}");
            assert_eq!(
                call.room(MESSAGE_BYTES as u64).unwrap_err().reason,
                Reason::InvalidArgument,
                "{path}"
            );
        }
        for path in ["/meridian.v1.EventService/Subscribe", "/meridian.v1.EventService/Read"] {
            assert_eq!(Call::of(path).room(FREE_BYTES + 1), Ok(FREE_BYTES + 1), "{path}");
        }
        // A cursor of many partitions is larger than other small messages.
        let groups = ["Heartbeat", "Commit", "CreateGroup", "ResetGroup"].map(|call| ("GroupService", call));
        for (service, method) in
            groups.into_iter().chain([("QueueService", "PutQueue"), ("QueueService", "Settle")])
        {
            let call = Call::of(&format!("/meridian.v1.{service}/{method}"));
            assert!(call.has_one_message() && call.room(SMALL_BYTES as u64 + 1).is_ok(), "{method}");
        }
        for method in ["PutOrganisation", "PutRateCard"] {
            let call = Call::of(&format!("/meridian.v1.BillingService/{method}"));
            assert!(call.has_one_message() && call.room(CARD_BYTES as u64 + 300).is_ok(), "{method}");
        }
        assert_eq!(batches.room(MESSAGE_BYTES as u64 + 1).unwrap_err().reason, Reason::BatchTooLarge);
    }
}
