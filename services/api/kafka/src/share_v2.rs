//! Version 2 of ShareFetch and ShareAcknowledge, which `kafka_protocol` does not know: the bytes of a request become those of version 1, and
//! those of an answer get what is new. Pure.
//!
//! ```text
//! ShareFetch        group, member, 6 numbers, [acquire mode, is renewing], …       the answer is as in version 1
//! ShareAcknowledge  group, member, epoch, [is renewing], …                         the answer: throttle, error, message, [lease], …
//! ```
//!
//! Neither new field of the requests changes anything here. No answer has more events than were asked for, which is right in both modes
//! (KIP-1206); and what is renewed (KIP-1222) the acknowledgements say themselves.

use bytes::{Buf as _, Bytes, BytesMut};
use kafka_protocol::messages::ApiKey;

use crate::messages::{Garbled, garbled};

const NEW: i16 = 2;
/// What an answer begins with.
const LENGTH: usize = 4;
/// Before the message of an answer to ShareAcknowledge: the length, the header, the throttle and the error.
const BEFORE_MESSAGE: usize = LENGTH + 5 + 4 + 2;

/// Of a request that has new fields: how many bytes are between the member and these, and how many they have.
fn new_fields(key: ApiKey, version: i16) -> Option<(usize, usize)> {
    match (key, version) {
        (ApiKey::ShareFetch, NEW) => Some((6 * 4, 2)),
        (ApiKey::ShareAcknowledge, NEW) => Some((4, 1)),
        _ => None,
    }
}

/// In which version `kafka_protocol` reads a request, and writes its answer.
pub(crate) fn known_version(key: ApiKey, version: i16) -> i16 {
    if new_fields(key, version).is_some() { NEW - 1 } else { version }
}

/// What follows a request's header, in that version.
///
/// # Errors
/// It ends before its new fields do.
pub(crate) fn known_request(key: ApiKey, version: i16, body: Bytes) -> Result<Bytes, Garbled> {
    let Some((before, new)) = new_fields(key, version) else { return Ok(body) };
    let rest = behind(behind_text(behind_text(&body)?)?, before)?;
    Ok([&body[..body.len() - rest.len()], behind(rest, new)?].concat().into())
}

/// An answer to ShareAcknowledge as it goes over the wire, with how long a lease lasts that was renewed if its version says that.
///
/// # Errors
/// It is no such answer.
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

/// A text begins with a varint: one more than its length, or 0 where there is none.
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

    /// No group, and a member whose length takes two bytes.
    fn names() -> Vec<u8> {
        [&[0, 0xc9, 1][..], &[b'm'; 200]].concat()
    }

    /// One topic without partitions.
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
