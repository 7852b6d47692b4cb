//! Constructors for the errors that a group's coordinator returns.

use std::time::Duration;

use meridian_batch::group_ids;
use meridian_coordination::stored::GroupId;
use meridian_types::{NameError, StreamName};
use meridian_wire::{ApiError, Reason};

use crate::runtime::row_writer::CommitError;

pub(crate) const CLIENT_RETRY_DELAY: Duration = Duration::from_millis(100);

pub(crate) fn not_leader_error() -> ApiError {
    let message = "this node is not the group's coordinator, or an election is in progress: try again";
    ApiError::new(Reason::NotLeader, message).retry_after(CLIENT_RETRY_DELAY)
}

pub(crate) fn home_unavailable_error() -> ApiError {
    let message = "the tenant's home region is unreachable, or its home is moving: try again";
    ApiError::new(Reason::NotLeader, message).retry_after(CLIENT_RETRY_DELAY)
}

/// Whether the error only asks for a retry, and so reveals nothing about a group's state.
pub(crate) fn is_temporary(error: &ApiError) -> bool {
    matches!(
        error.reason,
        Reason::NotLeader
            | Reason::NotReady
            | Reason::ShardUnreachable
            | Reason::NodeUnreachable
            | Reason::Overloaded
            | Reason::DeadlineExceeded
    )
}

pub(crate) fn commit_error_to_api(error: CommitError) -> ApiError {
    match error {
        CommitError::NotLeader => not_leader_error(),
        CommitError::TimedOut => {
            let message = "the region cannot store the group's state. Check that a majority of the region's nodes is \
             running and has free disk space, then try again";
            ApiError::new(Reason::NotReady, message).retry_after(Duration::from_secs(1))
        }
    }
}

pub(crate) fn group_not_found_error(id: &GroupId) -> ApiError {
    let message = format!(
        "group {} does not exist on the requested stream in this region. To list the groups and queues \
         of all regions, run `meridian group list`",
        id.name
    );
    ApiError::new(Reason::GroupNotFound, message).with("group", &id.name)
}

pub fn invalid_argument(message: impl Into<String>) -> ApiError {
    ApiError::new(Reason::InvalidArgument, message)
}

/// Returns the error for a consumer group request on a work queue, which has no partitions to assign.
pub(crate) fn not_consumer_group_error(id: &GroupId, reason: Reason) -> ApiError {
    let message = format!(
        "group {} is a work queue, not a consumer group. To process the queue, use `meridian queue work` \
         or a client library's queue worker. To use a consumer group, choose another name",
        id.name
    );
    ApiError::new(reason, message)
}

pub(crate) fn not_a_queue_error(id: &GroupId) -> ApiError {
    let message = format!(
        "group {} is a consumer group, not a work queue; give the queue another name, or delete the group",
        id.name
    );
    invalid_argument(message)
}

/// Validates the name of a group or queue, by the same rules as stream names.
///
/// # Errors
/// BAD_NAME if the name is invalid. In case `name` is a Kafka group id, the message suggests that group's Meridian
/// name.
pub(crate) fn parse_group_name(name: &str) -> Result<StreamName, ApiError> {
    StreamName::new(name).map_err(|mut error| {
        let (NameError::Empty { kind }
        | NameError::TooLong { kind, .. }
        | NameError::Character { kind, .. }
        | NameError::Start { kind, .. }) = &mut error;
        // Mark the error as being about a group name. Otherwise its message would refer to a stream, and would treat
        // the part of the name before a slash as a tenant.
        *kind = "group";
        let message = match group_ids::group_name_for_kafka_id(name) {
            Ok(escaped_name) => {
                format!(
                    "{error}; if you mean the Kafka consumer group with this id, use its Meridian name, \
                 {escaped_name}"
                )
            }
            Err(_) => error.to_string(),
        };
        ApiError::new(Reason::BadName, message)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_kafka_group_id_and_suggests_escaped_name() {
        for (id, name) in
            [("my group", "_kafka.my_20group"), ("a:b/c", "_kafka.a_3ab_2fc"), ("-x", "_kafka.-x")]
        {
            let error = parse_group_name(id).unwrap_err();
            assert_eq!(error.reason, Reason::BadName);
            assert!(error.message.ends_with(name) && !error.message.contains("tenant"), "{error}");
            assert_eq!(parse_group_name(name).unwrap().as_str(), name);
        }
        assert!(!parse_group_name("").unwrap_err().message.contains("Kafka"));
    }
}
