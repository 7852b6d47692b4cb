//! Maps Kafka group ids, which can be any text, to Meridian group names, which follow the rules for stream names.
//!
//! An id that is a valid name maps to itself. Any other id is escaped: `my group` becomes `_kafka.my_20group`. Every
//! name is also an id, so the escaped form is a second id of the same group. No two ids that need escaping share a
//! name.

use meridian_types::StreamName;
use meridian_types::limits::NAME_BYTES;

const ESCAPED: &str = "_kafka.";
/// Precedes the two hex digits of an escaped byte.
const MARK: char = '_';

/// A group id that is empty or too long to map to a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "a group id must have 1 to {most} bytes. If the id is not a valid stream name, the limit is \
     {escaped} bytes, and each byte outside a-z A-Z 0-9 . - counts as three",
    most = NAME_BYTES,
    escaped = NAME_BYTES - ESCAPED.len()
)]
pub struct BadGroupId;

/// Returns the group name for a Kafka group id.
///
/// # Errors
/// [`GroupIdError`] if the id is empty or too long.
pub fn name_of(id: &str) -> Result<StreamName, BadGroupId> {
    let escape = || (1..=NAME_BYTES).contains(&id.len()).then(|| escaped(id));
    StreamName::new(id).ok().or_else(|| StreamName::new(escape()?).ok()).ok_or(BadGroupId)
}

/// Returns the Kafka group id for a group name.
pub fn id_of(name: &str) -> String {
    let leads_back = |id: &String| name_of(id).is_ok_and(|back| back.as_str() == name);
    unescaped(name).filter(leads_back).unwrap_or_else(|| name.to_owned())
}

fn escaped(id: &str) -> String {
    let mut name = ESCAPED.to_owned();
    for byte in id.bytes() {
        if byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-') {
            name.push(char::from(byte));
        } else {
            name.push_str(&format!("{MARK}{byte:02x}"));
        }
    }
    name
}

fn unescaped(name: &str) -> Option<String> {
    let mut parts = name.strip_prefix(ESCAPED)?.split(MARK);
    let mut id = parts.next()?.as_bytes().to_vec();
    for part in parts {
        let (digits, plain) = part.split_at_checked(2)?;
        id.push(u8::from_str_radix(digits, 16).ok()?);
        id.extend_from_slice(plain.as_bytes());
    }
    String::from_utf8(id).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_is_found_again_by_its_name() {
        for (id, name) in [
            ("my group", "_kafka.my_20group"),
            ("a,b:c/d_e", "_kafka.a_2cb_3ac_2fd_5fe"),
            ("-x", "_kafka.-x"),
            ("ü", "_kafka._c3_bc"),
        ] {
            assert_eq!((name_of(id).unwrap().as_str(), id_of(name).as_str()), (name, id));
            assert_eq!(name_of(name).unwrap().as_str(), name);
        }
    }

    #[test]
    fn a_name_that_is_no_escape_is_its_own_id() {
        for name in
            ["billing", "my_20group", "_kafka.", "_kafka.a", "_kafka.a_2", "_kafka.a_2C", "_kafka._ff"]
        {
            assert_eq!((name_of(name).unwrap().as_str(), id_of(name).as_str()), (name, name));
        }
    }

    #[test]
    fn an_id_is_neither_empty_nor_too_long() {
        assert!(name_of(&"x".repeat(NAME_BYTES)).is_ok() && name_of(&" ".repeat(80)).is_ok());
        for id in [String::new(), "x".repeat(NAME_BYTES + 1), " ".repeat(81)] {
            assert_eq!(name_of(&id).unwrap_err(), BadGroupId);
        }
    }
}
