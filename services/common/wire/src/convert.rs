//! Conversions between generated messages and the newtypes in `types`.

use meridian_types::{Incarnation, Lane, Origin, Partition, RegionId, ShardId, ShardNo, StreamId};
use uuid::Uuid;

use crate::v1;

/// An error for a message with a missing or invalid field.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    /// A required field is missing.
    #[error("the message has no {0}")]
    MissingField(&'static str),
    /// A number is out of range for its field.
    #[error("{field} {value} is out of range")]
    OutOfRange { field: &'static str, value: u64 },
    /// The named field is not a valid UUID.
    #[error("{0} is not a valid UUID")]
    InvalidUuid(&'static str),
}

/// Converts a required origin field.
///
/// # Errors
/// [`WireError`] if it is missing or out of range.
pub fn parse_origin(message: Option<&v1::Origin>) -> Result<Origin, WireError> {
    let origin = message.ok_or(WireError::MissingField("origin"))?;
    let to_u16 = |field, value: u32| {
        u16::try_from(value).map_err(|_| WireError::OutOfRange { field, value: u64::from(value) })
    };
    Ok(Origin {
        region: RegionId(to_u16("origin.region", origin.region)?),
        incarnation: Incarnation(to_u16("origin.incarnation", origin.incarnation)?),
    })
}

/// Parses the UUID in `text`. `field` is the field name to report in an error.
///
/// # Errors
/// [`WireError::InvalidUuid`] if `text` is not a valid UUID.
pub fn parse_uuid(field: &'static str, text: &str) -> Result<Uuid, WireError> {
    Uuid::parse_str(text).map_err(|_| WireError::InvalidUuid(field))
}

impl From<Origin> for v1::Origin {
    fn from(origin: Origin) -> Self {
        Self { region: u32::from(origin.region.0), incarnation: u32::from(origin.incarnation.0) }
    }
}

impl From<Lane> for v1::Lane {
    fn from(lane: Lane) -> Self {
        Self { stream_id: lane.stream.0, partition: lane.partition.0, origin: Some(lane.origin.into()) }
    }
}

impl TryFrom<&v1::Lane> for Lane {
    type Error = WireError;

    fn try_from(lane: &v1::Lane) -> Result<Self, WireError> {
        Ok(Self {
            stream: StreamId(lane.stream_id),
            partition: Partition(lane.partition),
            origin: parse_origin(lane.origin.as_ref())?,
        })
    }
}

impl From<ShardId> for v1::ShardRef {
    fn from(shard: ShardId) -> Self {
        Self { origin: Some(shard.origin.into()), number: u32::from(shard.no.0) }
    }
}

impl TryFrom<&v1::ShardRef> for ShardId {
    type Error = WireError;

    fn try_from(shard: &v1::ShardRef) -> Result<Self, WireError> {
        let number = u16::try_from(shard.number)
            .map_err(|_| WireError::OutOfRange { field: "shard.number", value: u64::from(shard.number) })?;
        Ok(Self { origin: parse_origin(shard.origin.as_ref())?, no: ShardNo(number) })
    }
}
