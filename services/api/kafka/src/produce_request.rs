//! A zero-copy decoder for Produce requests, which are frequent and can be large.
//!
//! The decoded batches are slices of the input, and memory use is bounded by the input size.

use bytes::{Buf as _, Bytes};
use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::messages::{ProduceRequest, TopicName, TransactionalId};
use kafka_protocol::protocol::StrBytes;

use crate::messages::{Garbled, garbled};

/// First version with varint lengths and tagged fields.
const FLEXIBLE: i16 = 9;
/// Maximum number of topics and partitions in a request.
const ENTRIES: u32 = 100_000;

/// Decodes versions 3 to 12, as defined in Kafka's `ProduceRequest.json`. Tagged fields are skipped, because none is
/// defined yet.
///
/// # Errors
/// If the request is malformed or its version is unsupported.
pub(crate) fn read(bytes: Bytes, version: i16) -> Result<ProduceRequest, Garbled> {
    if !(3..=12).contains(&version) {
        return Err(garbled(
            "this Produce version uses the Kafka 0.10 message format, which is not supported; use a \
             client for Kafka 0.11 or later",
        ));
    }
    let mut fields = Fields { bytes, is_flexible: version >= FLEXIBLE, entries: ENTRIES };
    let transactional_id = fields.text()?.map(TransactionalId::from);
    let acks = fields.bytes.try_get_i16()?;
    let timeout_ms = fields.bytes.try_get_i32()?;
    let topics = fields.list(|fields| {
        let name = fields.text()?.ok_or_else(|| garbled("a topic name is missing"))?;
        let partitions = fields.list(|fields| {
            let index = fields.bytes.try_get_i32()?;
            let records = fields.records()?;
            fields.pass_tags()?;
            Ok(PartitionProduceData::default().with_index(index).with_records(records))
        })?;
        fields.pass_tags()?;
        Ok(TopicProduceData::default().with_name(TopicName::from(name)).with_partition_data(partitions))
    })?;
    fields.pass_tags()?;
    let request = ProduceRequest::default().with_transactional_id(transactional_id).with_acks(acks);
    Ok(request.with_timeout_ms(timeout_ms).with_topic_data(topics))
}

/// Reads fields from the remaining bytes of a request.
struct Fields {
    bytes: Bytes,
    is_flexible: bool,
    entries: u32,
}

impl Fields {
    /// Reads a length. `None` means null.
    fn length(&mut self) -> Result<Option<usize>, Garbled> {
        if self.is_flexible {
            return Ok((self.varint()? as usize).checked_sub(1));
        }
        match self.bytes.try_get_i32()? {
            -1 => Ok(None),
            length => usize::try_from(length).map(Some).map_err(garbled),
        }
    }

    fn varint(&mut self) -> Result<u32, Garbled> {
        let mut value = 0;
        for shift in [0, 7, 14, 21, 28] {
            let byte = self.bytes.try_get_u8()?;
            value |= u32::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(value);
            }
        }
        Err(garbled("a length field exceeds 32 bits"))
    }

    fn take(&mut self, length: usize) -> Result<Bytes, Garbled> {
        if length > self.bytes.len() {
            return Err(garbled(format!(
                "a field declares {length} bytes, but only {} remain",
                self.bytes.len()
            )));
        }
        Ok(self.bytes.split_to(length))
    }

    fn text(&mut self) -> Result<Option<StrBytes>, Garbled> {
        let length = if self.is_flexible {
            self.length()?
        } else {
            // In non-flexible versions, string lengths have 16 bits instead of 32.
            match self.bytes.try_get_i16()? {
                -1 => None,
                length => Some(usize::try_from(length).map_err(garbled)?),
            }
        };
        let Some(length) = length else { return Ok(None) };
        StrBytes::from_utf8(self.take(length)?).map(Some).map_err(garbled)
    }

    fn records(&mut self) -> Result<Option<Bytes>, Garbled> {
        let length = self.length()?;
        length.map(|length| self.take(length)).transpose()
    }

    /// Reads a list, allocating as entries are decoded rather than for the declared length.
    fn list<T>(&mut self, entry: impl Fn(&mut Self) -> Result<T, Garbled>) -> Result<Vec<T>, Garbled> {
        let mut list = Vec::new();
        for _ in 0..self.length()?.unwrap_or_default() {
            self.entries = self.entries.checked_sub(1).ok_or_else(|| {
                garbled(format!("the request has more than {ENTRIES} topics and partitions; split it into several requests"))
            })?;
            list.push(entry(self)?);
        }
        Ok(list)
    }

    fn pass_tags(&mut self) -> Result<(), Garbled> {
        if self.is_flexible {
            for _ in 0..self.varint()? {
                let _tag = self.varint()?;
                let length = self.varint()?;
                self.take(length as usize)?;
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

    fn request(topics: usize) -> ProduceRequest {
        let partition = |index: i32| {
            let records = (index > 0).then(|| Bytes::from(vec![7; 100 * index as usize]));
            PartitionProduceData::default().with_index(index).with_records(records)
        };
        let topic = |number: usize| {
            let name = TopicName(StrBytes::from_string(format!("orders-{number}")));
            TopicProduceData::default().with_name(name).with_partition_data((0..3).map(partition).collect())
        };
        let request = ProduceRequest::default().with_acks(-1).with_timeout_ms(i32::MAX);
        request.with_topic_data((0..topics).map(topic).collect())
    }

    fn bytes(request: &ProduceRequest, version: i16) -> Bytes {
        let mut bytes = BytesMut::new();
        request.encode(&mut bytes, version).unwrap();
        bytes.freeze()
    }

    #[test]
    fn reads_what_the_library_writes() {
        let transactional =
            request(0).with_transactional_id(Some(TransactionalId(StrBytes::from_static_str("t"))));
        for request in [request(0), request(1), request(200), transactional] {
            for version in 3..=12 {
                assert_eq!(read(bytes(&request, version), version).unwrap(), request, "version {version}");
            }
        }
    }

    #[test]
    fn whatever_is_cut_short_is_refused() {
        for version in [3, 9] {
            let bytes = bytes(&request(2), version);
            for length in 0..bytes.len() {
                assert!(read(bytes.slice(..length), version).is_err(), "{length} bytes of version {version}");
            }
        }
    }

    #[test]
    fn a_request_of_nothing_but_names_is_refused() {
        let topics = vec![TopicProduceData::default(); ENTRIES as usize + 1];
        let request = ProduceRequest::default().with_topic_data(topics);
        assert!(read(bytes(&request, 9), 9).unwrap_err().to_string().contains("several requests"));
    }

    #[test]
    fn the_old_format_is_named() {
        assert!(read(Bytes::new(), 2).unwrap_err().to_string().contains("Kafka 0.11"));
    }
}
