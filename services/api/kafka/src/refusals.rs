//! The one table from why the bus refuses something to Kafka's errors.
//!
//! A client of Kafka decides by the number alone whether it asks again, looks for another node first, or gives up, and some give up at a
//! number that they do not expect in an answer. So "not now" has one that all of them understand.

use kafka_protocol::ResponseError;
use meridian_wire::{ApiError, Reason};

/// The number of Kafka's error, as answers carry it.
pub(crate) fn code(error: &ApiError) -> i16 {
    self::error(error).code()
}

/// Kafka's error in an answer about topics, partitions or the cluster.
pub(crate) fn error(error: &ApiError) -> ResponseError {
    match error.reason {
        Reason::InvalidArgument | Reason::BadCursor => ResponseError::InvalidRequest,
        Reason::BadName => ResponseError::InvalidTopicException,
        Reason::BadPartitionCount => ResponseError::InvalidPartitions,
        Reason::NoSuchPartition
        | Reason::StreamNotFound
        | Reason::StreamRecreated
        | Reason::TenantNotFound => ResponseError::UnknownTopicOrPartition,
        // Producers split the batch at this one, and send its parts.
        Reason::EventTooLarge | Reason::BatchTooLarge => ResponseError::MessageTooLarge,
        Reason::BadBatch => ResponseError::InvalidRecord,
        Reason::Unauthenticated => ResponseError::SaslAuthenticationFailed,
        Reason::PermissionDenied => ResponseError::TopicAuthorizationFailed,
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
        // Nothing was stored. Clients look for the leader again, and ask once more.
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
        // Admin clients look for the controller again, and ask once more.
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
        // No request of Kafka's is about bills.
        Reason::Internal
        | Reason::NotMetered
        | Reason::BillingNotFound
        | Reason::BadRateCard
        | Reason::MonthSealed
        | Reason::MonthOpen => ResponseError::UnknownServerError,
    }
}

/// Kafka's error in an answer about a group. Members take no other "not now" in all of them than that the coordinator is elsewhere: they
/// ask for it again.
pub(crate) fn of_group(error: &ApiError) -> ResponseError {
    match error.reason {
        Reason::PermissionDenied => ResponseError::GroupAuthorizationFailed,
        reason if reason.is_passing() => ResponseError::NotCoordinator,
        _ => self::error(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_ask_again_where_that_helps_and_nowhere_else() {
        // What they do about these is more than to ask again: a new epoch, a new producer, another name.
        let other = [Reason::StreamNotFound, Reason::TenantNotFound, Reason::NoSuchPartition];
        let curable =
            [Reason::PartitionsChanged, Reason::StreamRecreated, Reason::VersionConflict, Reason::Damaged];
        for &reason in Reason::ALL.iter().filter(|reason| !other.contains(reason)) {
            let refused = ApiError::new(reason, "");
            let helps = reason.is_passing() || curable.contains(&reason);
            assert_eq!(error(&refused).is_retriable(), helps, "{reason}");
            assert_eq!(of_group(&refused).is_retriable(), helps, "{reason} of a group");
        }
    }

    #[test]
    fn a_group_is_named_where_it_is_a_group_that_is_refused() {
        let denied = ApiError::new(Reason::PermissionDenied, "");
        assert_eq!([code(&denied), of_group(&denied).code()], [29, 30]);
    }
}
