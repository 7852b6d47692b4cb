//! Maps Kafka group ids to native group names. Wraps [`meridian_batch::group_ids`] to return an `ApiError`.

pub(crate) use meridian_batch::group_ids::kafka_group_id_for;
use meridian_types::StreamName;
use meridian_wire::{ApiError, Reason};

/// Returns the native group name for a Kafka group id.
///
/// # Errors
/// INVALID_ARGUMENT if the id is empty or too long.
pub(crate) fn parse_group_name(id: &str) -> Result<StreamName, ApiError> {
    meridian_batch::group_ids::group_name_for_kafka_id(id)
        .map_err(|error| ApiError::new(Reason::InvalidArgument, error.to_string()))
}
