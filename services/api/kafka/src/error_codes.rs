//! Maps backend errors to Kafka error codes.
//!
//! A Kafka client decides from the code alone whether to retry, find another node first, or give up, and some give up
//! on an unexpected code. So transient errors map to a code that all clients understand.

use kafka_protocol::ResponseError;
use meridian_wire::{ApiError, Reason};

/// Returns the numeric Kafka error code for `error`.
pub(crate) fn kafka_error_code(error: &ApiError) -> i16 {
    self::to_kafka_error(error).code()
}

/// Returns the Kafka error for a response about topics, partitions or the cluster.
pub(crate) fn to_kafka_error(error: &ApiError) -> ResponseError {
    match error.reason {
        Reason::InvalidArgument | Reason::BadCursor => ResponseError::InvalidRequest,
        Reason::BadName => ResponseError::InvalidTopicException,
        Reason::BadPartitionCount => ResponseError::InvalidPartitions,
        Reason::NoSuchPartition
        | Reason::StreamNotFound
        | Reason::StreamRecreated
        | Reason::TenantNotFound => ResponseError::UnknownTopicOrPartition,
        // On this error, producers split the batch and resend the parts.
        Reason::EventTooLarge | Reason::BatchTooLarge => ResponseError::MessageTooLarge,
        Reason::BadBatch => ResponseError::InvalidRecord,
        Reason::Unauthenticated => ResponseError::SaslAuthenticationFailed,
        Reason::PermissionDenied => ResponseError::TopicAuthorizationFailed,
        // Report a region restriction as an authorization failure, which consumers pass to the application.
        // POLICY_VIOLATION would make them retry or crash.
        _ if error.allowed_regions().is_some() => ResponseError::TopicAuthorizationFailed,
        Reason::GroupNotFound => ResponseError::GroupIdNotFound,
        Reason::GroupExists => ResponseError::InconsistentGroupProtocol,
        Reason::GroupInUse => ResponseError::NonEmptyGroup,
        Reason::GroupMemberFenced => ResponseError::FencedInstanceId,
        Reason::LeaseLost => ResponseError::InvalidRecordState,
        Reason::StreamExists => ResponseError::TopicAlreadyExists,
        Reason::DurabilityUnavailable => ResponseError::InvalidRequiredAcks,
        Reason::ProducerFenced => ResponseError::InvalidProducerEpoch,
        Reason::ProducerExpired => ResponseError::UnknownProducerId,
        Reason::OutOfSequence => ResponseError::OutOfOrderSequenceNumber,
        // Nothing was stored. Clients look up the leader again and retry.
        Reason::PartitionsChanged
        | Reason::NotLeader
        | Reason::NotReady
        | Reason::ConnectionAged
        | Reason::ShardUnreachable
        | Reason::NodeUnreachable
        | Reason::Overloaded
        | Reason::QuotaExceeded
        | Reason::SlowReader => ResponseError::NotLeaderOrFollower,
        Reason::DiskFull | Reason::Damaged => ResponseError::KafkaStorageError,
        // Report NOT_CONTROLLER, because Kafka admin clients then look up the controller again and retry the request.
        Reason::VersionConflict => ResponseError::NotController,
        Reason::CatalogUnavailable | Reason::AuditUnavailable | Reason::DeadlineExceeded => {
            ResponseError::RequestTimedOut
        }
        Reason::CatalogRefused | Reason::PlacementRefused | Reason::QuotaUsedUp => {
            ResponseError::PolicyViolation
        }
        Reason::NodeNotFound => ResponseError::BrokerNotAvailable,
        Reason::PeerRefused | Reason::NodeUnknown | Reason::NodeRemoved => {
            ResponseError::ClusterAuthorizationFailed
        }
        Reason::VersionUnsupported => ResponseError::UnsupportedVersion,
        // Billing errors cannot result from a Kafka request.
        Reason::Internal
        | Reason::NotMetered
        | Reason::BillingNotFound
        | Reason::BadRateCard
        | Reason::MonthSealed
        | Reason::MonthOpen => ResponseError::UnknownServerError,
    }
}

/// Returns the Kafka error for a response about a group. Transient errors become NOT_COORDINATOR, because that is the
/// only transient error that members accept in every response. The members then look up the coordinator again.
pub(crate) fn to_kafka_group_error(error: &ApiError) -> ResponseError {
    match error.reason {
        Reason::PermissionDenied => ResponseError::GroupAuthorizationFailed,
        _ if error.allowed_regions().is_some() => ResponseError::GroupAuthorizationFailed,
        reason if reason.is_passing() => ResponseError::NotCoordinator,
        _ => self::to_kafka_error(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_recoverable_errors_are_retriable() {
        // Skip these reasons: they map to a code that Kafka classes as retriable, but the client must change its
        // request to recover, for example by using another name.
        let non_retriable_reasons = [Reason::StreamNotFound, Reason::TenantNotFound, Reason::NoSuchPartition];
        let recoverable_reasons =
            [Reason::PartitionsChanged, Reason::StreamRecreated, Reason::VersionConflict, Reason::Damaged];
        for &reason in Reason::ALL.iter().filter(|reason| !non_retriable_reasons.contains(reason)) {
            let api_error = ApiError::new(reason, "");
            let is_retriable = reason.is_passing() || recoverable_reasons.contains(&reason);
            assert_eq!(to_kafka_error(&api_error).is_retriable(), is_retriable, "{reason}");
            assert_eq!(to_kafka_group_error(&api_error).is_retriable(), is_retriable, "{reason} of a group");
        }
    }

    #[test]
    fn group_denial_maps_to_group_authorization_failed() {
        let denied = ApiError::new(Reason::PermissionDenied, "");
        assert_eq!([kafka_error_code(&denied), to_kafka_group_error(&denied).code()], [29, 30]);
    }
}
