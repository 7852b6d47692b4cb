//! Encodes, validates and decodes batches of events in Kafka's RecordBatch v2 format, which is how they are stored,
//! mirrored and delivered.
//!
//! The crate does no I/O and reads no clock. It never trusts an unchecked length or allocates more than [`Limits`]
//! allows, whatever the input claims. [`layout`] describes the format.
//!
//! The gateway parses a batch once, with [`accept_non_transactional`]. After that only [`stamp`] changes it, in the two
//! fields that its checksum does not cover.
//!
//! [`group_ids`] is here because both the Kafka listener and the Kafka import need it.

mod builder;
mod codec;
mod compress;
mod decode;
mod decompress;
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
mod stamp;
mod trace_context;
mod trace_steps;
mod transaction;
mod validate;
mod varint;
mod view;

pub use builder::BatchBuilder;
pub use codec::Codec;
pub use decode::{BorrowedEvent, Records, accept_and_decode, decode};
pub use error::{BatchError, RecordFault};
pub use event::{Event, Header, MAX_TIMESTAMP, Record};
pub use foreign::{decode_foreign_batch, rewrite_producer};
pub use layout::HEADER_BYTES;
pub use limits::Limits;
pub use producer::{Producer, Sequence};
pub use rewrite::{add_header, without_events};
pub use sampled::{SampledEvent, find_sampled_events};
pub use stamp::{stamp_offset_and_epoch, stamped};
pub use trace_context::{NoTraceContext, TRACEPARENT, TRACESTATE_HEADER, TraceContext};
pub use trace_steps::{CompletedStep, MaybeTraces, StepTracer, TraceStep};
pub use transaction::{TransactionMarker, clear_transactional_flag, set_transactional_flag};
pub use validate::{BatchInfo, accept_in_transaction, accept_non_transactional, validate};
pub use view::BatchView;
