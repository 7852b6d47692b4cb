//! The names that [`meridian_batch::group_ids`] gives Kafka's groups, with a refusal as the bus has them. Pure.

pub(crate) use meridian_batch::group_ids::id_of;
use meridian_types::StreamName;
use meridian_wire::{ApiError, Reason};

/// The bus's name for a client's id.
///
/// # Errors
/// INVALID_ARGUMENT: it is empty, or too long.
pub(crate) fn name_of(id: &str) -> Result<StreamName, ApiError> {
    meridian_batch::group_ids::name_of(id)
        .map_err(|error| ApiError::new(Reason::InvalidArgument, error.to_string()))
}
