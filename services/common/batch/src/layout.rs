//! The bytes of a RecordBatch v2, as in Kafka's documentation, "Message Format"
//! (<https://kafka.apache.org/documentation/#recordbatch>). All integers are big-endian.
//!
//! | at | bytes | field | what Meridian asks of it |
//! | --- | --- | --- | --- |
//! | 0 | 8 | baseOffset, i64 | not negative; written by the leader at append |
//! | 8 | 4 | batchLength, i32 | the bytes that follow this field, exactly |
//! | 12 | 4 | partitionLeaderEpoch, i32 | any; written by the leader at append |
//! | 16 | 1 | magic, i8 | 2 |
//! | 17 | 4 | crc, u32 | CRC-32C of everything from 21 to the end |
//! | 21 | 2 | attributes, i16 | bits 0–2 the codec; all others 0 |
//! | 23 | 4 | lastOffsetDelta, i32 | recordsCount − 1 |
//! | 27 | 8 | baseTimestamp, i64 | milliseconds since 1970, what the records' deltas count from |
//! | 35 | 8 | maxTimestamp, i64 | the latest of the records' timestamps; written by the gateway where it is not |
//! | 43 | 8 | producerId, i64 | this, the epoch and the sequence: all −1, or all ≥ 0 |
//! | 51 | 2 | producerEpoch, i16 | |
//! | 53 | 4 | baseSequence, i32 | |
//! | 57 | 4 | recordsCount, i32 | at least 1 |
//! | 61 | … | records | compressed as one stream if the codec says so |
//!
//! Attributes: bits 0–2 codec (0 none, 1 gzip, 2 snappy, 3 lz4, 4 zstd), bit 3 timestamp type (1: log append time),
//! bit 4 transactional, bit 5 control, bit 6 delete horizon, 7–15 unused.
//!
//! The CRC leaves out the first 21 bytes so that a broker can set the offset and the epoch without touching the rest.
//!
//! A record. `varint` and `varlong` are zigzag LEB128 of 32 and 64 bits; a length of −1 means null:
//!
//! | field | type | what Meridian asks of it |
//! | --- | --- | --- |
//! | length | varint | the bytes that follow it, exactly |
//! | attributes | i8 | 0 |
//! | timestampDelta | varlong | baseTimestamp + delta is between 0 and [`MAX_TIMESTAMP_MS`](crate::MAX_TIMESTAMP_MS) |
//! | offsetDelta | varint | 0, 1, 2, … in order |
//! | keyLength, key | varint, bytes | null is allowed |
//! | valueLength, value | varint, bytes | null is allowed |
//! | headersCount | varint | not negative |
//! | then for each header: headerKeyLength, headerKey | varint, UTF-8 | null is not allowed |
//! | headerValueLength, headerValue | varint, bytes | null is allowed |

/// The size of the batch header, which precedes the first record.
pub const HEADER_BYTES: usize = 61;
/// The only supported magic byte.
pub const MAGIC_V2: u8 = 2;

/// The byte offset of `baseOffset`.
pub const BASE_OFFSET_POSITION: usize = 0;
/// The byte offset of `batchLength`.
pub const BATCH_LENGTH_POSITION: usize = 8;
/// The byte offset of `partitionLeaderEpoch`, which is the first byte that `batchLength` counts.
pub const LEADER_EPOCH_POSITION: usize = 12;
/// The byte offset of `magic`.
pub const MAGIC_POSITION: usize = 16;
/// The byte offset of `crc`.
pub const CRC_POSITION: usize = 17;
/// The byte offset of `attributes`, which is the first byte that the CRC covers.
pub const ATTRIBUTES_POSITION: usize = 21;
/// The byte offset of `lastOffsetDelta`.
pub const LAST_OFFSET_DELTA_POSITION: usize = 23;
/// The byte offset of `baseTimestamp`.
pub const BASE_TIMESTAMP_POSITION: usize = 27;
/// The byte offset of `maxTimestamp`.
pub const MAX_TIMESTAMP_POSITION: usize = 35;
/// The byte offset of `producerId`.
pub const PRODUCER_ID_POSITION: usize = 43;
/// The byte offset of `producerEpoch`.
pub const PRODUCER_EPOCH_POSITION: usize = 51;
/// The byte offset of `baseSequence`.
pub const BASE_SEQUENCE_POSITION: usize = 53;
/// The byte offset of `recordsCount`.
pub const RECORDS_COUNT_POSITION: usize = 57;

/// The attribute bits that hold the codec.
pub const CODEC_MASK: i16 = 0b111;
/// The attribute bit for broker-assigned timestamps.
pub const LOG_APPEND_TIME_FLAG: i16 = 1 << 3;
/// The attribute bit for a batch that is part of a transaction.
pub const TRANSACTIONAL_FLAG: i16 = 1 << 4;
/// The attribute bit for a control batch, whose records are markers rather than events.
pub const CONTROL_FLAG: i16 = 1 << 5;
