//! Validates and parses fields of the catalog's protobuf messages.

use std::collections::BTreeMap;

use meridian_access::{PrincipalError, PrincipalName};
use meridian_types::{Cursor, NameError, TenantName};
use uuid::Uuid;

use super::refusal::{Refusal, RefusalCode, malformed};

/// Labels are limited in number and size, because every node holds them in memory.
const LABELS: usize = 64;
const LABEL_KEY_BYTES: usize = 63;
const LABEL_VALUE_BYTES: usize = 256;

/// Checks the label limits. `subject` names the owner in errors, such as "a stream".
pub(super) fn check_labels(whose: &str, labels: &BTreeMap<String, String>) -> Result<(), Refusal> {
    if labels.len() > LABELS {
        return Err(malformed(format!(
            "too many labels ({}): {whose} can have at most {LABELS}",
            labels.len()
        )));
    }
    for (key, value) in labels {
        if key.is_empty() || key.len() > LABEL_KEY_BYTES || value.len() > LABEL_VALUE_BYTES {
            return Err(malformed(format!(
                "a label key must have 1 to {LABEL_KEY_BYTES} bytes, and a label value at most \
                 {LABEL_VALUE_BYTES}"
            )));
        }
    }
    Ok(())
}

/// Checks `name` against the rules for tenant names. `subject` names the object in errors, such as "a budget".
///
/// # Errors
/// [`CatalogError`] if the name is invalid.
pub fn check_name(what: &str, name: &str) -> Result<(), Refusal> {
    let bad = |error| {
        Refusal::new(
            RefusalCode::BadName,
            format!("invalid name for {what} (the rules for tenant names apply): {error}"),
        )
    };
    TenantName::new(name).map(drop).map_err(bad)
}

pub(super) fn principal(name: &str) -> Result<PrincipalName, Refusal> {
    name.parse().map_err(|error: PrincipalError| malformed(error.to_string()))
}

pub(super) fn bad_name(error: &NameError) -> Refusal {
    Refusal::new(RefusalCode::BadName, error.to_string())
}

pub(super) fn narrow(field: &str, value: u32) -> Result<u16, Refusal> {
    u16::try_from(value).map_err(|_| malformed(format!("{field} {value} is out of range")))
}

pub(super) fn uuid(field: &str, text: &str) -> Result<Uuid, Refusal> {
    match Uuid::parse_str(text) {
        Ok(uuid) if !uuid.is_nil() => Ok(uuid),
        _ => Err(malformed(format!("{field} {text:?} is not a valid UUID"))),
    }
}

pub(super) fn cursor(bytes: &[u8]) -> Result<Cursor, Refusal> {
    Cursor::from_bytes(bytes).map_err(|error| malformed(error.to_string()))
}
