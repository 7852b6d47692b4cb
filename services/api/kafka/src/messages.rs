//! Decodes Kafka requests and encodes responses.
//!
//! Memory use is bounded by the size of the input, whatever lengths the input declares.

use std::fmt::Display;

use bytes::{Buf, BufMut as _, Bytes, BytesMut, TryGetError};
use kafka_protocol::messages::{ApiKey, ResponseHeader};
use kafka_protocol::protocol::buf::ByteBuf;
use kafka_protocol::protocol::{Decodable, Encodable};

/// Maximum number of integers and strings in a message. A list of a million empty names takes 40 times its encoded size
/// in memory.
const PARTS: u32 = 250_000;
const PREFIX: usize = 4;

/// An error decoding or encoding a Kafka message.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Garbled(String);

impl From<TryGetError> for Garbled {
    fn from(why: TryGetError) -> Self {
        garbled(why)
    }
}

pub(crate) fn garbled(why: impl Display) -> Garbled {
    Garbled(why.to_string())
}

/// Decodes a message of the given version. Produce has its own decoder, because its requests are large and this
/// function decodes twice.
///
/// # Errors
/// If the bytes are not a valid message.
pub(crate) fn read<M: Decodable>(mut bytes: Bytes, version: i16) -> Result<M, Garbled> {
    // The decoder allocates for a list's declared length before it reads any entry. So first decode through a buffer
    // that rejects impossible lengths, then decode the validated bytes.
    M::decode(&mut Doubted { bytes: bytes.clone(), parts: PARTS }, version).map_err(garbled)?;
    M::decode(&mut bytes, version).map_err(garbled)
}

/// Encodes a response with its length prefix and header.
///
/// # Errors
/// If a field is set that the version lacks, or a string is too long.
pub(crate) fn framed<A: Encodable>(
    key: ApiKey,
    version: i16,
    correlation_id: i32,
    answer: &A,
) -> Result<BytesMut, Garbled> {
    let header = ResponseHeader::default().with_correlation_id(correlation_id);
    let header_version = key.response_header_version(version);
    let bytes = header.compute_size(header_version).map_err(garbled)?
        + answer.compute_size(version).map_err(garbled)?;
    let mut framed = BytesMut::with_capacity(PREFIX + bytes);
    framed.put_i32(0);
    header.encode(&mut framed, header_version).map_err(garbled)?;
    answer.encode(&mut framed, version).map_err(garbled)?;
    let length = i32::try_from(framed.len() - PREFIX).map_err(garbled)?;
    framed[..PREFIX].copy_from_slice(&length.to_be_bytes());
    Ok(framed)
}

/// A buffer that rejects any length field that points beyond its end.
struct Doubted {
    bytes: Bytes,
    /// Number of fields that may still be read.
    parts: u32,
}

impl Doubted {
    /// Counts a field, and empties the buffer when the field limit is reached.
    fn count(&mut self) {
        self.parts = self.parts.saturating_sub(1);
        if self.parts == 0 {
            self.bytes.clear();
        }
    }
}

impl Buf for Doubted {
    fn remaining(&self) -> usize {
        self.bytes.len()
    }

    fn chunk(&self) -> &[u8] {
        &self.bytes
    }

    fn advance(&mut self, by: usize) {
        self.bytes.advance(by);
        self.count();
    }

    /// Only the decoder knows whether an `i32` is a length. Values that exceed the remaining bytes are replaced with a
    /// negative number: as a length it fails decoding, and as any other field it is harmless.
    fn try_get_i32(&mut self) -> Result<i32, TryGetError> {
        const NO_LENGTH: i32 = -2;
        let number = self.bytes.try_get_i32()?;
        let lies = usize::try_from(number).is_ok_and(|length| length > self.bytes.len());
        self.count();
        Ok(if lies { NO_LENGTH } else { number })
    }

    /// In flexible versions, lengths are varints, and no other field is.
    fn try_get_u8(&mut self) -> Result<u8, TryGetError> {
        let requested = long_varint(&self.bytes);
        if requested > self.bytes.len() {
            return Err(TryGetError { requested, available: self.bytes.len() });
        }
        let byte = self.bytes.try_get_u8()?;
        self.count();
        Ok(byte)
    }
}

impl ByteBuf for Doubted {
    fn peek_bytes(&mut self, range: std::ops::Range<usize>) -> Bytes {
        self.bytes.slice(range)
    }

    fn get_bytes(&mut self, size: usize) -> Bytes {
        let bytes = self.bytes.split_to(size);
        self.count();
        bytes
    }
}

/// Returns the varint at the start of `bytes`, or 0 if it has only one byte and is therefore harmless.
fn long_varint(bytes: &[u8]) -> usize {
    if bytes.first().is_none_or(|first| *first < 0x80) {
        return 0;
    }
    let mut value = 0;
    for (at, byte) in bytes.iter().take(5).enumerate() {
        value |= usize::from(byte & 0x7f) << (7 * at);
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

    fn bytes(message: &impl Encodable, version: i16) -> Bytes {
        let mut bytes = BytesMut::new();
        message.encode(&mut bytes, version).unwrap();
        bytes.freeze()
    }

    #[test]
    fn a_message_is_read_as_it_was_sent() {
        let partition = FetchPartition::default().with_partition(7).with_partition_max_bytes(i32::MAX);
        for version in [4, 11, 12] {
            let topic = FetchTopic::default().with_topic(TopicName(StrBytes::from_static_str("orders")));
            let request = FetchRequest::default()
                .with_max_bytes(i32::MAX)
                .with_max_wait_ms(500)
                .with_topics(vec![topic.with_partitions(vec![partition.clone(); 300])]);
            assert_eq!(
                read::<FetchRequest>(bytes(&request, version), version).unwrap(),
                request,
                "{version}"
            );
        }
    }

    #[test]
    fn a_list_that_claims_more_than_there_is_takes_no_memory() {
        let request = MetadataRequest::default().with_topics(Some(vec![]));
        // The list length is the whole request in version 1, and the first field in version 9.
        assert_eq!(bytes(&request, 1).len(), 4);
        let fixed = Bytes::copy_from_slice(&i32::MAX.to_be_bytes());
        assert!(read::<MetadataRequest>(fixed, 1).is_err());
        let compact = [&[0xff, 0xff, 0xff, 0xff, 0x0f][..], &bytes(&request, 9)[1..]].concat();
        assert!(read::<MetadataRequest>(compact.into(), 9).is_err());
    }

    #[test]
    fn a_list_of_a_million_nothings_is_refused() {
        let topics = |count| {
            let topic = MetadataRequestTopic::default().with_name(Some(TopicName::default()));
            let request = MetadataRequest::default().with_topics(Some(vec![topic; count]));
            read::<MetadataRequest>(bytes(&request, 1), 1)
        };
        assert!(topics(50_000).is_ok());
        assert!(topics(1_000_000).is_err());
    }

    #[test]
    fn an_answer_begins_with_its_length() {
        let answer = framed(ApiKey::Metadata, 1, 9, &MetadataResponse::default()).unwrap();
        let length = i32::from_be_bytes(answer[..4].try_into().unwrap());
        assert_eq!(length as usize, answer.len() - 4);
        assert_eq!(answer[4..8], 9_i32.to_be_bytes());
    }

    proptest! {
        #[test]
        fn bytes_from_anywhere_do_no_harm(
            bytes in proptest::collection::vec(prop_oneof![Just(0u8), Just(1u8), Just(0xffu8), any::<u8>()], 0..100),
        ) {
            let bytes = Bytes::from(bytes);
            for version in 2..=9 {
                let _ = read::<CreateTopicsRequest>(bytes.clone(), version);
                let _ = read::<JoinGroupRequest>(bytes.clone(), version);
                let _ = read::<MetadataRequest>(bytes.clone(), version);
                let _ = crate::produce_request::read(bytes.clone(), version);
            }
        }
    }
}
