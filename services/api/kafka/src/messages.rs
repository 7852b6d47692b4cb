//! Between Kafka's bytes and its messages. Flows in: bytes that a client sent, and answers. Flows out: the message, or why it is none, and
//! answers as they go over the wire. Must never take more memory than the bytes justify, whatever lengths they claim.

use std::fmt::Display;

use bytes::{Buf, BufMut as _, Bytes, BytesMut, TryGetError};
use kafka_protocol::messages::{ApiKey, ResponseHeader};
use kafka_protocol::protocol::buf::ByteBuf;
use kafka_protocol::protocol::{Decodable, Encodable};

/// Numbers and texts that a message may consist of: a list of a million empty names takes 40 times as much memory as its bytes.
const PARTS: u32 = 250_000;
/// Before each message: its length.
const PREFIX: usize = 4;

/// Why bytes are no message, or why a message cannot be sent.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Garbled(String);

impl From<TryGetError> for Garbled {
    fn from(why: TryGetError) -> Self {
        garbled(why)
    }
}

/// Says why.
pub(crate) fn garbled(why: impl Display) -> Garbled {
    Garbled(why.to_string())
}

/// Reads a message of a version. Produce has a reader of its own: its messages are large, and this one reads twice.
///
/// # Errors
/// It is none.
pub(crate) fn read<M: Decodable>(mut bytes: Bytes, version: i16) -> Result<M, Garbled> {
    // The decoder makes room for as many entries as a list claims to have before it looks for the first one. So it is tried on bytes
    // that admit no such claim, and then reads what was found to be sound.
    M::decode(&mut Doubted { bytes: bytes.clone(), parts: PARTS }, version).map_err(garbled)?;
    M::decode(&mut bytes, version).map_err(garbled)
}

/// An answer as it goes over the wire: its length, its header and itself.
///
/// # Errors
/// A field that its version lacks has a value, or a text is too long.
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

/// Bytes in which every length that goes beyond their end is an error.
struct Doubted {
    bytes: Bytes,
    /// That may still be read.
    parts: u32,
}

impl Doubted {
    /// Whoever reads more parts than are allowed finds that there is nothing left.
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

    /// Four bytes are a length or another number; the decoder alone knows. None is as large as this, and negative ones are refused as
    /// lengths: so a length that lies ends the message, and another number is what it likes.
    fn try_get_i32(&mut self) -> Result<i32, TryGetError> {
        const NO_LENGTH: i32 = -2;
        let number = self.bytes.try_get_i32()?;
        let lies = usize::try_from(number).is_ok_and(|length| length > self.bytes.len());
        self.count();
        Ok(if lies { NO_LENGTH } else { number })
    }

    /// In newer versions lengths are varints, and nothing else is.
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

/// The varint that begins here, if it has more than one byte; shorter ones do no harm.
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
        // The list's length is all that version 1 has, and what version 9 begins with.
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
