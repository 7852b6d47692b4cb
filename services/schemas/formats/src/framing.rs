//! Reads and writes the schema id that Confluent's serializers put before a payload, or in a header.
//!
//! An id is the byte 0x00 and a 32-bit big-endian number, or the byte 0x01 and a 16-byte GUID. For Protobuf, the indexes
//! of the message in its file follow the id.

use std::borrow::Cow;

use crate::error::Violation;
use crate::source::MAX_NESTING_DEPTH;

/// The header that carries the schema id of an event's key.
pub const KEY_SCHEMA_ID_HEADER: &str = "__key_schema_id";
/// The header that carries the schema id of an event's value.
pub const VALUE_SCHEMA_ID_HEADER: &str = "__value_schema_id";

/// A payload's schema id: a number or a GUID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum SchemaId {
    Number(u32),
    Guid([u8; 16]),
}

/// A key or a value, without its schema id.
#[derive(Clone, Copy, Debug)]
pub struct Payload<'a> {
    /// `None` if the payload carries no id.
    pub schema_id: Option<SchemaId>,
    pub body: &'a [u8],
    /// The bytes after the id in the header. `None` if the id is not in a header.
    header_bytes_after_id: Option<&'a [u8]>,
}

impl<'a> Payload<'a> {
    /// Separates the schema id from a key or value. `header` is the value of the event's last schema id header, which
    /// takes precedence over a prefix.
    ///
    /// # Errors
    /// The id is truncated, or the header holds no id.
    pub fn parse(data: &'a [u8], header: Option<&'a [u8]>) -> Result<Self, Violation> {
        match header {
            Some(header) => match split_schema_id(header)? {
                Some((id, rest)) => {
                    Ok(Self { schema_id: Some(id), body: data, header_bytes_after_id: Some(rest) })
                }
                None => Err(Violation::new("expected the schema id header to start with 0x00 or 0x01")),
            },
            None => Ok(match split_schema_id(data)? {
                Some((id, body)) => Self { schema_id: Some(id), body, header_bytes_after_id: None },
                None => Self::without_id(data),
            }),
        }
    }

    /// Returns a payload whose schema is known from elsewhere. For Protobuf, `body` starts with the message indexes.
    pub fn without_id(body: &'a [u8]) -> Self {
        Self { schema_id: None, body, header_bytes_after_id: None }
    }

    /// Returns the indexes of a Protobuf payload's message, outermost first, and the encoded message.
    ///
    /// # Errors
    /// The indexes are malformed.
    pub fn protobuf_indexes_and_body(&self) -> Result<(Cow<'static, [u32]>, &'a [u8]), Violation> {
        match self.header_bytes_after_id {
            Some([]) => Ok((Cow::Borrowed(&[0]), self.body)),
            Some(rest) => Ok((split_message_indexes(rest)?.0, self.body)),
            None => split_message_indexes(self.body),
        }
    }
}

/// Returns `body` with the prefix for the schema `id`.
pub fn prepend_schema_id(id: u32, body: &[u8]) -> Vec<u8> {
    [&[0], &id.to_be_bytes()[..], body].concat()
}

fn split_schema_id(bytes: &[u8]) -> Result<Option<(SchemaId, &[u8])>, Violation> {
    let (id_and_rest, expected) = match bytes {
        [0, rest @ ..] => (
            rest.split_first_chunk().map(|(id, rest)| (SchemaId::Number(u32::from_be_bytes(*id)), rest)),
            "expected a schema id of 4 bytes after 0x00",
        ),
        [1, rest @ ..] => (
            rest.split_first_chunk().map(|(guid, rest)| (SchemaId::Guid(*guid), rest)),
            "expected a schema GUID of 16 bytes after 0x01",
        ),
        _ => return Ok(None),
    };
    id_and_rest.map(Some).ok_or_else(|| Violation::new(expected))
}

/// Reads a count and that many indexes, as zigzag varints. A count of zero is short for the first message.
fn split_message_indexes(mut bytes: &[u8]) -> Result<(Cow<'static, [u32]>, &[u8]), Violation> {
    let malformed = || Violation::new("expected the indexes of a Protobuf message after the schema id");
    let count = read_message_index(&mut bytes)
        .filter(|count| *count as usize <= MAX_NESTING_DEPTH)
        .ok_or_else(malformed)?;
    if count == 0 {
        return Ok((Cow::Borrowed(&[0]), bytes));
    }
    let indexes: Option<Vec<u32>> = (0..count).map(|_| read_message_index(&mut bytes)).collect();
    Ok((Cow::Owned(indexes.ok_or_else(malformed)?), bytes))
}

/// Reads a zigzag varint. Returns `None` if it is truncated, negative or too large.
fn read_message_index(bytes: &mut &[u8]) -> Option<u32> {
    let length = bytes.iter().take(4).position(|byte| byte & 0x80 == 0)? + 1;
    let (varint, rest) = bytes.split_at(length);
    *bytes = rest;
    let zigzag = varint.iter().rev().fold(0, |value, byte| value << 7 | u32::from(byte & 0x7f));
    (zigzag & 1 == 0).then_some(zigzag >> 1)
}

pub(crate) fn encode_message_indexes(indexes: &[u32]) -> Vec<u8> {
    if indexes == [0] {
        return vec![0];
    }
    let mut bytes = Vec::new();
    for number in std::iter::once(indexes.len() as u64).chain(indexes.iter().copied().map(u64::from)) {
        prost::encoding::encode_varint(number << 1, &mut bytes);
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_id_from_prefix_or_header() {
        let prefixed = prepend_schema_id(258, b"body");
        let payload = Payload::parse(&prefixed, None).unwrap();
        assert_eq!((payload.schema_id, payload.body), (Some(SchemaId::Number(258)), &b"body"[..]));

        let header = [&[1], &[7; 16][..]].concat();
        let payload = Payload::parse(&prefixed, Some(&header)).unwrap();
        assert_eq!((payload.schema_id, payload.body), (Some(SchemaId::Guid([7; 16])), &prefixed[..]));

        assert_eq!(Payload::parse(b"{}", None).unwrap().schema_id, None);
        assert_eq!(Payload::parse(b"", None).unwrap().schema_id, None);
    }

    #[test]
    fn rejects_truncated_ids() {
        assert!(Payload::parse(&[0, 0, 0, 1], None).is_err());
        assert!(Payload::parse(&[1; 16], None).is_err());
        assert!(Payload::parse(b"{}", Some(b"")).is_err());
        assert!(Payload::parse(b"{}", Some(b"12")).is_err());
    }

    #[test]
    fn message_indexes_round_trip() {
        for indexes in [&[0][..], &[1], &[0, 0], &[200, 3, 70_000]] {
            let body = [&encode_message_indexes(indexes)[..], b"message"].concat();
            let (read, message) = Payload::without_id(&body).protobuf_indexes_and_body().unwrap();
            assert_eq!((&*read, message), (indexes, &b"message"[..]));
        }
        assert_eq!(encode_message_indexes(&[1, 0]), [4, 2, 0]);
    }

    #[test]
    fn message_indexes_follow_the_id_in_a_header() {
        let payload = Payload::parse(b"message", Some(&[0, 0, 0, 0, 9, 2, 6])).unwrap();
        let (indexes, message) = payload.protobuf_indexes_and_body().unwrap();
        assert_eq!((&*indexes, message), (&[3][..], &b"message"[..]));
    }

    #[test]
    fn rejects_malformed_message_indexes() {
        for body in [&[][..], &[1], &[4, 2], &[0x80], &[0xfe, 0xff, 0x7f]] {
            assert!(Payload::without_id(body).protobuf_indexes_and_body().is_err(), "{body:?}");
        }
    }
}
