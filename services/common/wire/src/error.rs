//! Maps errors to and from gRPC status.
//!
//! Each reason is stable and has one status code. It is sent as `google.rpc.ErrorInfo` (domain [`ERROR_DOMAIN`]), with
//! `google.rpc.RetryInfo` if a later retry can succeed.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::time::Duration;

use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt as _};

use crate::{REQUEST_ID_KEY, WireError, v1};

/// The `ErrorInfo.domain` of all Meridian errors.
pub const ERROR_DOMAIN: &str = "meridian";

/// The key in `ApiError::metadata` that [`ApiError::request_id`] reads.
const REQUEST_ID_DETAIL_KEY: &str = "request_id";
/// The error detail that lists, separated by commas, the regions to which a stream or tenant is restricted.
pub const ALLOWED_REGIONS_DETAIL_KEY: &str = "allowed_regions";

/// Defines `Reason` from a table of descriptions, wire names, status codes and remedies.
macro_rules! reasons {
    ($($(#[doc = $doc:literal])+ $variant:ident = $text:literal => $code:ident: $remedy:literal,)*) => {
        /// The reason why a request failed. Its string form is part of the API and never changes.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub enum Reason {
            $($(#[doc = $doc])+ $variant,)*
        }

        impl Reason {
            /// Every reason.
            pub const ALL: &'static [Reason] = &[$(Reason::$variant,)*];

            /// `ErrorInfo.reason`.
            pub const fn as_str(self) -> &'static str {
                match self { $(Reason::$variant => $text,)* }
            }

            /// The gRPC status code of this reason.
            pub const fn code(self) -> Code {
                match self { $(Reason::$variant => Code::$code,)* }
            }

            /// A short description of this reason.
            pub const fn meaning(self) -> &'static str {
                match self { $(Reason::$variant => concat!($($doc),+).trim_ascii(),)* }
            }

            /// The recommended action for this reason.
            pub const fn remedy(self) -> &'static str {
                match self { $(Reason::$variant => $remedy,)* }
            }

            /// The inverse of [`Reason::as_str`].
            pub fn parse(text: &str) -> Option<Self> {
                match text { $($text => Some(Reason::$variant),)* _ => None }
            }
        }
    };
}

reasons! {
    /// A field is missing or out of range.
    InvalidArgument = "INVALID_ARGUMENT" => InvalidArgument:
        "Correct the field given in the error message.",
    /// A stream, tenant or region name is invalid.
    BadName = "BAD_NAME" => InvalidArgument:
        "Use only letters, digits, `.`, `_` and `-` in the name.",
    /// The partition count is zero, above the limit, or below the stream's current count.
    BadPartitionCount = "BAD_PARTITION_COUNT" => InvalidArgument:
        "Specify 1 to 1,024 partitions. The partition count of an existing stream cannot be reduced.",
    /// The partition does not exist in the stream.
    NoSuchPartition = "NO_SUCH_PARTITION" => OutOfRange:
        "Fetch the stream's metadata again, and choose one of its partitions.",
    /// Partitions were added after the client chose the batch's partition. The batch was not stored.
    PartitionsChanged = "PARTITIONS_CHANGED" => FailedPrecondition:
        "Fetch the stream's metadata again, and repartition the events. The Rust client does this automatically.",
    /// An event exceeds the size limit.
    EventTooLarge = "EVENT_TOO_LARGE" => InvalidArgument:
        "Store the event's value outside Meridian, and publish a reference to the value instead.",
    /// A batch exceeds the size limit, either as sent or after decompression.
    BatchTooLarge = "BATCH_TOO_LARGE" => InvalidArgument:
        "Send fewer events per batch.",
    /// A batch is malformed, or an event in it violates the stream's contract.
    BadBatch = "BAD_BATCH" => InvalidArgument:
        "Correct the event that the error message names. If it names none, fix the encoder: batches must use Kafka's RecordBatch v2 format.",
    /// A cursor is corrupt, belongs to another stream, or uses a newer format.
    BadCursor = "BAD_CURSOR" => InvalidArgument:
        "Use an unmodified cursor of this stream, or read from the start or from a time.",
    /// The stream does not exist in the tenant.
    StreamNotFound = "STREAM_NOT_FOUND" => NotFound:
        "Create the stream, or correct its name. A new stream can take a moment to appear on all nodes.",
    /// The tenant does not exist.
    TenantNotFound = "TENANT_NOT_FOUND" => NotFound:
        "Create the tenant, or correct its name.",
    /// The request has no credentials, or its API key, access token or certificate is invalid.
    Unauthenticated = "UNAUTHENTICATED" => Unauthenticated:
        "Provide a valid API key or access token, as `authorization: Bearer …`, or a client certificate. The error \
         message says why authentication failed.",
    /// The principal does not have a required permission.
    PermissionDenied = "PERMISSION_DENIED" => PermissionDenied:
        "Ask an owner to grant the permission. The error message shows the smallest sufficient grant.",
    /// The consumer group does not exist on the stream.
    GroupNotFound = "GROUP_NOT_FOUND" => NotFound:
        "Run `meridian group list` to check the group's name and region. If the group is new, start a \
         consumer in the group to create it.",
    /// A consumer group with this name already exists with a different scope.
    GroupExists = "GROUP_EXISTS" => AlreadyExists:
        "Choose another group name, or delete the existing group.",
    /// The consumer group has active members.
    GroupInUse = "GROUP_IN_USE" => FailedPrecondition:
        "Stop the members listed in the error message, or wait until their sessions expire.",
    /// Another process joined the group with the same instance id and replaced this member.
    GroupMemberFenced = "GROUP_MEMBER_FENCED" => FailedPrecondition:
        "Stop this consumer: another process with the same instance id now owns its partitions. To run \
         both processes, give each a unique instance id.",
    /// The lease expired, and the event was leased to another worker or already settled.
    LeaseLost = "LEASE_LOST" => FailedPrecondition:
        "Stop processing the event. Extend leases before they expire, or request longer leases.",
    /// A stream with this name already exists with different settings.
    StreamExists = "STREAM_EXISTS" => AlreadyExists:
        "Update the existing stream instead, or choose another name.",
    /// The stream was deleted, and a new stream was created with the same name.
    StreamRecreated = "STREAM_RECREATED" => FailedPrecondition:
        "Fetch the stream's metadata again. The new stream has a different id, and old cursors are not valid for it.",
    /// Another client changed the stream concurrently.
    VersionConflict = "VERSION_CONFLICT" => Aborted:
        "Fetch the stream again, and reapply your change if it is still needed.",
    /// The requested durability cannot be provided: the level is unsupported, or too few regions have nodes.
    DurabilityUnavailable = "DURABILITY_UNAVAILABLE" => Unimplemented:
        "Reduce the number of regions that must store each event, or publish with durability `LEVEL_REGION`.",
    /// The producer's epoch is out of date.
    ProducerFenced = "PRODUCER_FENCED" => FailedPrecondition:
        "Stop this producer: another producer has taken over its id. Call `InitProducer` to start a new session.",
    /// The producer's session expired, so it is unknown whether the batch was stored.
    ProducerExpired = "PRODUCER_EXPIRED" => FailedPrecondition:
        "Read the stream to see which events were stored, then call `InitProducer` and continue. \
         Resending the batch with a new producer id may store the batch twice.",
    /// The sequence number is neither the next expected one nor that of a recent batch.
    OutOfSequence = "OUT_OF_SEQUENCE" => FailedPrecondition:
        "Send the batches with lower sequence numbers first. If those batches were already acknowledged, \
         call `InitProducer` to start a new session.",
    /// The node has reached a resource limit and is temporarily rejecting requests.
    Overloaded = "OVERLOADED" => ResourceExhausted:
        "Reduce the load, or raise the setting given in the error message.",
    /// A tenant or principal exceeded a quota. The details `quota`, `limit` and `excess` name the quota and the amounts.
    QuotaExceeded = "QUOTA_EXCEEDED" => ResourceExhausted:
        "Retry after the delay given in the error, reduce usage, or raise the quota with `meridian quota set`.",
    /// A tenant reached its quota of streams, partitions, stored bytes or mirrored bytes. Retrying does not help.
    QuotaUsedUp = "QUOTA_USED_UP" => FailedPrecondition:
        "Delete or trim streams that you no longer need, or raise the quota with `meridian quota set`.",
    /// Usage metering has not been started.
    NotMetered = "NOT_METERED" => FailedPrecondition:
        "Start metering with `meridian billing start`.",
    /// The organisation, rate card, invoice or invoice line does not exist.
    BillingNotFound = "BILLING_NOT_FOUND" => NotFound:
        "Correct the name or number. The error message shows how to list the valid names or numbers.",
    /// A rate card cannot be parsed, has a gap or an overlap, or has no price for some billable usage.
    BadRateCard = "BAD_RATE_CARD" => InvalidArgument:
        "Correct the problem described in the error message. To validate a file, run `meridian rate-card check`.",
    /// The change affects a month that is already invoiced.
    MonthSealed = "MONTH_SEALED" => FailedPrecondition:
        "Make the new prices take effect after the invoiced month. To correct a sealed invoice, issue a \
         credit note.",
    /// The month has not ended in all regions, or an earlier month is not invoiced yet.
    MonthOpen = "MONTH_OPEN" => FailedPrecondition:
        "If the month has not ended in all regions, wait until it has. If an earlier month has no sealed \
         invoice, seal that month first.",
    /// Free disk space has fallen to the reserve.
    DiskFull = "DISK_FULL" => ResourceExhausted:
        "Enlarge the disk, or move shards to nodes with free space. Publishing resumes automatically.",
    /// The client stopped reading, so the node ended the call to free its resources.
    SlowReader = "SLOW_READER" => ResourceExhausted:
        "Subscribe again from the last cursor, and read events as they arrive.",
    /// The node does not currently know a leader for the shard.
    NotLeader = "NOT_LEADER" => Unavailable:
        "Retry the request. An election takes a second or two.",
    /// The node is starting, stopping or not yet part of a cluster, or its region lacks state that the request needs.
    NotReady = "NOT_READY" => Unavailable:
        "Retry the request, or use another node.",
    /// The connection reached its maximum age, which limits how long an old certificate stays in use.
    ConnectionAged = "CONNECTION_AGED" => Unavailable:
        "Reconnect and resume from your last position. The Rust client does this automatically.",
    /// The node cannot reach any node in its region that serves the shard.
    ShardUnreachable = "SHARD_UNREACHABLE" => Unavailable:
        "Start the nodes listed in the error message.",
    /// The request names a node that does not exist in the cluster.
    NodeNotFound = "NODE_NOT_FOUND" => NotFound:
        "Specify a node that `meridian node list` shows.",
    /// The request needs another node or region, which the receiving node cannot reach, or which has not mirrored the change yet.
    NodeUnreachable = "NODE_UNREACHABLE" => Unavailable:
        "Start the unreachable node, or repair the network between the two nodes.",
    /// The catalog has no reachable leader.
    CatalogUnavailable = "CATALOG_UNAVAILABLE" => Unavailable:
        "Start nodes until a majority of the regions is reachable. Publishing and reading are not affected.",
    /// The change was not applied because it could not be recorded in the audit stream.
    AuditUnavailable = "AUDIT_UNAVAILABLE" => Unavailable:
        "Retry the request. If the audit record still cannot be stored, fix the problem described in the \
         error message. Either the local region or the cluster's catalog must be available to store the \
         record.",
    /// The catalog rejected the change.
    CatalogRefused = "CATALOG_REFUSED" => FailedPrecondition:
        "Follow the instructions in the error message. Nothing was changed.",
    /// The region's placement group rejected the change, or the stream or tenant is restricted to other regions.
    PlacementRefused = "PLACEMENT_REFUSED" => FailedPrecondition:
        "Follow the instructions in the error message. Nothing was changed.",
    /// The requested durability was not reached within the deadline. The data may still have been stored.
    DeadlineExceeded = "DEADLINE_EXCEEDED" => DeadlineExceeded:
        "Retry the request. When you resend a batch, keep its sequence number, so that the batch is not \
         stored twice.",
    /// Stored data is corrupt.
    Damaged = "DAMAGED" => DataLoss:
        "Retry the request, or use another node: the data is repaired from other replicas or mirrors. If the error persists, check the node's log.",
    /// The peer belongs to another cluster, is an unknown node or region, or has a different disk than the one registered.
    PeerRefused = "PEER_REFUSED" => PermissionDenied:
        "Correct the node's `[cluster]` section, or the address that points to the wrong cluster.",
    /// The node has not been added to the cluster.
    NodeUnknown = "NODE_UNKNOWN" => PermissionDenied:
        "Add the node with `meridian node add`.",
    /// The node was permanently removed from the cluster.
    NodeRemoved = "NODE_REMOVED" => PermissionDenied:
        "A removed node cannot rejoin. To reuse the machine, format an empty data directory with a new node id.",
    /// The two sides have no protocol version in common.
    VersionUnsupported = "VERSION_UNSUPPORTED" => FailedPrecondition:
        "Upgrade the client or node that runs the older release.",
    /// An unexpected internal error occurred.
    Internal = "INTERNAL" => Internal:
        "Check the node's log for details, and report the bug.",
}

impl Reason {
    /// Whether the same request may succeed later.
    #[doc(alias = "is_transient")]
    pub const fn is_passing(self) -> bool {
        is_transient_code(self.code())
    }
}

/// Whether a gRPC code indicates a transient failure.
pub const fn is_transient_code(code: Code) -> bool {
    matches!(code, Code::Unavailable | Code::ResourceExhausted | Code::DeadlineExceeded)
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// An error returned by the API.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{reason}: {message}")]
pub struct ApiError {
    /// The stable, machine-readable reason.
    pub reason: Reason,
    /// A human-readable description of the problem and its remedy.
    pub message: String,
    /// How long to wait before retrying, if a retry can succeed.
    pub retry_after: Option<Duration>,
    /// Structured details, such as a limit, a name or an offset.
    pub metadata: BTreeMap<String, String>,
}

impl ApiError {
    /// Creates an error without details.
    pub fn new(reason: Reason, message: impl Into<String>) -> Self {
        Self { reason, message: message.into(), retry_after: None, metadata: BTreeMap::new() }
    }

    /// Adds a key-value pair to the error's `metadata`.
    #[must_use]
    pub fn with(mut self, key: &str, value: impl fmt::Display) -> Self {
        self.metadata.insert(key.to_owned(), value.to_string());
        self
    }

    /// Sets the retry delay.
    #[must_use]
    pub fn retry_after(mut self, delay: Duration) -> Self {
        self.retry_after = Some(delay);
        self
    }

    /// The id of the failed request, if the server returned one.
    pub fn request_id(&self) -> Option<&str> {
        self.metadata.get(REQUEST_ID_DETAIL_KEY).map(String::as_str)
    }

    /// If the request failed because the node's region does not store the stream or tenant, returns the regions that do.
    pub fn allowed_regions(&self) -> Option<Vec<&str>> {
        Some(self.metadata.get(ALLOWED_REGIONS_DETAIL_KEY)?.split_terminator(',').collect())
    }

    /// Decodes a status sent by a Meridian node. Returns `None` for a status from a proxy or the transport.
    pub fn from_status(status: &Status) -> Option<Self> {
        let details = status.get_error_details();
        let error_info = details.error_info().filter(|error_info| error_info.domain == ERROR_DOMAIN)?;
        let request_id = status.metadata().get(REQUEST_ID_KEY).and_then(|id| id.to_str().ok());
        let request_id = request_id.map(|id| (REQUEST_ID_DETAIL_KEY.to_owned(), id.to_owned()));
        Some(Self {
            reason: Reason::parse(&error_info.reason)?,
            message: status.message().to_owned(),
            retry_after: details.retry_info().and_then(|retry| retry.retry_delay),
            metadata: error_info.metadata.clone().into_iter().chain(request_id).collect(),
        })
    }

    /// Decodes an error inside a response stream. A reason that this build does not know becomes
    /// [`Reason::Internal`] with the sender's text kept in the message.
    pub fn from_message(error: &v1::Error) -> Self {
        let (reason, message) = match Reason::parse(&error.reason) {
            Some(reason) => (reason, error.message.clone()),
            None => (Reason::Internal, format!("{}: {}", error.reason, error.message)),
        };
        Self {
            reason,
            message,
            retry_after: (error.retry_after_ms > 0).then(|| Duration::from_millis(error.retry_after_ms)),
            metadata: error.metadata.clone(),
        }
    }
}

impl From<ApiError> for Status {
    fn from(error: ApiError) -> Self {
        let metadata: HashMap<String, String> = error.metadata.into_iter().collect();
        let mut details = ErrorDetails::new();
        details.set_error_info(error.reason.as_str(), ERROR_DOMAIN, metadata);
        if let Some(delay) = error.retry_after {
            details.set_retry_info(Some(delay));
        }
        Status::with_error_details(error.reason.code(), error.message, details)
    }
}

impl From<ApiError> for v1::Error {
    fn from(error: ApiError) -> Self {
        Self {
            code: error.reason.code() as u32,
            reason: error.reason.as_str().to_owned(),
            message: error.message,
            retry_after_ms: error
                .retry_after
                .map_or(0, |delay| u64::try_from(delay.as_millis()).unwrap_or(u64::MAX).max(1)),
            metadata: error.metadata,
        }
    }
}

impl From<WireError> for ApiError {
    fn from(error: WireError) -> Self {
        Self::new(Reason::InvalidArgument, error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_reason_round_trips() {
        for &reason in Reason::ALL {
            let error =
                ApiError::new(reason, "what to do").with("limit", 8).retry_after(Duration::from_millis(250));
            let status = Status::from(error.clone());
            assert_eq!(status.code(), reason.code());
            assert_eq!(ApiError::from_status(&status), Some(error.clone()));
            assert_eq!(ApiError::from_message(&v1::Error::from(error.clone())), error);
        }
    }

    #[test]
    fn reads_request_id_from_status() {
        let mut status = Status::from(ApiError::new(Reason::PermissionDenied, "no"));
        assert_eq!(ApiError::from_status(&status).unwrap().request_id(), None);
        status.metadata_mut().insert(REQUEST_ID_KEY, "7f".parse().unwrap());
        assert_eq!(ApiError::from_status(&status).unwrap().request_id(), Some("7f"));
    }

    #[test]
    fn every_reason_has_meaning_and_remedy() {
        for reason in Reason::ALL {
            for text in [reason.meaning(), reason.remedy()] {
                assert!(text.ends_with('.') && !text.contains("  "), "{reason}: {text:?}");
            }
        }
        assert!(Reason::Overloaded.is_passing() && !Reason::Damaged.is_passing());
    }

    #[test]
    fn status_without_meridian_details_is_not_an_api_error() {
        assert_eq!(ApiError::from_status(&Status::unavailable("connection refused")), None);
    }
}
