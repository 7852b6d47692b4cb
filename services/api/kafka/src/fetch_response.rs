//! Encodes a Fetch response as a list of chunks for a vectored write, so that large batches are not copied.
//!
//! The protocol library encodes the response with empty `records` fields, which are then replaced.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use kafka_protocol::messages::fetch_response::PartitionData;
use kafka_protocol::messages::{ApiKey, FetchResponse};
use kafka_protocol::protocol::Encodable as _;
use meridian_batch::layout::LEADER_EPOCH_POSITION;

use crate::messages::{CodecError, LENGTH_PREFIX_BYTES, codec_error, encode_response};

/// First Fetch version with varint lengths and tagged fields.
const FIRST_FLEXIBLE_VERSION: i16 = 12;
/// Batches below this size are copied into the response buffer, which is cheaper than writing them as separate chunks.
const MIN_ZERO_COPY_BATCH_BYTES: usize = 4096;
/// Length of the start of a batch, up to and including its leader epoch.
const BATCH_BYTES_THROUGH_LEADER_EPOCH: usize = LEADER_EPOCH_POSITION + size_of::<i32>();
/// Maximum length of a 32-bit varint.
const MAX_VARINT_BYTES: usize = 5;

/// The batches of one partition.
#[derive(Clone, Debug, Default)]
pub(crate) struct PartitionRecords {
    /// The encoded batches. Each contains at least a complete batch header.
    pub batches: Vec<Bytes>,
    /// The leader epoch that Metadata responses report. It overwrites the epoch in each batch, because clients remember
    /// the newest epoch that they have seen and reject metadata with an older one.
    pub leader_epoch: i32,
}

/// One partition of a Fetch response.
#[derive(Clone, Debug, Default)]
pub(crate) struct PartitionResponse {
    /// The partition's offsets and error code. Must have an empty `records` field and no tagged fields.
    pub data: PartitionData,
    pub records: PartitionRecords,
}

/// A Fetch response whose batches are kept outside the Kafka message, so that they can be sent without copying.
#[derive(Debug, Default)]
pub(crate) struct ChunkedFetchResponse {
    /// The response, with every `records` field empty and no tagged fields.
    pub response_without_records: FetchResponse,
    /// The records of each partition of `response_without_records`, in order.
    pub records: Vec<PartitionRecords>,
}

impl ChunkedFetchResponse {
    /// Encodes the response with its length prefix and header.
    ///
    /// # Errors
    /// Fails if the response sets a field that the protocol version does not have.
    pub fn encode(self, version: i16, correlation_id: i32) -> Result<Vec<Bytes>, CodecError> {
        let fields = encode_response(ApiKey::Fetch, version, correlation_id, &self.response_without_records)?;
        let is_flexible = version >= FIRST_FLEXIBLE_VERSION;
        let empty_records_bytes = if is_flexible { 1 } else { size_of::<i32>() };
        let records_ends = self.records_field_end_positions(fields.len(), version)?;
        debug_assert_eq!(records_ends.len(), self.records.len(), "each partition has one list of batches");
        let batches = self.records.iter().flat_map(|records| &records.batches);
        let capacity = fields.len()
            + MAX_VARINT_BYTES * self.records.len()
            + batches.map(|batch| batch_bytes_to_copy(batch)).sum::<usize>();
        // Holds the bytes that follow the last chunk.
        let mut buffer = BytesMut::with_capacity(capacity);
        buffer.put_i32(0);
        let mut length_prefix = buffer.split();
        let (mut chunks, mut position) = (vec![Bytes::new()], LENGTH_PREFIX_BYTES);
        for (records_end, PartitionRecords { batches, leader_epoch }) in
            records_ends.into_iter().zip(self.records)
        {
            buffer.put_slice(&fields[position..records_end - empty_records_bytes]);
            position = records_end;
            put_records_length(&mut buffer, batches.iter().map(Bytes::len).sum(), is_flexible)?;
            for mut batch in batches {
                let copied_len = batch_bytes_to_copy(&batch);
                buffer.put_slice(&batch[..LEADER_EPOCH_POSITION]);
                buffer.put_i32(leader_epoch);
                buffer.put_slice(&batch[BATCH_BYTES_THROUGH_LEADER_EPOCH..copied_len]);
                if copied_len < batch.len() {
                    batch.advance(copied_len);
                    chunks.extend([buffer.split().freeze(), batch]);
                }
            }
        }
        buffer.put_slice(&fields[position..]);
        chunks.push(buffer.freeze());
        let length = i32::try_from(chunks.iter().map(Bytes::len).sum::<usize>()).map_err(codec_error)?;
        length_prefix.copy_from_slice(&length.to_be_bytes());
        chunks[0] = length_prefix.freeze();
        Ok(chunks)
    }

    /// Returns where each partition's `records` field ends in the encoded `response_without_records`, which is
    /// `encoded_len` bytes long.
    ///
    /// A response ends with its topics, a topic with its partitions, and a partition with its records. In flexible
    /// versions, each of these fields is followed by one byte: the count of tagged fields.
    fn records_field_end_positions(
        &self,
        encoded_len: usize,
        version: i16,
    ) -> Result<Vec<usize>, CodecError> {
        let tag_count_bytes = usize::from(version >= FIRST_FLEXIBLE_VERSION);
        let mut records_ends = Vec::with_capacity(self.records.len());
        let mut topic_end = encoded_len - tag_count_bytes;
        for topic in self.response_without_records.responses.iter().rev() {
            let mut partition_end = topic_end - tag_count_bytes;
            for partition in topic.partitions.iter().rev() {
                records_ends.push(partition_end - tag_count_bytes);
                partition_end -= partition.compute_size(version).map_err(codec_error)?;
            }
            topic_end -= topic.compute_size(version).map_err(codec_error)?;
        }
        records_ends.reverse();
        Ok(records_ends)
    }
}

/// Returns how many leading bytes of a batch are copied into the response buffer. The rest is sent without copying.
fn batch_bytes_to_copy(batch: &[u8]) -> usize {
    if batch.len() < MIN_ZERO_COPY_BATCH_BYTES { batch.len() } else { BATCH_BYTES_THROUGH_LEADER_EPOCH }
}

/// Appends the length of a `records` field.
fn put_records_length(buffer: &mut BytesMut, length: usize, is_flexible: bool) -> Result<(), CodecError> {
    let length = i32::try_from(length).map_err(codec_error)?;
    if !is_flexible {
        buffer.put_i32(length);
        return Ok(());
    }
    // Flexible versions encode the length plus one, because 0 means null.
    let mut varint = length.unsigned_abs() + 1;
    while varint >= 0x80 {
        buffer.put_u8(varint as u8 | 0x80);
        varint >>= 7;
    }
    buffer.put_u8(varint as u8);
    Ok(())
}

#[cfg(test)]
mod tests {
    use kafka_protocol::messages::TopicName;
    use kafka_protocol::messages::fetch_response::{AbortedTransaction, FetchableTopicResponse};
    use kafka_protocol::protocol::StrBytes;

    use super::*;

    const EPOCH: i32 = 0x0102_0304;

    /// Builds a response with the given batch sizes for each partition of each topic, and the same response with its
    /// records inline.
    fn build_responses(topics: &[&[&[usize]]]) -> (ChunkedFetchResponse, FetchResponse) {
        let (mut chunked, mut inline) = (ChunkedFetchResponse::default(), FetchResponse::default());
        for partitions in topics {
            let mut topic =
                FetchableTopicResponse::default().with_topic(TopicName(StrBytes::from_static_str("orders")));
            let mut inline_topic = topic.clone();
            for (index, sizes) in (0..).zip(*partitions) {
                let batches: Vec<Bytes> =
                    sizes.iter().map(|size| (0..*size).map(|byte| byte as u8).collect()).collect();
                let mut inline_records = Vec::new();
                for batch in &batches {
                    let parts = [
                        &batch[..LEADER_EPOCH_POSITION],
                        &EPOCH.to_be_bytes()[..],
                        &batch[BATCH_BYTES_THROUGH_LEADER_EPOCH..],
                    ];
                    inline_records.extend(parts.concat());
                }
                let aborted = Some(vec![AbortedTransaction::default(); sizes.len()]);
                let data =
                    PartitionData::default().with_partition_index(index).with_aborted_transactions(aborted);
                inline_topic.partitions.push(data.clone().with_records(Some(inline_records.into())));
                topic.partitions.push(data);
                chunked.records.push(PartitionRecords { batches, leader_epoch: EPOCH });
            }
            chunked.response_without_records.responses.push(topic);
            inline.responses.push(inline_topic);
        }
        (chunked, inline)
    }

    #[test]
    fn matches_the_library_encoding_in_every_version() {
        let layouts: [&[&[&[usize]]]; 3] = [
            &[],
            &[&[&[5000]]],
            &[&[&[], &[126], &[127], &[70, 4096, 4095, 20_000]], &[], &[&[16_383], &[]]],
        ];
        for topics in layouts {
            for version in 4..=16 {
                let (chunked, inline) = build_responses(topics);
                let expected = encode_response(ApiKey::Fetch, version, 9, &inline).unwrap();
                assert!(
                    chunked.encode(version, 9).unwrap().concat() == expected[..],
                    "{version}: {topics:?}"
                );
            }
        }
    }

    #[test]
    fn does_not_copy_large_batches() {
        let (chunked, _) = build_responses(&[&[&[100, 5000]]]);
        let shared_part = chunked.records[0].batches[1].slice(BATCH_BYTES_THROUGH_LEADER_EPOCH..);
        let chunks = chunked.encode(12, 9).unwrap();
        assert!(chunks.iter().any(|chunk| chunk.as_ptr() == shared_part.as_ptr()));
    }
}
