//! Converts stored batches into responses in the reader's format: the unchanged batch, several smaller batches, or
//! individual events. Filtered events are omitted. Performs no I/O.

use std::iter::Peekable;

use meridian_batch::{
    BatchBuilder, BatchError, BatchInfo, BatchLimits, BatchRecordIter, BatchView, Codec, IdempotentProducer,
    Record, decode_batch, decode_selected_records, with_offset_and_epoch,
};
use meridian_types::limits::BATCH_BYTES;
use meridian_types::merge::Rank;
use meridian_types::{Hlc, Lane, LogEpoch, Offset, Timestamp};
use meridian_wire::{ApiError, Message as _, Reason, v1};
use v1::subscribe_response::Response as ResponseKind;
use v1::subscribe_start::{Format, From};

use crate::gateway::shared_readers::ResponseEncoding;
use crate::subscribe::newest_by_key::{EventRecency, NewestEventByKey};
use crate::subscribe::time_filter::TimeFilter;
use meridian_reads::lane_read::LaneBatch;

/// The default message size limit of gRPC clients.
const DEFAULT_MAX_MESSAGE_BYTES: u64 = 4 << 20;
/// The smallest message size limit that a reader may set. A message of this size can hold any cursor, and any event
/// within the default event size limit.
const SMALLEST_ALLOWED_MESSAGE_LIMIT_BYTES: u64 = 2 << 20;
/// Upper bound on the size of a response, excluding its batch.
pub(crate) const RESPONSE_OVERHEAD_BYTES: usize = 96;
/// Maximum total size of the events in one response, unless a single event is larger.
const MAX_EVENTS_RESPONSE_BYTES: usize = 60 * 1024;
/// Added to each event's size, so that an empty event still costs credit.
const EVENT_OVERHEAD_BYTES: usize = 4;

/// The format that a reader asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DeliveryFormat {
    max_message_bytes: usize,
    delivers_individual_events: bool,
    time_filter: TimeFilter,
}

/// A response, and the credit that it costs.
#[derive(Debug)]
pub(crate) struct ResponseWithCreditCost {
    pub response: ResponseKind,
    pub credit_bytes: u64,
}

impl DeliveryFormat {
    /// Reads the format from a subscribe request.
    ///
    /// # Errors
    /// INVALID_ARGUMENT if the format is unknown or the message limit is too small.
    pub fn from_request(start: &v1::SubscribeStart) -> Result<Self, ApiError> {
        let invalid_argument = |message: String| ApiError::new(Reason::InvalidArgument, message);
        let format = Format::try_from(start.format).map_err(|_| {
            invalid_argument(format!(
                "this node does not support format {}; use FORMAT_EVENTS, or omit the format",
                start.format
            ))
        })?;
        let max_message_bytes = match start.max_message_bytes {
            0 => DEFAULT_MAX_MESSAGE_BYTES,
            bytes if bytes < SMALLEST_ALLOWED_MESSAGE_LIMIT_BYTES => {
                let message = format!(
                    "max_message_bytes is {bytes}, but a single event can be larger; set \
                     max_message_bytes to at least {SMALLEST_ALLOWED_MESSAGE_LIMIT_BYTES}"
                );
                return Err(invalid_argument(message).with("least", SMALLEST_ALLOWED_MESSAGE_LIMIT_BYTES));
            }
            bytes => bytes,
        };
        let max_message_bytes = usize::try_from(max_message_bytes).unwrap_or(usize::MAX);
        let is_events_format = format == Format::Events;
        let min_time_ms = match start.from {
            // If the reader receives individual events rather than batches, also omit events older than the start
            // time, unless `not_before_ms` is set.
            Some(From::TimeMs(min_time_ms)) if is_events_format => start.not_before_ms.or(Some(min_time_ms)),
            _ => start.not_before_ms,
        };
        Ok(Self {
            max_message_bytes,
            delivers_individual_events: is_events_format,
            time_filter: TimeFilter(min_time_ms.map(Timestamp)),
        })
    }

    pub fn time_filter(&self) -> TimeFilter {
        self.time_filter
    }

    /// Returns the time filter's lower bound: events with earlier timestamps are not delivered. `None` if there is no
    /// bound, or if the reader receives whole batches.
    pub fn min_event_time(&self) -> Option<Timestamp> {
        self.time_filter.0.filter(|_| self.delivers_individual_events)
    }

    /// Returns whether the reader receives individual events instead of batches.
    pub fn delivers_individual_events(&self) -> bool {
        self.delivers_individual_events
    }

    /// Returns the encoding under which responses can be shared with other subscribers. `None` for time-filtered
    /// events, which hardly any other reader would share.
    pub fn shareable_response_encoding(&self) -> Option<ResponseEncoding> {
        match self.min_event_time() {
            Some(_) => None,
            None if self.delivers_individual_events => Some(ResponseEncoding::Events),
            None => Some(ResponseEncoding::Batches),
        }
    }

    /// Returns whether `batch` can be sent unchanged.
    pub fn sends_whole_batch(&self, batch: &LaneBatch) -> bool {
        !self.delivers_individual_events
            && batch.batch.len().saturating_add(RESPONSE_OVERHEAD_BYTES) <= self.max_message_bytes
    }

    /// Returns the size limit of a batch in a response, in bytes.
    pub fn max_batch_bytes(&self) -> usize {
        self.max_message_bytes - RESPONSE_OVERHEAD_BYTES
    }

    /// Returns an upper bound on the extra memory needed to split `batch`, in bytes.
    pub fn max_split_memory_bytes(&self, batch: &LaneBatch) -> u64 {
        let decompressed_bytes = if batch_codec(batch) == Some(Codec::None) { 0 } else { BATCH_BYTES };
        (decompressed_bytes + self.max_rebuilt_batch_bytes()) as u64
    }

    /// Returns an upper bound on the extra memory needed to filter `batch`, in bytes.
    pub fn max_filter_memory_bytes(&self, batch: &LaneBatch) -> u64 {
        match batch_codec(batch) {
            Some(Codec::None) => batch.batch.len() as u64,
            _ => (BATCH_BYTES + self.max_message_bytes.min(BATCH_BYTES)) as u64,
        }
    }

    /// Returns the memory, in bytes, needed to build one part of a split batch. Returns 0 if events are delivered
    /// individually, because each event is then a slice of the stored batch.
    fn max_rebuilt_batch_bytes(&self) -> usize {
        if self.delivers_individual_events { 0 } else { self.max_message_bytes.min(BATCH_BYTES) }
    }

    /// Splits a batch into responses, starting at `first_offset`.
    ///
    /// # Errors
    /// Fails if the batch is damaged.
    pub fn split_batch(
        self,
        lane: Lane,
        batch: LaneBatch,
        first_offset: Offset,
    ) -> Result<BatchSplitter, BatchError> {
        let mut records = decode_batch(batch.batch.clone(), &BatchLimits::FOR_STORED_BATCHES)?;
        for _ in batch.base_offset.0..first_offset.0 {
            records.next();
        }
        self.split_records(lane, &batch, records, first_offset)
    }

    /// Converts the events that a filter has selected into responses, for a reader that receives individual events.
    ///
    /// # Errors
    /// Fails if the batch is damaged.
    pub fn split_selected_events(self, lane: Lane, batch: &LaneBatch) -> Result<BatchSplitter, BatchError> {
        self.split_records(lane, batch, decode_selected_records(batch.batch.clone())?, batch.base_offset)
    }

    fn split_records(
        self,
        lane: Lane,
        batch: &LaneBatch,
        records: BatchRecordIter,
        first_offset: Offset,
    ) -> Result<BatchSplitter, BatchError> {
        let (epoch, batch_info) = (BatchView::new(&batch.batch)?.partition_leader_epoch(), *records.info());
        Ok(BatchSplitter {
            format: self,
            lane,
            hlc: batch.hlc,
            base_offset: batch.base_offset,
            epoch,
            batch_info,
            omitted_events: OmittedEvents { first_offset, omitted_flags: Vec::new() },
            records: records.peekable(),
        })
    }
}

/// Returns the codec of a batch, or `None` if its header is damaged.
pub(crate) fn batch_codec(batch: &LaneBatch) -> Option<Codec> {
    BatchView::new(&batch.batch).ok()?.codec()
}

/// Builds the response that delivers a whole batch exactly as it is stored.
pub(crate) fn batch_response(lane: Lane, batch: LaneBatch, first_offset: Offset) -> ResponseWithCreditCost {
    let credit_bytes = batch.batch.len() as u64;
    let batch = v1::Batch {
        lane: Some(lane.into()),
        base_offset: batch.base_offset.0,
        events: batch.event_count,
        hlc: batch.hlc,
        first_wanted: first_offset.0,
        batch: batch.batch,
        stream_offset_delta: None,
    };
    ResponseWithCreditCost { response: ResponseKind::Batch(batch), credit_bytes }
}

/// Builds the response for offsets `[first_offset, next_offset)`, which contain no events for the reader.
pub(crate) fn skipped_offsets_response(
    lane: Lane,
    first_offset: Offset,
    next_offset: Offset,
) -> ResponseWithCreditCost {
    let skipped = v1::Skipped { lane: Some(lane.into()), first: first_offset.0, next: next_offset.0 };
    ResponseWithCreditCost { response: ResponseKind::Skipped(skipped), credit_bytes: 0 }
}

/// Whether a reader may be the Rust client of release 0.1.0, which ignores `Skipped` and then fails at the next batch.
/// It has tonic's default user agent and sets no newer field. Later releases always set `max_message_bytes`.
pub(crate) fn may_ignore_skipped(user_agent: &str, start: &v1::SubscribeStart) -> bool {
    user_agent.starts_with("tonic/")
        && (start.max_message_bytes, start.stream_id) == (0, 0)
        && reads_all_batches(start)
}

/// Whether a reader may be the backup command of release 0.2.0 or 0.3.0, which is a Rust consumer with default options.
/// Later releases always set `accepts_translated_cursor`.
pub(crate) fn may_be_unchecked_backup(user_agent: &str, start: &v1::SubscribeStart) -> bool {
    user_agent.contains("tonic/")
        && (start.max_message_bytes, start.credit_bytes) == (9 << 20, 8 << 20)
        && !start.accepts_translated_cursor
        && reads_all_batches(start)
}

fn reads_all_batches(start: &v1::SubscribeStart) -> bool {
    start.format == 0
        && !start.latest_by_key
        && start.not_before_ms.is_none()
        && start.only_partitions.is_empty()
}

pub(crate) fn gap_response(
    lane: Lane,
    first_offset: Offset,
    next_offset: Offset,
    reason: &str,
) -> ResponseWithCreditCost {
    let gap = v1::Gap {
        lane: Some(lane.into()),
        first: first_offset.0,
        next: next_offset.0,
        reason: reason.to_owned(),
    };
    ResponseWithCreditCost { response: ResponseKind::Gap(gap), credit_bytes: 0 }
}

/// Iterator over the responses into which a batch is split.
pub(crate) struct BatchSplitter {
    format: DeliveryFormat,
    lane: Lane,
    hlc: u64,
    base_offset: Offset,
    epoch: LogEpoch,
    batch_info: BatchInfo,
    omitted_events: OmittedEvents,
    records: Peekable<BatchRecordIter>,
}

/// The events of a batch that the reader does not receive.
struct OmittedEvents {
    first_offset: Offset,
    /// Whether each event is omitted, starting at `first_offset`. Empty if none is.
    omitted_flags: Vec<bool>,
}

impl OmittedEvents {
    fn contains(&self, offset: Offset) -> bool {
        usize::try_from(offset.0 - self.first_offset.0)
            .is_ok_and(|index| self.omitted_flags.get(index) == Some(&true))
    }
}

impl BatchSplitter {
    /// Omits the events that a latest-by-key reader must not receive. Must be called before iterating.
    ///
    /// # Errors
    /// Fails if there are too many keys.
    pub fn filter_superseded(
        &mut self,
        newest_by_key: &mut NewestEventByKey,
        stage: u64,
    ) -> Result<(), ApiError> {
        let rank = Rank { stage, hlc: Hlc(self.hlc) };
        let mut omitted = Vec::with_capacity(self.records.len());
        for record in self.records.clone() {
            omitted.push(
                !newest_by_key
                    .should_deliver(&record.event, EventRecency::new(rank, self.lane, record.offset))?,
            );
        }
        if omitted.contains(&true) {
            self.omitted_events.omitted_flags = omitted;
        }
        Ok(())
    }

    /// Returns whether no event is omitted.
    pub fn delivers_all_events(&self) -> bool {
        self.omitted_events.omitted_flags.is_empty()
    }

    /// Returns the number of the batch's events that the reader receives.
    pub fn delivered_event_count(&self) -> u64 {
        let omitted_count =
            self.omitted_events.omitted_flags.iter().filter(|is_omitted| **is_omitted).count();
        (self.records.len() - omitted_count) as u64
    }

    /// Consumes the next run of omitted events and returns a `Skipped` response for it.
    fn skip_omitted_events(&mut self) -> Option<ResponseWithCreditCost> {
        let first_offset = self.records.peek()?.offset;
        let mut next_offset = first_offset;
        while let Some(record) = self.records.next_if(|record| self.omitted_events.contains(record.offset)) {
            next_offset = record.offset.plus(1);
        }
        (next_offset > first_offset).then(|| skipped_offsets_response(self.lane, first_offset, next_offset))
    }

    /// Returns the memory needed in addition to the batch itself.
    pub fn memory_bytes(&self) -> u64 {
        let decompressed_bytes =
            if self.batch_info.codec == Codec::None { 0 } else { self.batch_info.uncompressed_bytes };
        (decompressed_bytes + self.format.max_rebuilt_batch_bytes()) as u64
    }

    /// Builds the next smaller batch. Events keep their producer sequences.
    fn next_batch_response(&mut self) -> Option<Result<ResponseWithCreditCost, BatchError>> {
        let Record { offset: first_offset, event } = self.records.next()?;
        let max_batch_bytes = self.format.max_batch_bytes();
        let mut builder = BatchBuilder::new(Codec::None).with_limits(BatchLimits::FOR_STORED_BATCHES);
        if self.omitted_events.omitted_flags.is_empty() {
            builder = builder.with_capacity(self.batch_info.uncompressed_bytes.min(max_batch_bytes));
        }
        if let Some(producer) = self.batch_info.producer {
            // Batches have far fewer events than `u32::MAX`.
            let preceding_events = u32::try_from(first_offset.0 - self.base_offset.0).unwrap_or(u32::MAX);
            builder = builder.with_producer(IdempotentProducer {
                base_sequence: producer.base_sequence.plus(preceding_events),
                ..producer
            });
        }
        // An event larger than the message limit is sent alone. The reader either accepts it or gets a gRPC error that
        // states its size.
        if let Err(error) = builder.push(&event) {
            return Some(Err(error));
        }
        builder = builder.with_limits(BatchLimits { max_batch_bytes, ..BatchLimits::FOR_STORED_BATCHES });
        while let Some(record) = self.records.peek()
            && !self.omitted_events.contains(record.offset)
        {
            match builder.push(&record.event) {
                Ok(()) => drop(self.records.next()),
                Err(error) if error.is_full() => break,
                Err(error) => return Some(Err(error)),
            }
        }
        let event_count = builder.event_count();
        Some(builder.build().map(|batch| {
            let batch = with_offset_and_epoch(batch, first_offset, self.epoch);
            batch_response(
                self.lane,
                LaneBatch {
                    hole_len: 0,
                    base_offset: first_offset,
                    event_count,
                    hlc: self.hlc,
                    batch,
                    transaction_status: Default::default(),
                },
                first_offset,
            )
        }))
    }

    fn next_events_response(&mut self) -> Option<ResponseWithCreditCost> {
        let (mut events, mut bytes) = (Vec::new(), 0);
        while bytes < MAX_EVENTS_RESPONSE_BYTES
            && let Some(record) = self.records.peek()
        {
            if self.omitted_events.contains(record.offset)
                || !self.format.time_filter.matches(record.event.timestamp)
            {
                self.records.next();
                continue;
            }
            let event = event_to_wire(record);
            let event_bytes = event.encoded_len() + EVENT_OVERHEAD_BYTES;
            if bytes > 0 && bytes + event_bytes > MAX_EVENTS_RESPONSE_BYTES {
                break;
            }
            bytes += event_bytes;
            events.push(event);
            self.records.next();
        }
        let credit_bytes = bytes as u64;
        let lane = Some(self.lane.into());
        let response = v1::Events { lane, hlc: self.hlc, credit_bytes, events, stream_offset_delta: None };
        (bytes > 0)
            .then_some(ResponseWithCreditCost { response: ResponseKind::Events(response), credit_bytes })
    }
}

fn event_to_wire(record: &Record) -> v1::StoredEvent {
    let event = &record.event;
    let headers = event.headers.iter().map(|h| v1::Header { key: h.key.clone(), value: h.value.clone() });
    v1::StoredEvent {
        offset: record.offset.0,
        timestamp_ms: event.timestamp.0,
        key: event.key.clone(),
        value: event.value.clone(),
        headers: headers.collect(),
    }
}

impl Iterator for BatchSplitter {
    type Item = Result<ResponseWithCreditCost, BatchError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.format.delivers_individual_events {
            return self.next_events_response().map(Ok);
        }
        self.skip_omitted_events().map(Ok).or_else(|| self.next_batch_response())
    }
}

#[cfg(test)]
#[path = "delivery_format_tests.rs"]
mod tests;
