//! Encodes, validates and decodes batches of events in Kafka's RecordBatch v2 format, which is how they are stored,
//! mirrored and delivered.
//!
//! The crate does no I/O and reads no clock. It never trusts an unchecked length or allocates more than [`BatchLimits`]
//! allows, whatever the input claims. [`layout`] describes the format.
//!
//! The gateway parses a batch once, with [`validate_and_fix_non_transactional`]. After that only
//! [`set_offset_and_epoch`] changes it, in the two fields that its checksum does not cover, until log compaction
//! calls [`retain_records`].
//!
//! [`group_ids`] is here because both the Kafka listener and the Kafka import need it.

mod buffer_pool;
mod builder;
mod codec;
mod compress;
mod decode;
mod decompress;
mod delivery_time;
mod error;
mod event;
mod foreign;
pub mod group_ids;
pub mod layout;
mod limits;
mod producer;
mod record_reader;
mod rewrite;
mod sampled;
mod select;
mod sparse;
mod stamp;
mod trace_context;
mod trace_stages;
mod transaction;
mod validate;
mod varint;
mod view;

pub use buffer_pool::BufferPool;
pub use builder::BatchBuilder;
pub use codec::Codec;
pub use decode::{BatchRecordIter, BorrowedEvent, decode_batch, validate_fix_and_decode_batch};
pub use delivery_time::{
    DELIVER_AT_HEADER, DeliveryTimeError, MAX_DELIVERY_DELAY, delivery_delay, parse_delivery_time,
    parse_rfc3339,
};
pub use error::{BatchError, RecordFault};
pub use event::{Event, Header, MAX_TIMESTAMP_MS, Record};
pub use foreign::{decode_kafka_broker_batch, rewrite_batch_producer};
pub use layout::HEADER_BYTES;
pub use limits::BatchLimits;
pub use producer::{IdempotentProducer, ProducerSequence};
pub use rewrite::{batch_without_events, is_possibly_superseded, mark_possibly_superseded};
pub use sampled::{TraceSampledEvent, find_trace_sampled_events};
pub use select::{BorrowedRecord, SelectedRecords, decode_selected_records, select_records};
pub use sparse::{DenseRuns, dense_runs, retain_records};
pub use stamp::{
    FORWARDED_BATCH_EPOCH, RESTORED_BATCH_EPOCH, epoch_for_home_revision, is_after_home_revision,
    is_forwarded_batch, is_restored_batch, set_offset_and_epoch, with_offset_and_epoch,
};
pub use trace_context::{NoTraceContext, TRACEPARENT_HEADER, TRACESTATE_HEADER, TraceContext};
pub use trace_stages::{BatchStage, BatchStageTracer, CompletedBatchStage, OptionalBatchStageTracer};
pub use transaction::{TransactionMarker, clear_transactional_flag, set_transactional_flag};
pub use validate::{
    BatchInfo, validate_and_fix_allowing_transactional, validate_and_fix_non_transactional, validate_batch,
};
pub use view::BatchView;
