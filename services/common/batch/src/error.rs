//! Errors from validating or building a batch.

use crate::{Codec, MAX_TIMESTAMP_MS};

/// An error validating or building a batch. Event indexes start at 0.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BatchError {
    /// The data is shorter than a batch header.
    #[error("batch is truncated: it has {bytes} bytes, but the header alone needs 61")]
    CutShort {
        /// The size of the data, in bytes.
        bytes: usize,
    },
    /// The data is truncated or contains more than one batch.
    #[error("batchLength is {declared}, but {actual} bytes follow it; send exactly one complete batch")]
    Length {
        /// The batch's `batchLength` header field, in bytes.
        declared: i32,
        /// The number of bytes that actually follow the `batchLength` field.
        actual: usize,
    },
    /// The encoded batch exceeds the size limit.
    #[error("batch has {bytes} bytes; at most {limit} are allowed: send smaller batches")]
    TooLarge {
        /// The size of the batch, in bytes.
        bytes: usize,
        /// The maximum size, in bytes.
        limit: usize,
    },
    /// The batch is not in RecordBatch v2 format.
    #[error(
        "batch has magic {0}; only RecordBatch v2 (magic 2) is supported: use a client for Kafka 0.11 or later"
    )]
    Magic(i8),
    /// The checksum does not match, so the batch is corrupt.
    #[error(
        "batch is corrupt: its stored CRC-32C is {stored:#010x}, but the computed CRC-32C is \
         {computed:#010x}; send the batch again"
    )]
    Crc {
        /// The checksum in the header.
        stored: u32,
        /// The checksum computed from the data.
        computed: u32,
    },
    /// The compression codec is unknown.
    #[error("batch uses unknown codec {0}; supported codecs are none, gzip, snappy, lz4 and zstd (0 to 4)")]
    UnknownCodec(u8),
    /// The timestamp type is `LogAppendTime`, which producers must not set.
    #[error("batch has timestamp type LogAppendTime; producers must use CreateTime")]
    LogAppendTime,
    /// The batch is part of a transaction, and only the Kafka listener supports transactions.
    #[error("batch is transactional; transactions are supported only on the Kafka listener")]
    Transactional,
    /// The batch is a control batch (a transaction marker).
    #[error("batch is a control batch; only events can be published")]
    Control,
    /// The batch has unknown attribute bits.
    #[error("batch has unknown attribute bits: {0:#06x}")]
    UnknownAttributes(i16),
    /// The base offset is invalid.
    #[error("invalid baseOffset {0}; producers must send 0")]
    BaseOffset(i64),
    /// The producer id, epoch and sequence number are inconsistent.
    #[error(
        "producer id {id}, epoch {epoch} and sequence {sequence} are inconsistent: either the id must be \
         -1, or all three must be non-negative"
    )]
    Producer {
        /// The value of `producerId`.
        id: i64,
        /// The value of `producerEpoch`.
        epoch: i16,
        /// The value of `baseSequence`.
        sequence: i32,
    },
    /// The batch has no events.
    #[error("batch contains no events (its count is {0}); at least one is required")]
    Empty(i32),
    /// The batch has too many events.
    #[error("batch contains {events} events; at most {limit} are allowed: send smaller batches")]
    TooManyEvents {
        /// The number of events.
        events: usize,
        /// The maximum number of events.
        limit: usize,
    },
    /// The header's `lastOffsetDelta` does not match its event count.
    #[error("lastOffsetDelta is {delta}, but must be one less than the number of events ({events})")]
    LastOffsetDelta {
        /// The value of `lastOffsetDelta`.
        delta: i32,
        /// The event count in the header.
        events: u32,
    },
    /// The header's `baseTimestamp` is out of range.
    #[error("baseTimestamp {0} is not a time in milliseconds since 1970 (0 to {MAX_TIMESTAMP_MS})")]
    BaseTimestamp(i64),
    /// The header's `maxTimestamp` does not match the events. Nodes
    /// [correct](crate::validate_and_fix_non_transactional) this in incoming batches, but never in stored ones.
    #[error("maxTimestamp is {stored}, but the latest event timestamp in the batch is {computed}")]
    MaxTimestamp {
        /// The value of `maxTimestamp`.
        stored: i64,
        /// The highest timestamp among the events.
        computed: i64,
    },
    /// The records cannot be decompressed.
    #[error("cannot decompress the batch's records as {codec}: {reason}")]
    Decompress {
        /// The codec that the batch declares.
        codec: Codec,
        /// The decoder's error message.
        reason: String,
    },
    /// Extra bytes follow the compressed data.
    #[error(
        "the batch has {bytes} extra bytes after the end of the {codec} stream; a batch must contain \
         exactly one compressed stream"
    )]
    CompressedTail {
        /// The codec that the batch declares.
        codec: Codec,
        /// The number of extra bytes.
        bytes: usize,
    },
    /// The decompressed records exceed the size limit.
    #[error("the batch is larger than the limit of {limit} bytes after decompression; send smaller batches")]
    Uncompressed {
        /// The maximum size, in bytes.
        limit: usize,
    },
    /// A record is malformed.
    #[error("event {index}: {fault}")]
    Record {
        /// The event's index in the batch.
        index: u32,
        /// How the record is malformed.
        fault: RecordFault,
    },
    /// Extra bytes follow the last record.
    #[error("the batch has {bytes} extra bytes after its last event (the header declares {events} events)")]
    RecordsTail {
        /// The number of extra bytes.
        bytes: usize,
        /// The event count in the header.
        events: u32,
    },
    /// An event exceeds the size limit.
    #[error("event {index} has {bytes} bytes of key, value and headers; at most {limit} are allowed")]
    EventTooLarge {
        /// The event's index in the batch.
        index: u32,
        /// The size of the event, in bytes.
        bytes: usize,
        /// The maximum size, in bytes.
        limit: usize,
    },
    /// An event has too many headers.
    #[error("event {index} has {headers} headers; at most {limit} are allowed")]
    TooManyHeaders {
        /// The event's index in the batch.
        index: u32,
        /// The number of headers in the event.
        headers: usize,
        /// The maximum number of headers.
        limit: usize,
    },
    /// Compression failed because the encoder ran out of memory.
    #[error("{codec} could not compress the batch: {reason}")]
    Compress {
        /// The codec that failed.
        codec: Codec,
        /// The encoder's error message.
        reason: String,
    },
}

impl BatchError {
    /// Returns whether the error means that a batch builder is full. If so, finish the batch and add the event to a new
    /// one.
    pub const fn is_full(&self) -> bool {
        matches!(self, Self::TooLarge { .. } | Self::Uncompressed { .. } | Self::TooManyEvents { .. })
    }
}

/// The reason why a record is malformed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecordFault {
    /// The record ends in the middle of a field.
    #[error("truncated in its {0}")]
    CutShort(&'static str),
    /// A variable-length integer is unterminated or overflows.
    #[error("the record is corrupt: the {0} is too large for its varint field")]
    Varint(&'static str),
    /// A length or count is below the field's minimum.
    #[error("invalid {field}: {length}")]
    Negative {
        /// The name of the record field that is invalid.
        field: &'static str,
        /// The invalid length or count.
        length: i32,
    },
    /// A length extends past the end of the record or batch.
    #[error("the record is corrupt: the {field} is {length} bytes, but only {left} bytes remain")]
    Beyond {
        /// The name of the record field whose declared length is too large.
        field: &'static str,
        /// The declared length, in bytes.
        length: usize,
        /// The number of bytes that remain in the record or batch.
        left: usize,
    },
    /// Extra bytes follow the record's last field.
    #[error("the event has {0} extra bytes after its last field")]
    Tail(usize),
    /// The record has attributes, although Kafka defines none.
    #[error("unknown record attributes {0:#04x}")]
    Attributes(u8),
    /// The offset delta does not match the record's position in the batch.
    #[error("invalid offset delta {0}: the events of a batch must have offset deltas 0, 1, 2 and so on")]
    OffsetDelta(i32),
    /// A header key is not valid UTF-8.
    #[error("a header's key is not UTF-8")]
    HeaderKey,
    /// The timestamp is out of range.
    #[error("invalid timestamp {0}: expected milliseconds since 1970, from 0 to {MAX_TIMESTAMP_MS}")]
    Timestamp(i128),
}
