//! Decodes Produce requests, which are frequent and can be large. Memory use is bounded by the input size.
//!
//! A batch that makes up almost all of its request takes over the request's buffer. Everything else is copied out of
//! the request. Each batch is then the only user of its buffer, so the shard can write the batch's offset in place, and
//! caching the batch keeps no other data in memory.

use bytes::{Buf as _, Bytes};
use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::messages::{ProduceRequest, TopicName, TransactionalId};
use kafka_protocol::protocol::StrBytes;

use crate::messages::{CodecError, codec_error};

/// First version with varint lengths and tagged fields.
const FIRST_FLEXIBLE_VERSION: i16 = 9;
/// Maximum number of topics and partitions in a request.
const MAX_LIST_ENTRIES: u32 = 100_000;
/// A request of at least this size must have a buffer of its own. Smaller requests can share one.
pub(crate) const DEDICATED_BUFFER_THRESHOLD_BYTES: usize = 16 << 10;
/// A batch takes over its request's buffer only if the request header and the rest of the body are each at most this
/// many bytes.
pub(crate) const MAX_WASTED_BUFFER_BYTES: usize = 1 << 10;

/// Decodes versions 3 to 12, as defined in Kafka's `ProduceRequest.json`. Tagged fields are skipped, because none is
/// defined yet.
///
/// # Errors
/// If the request is malformed or its version is unsupported.
pub(crate) fn decode_produce_request(bytes: Bytes, version: i16) -> Result<ProduceRequest, CodecError> {
    if !(3..=12).contains(&version) {
        return Err(codec_error(
            "this Produce version uses the Kafka 0.10 message format, which is not supported; use a \
             client for Kafka 0.11 or later",
        ));
    }
    let min_zero_copy_bytes =
        bytes.len().saturating_sub(MAX_WASTED_BUFFER_BYTES).max(DEDICATED_BUFFER_THRESHOLD_BYTES);
    let mut reader = FieldReader {
        bytes,
        min_zero_copy_bytes,
        is_flexible: version >= FIRST_FLEXIBLE_VERSION,
        list_entries_until_limit: MAX_LIST_ENTRIES,
    };
    let transactional_id = reader.read_string()?.map(TransactionalId::from);
    let acks = reader.bytes.try_get_i16()?;
    let timeout_ms = reader.bytes.try_get_i32()?;
    let topics = reader.read_list(|reader| {
        let name = reader.read_string()?.ok_or_else(|| codec_error("a topic name is missing"))?;
        let partitions = reader.read_list(|reader| {
            let partition_index = reader.bytes.try_get_i32()?;
            let records = reader.read_records()?;
            reader.skip_tagged_fields()?;
            Ok(PartitionProduceData::default().with_index(partition_index).with_records(records))
        })?;
        reader.skip_tagged_fields()?;
        Ok(TopicProduceData::default().with_name(TopicName::from(name)).with_partition_data(partitions))
    })?;
    reader.skip_tagged_fields()?;
    let request = ProduceRequest::default().with_transactional_id(transactional_id).with_acks(acks);
    Ok(request.with_timeout_ms(timeout_ms).with_topic_data(topics))
}

/// Reads fields from the remaining bytes of a request.
struct FieldReader {
    bytes: Bytes,
    /// Fields shorter than this are copied out of the request's buffer.
    min_zero_copy_bytes: usize,
    is_flexible: bool,
    list_entries_until_limit: u32,
}

impl FieldReader {
    /// Reads a length. `None` means null.
    fn read_length(&mut self) -> Result<Option<usize>, CodecError> {
        if self.is_flexible {
            return Ok((self.read_varint()? as usize).checked_sub(1));
        }
        match self.bytes.try_get_i32()? {
            -1 => Ok(None),
            length => usize::try_from(length).map(Some).map_err(codec_error),
        }
    }

    fn read_varint(&mut self) -> Result<u32, CodecError> {
        let mut value = 0;
        for shift in [0, 7, 14, 21, 28] {
            let byte = self.bytes.try_get_u8()?;
            value |= u32::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(value);
            }
        }
        Err(codec_error("a length field exceeds 32 bits"))
    }

    fn read_bytes(&mut self, length: usize) -> Result<Bytes, CodecError> {
        if length > self.bytes.len() {
            return Err(codec_error(format!(
                "the Produce request is truncated: a field declares {length} bytes, but only {} remain",
                self.bytes.len()
            )));
        }
        let field = self.bytes.split_to(length);
        Ok(if length < self.min_zero_copy_bytes { Bytes::copy_from_slice(&field) } else { field })
    }

    fn read_string(&mut self) -> Result<Option<StrBytes>, CodecError> {
        let length = if self.is_flexible {
            self.read_length()?
        } else {
            // In non-flexible versions, string lengths have 16 bits instead of 32.
            match self.bytes.try_get_i16()? {
                -1 => None,
                length => Some(usize::try_from(length).map_err(codec_error)?),
            }
        };
        let Some(length) = length else { return Ok(None) };
        StrBytes::from_utf8(self.read_bytes(length)?).map(Some).map_err(codec_error)
    }

    fn read_records(&mut self) -> Result<Option<Bytes>, CodecError> {
        let length = self.read_length()?;
        length.map(|length| self.read_bytes(length)).transpose()
    }

    /// Reads a list, allocating as entries are decoded rather than for the declared length.
    fn read_list<T>(
        &mut self,
        read_entry: impl Fn(&mut Self) -> Result<T, CodecError>,
    ) -> Result<Vec<T>, CodecError> {
        let mut list = Vec::new();
        for _ in 0..self.read_length()?.unwrap_or_default() {
            self.list_entries_until_limit = self.list_entries_until_limit.checked_sub(1).ok_or_else(|| {
                codec_error(format!("the request has more than {MAX_LIST_ENTRIES} topics and partitions; split it into several requests"))
            })?;
            list.push(read_entry(self)?);
        }
        Ok(list)
    }

    fn skip_tagged_fields(&mut self) -> Result<(), CodecError> {
        if self.is_flexible {
            for _ in 0..self.read_varint()? {
                let _tag = self.read_varint()?;
                let length = self.read_varint()?;
                self.read_bytes(length as usize)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use kafka_protocol::protocol::Encodable as _;

    use super::*;

    fn produce_request(topic_count: usize) -> ProduceRequest {
        let partition = |partition_index: i32| {
            let records = (partition_index > 0).then(|| Bytes::from(vec![7; 100 * partition_index as usize]));
            PartitionProduceData::default().with_index(partition_index).with_records(records)
        };
        let make_topic_data = |number: usize| {
            let name = TopicName(StrBytes::from_string(format!("orders-{number}")));
            TopicProduceData::default().with_name(name).with_partition_data((0..3).map(partition).collect())
        };
        let request = ProduceRequest::default().with_acks(-1).with_timeout_ms(i32::MAX);
        request.with_topic_data((0..topic_count).map(make_topic_data).collect())
    }

    fn encode(request: &ProduceRequest, version: i16) -> Bytes {
        let mut bytes = BytesMut::new();
        request.encode(&mut bytes, version).unwrap();
        bytes.freeze()
    }

    #[test]
    fn decodes_library_encoded_requests() {
        let transactional_request =
            produce_request(0).with_transactional_id(Some(TransactionalId(StrBytes::from_static_str("t"))));
        for request in [produce_request(0), produce_request(1), produce_request(200), transactional_request] {
            for version in 3..=12 {
                assert_eq!(
                    decode_produce_request(encode(&request, version), version).unwrap(),
                    request,
                    "version {version}"
                );
            }
        }
    }

    #[test]
    fn batches_own_their_buffers_and_a_single_large_batch_is_not_copied() {
        for (sizes, is_copied) in [(vec![50_000], false), (vec![500], true), (vec![50_000, 50_000], true)] {
            let mut request = produce_request(1);
            let to_partition =
                |size| PartitionProduceData::default().with_records(Some(vec![7; size].into()));
            request.topic_data[0].partition_data = sizes.into_iter().map(to_partition).collect();
            let bytes = encode(&request, 9);
            let request_addresses = bytes.as_ptr_range();
            for partition in &decode_produce_request(bytes, 9).unwrap().topic_data[0].partition_data {
                let records = partition.records.as_ref().unwrap();
                assert!(records.is_unique());
                assert!(is_copied || request_addresses.contains(&records.as_ptr()));
            }
        }
    }

    #[test]
    fn rejects_truncated_requests() {
        for version in [3, 9] {
            let bytes = encode(&produce_request(2), version);
            for length in 0..bytes.len() {
                assert!(
                    decode_produce_request(bytes.slice(..length), version).is_err(),
                    "{length} bytes of version {version}"
                );
            }
        }
    }

    #[test]
    fn rejects_too_many_entries() {
        let topics = vec![TopicProduceData::default(); MAX_LIST_ENTRIES as usize + 1];
        let request = ProduceRequest::default().with_topic_data(topics);
        assert!(
            decode_produce_request(encode(&request, 9), 9)
                .unwrap_err()
                .to_string()
                .contains("several requests")
        );
    }

    #[test]
    fn reports_legacy_format() {
        assert!(decode_produce_request(Bytes::new(), 2).unwrap_err().to_string().contains("Kafka 0.11"));
    }
}
