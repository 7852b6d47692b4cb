//! Defines, for each kind of gRPC call, the maximum request size and the memory that a request must reserve.

use meridian_metadata::catalog::MAX_RATE_CARD_BYTES;
use meridian_types::limits::{BATCH_BYTES, CURSOR_LANES};
use meridian_wire::{ApiError, Reason};

/// Size limit of any request message: the largest batch plus room for the fields around it.
pub const MAX_MESSAGE_BYTES: usize = BATCH_BYTES + 64 * 1024;
/// Memory that a batch uses in the shard and writer queues, in addition to its own bytes.
pub const BATCH_MEMORY_OVERHEAD_BYTES: u64 = 2048;
/// The number of batches that a `Publish` call is assumed to contain until it is decoded. The call reserves
/// `BATCH_MEMORY_OVERHEAD_BYTES` for each, and releases the unused memory after decoding.
pub const ASSUMED_BATCHES_PER_PUBLISH: u64 = 32;
/// Size limit of a request with a cursor: 16 bytes per lane plus room for the other fields.
const MAX_CURSOR_REQUEST_BYTES: usize = 16 * CURSOR_LANES + 64 * 1024;
/// Size limit of a `DigestLanes` request: a 48-byte range per lane plus room for the other fields.
const MAX_DIGEST_REQUEST_BYTES: usize = 48 * CURSOR_LANES + 64 * 1024;
/// Size limit of a `PutOrganisation` request, enough for the maximum number of tenants and labels.
const MAX_ORGANISATION_REQUEST_BYTES: usize = 2 * 1024 * 1024;
/// Size limit of a request that carries a rate card. It is twice the maximum card size, so that a slightly oversized
/// card is rejected with the specific rate card error.
const MAX_RATE_CARD_REQUEST_BYTES: usize = 2 * MAX_RATE_CARD_BYTES;
/// The default size limit of a request message. The largest request under this limit, a stream's settings with all
/// labels, is about 20 KiB.
const MAX_SMALL_MESSAGE_BYTES: usize = 32 * 1024;
/// Non-publish messages up to this size need no memory permit, so that flow-control credit and health checks do not
/// queue behind a flood of publishes. The fixed memory allowance of each request covers them.
const MAX_MESSAGE_BYTES_WITHOUT_PERMIT: u64 = 64 * 1024;

/// Classifies a call by the number and size of its request messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallKind {
    /// A call with one request message that carries events.
    Publish,
    /// A stream of messages with one batch each.
    PublishBatches,
    /// A call with one request message that carries batches and their offsets.
    PlaceBatches,
    /// A subscription: one start message, then messages that grant flow-control credit.
    Subscribe,
    /// A read with a single request message and no flow-control messages.
    Read,
    /// A call with one request message of at most `MAX_CURSOR_REQUEST_BYTES`, which leaves room for a cursor.
    UnaryWithCursor,
    /// A call with one request message that lists an offset range per lane.
    DigestLanes,
    /// A call with one request message that defines a billing organisation.
    UnaryWithOrganisation,
    /// A call with one request message that carries a rate card (price list).
    UnaryWithRateCard,
    /// A call with one request message that carries schemas, or payloads to decode.
    UnaryWithSchemas,
    /// A call with one request message that carries other requests.
    DryRun,
    /// A stream of small messages, as used by server reflection.
    SmallMessageStream,
    /// A call with one request message of at most `MAX_SMALL_MESSAGE_BYTES`.
    SmallMessage,
}

impl CallKind {
    pub fn from_path(path: &str) -> Self {
        match path {
            "/meridian.v1.EventService/Publish" | "/meridian.v1.EventService/PublishOnce" => Self::Publish,
            "/meridian.v1.EventService/PublishBatches" => Self::PublishBatches,
            "/meridian.v1.BackupService/PlaceBatches" => Self::PlaceBatches,
            "/meridian.v1.EventService/Subscribe" => Self::Subscribe,
            "/meridian.v1.EventService/Read" => Self::Read,
            "/meridian.v1.StreamService/TrimStream"
            | "/meridian.v1.ClusterService/GetRetention"
            | "/meridian.v1.ClusterService/RepairMirrors"
            | "/meridian.v1.GroupService/Heartbeat"
            | "/meridian.v1.GroupService/Commit"
            | "/meridian.v1.GroupService/CreateGroup"
            | "/meridian.v1.GroupService/ResetGroup"
            | "/meridian.v1.BackupService/RestoreQueue"
            | "/meridian.v1.BackupService/EndStreamRestore"
            | "/meridian.v1.BackupService/GetStreamOrder"
            | "/meridian.v1.BackupService/RestoreCuts"
            | "/meridian.v1.BackupService/RestoreAuditRecords"
            | "/meridian.v1.QueueService/PutQueue"
            | "/meridian.v1.QueueService/Receive"
            | "/meridian.v1.SearchService/SearchEvents"
            | "/meridian.v1.TopologyService/ListExcludedCommits"
            // `SetSurvival` may name thousands of excluded streams.
            | "/meridian.v1.AccessService/SetSurvival"
            // `Settle` shares the larger size limit of calls that carry a cursor, because it may carry the outcomes of
            // a thousand events, each with a reason.
            | "/meridian.v1.QueueService/Settle" => Self::UnaryWithCursor,
            "/meridian.v1.ClusterService/DigestLanes" => Self::DigestLanes,
            "/meridian.v1.DryRunService/ValidateChanges" => Self::DryRun,
            "/meridian.v1.BillingService/PutOrganisation" => Self::UnaryWithOrganisation,
            "/meridian.v1.BillingService/PutRateCard" => Self::UnaryWithRateCard,
            "/meridian.v1.SchemaService/RegisterSchema"
            | "/meridian.v1.SchemaService/ImportSchemas"
            | "/meridian.v1.SchemaService/LookupSchema"
            | "/meridian.v1.SchemaService/CheckSchema"
            | "/meridian.v1.SchemaService/DecodePayloads" => Self::UnaryWithSchemas,
            // Apart from `PublishBatches` and `Subscribe`, only server reflection streams its requests.
            path if path.ends_with("/ServerReflectionInfo") => Self::SmallMessageStream,
            _ => Self::SmallMessage,
        }
    }

    /// Whether the client may send one message only.
    pub fn has_single_request_message(self) -> bool {
        !matches!(self, Self::PublishBatches | Self::Subscribe | Self::SmallMessageStream)
    }

    /// Returns whether the call's request messages bypass tonic.
    pub fn bypasses_tonic(self) -> bool {
        matches!(self, Self::Publish | Self::PublishBatches | Self::Subscribe)
    }

    /// Returns the size of the permit needed for a message of `message_bytes` bytes.
    ///
    /// # Errors
    /// Fails if the message exceeds this call's size limit.
    pub fn required_permit_bytes(self, message_bytes: u64) -> Result<u64, ApiError> {
        let limit_bytes = match self {
            Self::Publish
            | Self::PublishBatches
            | Self::PlaceBatches
            | Self::UnaryWithSchemas
            | Self::DryRun => MAX_MESSAGE_BYTES,
            Self::Subscribe | Self::Read | Self::UnaryWithCursor => MAX_CURSOR_REQUEST_BYTES,
            Self::DigestLanes => MAX_DIGEST_REQUEST_BYTES,
            Self::UnaryWithOrganisation => MAX_ORGANISATION_REQUEST_BYTES,
            Self::UnaryWithRateCard => MAX_RATE_CARD_REQUEST_BYTES,
            Self::SmallMessageStream | Self::SmallMessage => MAX_SMALL_MESSAGE_BYTES,
        };
        if message_bytes > limit_bytes as u64 {
            let (reason, advice) = match self {
                Self::Publish | Self::PublishBatches | Self::PlaceBatches => {
                    (Reason::BatchTooLarge, "send smaller batches")
                }
                Self::UnaryWithSchemas => {
                    (Reason::InvalidArgument, "send fewer or smaller schemas or payloads")
                }
                Self::DryRun => (Reason::InvalidArgument, "validate fewer changes at once"),
                _ => (Reason::InvalidArgument, "valid requests for this gRPC method are always smaller"),
            };
            let message = format!(
                "the request message is too large: {message_bytes} bytes, and the limit is {limit_bytes}; {advice}"
            );
            return Err(ApiError::new(reason, message).with("limit", limit_bytes));
        }
        Ok(match self {
            Self::Publish => message_bytes + ASSUMED_BATCHES_PER_PUBLISH * BATCH_MEMORY_OVERHEAD_BYTES,
            Self::PublishBatches => message_bytes + BATCH_MEMORY_OVERHEAD_BYTES,
            _ if message_bytes <= MAX_MESSAGE_BYTES_WITHOUT_PERMIT => 0,
            _ => message_bytes,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_publishes_need_permits_for_small_messages() {
        let publish_kind = CallKind::from_path("/meridian.v1.EventService/Publish");
        let publish_batches_kind = CallKind::from_path("/meridian.v1.EventService/PublishBatches");
        assert_eq!(
            publish_kind.required_permit_bytes(10),
            Ok(10 + ASSUMED_BATCHES_PER_PUBLISH * BATCH_MEMORY_OVERHEAD_BYTES)
        );
        assert_eq!(publish_batches_kind.required_permit_bytes(10), Ok(10 + BATCH_MEMORY_OVERHEAD_BYTES));
        for path in [
            "/meridian.v1.EventService/Subscribe",
            "/meridian.v1.EventService/InitProducer",
            "/meridian.v1.ClusterService/GetLag",
            "/grpc.health.v1.Health/Check",
            "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
        ] {
            let call_kind = CallKind::from_path(path);
            assert_eq!(call_kind.required_permit_bytes(MAX_SMALL_MESSAGE_BYTES as u64), Ok(0), "{path}");
            assert_eq!(
                call_kind.required_permit_bytes(MAX_MESSAGE_BYTES as u64).unwrap_err().reason,
                Reason::InvalidArgument,
                "{path}"
            );
        }
        for path in ["/meridian.v1.EventService/Subscribe", "/meridian.v1.EventService/Read"] {
            assert_eq!(
                CallKind::from_path(path).required_permit_bytes(MAX_MESSAGE_BYTES_WITHOUT_PERMIT + 1),
                Ok(MAX_MESSAGE_BYTES_WITHOUT_PERMIT + 1),
                "{path}"
            );
        }
        // These requests contain a cursor, which can exceed `MAX_SMALL_MESSAGE_BYTES` for a stream with many
        // partitions.
        let group_methods =
            ["Heartbeat", "Commit", "CreateGroup", "ResetGroup"].map(|call_kind| ("GroupService", call_kind));
        for (service, method) in
            group_methods.into_iter().chain([("QueueService", "PutQueue"), ("QueueService", "Settle")])
        {
            let call_kind = CallKind::from_path(&format!("/meridian.v1.{service}/{method}"));
            assert!(
                call_kind.has_single_request_message()
                    && call_kind.required_permit_bytes(MAX_SMALL_MESSAGE_BYTES as u64 + 1).is_ok(),
                "{method}"
            );
        }
        for method in ["PutOrganisation", "PutRateCard"] {
            let call_kind = CallKind::from_path(&format!("/meridian.v1.BillingService/{method}"));
            assert!(
                call_kind.has_single_request_message()
                    && call_kind.required_permit_bytes(MAX_RATE_CARD_BYTES as u64 + 300).is_ok(),
                "{method}"
            );
        }
        assert_eq!(
            publish_batches_kind.required_permit_bytes(MAX_MESSAGE_BYTES as u64 + 1).unwrap_err().reason,
            Reason::BatchTooLarge
        );
    }
}
