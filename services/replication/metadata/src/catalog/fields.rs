//! Validates and parses fields of the catalog's protobuf messages.

use std::collections::BTreeMap;

use meridian_access::{PrincipalName, PrincipalNameError};
use meridian_types::ShardRange;
use meridian_types::{Cursor, NameError, TenantName};
use meridian_wire::v1;
use uuid::Uuid;

use super::error::{CatalogError, CatalogErrorCode, malformed_error};

/// Labels are limited in number and size, because every node holds them in memory.
const MAX_LABELS: usize = 64;
const MAX_LABEL_KEY_BYTES: usize = 63;
const MAX_LABEL_VALUE_BYTES: usize = 256;

/// Checks the label limits. `subject` names the labelled object in errors, such as "a stream".
pub(super) fn check_labels(subject: &str, labels: &BTreeMap<String, String>) -> Result<(), CatalogError> {
    if labels.len() > MAX_LABELS {
        return Err(malformed_error(format!(
            "too many labels ({}): {subject} can have at most {MAX_LABELS}",
            labels.len()
        )));
    }
    for (key, value) in labels {
        if key.is_empty() || key.len() > MAX_LABEL_KEY_BYTES || value.len() > MAX_LABEL_VALUE_BYTES {
            return Err(malformed_error(format!(
                "a label key must have 1 to {MAX_LABEL_KEY_BYTES} bytes, and a label value at most \
                 {MAX_LABEL_VALUE_BYTES}"
            )));
        }
    }
    Ok(())
}

/// Checks `name` against the rules for tenant names. `subject` names the object in errors, such as "a budget".
///
/// # Errors
/// [`CatalogError`] if the name is invalid.
pub fn check_name(subject: &str, name: &str) -> Result<(), CatalogError> {
    let to_error = |error| {
        CatalogError::new(
            CatalogErrorCode::BadName,
            format!("invalid name for {subject} (the rules for tenant names apply): {error}"),
        )
    };
    TenantName::new(name).map(drop).map_err(to_error)
}

pub(super) fn parse_principal(name: &str) -> Result<PrincipalName, CatalogError> {
    name.parse().map_err(|error: PrincipalNameError| malformed_error(error.to_string()))
}

pub(super) fn invalid_name_error(error: &NameError) -> CatalogError {
    CatalogError::new(CatalogErrorCode::BadName, error.to_string())
}

pub(super) fn field_to_u16(field: &str, value: u32) -> Result<u16, CatalogError> {
    u16::try_from(value).map_err(|_| malformed_error(format!("{field} {value} is out of range")))
}

pub(super) fn parse_uuid(field: &str, text: &str) -> Result<Uuid, CatalogError> {
    match Uuid::parse_str(text) {
        Ok(uuid) if !uuid.is_nil() => Ok(uuid),
        _ => Err(malformed_error(format!("{field} {text:?} is not a valid UUID"))),
    }
}

pub(super) fn parse_cursor(bytes: &[u8]) -> Result<Cursor, CatalogError> {
    Cursor::from_bytes(bytes).map_err(|error| malformed_error(error.to_string()))
}

pub(super) fn shard_range_to_wire(range: ShardRange) -> v1::ShardRange {
    v1::ShardRange { first: range.first.into(), count: range.count.into() }
}

pub(super) fn shard_range_from_wire(wire: v1::ShardRange) -> Result<ShardRange, CatalogError> {
    Ok(ShardRange {
        first: field_to_u16("first shard", wire.first)?,
        count: field_to_u16("shards", wire.count)?,
    })
}
