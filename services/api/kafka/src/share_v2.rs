//! Supports version 2 of ShareFetch and ShareAcknowledge, which `kafka_protocol` lacks. Requests are rewritten to
//! version 1, and the new field is inserted into responses.
//!
//! ```text
//! ShareFetch        group, member, 6 numbers, [acquire mode, is renewing], …
//! ShareAcknowledge  group, member, epoch, [is renewing], …
//! its response      throttle, error, message, [lease], …
//! ```
//!
//! The ShareFetch response is unchanged, and the new request fields can be ignored. A response never has more events
//! than requested, which is correct in both acquire modes (KIP-1206). The acknowledgements themselves identify renewals
//! (KIP-1222).

use bytes::{Buf as _, Bytes, BytesMut};
use kafka_protocol::messages::ApiKey;

use crate::messages::{Garbled, garbled};

const NEW: i16 = 2;
const LENGTH: usize = 4;
/// Offset of the error message in a ShareAcknowledge response: after the length, header, throttle time and error code.
const BEFORE_MESSAGE: usize = LENGTH + 5 + 4 + 2;

/// Returns the offset of the version 2 fields after the member id, and their length, in bytes. `None` if the request
/// has no such fields.
fn new_fields(key: ApiKey, version: i16) -> Option<(usize, usize)> {
    match (key, version) {
        (ApiKey::ShareFetch, NEW) => Some((6 * 4, 2)),
        (ApiKey::ShareAcknowledge, NEW) => Some((4, 1)),
        _ => None,
    }
}

/// Returns the version in which `kafka_protocol` decodes the request and encodes its response.
pub(crate) fn known_version(key: ApiKey, version: i16) -> i16 {
    if new_fields(key, version).is_some() { NEW - 1 } else { version }
}

/// Rewrites a request body to the version that `codec_version` returns.
///
/// # Errors
/// If the body is truncated.
pub(crate) fn known_request(key: ApiKey, version: i16, body: Bytes) -> Result<Bytes, Garbled> {
    let Some((before, new)) = new_fields(key, version) else { return Ok(body) };
    let rest = behind(behind_text(behind_text(&body)?)?, before)?;
    Ok([&body[..body.len() - rest.len()], behind(rest, new)?].concat().into())
}

/// Inserts the duration of renewed leases into an encoded ShareAcknowledge response, if its version has that field.
///
/// # Errors
/// If `framed` is not such a response.
pub(crate) fn with_lease(version: i16, framed: BytesMut, lease_ms: i32) -> Result<BytesMut, Garbled> {
    if version < NEW {
        return Ok(framed);
    }
    let rest = behind_text(behind(&framed, BEFORE_MESSAGE)?)?;
    let mut longer = BytesMut::from(&framed[..framed.len() - rest.len()]);
    longer.extend_from_slice(&lease_ms.to_be_bytes());
    longer.extend_from_slice(rest);
    let length = i32::try_from(longer.len() - LENGTH).map_err(garbled)?;
    longer[..LENGTH].copy_from_slice(&length.to_be_bytes());
    Ok(longer)
}

fn behind(bytes: &[u8], count: usize) -> Result<&[u8], Garbled> {
    bytes.get(count..).ok_or_else(|| garbled("the request is truncated"))
}

/// Skips a compact string. Its varint prefix is the length plus one, or 0 for null.
fn behind_text(mut bytes: &[u8]) -> Result<&[u8], Garbled> {
    let mut length: usize = 0;
    for shift in [0, 7, 14, 21] {
        let byte = bytes.try_get_u8()?;
        length |= usize::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return behind(bytes, length.saturating_sub(1));
        }
    }
    Err(garbled("a string length exceeds the maximum request size"))
}

#[cfg(test)]
mod tests {
    use kafka_protocol::messages::{ShareAcknowledgeRequest, ShareAcknowledgeResponse, ShareFetchRequest};

    use super::*;
    use crate::messages::{framed, read};

    /// Encodes a null group and a member id whose length takes two bytes.
    fn names() -> Vec<u8> {
        [&[0, 0xc9, 1][..], &[b'm'; 200]].concat()
    }

    /// Encodes one topic without partitions.
    fn topics() -> Vec<u8> {
        [&[2][..], &[9; 16], &[1, 0]].concat()
    }

    fn fetch() -> Bytes {
        let numbers = [3, 500, 1, 1500, 10, 20].map(i32::to_be_bytes).concat();
        [names(), numbers, vec![1, 1], topics(), vec![1, 0]].concat().into()
    }

    #[test]
    fn a_fetch_is_read_around_its_new_fields() {
        let known = known_request(ApiKey::ShareFetch, 2, fetch()).unwrap();
        let request: ShareFetchRequest = read(known, known_version(ApiKey::ShareFetch, 2)).unwrap();
        assert_eq!((request.group_id, request.member_id.unwrap().len()), (None, 200));
        assert_eq!((request.share_session_epoch, request.max_records, request.batch_size), (3, 10, 20));
        assert_eq!((request.topics.len(), request.topics[0].topic_id.into_bytes()), (1, [9; 16]));
    }

    #[test]
    fn an_acknowledgement_is_read_around_its_new_field() {
        let body = [names(), vec![0, 0, 0, 7], vec![1], topics(), vec![0]].concat();
        let known = known_request(ApiKey::ShareAcknowledge, 2, body.into()).unwrap();
        let request: ShareAcknowledgeRequest = read(known, 1).unwrap();
        assert_eq!((request.share_session_epoch, request.topics[0].topic_id.into_bytes()), (7, [9; 16]));
    }

    #[test]
    fn other_requests_stay_as_they_are() {
        for (key, version) in [(ApiKey::ShareFetch, 1), (ApiKey::Metadata, 2)] {
            assert_eq!(known_request(key, version, fetch()).unwrap(), fetch());
            assert_eq!(known_version(key, version), version);
        }
    }

    #[test]
    fn a_request_that_ends_too_early_or_lies_is_refused() {
        for bytes in 0..names().len() + 26 {
            assert!(known_request(ApiKey::ShareFetch, 2, fetch().slice(..bytes)).is_err(), "{bytes}");
        }
        assert!(known_request(ApiKey::ShareFetch, 2, vec![0xff; 100].into()).is_err());
    }

    #[test]
    fn an_answer_tells_the_lease_behind_its_message() {
        let answer = ShareAcknowledgeResponse::default().with_error_code(42);
        let answer = answer.with_error_message(Some("no".into()));
        let known = framed(ApiKey::ShareAcknowledge, 1, 7, &answer).unwrap();
        assert_eq!(with_lease(1, known.clone(), 258).unwrap(), known);
        let expected: [&[u8]; 6] =
            [&[0, 0, 0, 21], &[0, 0, 0, 7, 0], &[0, 0, 0, 0, 0, 42], b"\x03no", &[0, 0, 1, 2], &[1, 1, 0]];
        assert_eq!(with_lease(2, known, 258).unwrap().to_vec(), expected.concat());
    }
}
