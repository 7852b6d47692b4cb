//! Encodes events into batches.

use bytes::{BufMut, Bytes};
use meridian_types::checksum::crc32c;
use meridian_types::{Offset, ProducerEpoch, ProducerId};

use crate::compress::compress_leaving_header_space;
use crate::layout::{self, HEADER_BYTES, MAGIC_V2};
use crate::{
    BatchError, BatchLimits, Codec, Event, IdempotentProducer, MAX_TIMESTAMP_MS, RecordFault, varint,
};

/// Builds one batch that [`validate_batch`](crate::validate_batch) accepts under the same limits.
///
/// Events are encoded as they are pushed, so [`BatchBuilder::uncompressed_bytes`] is always exact. An event that does
/// not fit leaves the builder unchanged.
#[derive(Clone, Debug)]
pub struct BatchBuilder {
    codec: Codec,
    limits: BatchLimits,
    producer: Option<IdempotentProducer>,
    /// Space for the header, followed by the uncompressed records.
    buffer: Vec<u8>,
    event_count: u32,
    base_timestamp: i64,
    max_timestamp: i64,
}

impl BatchBuilder {
    /// Creates an empty batch with the default limits.
    pub fn new(codec: Codec) -> Self {
        Self {
            codec,
            limits: BatchLimits::DEFAULT,
            producer: None,
            buffer: vec![0; HEADER_BYTES],
            event_count: 0,
            base_timestamp: 0,
            max_timestamp: 0,
        }
    }

    /// Sets the limits, capped at the format's 31-bit lengths and counts.
    #[must_use]
    pub fn with_limits(mut self, limits: BatchLimits) -> Self {
        const MAX_ENCODABLE_LENGTH: usize = i32::MAX as usize;
        let (max_batch_bytes, max_events) =
            (limits.max_batch_bytes.min(MAX_ENCODABLE_LENGTH), limits.max_events.min(MAX_ENCODABLE_LENGTH));
        self.limits = BatchLimits { max_batch_bytes, max_events, ..limits };
        self
    }

    /// Sets the idempotent producer of the batch.
    #[must_use]
    pub fn with_producer(mut self, producer: IdempotentProducer) -> Self {
        self.producer = Some(producer);
        self
    }

    /// Sets the compression codec.
    #[must_use]
    pub fn with_codec(mut self, codec: Codec) -> Self {
        self.codec = codec;
        self
    }

    /// Reserves space for `bytes` of events, so that the buffer is neither reallocated nor larger than needed.
    #[must_use]
    pub fn with_capacity(mut self, bytes: usize) -> Self {
        self.buffer.reserve(bytes.min(self.limits.max_uncompressed_bytes));
        self
    }

    /// Moves the builder's encoded bytes into `buffer`, so that its allocation is reused.
    pub fn reuse_allocation(&mut self, mut buffer: Vec<u8>) {
        buffer.clear();
        buffer.extend_from_slice(&self.buffer);
        self.buffer = buffer;
    }

    /// Returns the number of events pushed.
    pub fn event_count(&self) -> u32 {
        self.event_count
    }

    pub fn is_empty(&self) -> bool {
        self.event_count == 0
    }

    /// Returns the uncompressed size of the batch in bytes. Compression never makes it larger.
    pub fn uncompressed_bytes(&self) -> usize {
        self.buffer.len()
    }

    /// Adds an event.
    ///
    /// # Errors
    /// Fails if the event itself exceeds a limit, or if the batch is full.
    ///
    /// If [`BatchError::is_full`] is true, build this batch and push the event to a new one. If the new, empty batch
    /// also reports that it is full, the event is too large for any batch.
    pub fn push(&mut self, event: &Event) -> Result<(), BatchError> {
        let event_index = self.event_count;
        let timestamp = i64::try_from(event.timestamp.0)
            .ok()
            .filter(|time| *time <= MAX_TIMESTAMP_MS)
            .ok_or(BatchError::Record {
                index: event_index,
                fault: RecordFault::Timestamp(i128::from(event.timestamp.0)),
            })?;
        if event.headers.len() > self.limits.max_headers_per_event {
            let (headers, limit) = (event.headers.len(), self.limits.max_headers_per_event);
            return Err(BatchError::TooManyHeaders { index: event_index, headers, limit });
        }
        if event.payload_bytes() > self.limits.max_event_bytes {
            let (bytes, limit) = (event.payload_bytes(), self.limits.max_event_bytes);
            return Err(BatchError::EventTooLarge { index: event_index, bytes, limit });
        }
        if event_index as usize >= self.limits.max_events {
            return Err(BatchError::TooManyEvents {
                events: event_index as usize + 1,
                limit: self.limits.max_events,
            });
        }
        // As in Kafka's client, timestamp deltas are relative to the batch's first event.
        let base_timestamp = if event_index == 0 { timestamp } else { self.base_timestamp };
        let timestamp_delta = timestamp - base_timestamp;
        let body_bytes = record_body_size(event, timestamp_delta, event_index);
        let new_batch_bytes = self.buffer.len() + varint::encoded_len(body_bytes as i64) + body_bytes;
        if new_batch_bytes > self.limits.max_batch_bytes {
            return Err(BatchError::TooLarge { bytes: new_batch_bytes, limit: self.limits.max_batch_bytes });
        }
        if new_batch_bytes - HEADER_BYTES > self.limits.max_uncompressed_bytes {
            return Err(BatchError::Uncompressed { limit: self.limits.max_uncompressed_bytes });
        }

        self.buffer.reserve(new_batch_bytes - self.buffer.len());
        varint::write(&mut self.buffer, body_bytes as i64);
        write_record_body(&mut self.buffer, event, timestamp_delta, event_index);
        debug_assert_eq!(
            self.buffer.len(),
            new_batch_bytes,
            "internal error: the encoded size of an event differs from its calculated size"
        );
        self.base_timestamp = base_timestamp;
        self.max_timestamp = self.max_timestamp.max(timestamp);
        self.event_count += 1;
        Ok(())
    }

    /// Finishes the batch. Its offset and epoch are 0 until a leader [sets](crate::set_offset_and_epoch) them.
    ///
    /// The records stay uncompressed if the codec saves less than a sixteenth of their size, which is not worth the
    /// readers' cost of decompression. For a large batch, the saving is estimated from a sample, so little time is
    /// spent on incompressible data.
    ///
    /// # Errors
    /// [`BatchError::Empty`], [`BatchError::Producer`] if the producer's id or epoch is negative, or
    /// [`BatchError::Compress`] if the codec is out of memory.
    pub fn build(mut self) -> Result<Bytes, BatchError> {
        if self.is_empty() {
            return Err(BatchError::Empty(0));
        }
        if let Some(IdempotentProducer { id, epoch, base_sequence }) = self.producer
            && (id.0 < 0 || epoch.0 < 0)
        {
            return Err(BatchError::Producer { id: id.0, epoch: epoch.0, sequence: base_sequence.get() });
        }
        match compress_leaving_header_space(HEADER_BYTES, self.codec, &self.buffer[HEADER_BYTES..])? {
            Some(compressed) => self.buffer = compressed,
            None => self.codec = Codec::None,
        }
        let header = self.encode_header();
        self.buffer[..HEADER_BYTES].copy_from_slice(&header);
        let crc = crc32c(&self.buffer[layout::ATTRIBUTES_POSITION..]);
        self.buffer[layout::CRC_POSITION..layout::CRC_POSITION + 4].copy_from_slice(&crc.to_be_bytes());
        Ok(self.buffer.into())
    }

    /// Encodes the header for the buffered records, leaving the CRC zero.
    fn encode_header(&self) -> [u8; HEADER_BYTES] {
        let (id, epoch, sequence) = match self.producer {
            Some(producer) => (producer.id, producer.epoch, producer.base_sequence.get()),
            None => (ProducerId::NONE, ProducerEpoch(-1), -1),
        };
        let mut header = [0; HEADER_BYTES];
        let mut out = &mut header[..];
        out.put_u64(Offset::ZERO.0);
        // The `i32` casts are safe, because the limits keep the length and the event count below 2³¹.
        out.put_i32((self.buffer.len() - layout::LEADER_EPOCH_POSITION) as i32);
        out.put_u32(0);
        out.put_u8(MAGIC_V2);
        out.put_u32(0);
        out.put_i16(i16::from(self.codec.id()));
        out.put_i32(self.event_count as i32 - 1);
        out.put_i64(self.base_timestamp);
        out.put_i64(self.max_timestamp);
        out.put_i64(id.0);
        out.put_i16(epoch.0);
        out.put_i32(sequence);
        out.put_i32(self.event_count as i32);
        header
    }
}

fn nullable_field_encoded_len(field_bytes: Option<&Bytes>) -> usize {
    field_bytes.map_or(varint::encoded_len(-1), |field_bytes| {
        varint::encoded_len(field_bytes.len() as i64) + field_bytes.len()
    })
}

fn write_nullable_bytes(out: &mut Vec<u8>, field_bytes: Option<&Bytes>) {
    match field_bytes {
        None => varint::write(out, -1),
        Some(field_bytes) => {
            varint::write(out, field_bytes.len() as i64);
            out.extend_from_slice(field_bytes);
        }
    }
}

/// Returns the number of bytes that [`write_record_body`] writes.
fn record_body_size(event: &Event, timestamp_delta: i64, offset_delta: u32) -> usize {
    let header_bytes: usize = event
        .headers
        .iter()
        .map(|h| {
            varint::encoded_len(h.key.len() as i64)
                + h.key.len()
                + nullable_field_encoded_len(h.value.as_ref())
        })
        .sum();
    1 + varint::encoded_len(timestamp_delta)
        + varint::encoded_len(i64::from(offset_delta))
        + nullable_field_encoded_len(event.key.as_ref())
        + nullable_field_encoded_len(event.value.as_ref())
        + varint::encoded_len(event.headers.len() as i64)
        + header_bytes
}

/// Writes a record without its length prefix.
fn write_record_body(out: &mut Vec<u8>, event: &Event, timestamp_delta: i64, offset_delta: u32) {
    out.push(0);
    varint::write(out, timestamp_delta);
    varint::write(out, i64::from(offset_delta));
    write_nullable_bytes(out, event.key.as_ref());
    write_nullable_bytes(out, event.value.as_ref());
    varint::write(out, event.headers.len() as i64);
    for header in &event.headers {
        varint::write(out, header.key.len() as i64);
        out.extend_from_slice(header.key.as_bytes());
        write_nullable_bytes(out, header.value.as_ref());
    }
}
