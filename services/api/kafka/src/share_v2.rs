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

use crate::messages::{CodecError, codec_error};

const SHARE_API_V2: i16 = 2;
const LENGTH_PREFIX_BYTES: usize = 4;
/// Offset of the error message in a ShareAcknowledge response: after the length, header, throttle time and error code.
const ERROR_MESSAGE_BYTE_OFFSET: usize = LENGTH_PREFIX_BYTES + 5 + 4 + 2;

/// Locates the request fields that version 2 added. Returns their offset, counted from the end of the member id, and
/// their length, both in bytes. Returns `None` if the request has no such fields.
fn v2_fields_offset_and_len(key: ApiKey, version: i16) -> Option<(usize, usize)> {
    match (key, version) {
        (ApiKey::ShareFetch, SHARE_API_V2) => Some((6 * 4, 2)),
        (ApiKey::ShareAcknowledge, SHARE_API_V2) => Some((4, 1)),
        _ => None,
    }
}

/// Returns the API version to pass to `kafka_protocol` when decoding the request and encoding its response. Share
/// requests of version 2 are handled as version 1.
pub(crate) fn api_version_for_codec(key: ApiKey, version: i16) -> i16 {
    if v2_fields_offset_and_len(key, version).is_some() { SHARE_API_V2 - 1 } else { version }
}

/// Converts a request body to the older version that `api_version_for_codec` returns, by removing the fields that version 2
/// added.
///
/// # Errors
/// Fails if the body is truncated.
pub(crate) fn downgrade_request(key: ApiKey, version: i16, body: Bytes) -> Result<Bytes, CodecError> {
    let Some((byte_offset, len)) = v2_fields_offset_and_len(key, version) else { return Ok(body) };
    let remaining_bytes = skip_bytes(skip_string(skip_string(&body)?)?, byte_offset)?;
    Ok([&body[..body.len() - remaining_bytes.len()], skip_bytes(remaining_bytes, len)?].concat().into())
}

/// Inserts the duration of renewed leases into an encoded ShareAcknowledge response, if its version has that field.
///
/// # Errors
/// If `framed_response` is not such a response.
pub(crate) fn insert_lease_duration(
    version: i16,
    framed_response: BytesMut,
    lease_ms: i32,
) -> Result<BytesMut, CodecError> {
    if version < SHARE_API_V2 {
        return Ok(framed_response);
    }
    let remaining_bytes = skip_string(skip_bytes(&framed_response, ERROR_MESSAGE_BYTE_OFFSET)?)?;
    let mut extended_response =
        BytesMut::from(&framed_response[..framed_response.len() - remaining_bytes.len()]);
    extended_response.extend_from_slice(&lease_ms.to_be_bytes());
    extended_response.extend_from_slice(remaining_bytes);
    let frame_length = i32::try_from(extended_response.len() - LENGTH_PREFIX_BYTES).map_err(codec_error)?;
    extended_response[..LENGTH_PREFIX_BYTES].copy_from_slice(&frame_length.to_be_bytes());
    Ok(extended_response)
}

fn skip_bytes(bytes: &[u8], count: usize) -> Result<&[u8], CodecError> {
    bytes.get(count..).ok_or_else(|| codec_error("the request is truncated"))
}

/// Skips a compact string. Its varint prefix is the length plus one, or 0 for null.
fn skip_string(mut bytes: &[u8]) -> Result<&[u8], CodecError> {
    let mut length: usize = 0;
    for shift in [0, 7, 14, 21] {
        let byte = bytes.try_get_u8()?;
        length |= usize::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return skip_bytes(bytes, length.saturating_sub(1));
        }
    }
    Err(codec_error("a string in the request declares a length that exceeds the maximum request size"))
}

#[cfg(test)]
mod tests {
    use kafka_protocol::messages::{ShareAcknowledgeRequest, ShareAcknowledgeResponse, ShareFetchRequest};

    use super::*;
    use crate::messages::{decode_message, encode_response};

    /// Encodes a null group and a member id whose length takes two bytes.
    fn encode_group_and_member() -> Vec<u8> {
        [&[0, 0xc9, 1][..], &[b'm'; 200]].concat()
    }

    /// Encodes one topic without partitions.
    fn encoded_topics() -> Vec<u8> {
        [&[2][..], &[9; 16], &[1, 0]].concat()
    }

    fn v2_fetch_body() -> Bytes {
        let numeric_fields = [3, 500, 1, 1500, 10, 20].map(i32::to_be_bytes).concat();
        [encode_group_and_member(), numeric_fields, vec![1, 1], encoded_topics(), vec![1, 0]].concat().into()
    }

    #[test]
    fn strips_v2_fields_from_fetch() {
        let v1_bytes = downgrade_request(ApiKey::ShareFetch, 2, v2_fetch_body()).unwrap();
        let request: ShareFetchRequest =
            decode_message(v1_bytes, api_version_for_codec(ApiKey::ShareFetch, 2)).unwrap();
        assert_eq!((request.group_id, request.member_id.unwrap().len()), (None, 200));
        assert_eq!((request.share_session_epoch, request.max_records, request.batch_size), (3, 10, 20));
        assert_eq!((request.topics.len(), request.topics[0].topic_id.into_bytes()), (1, [9; 16]));
    }

    #[test]
    fn strips_v2_field_from_acknowledge() {
        let body = [encode_group_and_member(), vec![0, 0, 0, 7], vec![1], encoded_topics(), vec![0]].concat();
        let v1_bytes = downgrade_request(ApiKey::ShareAcknowledge, 2, body.into()).unwrap();
        let request: ShareAcknowledgeRequest = decode_message(v1_bytes, 1).unwrap();
        assert_eq!((request.share_session_epoch, request.topics[0].topic_id.into_bytes()), (7, [9; 16]));
    }

    #[test]
    fn leaves_other_requests_unchanged() {
        for (key, version) in [(ApiKey::ShareFetch, 1), (ApiKey::Metadata, 2)] {
            assert_eq!(downgrade_request(key, version, v2_fetch_body()).unwrap(), v2_fetch_body());
            assert_eq!(api_version_for_codec(key, version), version);
        }
    }

    #[test]
    fn rejects_truncated_or_malformed_request() {
        for len in 0..encode_group_and_member().len() + 26 {
            assert!(downgrade_request(ApiKey::ShareFetch, 2, v2_fetch_body().slice(..len)).is_err(), "{len}");
        }
        assert!(downgrade_request(ApiKey::ShareFetch, 2, vec![0xff; 100].into()).is_err());
    }

    #[test]
    fn inserts_lease_duration_field_after_error_message_field() {
        let response = ShareAcknowledgeResponse::default().with_error_code(42);
        let response = response.with_error_message(Some("no".into()));
        let v1_bytes = encode_response(ApiKey::ShareAcknowledge, 1, 7, &response).unwrap();
        assert_eq!(insert_lease_duration(1, v1_bytes.clone(), 258).unwrap(), v1_bytes);
        let expected: [&[u8]; 6] =
            [&[0, 0, 0, 21], &[0, 0, 0, 7, 0], &[0, 0, 0, 0, 0, 42], b"\x03no", &[0, 0, 1, 2], &[1, 1, 0]];
        assert_eq!(insert_lease_duration(2, v1_bytes, 258).unwrap().to_vec(), expected.concat());
    }
}
