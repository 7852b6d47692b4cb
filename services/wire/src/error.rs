//! The one table from errors to gRPC status: each reason is stable, has one code, and travels as
//! `google.rpc.ErrorInfo` (domain [`DOMAIN`]) with `google.rpc.RetryInfo` where waiting helps.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::time::Duration;

use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt as _};

use crate::{REQUEST_ID_KEY, WireError, v1};

/// `ErrorInfo.domain` of every error of Meridian.
pub const DOMAIN: &str = "meridian";

/// The fact that [`ApiError::request_id`] gives.
const REQUEST_ID: &str = "request_id";

/// A reason: what it means, its text, its code, and what to do about it.
macro_rules! reasons {
    ($($(#[doc = $doc:literal])+ $variant:ident = $text:literal => $code:ident: $remedy:literal,)*) => {
        /// Why a request is refused. The text is part of the interface and never changes.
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

            /// The gRPC code that it travels under.
            pub const fn code(self) -> Code {
                match self { $(Reason::$variant => Code::$code,)* }
            }

            /// What it means, in a sentence.
            pub const fn meaning(self) -> &'static str {
                match self { $(Reason::$variant => concat!($($doc),+).trim_ascii(),)* }
            }

            /// What whoever gets it is to do.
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
    /// A field is absent or out of range.
    InvalidArgument = "INVALID_ARGUMENT" => InvalidArgument:
        "Correct the field that the message names.",
    /// A stream, tenant or region name that is not allowed.
    BadName = "BAD_NAME" => InvalidArgument:
        "Choose a name of letters, digits, `.`, `_` and `-`.",
    /// Zero partitions, or more than the limit, or fewer than there are.
    BadPartitionCount = "BAD_PARTITION_COUNT" => InvalidArgument:
        "Name 1 to 1,024 partitions, and no fewer than there are.",
    /// A partition that the stream does not have.
    NoSuchPartition = "NO_SUCH_PARTITION" => OutOfRange:
        "Read the stream's row again, and choose among its partitions.",
    /// The stream has more partitions than those among which the batch's was chosen; nothing of it was stored.
    PartitionsChanged = "PARTITIONS_CHANGED" => FailedPrecondition:
        "Read the stream's row again, and choose each event's partition anew. The Rust client does.",
    /// An event over the limit.
    EventTooLarge = "EVENT_TOO_LARGE" => InvalidArgument:
        "Store the value elsewhere, and publish where it is.",
    /// A batch over the limit, as sent or as it decompresses.
    BatchTooLarge = "BATCH_TOO_LARGE" => InvalidArgument:
        "Send fewer events at once.",
    /// A batch that is cut short, mangled, or says what is not so.
    BadBatch = "BAD_BATCH" => InvalidArgument:
        "Mend the encoder: batches are Kafka's RecordBatch v2.",
    /// A cursor that is mangled, of another stream, or of a newer version.
    BadCursor = "BAD_CURSOR" => InvalidArgument:
        "Take a cursor of this stream, as it was given; without one, read from the start or from a time.",
    /// No stream of that name in that tenant.
    StreamNotFound = "STREAM_NOT_FOUND" => NotFound:
        "Create the stream, or correct its name. One that was just created is known everywhere within moments.",
    /// No such tenant.
    TenantNotFound = "TENANT_NOT_FOUND" => NotFound:
        "Create the tenant, or correct its name.",
    /// The caller does not say who it is, or not with a key or certificate that counts.
    Unauthenticated = "UNAUTHENTICATED" => Unauthenticated:
        "Show a valid API key, as `authorization: Bearer mk_…`, or a certificate. The message says what is wrong with this one.",
    /// The caller lacks a permission.
    PermissionDenied = "PERMISSION_DENIED" => PermissionDenied:
        "Have an owner grant it. The message names the smallest grant that would do.",
    /// No consumer group of that name on that stream.
    GroupNotFound = "GROUP_NOT_FOUND" => NotFound:
        "Correct the name; `meridian group list` shows those that there are. A group is made by its first member.",
    /// A consumer group of that name with another scope.
    GroupExists = "GROUP_EXISTS" => AlreadyExists:
        "Choose another name, or delete the group.",
    /// The consumer group has members.
    GroupInUse = "GROUP_IN_USE" => FailedPrecondition:
        "Stop the members that the message names, or wait until their sessions are over.",
    /// Another process has taken this member's place under its instance id.
    GroupMemberFenced = "GROUP_MEMBER_FENCED" => FailedPrecondition:
        "Stop: the other one has the partitions. If both are to run, give each an instance id of its own.",
    /// The lease of an event is over: it is another worker's, or settled.
    LeaseLost = "LEASE_LOST" => FailedPrecondition:
        "Leave the event: whoever has it now handles it. Extend leases in time, or ask for longer ones.",
    /// A stream of that name with other settings.
    StreamExists = "STREAM_EXISTS" => AlreadyExists:
        "Change the stream's settings instead, or choose another name.",
    /// The stream that is meant was deleted, and another created under its name.
    StreamRecreated = "STREAM_RECREATED" => FailedPrecondition:
        "Read the stream's row again: it has another id, and old cursors do not hold for it.",
    /// The stream was changed by another meanwhile.
    VersionConflict = "VERSION_CONFLICT" => Aborted:
        "Read the stream's row again, and decide anew.",
    /// More regions are asked for than have nodes, or a durability that is not offered.
    DurabilityUnavailable = "DURABILITY_UNAVAILABLE" => Unimplemented:
        "Ask for fewer regions, or publish with `LEVEL_REGION`.",
    /// An older epoch of a producer.
    ProducerFenced = "PRODUCER_FENCED" => FailedPrecondition:
        "Stop: another producer has taken over under this id. Call `InitProducer` to begin anew.",
    /// The producer's session is gone: whether the batch was stored cannot be told any more.
    ProducerExpired = "PRODUCER_EXPIRED" => FailedPrecondition:
        "Read what is stored, then call `InitProducer` and go on. Sending the batch again under a new id may double it.",
    /// A sequence that is neither the next nor one of the last.
    OutOfSequence = "OUT_OF_SEQUENCE" => FailedPrecondition:
        "Send the batches before this one first. Where they were acknowledged, call `InitProducer`.",
    /// The node takes no more for now.
    Overloaded = "OVERLOADED" => ResourceExhausted:
        "Send less at once, or raise the setting that the message names.",
    /// A tenant or a principal is at one of its quotas. `quota`, `limit` and `excess` say which, and by how much.
    QuotaExceeded = "QUOTA_EXCEEDED" => ResourceExhausted:
        "Send it again after the time that the error names, use less, or have the quota raised with `meridian quota set`.",
    /// A tenant has as many streams, partitions, stored or mirrored bytes as its quota allows. Waiting a moment does not help.
    QuotaUsedUp = "QUOTA_USED_UP" => FailedPrecondition:
        "Delete or trim what is not needed, or have the quota raised with `meridian quota set`.",
    /// Usage is not metered.
    NotMetered = "NOT_METERED" => FailedPrecondition:
        "Begin with `meridian billing start`.",
    /// No organisation, rate card, invoice or line of that name or number.
    BillingNotFound = "BILLING_NOT_FOUND" => NotFound:
        "Correct the name; the message says how to list those that there are.",
    /// A rate card that cannot be read, has a gap or an overlap, or has no price for what is to be billed.
    BadRateCard = "BAD_RATE_CARD" => InvalidArgument:
        "Correct what the message names; `meridian rate-card check` tries a file.",
    /// The change concerns a month that is billed.
    MonthSealed = "MONTH_SEALED" => FailedPrecondition:
        "Let new prices begin after that month. A sealed invoice is corrected by a credit note.",
    /// The month is not over in all regions, or an earlier one is not billed yet.
    MonthOpen = "MONTH_OPEN" => FailedPrecondition:
        "Wait for what the message names, or seal the earlier month first.",
    /// The disk is at its reserve.
    DiskFull = "DISK_FULL" => ResourceExhausted:
        "Make the disk larger, or move shards to nodes with room. Publishing goes on by itself.",
    /// The reader takes nothing; its place is given to others.
    SlowReader = "SLOW_READER" => ResourceExhausted:
        "Subscribe again from the last cursor, and take events as they come.",
    /// The shard has no leader here now.
    NotLeader = "NOT_LEADER" => Unavailable:
        "Send it again: an election takes a second or two.",
    /// The node is starting, stopping or not yet part of a cluster.
    NotReady = "NOT_READY" => Unavailable:
        "Send it again, or ask another node.",
    /// The connection is older than the node lets connections become, so that old certificates end.
    ConnectionAged = "CONNECTION_AGED" => Unavailable:
        "Go on over a new connection, from where you were. The Rust client does.",
    /// No node of the region that serves the shard is within reach of the one that was asked.
    ShardUnreachable = "SHARD_UNREACHABLE" => Unavailable:
        "Start the nodes that the message names.",
    /// The call names a node that the cluster does not have.
    NodeNotFound = "NODE_NOT_FOUND" => NotFound:
        "Name a node that `meridian node list` shows.",
    /// The call names another node, which the one that was asked does not reach.
    NodeUnreachable = "NODE_UNREACHABLE" => Unavailable:
        "Start the node, or mend the network between the two.",
    /// The catalog has no leader within reach.
    CatalogUnavailable = "CATALOG_UNAVAILABLE" => Unavailable:
        "Start nodes until a majority of the regions is in reach. Publishing and reading go on meanwhile.",
    /// The change cannot be recorded in the audit stream, so it was not made.
    AuditUnavailable = "AUDIT_UNAVAILABLE" => Unavailable:
        "Send it again. If that does not help, mend what the message names: either the region or the catalog must be able to record it.",
    /// The catalog refuses the change.
    CatalogRefused = "CATALOG_REFUSED" => FailedPrecondition:
        "Do what the message says; nothing was changed.",
    /// The region's placement refuses the change.
    PlacementRefused = "PLACEMENT_REFUSED" => FailedPrecondition:
        "Do what the message says; nothing was changed.",
    /// Not durable as asked within the deadline; it may be stored all the same.
    DeadlineExceeded = "DEADLINE_EXCEEDED" => DeadlineExceeded:
        "Send it again, a batch under the same sequence: what is stored already is not stored twice.",
    /// Stored bytes that do not read back as they were written.
    Damaged = "DAMAGED" => DataLoss:
        "Ask again, at another node too: it is repaired from other copies. Where it stays, see what the node logs.",
    /// Another cluster, an unknown node or region, or a node with another disk.
    PeerRefused = "PEER_REFUSED" => PermissionDenied:
        "Correct the node's `[cluster]` section, or the address that leads to the wrong cluster.",
    /// The cluster does not know the node: an operator has to admit it.
    NodeUnknown = "NODE_UNKNOWN" => PermissionDenied:
        "Admit the node: `meridian node add`.",
    /// The node was removed for ever.
    NodeRemoved = "NODE_REMOVED" => PermissionDenied:
        "Format an empty folder under a new id.",
    /// No version that both speak.
    VersionUnsupported = "VERSION_UNSUPPORTED" => FailedPrecondition:
        "Upgrade the older of the two.",
    /// Something that should not happen; the log says more.
    Internal = "INTERNAL" => Internal:
        "Read the node's log, and report it.",
}

impl Reason {
    /// Whether the same request may succeed later.
    pub const fn is_passing(self) -> bool {
        is_passing(self.code())
    }
}

/// Codes under which a server says "not now".
pub const fn is_passing(code: Code) -> bool {
    matches!(code, Code::Unavailable | Code::ResourceExhausted | Code::DeadlineExceeded)
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// An error as a client gets it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{reason}: {message}")]
pub struct ApiError {
    /// What a program acts on.
    pub reason: Reason,
    /// What a person reads: what is wrong, and what to do.
    pub message: String,
    /// How long to wait before trying again, where that helps.
    pub retry_after: Option<Duration>,
    /// Facts: the limit, the name, the offset.
    pub metadata: BTreeMap<String, String>,
}

impl ApiError {
    /// An error without facts.
    pub fn new(reason: Reason, message: impl Into<String>) -> Self {
        Self { reason, message: message.into(), retry_after: None, metadata: BTreeMap::new() }
    }

    /// Adds a fact.
    #[must_use]
    pub fn with(mut self, key: &str, value: impl fmt::Display) -> Self {
        self.metadata.insert(key.to_owned(), value.to_string());
        self
    }

    /// Says when to try again.
    #[must_use]
    pub fn retry_after(mut self, wait: Duration) -> Self {
        self.retry_after = Some(wait);
        self
    }

    /// What the caller knows its request by, where the server says so.
    pub fn request_id(&self) -> Option<&str> {
        self.metadata.get(REQUEST_ID).map(String::as_str)
    }

    /// Reads back what a server of Meridian sent; `None` where the status is another's (a proxy, the transport).
    pub fn from_status(status: &Status) -> Option<Self> {
        let details = status.get_error_details();
        let info = details.error_info().filter(|info| info.domain == DOMAIN)?;
        let request_id = status.metadata().get(REQUEST_ID_KEY).and_then(|id| id.to_str().ok());
        let request_id = request_id.map(|id| (REQUEST_ID.to_owned(), id.to_owned()));
        Some(Self {
            reason: Reason::parse(&info.reason)?,
            message: status.message().to_owned(),
            retry_after: details.retry_info().and_then(|retry| retry.retry_delay),
            metadata: info.metadata.clone().into_iter().chain(request_id).collect(),
        })
    }

    /// Reads back an error inside a stream of answers. A reason that this build does not know becomes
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
        details.set_error_info(error.reason.as_str(), DOMAIN, metadata);
        if let Some(wait) = error.retry_after {
            details.set_retry_info(Some(wait));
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
                .map_or(0, |wait| u64::try_from(wait.as_millis()).unwrap_or(u64::MAX).max(1)),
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
    fn every_reason_survives_both_ways() {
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
    fn an_error_knows_the_id_of_its_request() {
        let mut status = Status::from(ApiError::new(Reason::PermissionDenied, "no"));
        assert_eq!(ApiError::from_status(&status).unwrap().request_id(), None);
        status.metadata_mut().insert(REQUEST_ID_KEY, "7f".parse().unwrap());
        assert_eq!(ApiError::from_status(&status).unwrap().request_id(), Some("7f"));
    }

    #[test]
    fn each_reason_says_what_it_means_and_what_to_do() {
        for reason in Reason::ALL {
            for text in [reason.meaning(), reason.remedy()] {
                assert!(text.ends_with('.') && !text.contains("  "), "{reason}: {text:?}");
            }
        }
        assert!(Reason::Overloaded.is_passing() && !Reason::Damaged.is_passing());
    }

    #[test]
    fn anothers_status_is_not_ours() {
        assert_eq!(ApiError::from_status(&Status::unavailable("connection refused")), None);
    }
}
