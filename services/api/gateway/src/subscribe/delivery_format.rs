//! Converts stored batches into responses in the reader's format: the unchanged batch, several smaller batches, or
//! individual events. Filtered events are omitted. Performs no I/O.

use std::iter::Peekable;

use meridian_batch::{
    BatchBuilder, BatchError, BatchInfo, BatchView, Codec, Limits, Producer, Record, Records, decode, stamped,
};
use meridian_types::limits::BATCH_BYTES;
use meridian_types::{Lane, LogEpoch, Offset, Timestamp};
use meridian_wire::{ApiError, Message as _, Reason, v1};
use v1::subscribe_response::Response as Out;
use v1::subscribe_start::{Format, From};

use crate::gateway::audience::Form;
use crate::subscribe::newest_by_key::{NewestByKey, StoredAt};
use crate::subscribe::time_filter::TimeFilter;
use meridian_reads::lane_read::LaneBatch;

/// The default message size limit of gRPC clients.
const DEFAULT_MESSAGE: u64 = 4 << 20;
/// Large enough for any cursor, and for any event of a stream with the default event size limit.
const LEAST_MESSAGE: u64 = 2 << 20;
/// Upper bound on the size of a response, excluding its batch.
pub(crate) const ANSWER_OVERHEAD: usize = 96;
/// Maximum total size of the events in one response, unless a single event is larger.
const EVENTS_TOGETHER: usize = 60 * 1024;
/// Added to each event's size, so that an empty event still costs credit.
const EVENT_PREFIX: usize = 4;

/// The format that a reader asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DeliveryFormat {
    message_bytes: usize,
    as_events: bool,
    time_filter: TimeFilter,
}

/// A response, and the credit that it costs.
#[derive(Debug)]
pub(crate) struct Part {
    pub response: Out,
    pub credit: u64,
}

impl DeliveryFormat {
    /// Reads the format from a subscribe request.
    ///
    /// # Errors
    /// INVALID_ARGUMENT if the format is unknown or the message limit is too small.
    pub fn of(start: &v1::SubscribeStart) -> Result<Self, ApiError> {
        let refused = |message: String| ApiError::new(Reason::InvalidArgument, message);
        let format = Format::try_from(start.format).map_err(|_| {
            refused(format!(
                "this node does not support format {}; use FORMAT_EVENTS, or omit the format",
                start.format
            ))
        })?;
        let message_bytes = match start.max_message_bytes {
            0 => DEFAULT_MESSAGE,
            bytes if bytes < LEAST_MESSAGE => {
                let message = format!(
                    "max_message_bytes is {bytes}, but a single event can be larger; set \
                     max_message_bytes to at least {LEAST_MESSAGE}"
                );
                return Err(refused(message).with("least", LEAST_MESSAGE));
            }
            bytes => bytes,
        };
        let message_bytes = usize::try_from(message_bytes).unwrap_or(usize::MAX);
        let as_events = format == Format::Events;
        let time = match start.from {
            // For individual events, the start time also acts as the time filter.
            Some(From::TimeMs(time)) if as_events => start.not_before_ms.or(Some(time)),
            _ => start.not_before_ms,
        };
        Ok(Self { message_bytes, as_events, time_filter: TimeFilter(time.map(Timestamp)) })
    }

    pub fn time_filter(&self) -> TimeFilter {
        self.time_filter
    }

    /// Returns the timestamp below which events are omitted, if the reader receives individual events.
    pub fn earliest(&self) -> Option<Timestamp> {
        self.time_filter.0.filter(|_| self.as_events)
    }

    /// Returns whether the reader receives individual events instead of batches.
    pub fn is_events(&self) -> bool {
        self.as_events
    }

    /// Returns the form in which responses can be shared with other subscribers. `None` for time-filtered events, which
    /// hardly any other reader would share.
    pub fn form(&self) -> Option<Form> {
        match self.earliest() {
            Some(_) => None,
            None if self.as_events => Some(Form::Events),
            None => Some(Form::Batches),
        }
    }

    /// Returns whether `batch` can be sent unchanged.
    pub fn takes_whole(&self, batch: &LaneBatch) -> bool {
        !self.as_events && batch.batch.len().saturating_add(ANSWER_OVERHEAD) <= self.message_bytes
    }

    /// Returns an upper bound on the extra memory needed to split `batch`, in bytes.
    pub fn room_for_parts(&self, batch: &LaneBatch) -> u64 {
        let codec = BatchView::new(&batch.batch).ok().and_then(|view| view.codec());
        let records = if codec == Some(Codec::None) { 0 } else { BATCH_BYTES };
        (records + self.part_bytes()) as u64
    }

    /// Memory of the part that is being built. Events are slices of their batch, and need none.
    fn part_bytes(&self) -> usize {
        if self.as_events { 0 } else { self.message_bytes.min(BATCH_BYTES) }
    }

    /// Splits a batch into responses, starting at offset `first`.
    ///
    /// # Errors
    /// Fails if the batch is damaged.
    pub fn parts(self, lane: Lane, batch: LaneBatch, first: Offset) -> Result<Parts, BatchError> {
        let epoch = BatchView::new(&batch.batch)?.partition_leader_epoch();
        let mut records = decode(batch.batch, &Limits::STORED)?;
        let info = *records.info();
        for _ in batch.base.0..first.0 {
            records.next();
        }
        Ok(Parts {
            format: self,
            lane,
            hlc: batch.hlc,
            base: batch.base,
            epoch,
            info,
            left_out: LeftOut { first, events: Vec::new() },
            records: records.peekable(),
        })
    }
}

/// Builds the response for an unchanged batch.
pub(crate) fn whole(lane: Lane, batch: LaneBatch, first: Offset) -> Part {
    let credit = batch.batch.len() as u64;
    let batch = v1::Batch {
        lane: Some(lane.into()),
        base_offset: batch.base.0,
        events: batch.events,
        hlc: batch.hlc,
        first_wanted: first.0,
        batch: batch.batch,
    };
    Part { response: Out::Batch(batch), credit }
}

/// Builds the response for offsets `[first, next)`, which contain no events for the reader.
pub(crate) fn skipped(lane: Lane, first: Offset, next: Offset) -> Part {
    let skipped = v1::Skipped { lane: Some(lane.into()), first: first.0, next: next.0 };
    Part { response: Out::Skipped(skipped), credit: 0 }
}

/// Iterator over the responses into which a batch is split.
pub(crate) struct Parts {
    format: DeliveryFormat,
    lane: Lane,
    hlc: u64,
    base: Offset,
    epoch: LogEpoch,
    info: BatchInfo,
    left_out: LeftOut,
    records: Peekable<Records>,
}

/// The events of a batch that the reader does not receive.
struct LeftOut {
    first: Offset,
    /// One flag per event, starting at `first`. Empty if nothing is omitted.
    events: Vec<bool>,
}

impl LeftOut {
    fn has(&self, offset: Offset) -> bool {
        usize::try_from(offset.0 - self.first.0).is_ok_and(|at| self.events.get(at) == Some(&true))
    }
}

impl Parts {
    /// Omits the events that a latest-by-key reader must not receive. Must be called before iterating.
    ///
    /// # Errors
    /// Fails if there are too many keys.
    pub fn sift(&mut self, newest: &mut NewestByKey) -> Result<(), ApiError> {
        let mut left_out = Vec::with_capacity(self.records.len());
        for record in self.records.clone() {
            left_out.push(!newest.gives(&record.event, StoredAt::new(self.hlc, self.lane, record.offset))?);
        }
        if left_out.contains(&true) {
            self.left_out.events = left_out;
        }
        Ok(())
    }

    /// Returns whether no event is omitted.
    pub fn are_all_given(&self) -> bool {
        self.left_out.events.is_empty()
    }

    /// Returns the number of events that are not omitted.
    pub fn given(&self) -> u64 {
        let left_out = self.left_out.events.iter().filter(|is_left_out| **is_left_out).count();
        (self.records.len() - left_out) as u64
    }

    /// Consumes the next run of omitted events and returns a `Skipped` response for it.
    fn pass(&mut self) -> Option<Part> {
        let first = self.records.peek()?.offset;
        let mut next = first;
        while let Some(record) = self.records.next_if(|record| self.left_out.has(record.offset)) {
            next = record.offset.plus(1);
        }
        (next > first).then(|| skipped(self.lane, first, next))
    }

    /// Returns the memory needed in addition to the batch itself.
    pub fn bytes(&self) -> u64 {
        let records = if self.info.codec == Codec::None { 0 } else { self.info.uncompressed_bytes };
        (records + self.format.part_bytes()) as u64
    }

    /// Builds the next smaller batch. Events keep their producer sequences.
    fn batch(&mut self) -> Option<Result<Part, BatchError>> {
        let Record { offset: first, event } = self.records.next()?;
        let batch_bytes = self.format.message_bytes - ANSWER_OVERHEAD;
        let mut builder = BatchBuilder::new(Codec::None).with_limits(Limits::STORED);
        if self.left_out.events.is_empty() {
            builder = builder.with_room_for(self.info.uncompressed_bytes.min(batch_bytes));
        }
        if let Some(producer) = self.info.producer {
            // Batches have far fewer events than `u32::MAX`.
            let before = u32::try_from(first.0 - self.base.0).unwrap_or(u32::MAX);
            builder =
                builder.with_producer(Producer { sequence: producer.sequence.plus(before), ..producer });
        }
        // An event larger than the message limit is sent alone. The reader either accepts it or gets a gRPC error that
        // states its size.
        if let Err(error) = builder.push(&event) {
            return Some(Err(error));
        }
        builder = builder.with_limits(Limits { batch_bytes, ..Limits::STORED });
        while let Some(record) = self.records.peek()
            && !self.left_out.has(record.offset)
        {
            match builder.push(&record.event) {
                Ok(()) => drop(self.records.next()),
                Err(error) if error.is_full() => break,
                Err(error) => return Some(Err(error)),
            }
        }
        let events = builder.events();
        Some(builder.build().map(|batch| {
            let batch = stamped(batch, first, self.epoch);
            whole(
                self.lane,
                LaneBatch { base: first, events, hlc: self.hlc, batch, fate: Default::default() },
                first,
            )
        }))
    }

    fn events(&mut self) -> Option<Part> {
        let (mut events, mut bytes) = (Vec::new(), 0);
        while bytes < EVENTS_TOGETHER
            && let Some(record) = self.records.peek()
        {
            if self.left_out.has(record.offset) || !self.format.time_filter.wants(record.event.timestamp) {
                self.records.next();
                continue;
            }
            let event = stored(record);
            let size = event.encoded_len() + EVENT_PREFIX;
            if bytes > 0 && bytes + size > EVENTS_TOGETHER {
                break;
            }
            bytes += size;
            events.push(event);
            self.records.next();
        }
        let credit = bytes as u64;
        let lane = Some(self.lane.into());
        let answer = v1::Events { lane, hlc: self.hlc, credit_bytes: credit, events };
        (bytes > 0).then_some(Part { response: Out::Events(answer), credit })
    }
}

fn stored(record: &Record) -> v1::StoredEvent {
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

impl Iterator for Parts {
    type Item = Result<Part, BatchError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.format.as_events {
            return self.events().map(Ok);
        }
        self.pass().map(Ok).or_else(|| self.batch())
    }
}

#[cfg(test)]
#[path = "delivery_format_tests.rs"]
mod tests;
