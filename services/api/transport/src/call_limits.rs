//! How large a call's messages may be, by its path, and how much of the byte budget they take.

use meridian_metadata::catalog::CARD_BYTES;
use meridian_types::limits::{BATCH_BYTES, CURSOR_LANES};
use meridian_wire::{ApiError, Reason};

/// The largest batch, and the message around it.
pub const MESSAGE_BYTES: usize = BATCH_BYTES + 64 * 1024;
/// What a batch takes in the queues of its shard and of the writer besides its bytes.
pub const BATCH_OVERHEAD: u64 = 2048;
/// A Publish reserves for so many batches; the rest is returned once it is decoded.
pub const PUBLISH_BATCHES: u64 = 32;
/// The largest cursor, at 16 bytes a lane, and the message around it.
const SUBSCRIBE_BYTES: usize = 16 * CURSOR_LANES + 64 * 1024;
/// A range of each of the most lanes, at 48 bytes, and the message around it.
const DIGEST_LANES_BYTES: usize = 48 * CURSOR_LANES + 64 * 1024;
/// An organisation with all the tenants and labels that it may have, and what protobuf puts around each.
const ORGANISATION_BYTES: usize = 2 * 1024 * 1024;
/// Twice the longest rate card, so that who sends one that is somewhat too long is told that of the card.
const RATE_CARD_BYTES: usize = 2 * CARD_BYTES;
/// The largest are a stream's settings with all labels: some 20 KiB.
const SMALL_BYTES: usize = 32 * 1024;
/// Up to this size messages of calls that publish nothing need no permit: the bound for each request covers them, and
/// credit and health checks do not queue behind a flood of publishes.
const FREE_BYTES: u64 = 64 * 1024;

/// A kind of call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Call {
    /// One message of events.
    Publish,
    /// Messages with a batch each.
    PublishBatches,
    /// A start, then credit.
    Subscribe,
    /// A start alone.
    Read,
    /// One message with a cursor.
    Cursor,
    /// One message of ranges.
    DigestLanes,
    /// One message with an organisation.
    Organisation,
    /// One message with a rate card.
    RateCard,
    /// Small messages of another service.
    SmallMessages,
    /// One small message.
    SmallMessage,
}

impl Call {
    /// The call of a request's path.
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
            // What became of a thousand events, each with a reason.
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

    /// Whether its messages bypass tonic.
    pub fn is_received(self) -> bool {
        matches!(self, Self::Publish | Self::PublishBatches | Self::Subscribe)
    }

    /// The permit that a message of so many bytes needs.
    ///
    /// # Errors
    /// It is larger than any such message.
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
