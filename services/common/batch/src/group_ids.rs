//! Maps Kafka group ids, which can be any text, to Meridian group names, which follow the rules for stream names.
//!
//! An id that is a valid name maps to itself. Any other id is escaped: `my group` becomes `_kafka.my_20group`. The
//! escaped name is itself a valid id, so a client can use either form for the same group. Two different ids never have
//! the same escaped name.

use meridian_types::StreamName;
use meridian_types::limits::NAME_BYTES;

const ESCAPED_GROUP_ID_PREFIX: &str = "_kafka.";
/// Precedes the two hex digits of an escaped byte.
const GROUP_ID_ESCAPE_CHAR: char = '_';

/// A group id that is empty or too long to map to a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid group id: expected 1 to {most} bytes. If the id is not also a valid stream name, the limit \
     is {escaped} bytes, and each byte other than a letter, digit, '.' or '-' counts as three bytes",
    most = NAME_BYTES,
    escaped = NAME_BYTES - ESCAPED_GROUP_ID_PREFIX.len()
)]
pub struct GroupIdError;

/// Returns the group name for a Kafka group id.
///
/// # Errors
/// [`GroupIdError`] if the id is empty or too long.
pub fn group_name_for_kafka_id(id: &str) -> Result<StreamName, GroupIdError> {
    let try_escape_id = || (1..=NAME_BYTES).contains(&id.len()).then(|| escape_group_id(id));
    StreamName::new(id).ok().or_else(|| StreamName::new(try_escape_id()?).ok()).ok_or(GroupIdError)
}

/// Returns the Kafka group id for a group name.
pub fn kafka_group_id_for(name: &str) -> String {
    let round_trips =
        |id: &String| group_name_for_kafka_id(id).is_ok_and(|mapped_name| mapped_name.as_str() == name);
    unescape_group_name(name).filter(round_trips).unwrap_or_else(|| name.to_owned())
}

fn escape_group_id(id: &str) -> String {
    let mut name = ESCAPED_GROUP_ID_PREFIX.to_owned();
    for byte in id.bytes() {
        if byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-') {
            name.push(char::from(byte));
        } else {
            name.push_str(&format!("{GROUP_ID_ESCAPE_CHAR}{byte:02x}"));
        }
    }
    name
}

fn unescape_group_name(name: &str) -> Option<String> {
    let mut escaped_parts = name.strip_prefix(ESCAPED_GROUP_ID_PREFIX)?.split(GROUP_ID_ESCAPE_CHAR);
    let mut id = escaped_parts.next()?.as_bytes().to_vec();
    for part in escaped_parts {
        let (digits, literal_text) = part.split_at_checked(2)?;
        id.push(u8::from_str_radix(digits, 16).ok()?);
        id.extend_from_slice(literal_text.as_bytes());
    }
    String::from_utf8(id).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escaped_id_round_trips() {
        for (id, name) in [
            ("my group", "_kafka.my_20group"),
            ("a,b:c/d_e", "_kafka.a_2cb_3ac_2fd_5fe"),
            ("-x", "_kafka.-x"),
            ("ü", "_kafka._c3_bc"),
        ] {
            assert_eq!(
                (group_name_for_kafka_id(id).unwrap().as_str(), kafka_group_id_for(name).as_str()),
                (name, id)
            );
            assert_eq!(group_name_for_kafka_id(name).unwrap().as_str(), name);
        }
    }

    #[test]
    fn unescaped_name_is_its_own_id() {
        for name in
            ["billing", "my_20group", "_kafka.", "_kafka.a", "_kafka.a_2", "_kafka.a_2C", "_kafka._ff"]
        {
            assert_eq!(
                (group_name_for_kafka_id(name).unwrap().as_str(), kafka_group_id_for(name).as_str()),
                (name, name)
            );
        }
    }

    #[test]
    fn rejects_empty_or_overlong_id() {
        assert!(
            group_name_for_kafka_id(&"x".repeat(NAME_BYTES)).is_ok()
                && group_name_for_kafka_id(&" ".repeat(80)).is_ok()
        );
        for id in [String::new(), "x".repeat(NAME_BYTES + 1), " ".repeat(81)] {
            assert_eq!(group_name_for_kafka_id(&id).unwrap_err(), GroupIdError);
        }
    }
}
