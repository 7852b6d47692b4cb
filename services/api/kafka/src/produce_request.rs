//! Reads requests of Produce: the one kind that comes at any size, all the time. Flows in: the bytes behind the header. Flows out: the request,
//! whose batches are slices of those bytes. Must never copy a batch, or take more memory than the bytes justify.

use bytes::{Buf as _, Bytes};
use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::messages::{ProduceRequest, TopicName, TransactionalId};
use kafka_protocol::protocol::StrBytes;

use crate::messages::{Garbled, garbled};

/// From here on lengths are varints, and fields may follow that have a tag each.
const FLEXIBLE: i16 = 9;
/// Topics and partitions that a request may name.
const ENTRIES: u32 = 100_000;

/// Reads versions 3 to 12, as Kafka's `ProduceRequest.json` draws them. Tagged fields are passed over: there are none yet.
///
/// # Errors
/// It is no such request.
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

/// What is left to read.
struct Fields {
    bytes: Bytes,
    is_flexible: bool,
    entries: u32,
}

impl Fields {
    /// None: null.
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
            // That of texts alone is shorter.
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

    /// Makes room as entries come, not as they are announced.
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
