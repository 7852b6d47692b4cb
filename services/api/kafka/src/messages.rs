//! Decodes Kafka requests and encodes responses.
//!
//! Memory use is bounded by the size of the input, whatever lengths the input declares.

use std::fmt::Display;

use bytes::{Buf, BufMut as _, Bytes, BytesMut, TryGetError};
use kafka_protocol::messages::{ApiKey, ResponseHeader};
use kafka_protocol::protocol::buf::ByteBuf;
use kafka_protocol::protocol::{Decodable, Encodable};

/// Maximum number of integers and strings in a message. It limits the memory used in decoding: a list of a million
/// empty names takes 40 times its encoded size in memory.
const MAX_MESSAGE_FIELDS: u32 = 250_000;
pub(crate) const LENGTH_PREFIX_BYTES: usize = 4;

/// An error decoding or encoding a Kafka message.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct CodecError(String);

impl From<TryGetError> for CodecError {
    fn from(reason: TryGetError) -> Self {
        codec_error(reason)
    }
}

pub(crate) fn codec_error(reason: impl Display) -> CodecError {
    CodecError(reason.to_string())
}

/// Decodes a message of the given version, in two passes: the first pass only validates lengths. Produce requests are
/// too large for two passes, so they have their own decoder.
///
/// # Errors
/// If the bytes are not a valid message.
pub(crate) fn decode_message<M: Decodable>(mut bytes: Bytes, version: i16) -> Result<M, CodecError> {
    // The decoder allocates for a list's declared length before it reads any entry. So first decode through a buffer
    // that rejects impossible lengths, then decode the validated bytes.
    M::decode(
        &mut LengthCheckingBuf { bytes: bytes.clone(), fields_until_limit: MAX_MESSAGE_FIELDS },
        version,
    )
    .map_err(codec_error)?;
    M::decode(&mut bytes, version).map_err(codec_error)
}

/// Encodes a response with its length prefix and header.
///
/// # Errors
/// Fails if `response` sets a field that the protocol version does not have, or if a string is too long.
pub(crate) fn encode_response<A: Encodable>(
    key: ApiKey,
    version: i16,
    correlation_id: i32,
    response: &A,
) -> Result<BytesMut, CodecError> {
    let header = ResponseHeader::default().with_correlation_id(correlation_id);
    let header_version = key.response_header_version(version);
    let encoded_size = header.compute_size(header_version).map_err(codec_error)?
        + response.compute_size(version).map_err(codec_error)?;
    let mut framed_response = BytesMut::with_capacity(LENGTH_PREFIX_BYTES + encoded_size);
    framed_response.put_i32(0);
    header.encode(&mut framed_response, header_version).map_err(codec_error)?;
    response.encode(&mut framed_response, version).map_err(codec_error)?;
    let frame_length = i32::try_from(framed_response.len() - LENGTH_PREFIX_BYTES).map_err(codec_error)?;
    framed_response[..LENGTH_PREFIX_BYTES].copy_from_slice(&frame_length.to_be_bytes());
    Ok(framed_response)
}

/// A buffer that rejects any length field that points beyond its end.
struct LengthCheckingBuf {
    bytes: Bytes,
    /// Number of fields that may still be read.
    fields_until_limit: u32,
}

impl LengthCheckingBuf {
    /// Counts one decoded field against the field limit. At the limit, empties the buffer so that no more fields can be
    /// decoded.
    fn count_field(&mut self) {
        self.fields_until_limit = self.fields_until_limit.saturating_sub(1);
        if self.fields_until_limit == 0 {
            self.bytes.clear();
        }
    }
}

impl Buf for LengthCheckingBuf {
    fn remaining(&self) -> usize {
        self.bytes.len()
    }

    fn chunk(&self) -> &[u8] {
        &self.bytes
    }

    fn advance(&mut self, len: usize) {
        self.bytes.advance(len);
        self.count_field();
    }

    /// Reads an `i32` that may be a length. A value larger than the remaining bytes is replaced with a negative number,
    /// which fails decoding if it is a length and is harmless otherwise.
    fn try_get_i32(&mut self) -> Result<i32, TryGetError> {
        const INVALID_LENGTH: i32 = -2;
        let field_value = self.bytes.try_get_i32()?;
        let exceeds_buffer = usize::try_from(field_value).is_ok_and(|length| length > self.bytes.len());
        self.count_field();
        Ok(if exceeds_buffer { INVALID_LENGTH } else { field_value })
    }

    /// Reads one byte, but fails if the byte starts a varint whose value exceeds the number of remaining bytes. No
    /// valid message fails this check, because every varint in Kafka's flexible message versions is a length.
    fn try_get_u8(&mut self) -> Result<u8, TryGetError> {
        let requested = peek_multibyte_varint(&self.bytes);
        if requested > self.bytes.len() {
            return Err(TryGetError { requested, available: self.bytes.len() });
        }
        let byte = self.bytes.try_get_u8()?;
        self.count_field();
        Ok(byte)
    }
}

impl ByteBuf for LengthCheckingBuf {
    fn peek_bytes(&mut self, range: std::ops::Range<usize>) -> Bytes {
        self.bytes.slice(range)
    }

    fn get_bytes(&mut self, size: usize) -> Bytes {
        let bytes = self.bytes.split_to(size);
        self.count_field();
        bytes
    }
}

/// Returns the varint at the start of `bytes`, so that the caller can check a length before memory is allocated for it.
/// Returns 0 for a one-byte varint, which is too small to need the check.
fn peek_multibyte_varint(bytes: &[u8]) -> usize {
    if bytes.first().is_none_or(|first_byte| *first_byte < 0x80) {
        return 0;
    }
    let mut value = 0;
    for (index, byte) in bytes.iter().take(5).enumerate() {
        value |= usize::from(byte & 0x7f) << (7 * index);
        if *byte < 0x80 {
            break;
        }
    }
    value
}

#[cfg(test)]
mod tests {
    use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
    use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
    use kafka_protocol::messages::{
        CreateTopicsRequest, FetchRequest, JoinGroupRequest, MetadataRequest, MetadataResponse, TopicName,
    };
    use kafka_protocol::protocol::StrBytes;
    use proptest::prelude::*;

    use super::*;

    fn encode(message: &impl Encodable, version: i16) -> Bytes {
        let mut bytes = BytesMut::new();
        message.encode(&mut bytes, version).unwrap();
        bytes.freeze()
    }

    #[test]
    fn message_round_trips() {
        let partition = FetchPartition::default().with_partition(7).with_partition_max_bytes(i32::MAX);
        for version in [4, 11, 12] {
            let topic = FetchTopic::default().with_topic(TopicName(StrBytes::from_static_str("orders")));
            let request = FetchRequest::default()
                .with_max_bytes(i32::MAX)
                .with_max_wait_ms(500)
                .with_topics(vec![topic.with_partitions(vec![partition.clone(); 300])]);
            assert_eq!(
                decode_message::<FetchRequest>(encode(&request, version), version).unwrap(),
                request,
                "{version}"
            );
        }
    }

    #[test]
    fn rejects_overstated_list_length_without_allocating() {
        let request = MetadataRequest::default().with_topics(Some(vec![]));
        // In version 1, the request consists only of the topic list's length. In version 9, that length is the
        // request's first field.
        assert_eq!(encode(&request, 1).len(), 4);
        let huge_fixed_count_request = Bytes::copy_from_slice(&i32::MAX.to_be_bytes());
        assert!(decode_message::<MetadataRequest>(huge_fixed_count_request, 1).is_err());
        let huge_varint_count_request =
            [&[0xff, 0xff, 0xff, 0xff, 0x0f][..], &encode(&request, 9)[1..]].concat();
        assert!(decode_message::<MetadataRequest>(huge_varint_count_request.into(), 9).is_err());
    }

    #[test]
    fn rejects_list_of_million_empty_entries() {
        let decode_with_topics = |count| {
            let topic = MetadataRequestTopic::default().with_name(Some(TopicName::default()));
            let request = MetadataRequest::default().with_topics(Some(vec![topic; count]));
            decode_message::<MetadataRequest>(encode(&request, 1), 1)
        };
        assert!(decode_with_topics(50_000).is_ok());
        assert!(decode_with_topics(1_000_000).is_err());
    }

    #[test]
    fn response_starts_with_length() {
        let response = encode_response(ApiKey::Metadata, 1, 9, &MetadataResponse::default()).unwrap();
        let length = i32::from_be_bytes(response[..4].try_into().unwrap());
        assert_eq!(length as usize, response.len() - 4);
        assert_eq!(response[4..8], 9_i32.to_be_bytes());
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(
            bytes in proptest::collection::vec(prop_oneof![Just(0u8), Just(1u8), Just(0xffu8), any::<u8>()], 0..100),
        ) {
            let bytes = Bytes::from(bytes);
            for version in 2..=9 {
                let _ = decode_message::<CreateTopicsRequest>(bytes.clone(), version);
                let _ = decode_message::<JoinGroupRequest>(bytes.clone(), version);
                let _ = decode_message::<MetadataRequest>(bytes.clone(), version);
                let _ = crate::produce_request::decode_produce_request(bytes.clone(), version);
            }
        }
    }
}
