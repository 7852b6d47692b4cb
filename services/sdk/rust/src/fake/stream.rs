//! A stream of the fake bus, with its partitions' logs.

use std::collections::{BTreeMap, HashMap, VecDeque};

use bytes::Bytes;
use meridian_batch::{BatchView, Limits, Producer, Record, Sequence, decode, stamped, validate};
use meridian_types::limits::{EVENT_BYTES, event_bytes};
use meridian_types::{
    Cursor, Hlc, Incarnation, Lane, LogEpoch, Offset, Origin, Partition, ProducerId, RegionId, StreamId,
};
use meridian_wire::{ApiError, Reason, v1};

use crate::StartFrom;

/// The name of the fake's only region.
pub(super) const REGION: &str = "fake";
pub(super) const ORIGIN: Origin = Origin { region: RegionId(1), incarnation: Incarnation(1) };

/// How many recent batches per producer are deduplicated.
const DEDUP_WINDOW: usize = 5;

#[derive(Debug)]
pub(super) struct Stream {
    pub(super) row: v1::Stream,
    logs: BTreeMap<(Partition, Origin), Log>,
}

#[derive(Debug, Default)]
struct Log {
    batches: Vec<StoredBatch>,
    end: Offset,
    sessions: HashMap<ProducerId, Session>,
}

/// The state of one producer in one lane.
#[derive(Debug)]
struct Session {
    next: Sequence,
    /// The first sequence, offset and time of the producer's latest batches.
    recent: VecDeque<(Sequence, Offset, Hlc)>,
}

impl Log {
    fn append(&mut self, batch: Bytes, events: u32, hlc: Hlc) {
        let stored =
            StoredBatch { base: self.end, events, hlc, bytes: stamped(batch, self.end, LogEpoch(1)) };
        self.end = stored.end();
        self.batches.push(stored);
    }

    /// Records the batch that is about to be appended, or rejects it if it is not the producer's next one.
    fn advance_session(&mut self, producer: Producer, events: u32, hlc: Hlc) -> Result<(), ApiError> {
        let Producer { id, sequence, .. } = producer;
        if sequence != Sequence::ZERO && !self.sessions.contains_key(&id) {
            return Err(ApiError::new(Reason::ProducerExpired, "the producer's session has expired"));
        }
        let session = self.sessions.entry(id).or_insert(Session { next: sequence, recent: VecDeque::new() });
        if sequence != session.next {
            let message = format!("expected sequence {}, but received {sequence}", session.next);
            return Err(ApiError::new(Reason::OutOfSequence, message));
        }
        session.next = sequence.plus(events);
        session.recent.push_back((sequence, self.end, hlc));
        if session.recent.len() > DEDUP_WINDOW {
            session.recent.pop_front();
        }
        Ok(())
    }
}

#[derive(Debug)]
struct StoredBatch {
    base: Offset,
    events: u32,
    hlc: Hlc,
    bytes: Bytes,
}

impl StoredBatch {
    fn end(&self) -> Offset {
        self.base.plus(u64::from(self.events))
    }

    fn to_batch(&self, lane: Lane, first_wanted: Offset) -> v1::Batch {
        v1::Batch {
            lane: Some(lane.into()),
            base_offset: self.base.0,
            events: self.events,
            hlc: self.hlc.0,
            batch: self.bytes.clone(),
            first_wanted: self.base.max(first_wanted).0,
        }
    }
}

impl Stream {
    pub(super) fn new(row: v1::Stream) -> Self {
        let mut stream = Self { row, logs: BTreeMap::new() };
        stream.resize_partitions();
        stream
    }

    /// Adds logs to match the partition count in the settings.
    pub(super) fn resize_partitions(&mut self) {
        for partition in 0..self.partitions() {
            self.logs.entry((Partition(partition), ORIGIN)).or_default();
        }
    }

    pub(super) fn id(&self) -> StreamId {
        StreamId(self.row.id)
    }

    pub(super) fn partitions(&self) -> u32 {
        self.row.settings.as_ref().map_or(0, |settings| settings.partitions)
    }

    pub(super) fn lane(&self, partition: u32) -> Lane {
        Lane { stream: self.id(), partition: Partition(partition), origin: ORIGIN }
    }

    /// Returns the position after the last event of each partition.
    pub(super) fn end(&self) -> Cursor {
        self.cursor_at(|log| log.end)
    }

    fn cursor_at(&self, next: impl Fn(&Log) -> Offset) -> Cursor {
        let mut cursor = Cursor::start(self.id());
        for (&(partition, origin), log) in &self.logs {
            cursor.set(origin, partition, next(log));
        }
        cursor
    }

    /// Resolves a start position to a cursor.
    pub(super) fn start_cursor(&self, from: &StartFrom) -> Result<Cursor, ApiError> {
        match from {
            StartFrom::Start => Ok(Cursor::start(self.id())),
            StartFrom::End => Ok(self.end()),
            StartFrom::Time(time) => Ok(self.cursor_at(|log| {
                let reaches_time = |stored: &&StoredBatch| {
                    let view = BatchView::new(&stored.bytes);
                    view.is_ok_and(|view| view.max_timestamp().unsigned_abs() >= time.0)
                };
                log.batches.iter().find(reaches_time).map_or(log.end, |stored| stored.base)
            })),
            StartFrom::Cursor(cursor) if cursor.stream == self.id() => Ok(cursor.clone()),
            StartFrom::Cursor(cursor) => {
                let message =
                    format!("the cursor belongs to stream {}, not stream {}", cursor.stream, self.id());
                Err(ApiError::new(Reason::BadCursor, message))
            }
        }
    }

    /// Stores a batch, unless it is a duplicate.
    pub(super) fn publish(
        &mut self,
        request: &v1::PublishBatchesRequest,
        hlc: Hlc,
    ) -> Result<v1::PublishedBatch, ApiError> {
        let event_bytes =
            self.row.settings.as_ref().map_or(EVENT_BYTES, |settings| event_bytes(&settings.labels));
        let info = validate(&request.batch, &Limits { event_bytes, ..Limits::DEFAULT })
            .map_err(|error| ApiError::new(Reason::BadBatch, error.to_string()))?;
        let (lane, partitions) = (self.lane(request.partition), self.partitions());
        let log = self.logs.get_mut(&(lane.partition, ORIGIN)).ok_or_else(|| {
            let message = format!(
                "partition {} does not exist: the partition count is {partitions}",
                request.partition
            );
            ApiError::new(Reason::NoSuchPartition, message)
        })?;
        let duplicate_of = info.producer.and_then(|producer| {
            let mut recent = log.sessions.get(&producer.id)?.recent.iter();
            recent.find(|(first, ..)| *first == producer.sequence).map(|(_, base, hlc)| (*base, *hlc))
        });
        if duplicate_of.is_none() && request.partitions > 0 && request.partitions < partitions {
            let error = ApiError::new(Reason::PartitionsChanged, "partitions were added to the stream");
            return Err(error.with("partitions", partitions));
        }
        let (base, hlc) = duplicate_of.unwrap_or((log.end, hlc));
        if duplicate_of.is_none() {
            if let Some(producer) = info.producer {
                log.advance_session(producer, info.events, hlc)?;
            }
            log.append(request.batch.clone(), info.events, hlc);
        }
        let first = v1::Position {
            lane: Some(lane.into()),
            offset: base.0,
            hlc: hlc.0,
            regions: vec![REGION.to_owned()],
            missing_regions: 0,
        };
        Ok(v1::PublishedBatch { first: Some(first), events: info.events, duplicate: duplicate_of.is_some() })
    }

    /// Returns the earliest stored batch after `read_cursor` and advances the cursor past it. An empty `partitions`
    /// means all.
    pub(super) fn next_batch(&self, next: &mut Cursor, partitions: &[u32]) -> Option<v1::Batch> {
        let logs = self
            .logs
            .iter()
            .filter(|((partition, _), _)| partitions.is_empty() || partitions.contains(&partition.0));
        let candidates = logs.filter_map(|(&(partition, origin), log)| {
            let next_offset = next.next(origin, partition);
            let stored =
                log.batches.get(log.batches.partition_point(|stored| stored.end() <= next_offset))?;
            Some((Lane { stream: self.id(), partition, origin }, next_offset, stored))
        });
        let (lane, next_offset, stored) = candidates.min_by_key(|(.., stored)| stored.hlc)?;
        next.set(lane.origin, lane.partition, stored.end());
        Some(stored.to_batch(lane, next_offset))
    }

    /// Appends a batch to a lane of any origin, without checking its producer.
    pub(super) fn mirror(
        &mut self,
        lane: (Partition, Origin),
        batch: Bytes,
        hlc: Hlc,
    ) -> Result<(), ApiError> {
        let info = validate(&batch, &Limits::STORED)
            .map_err(|error| ApiError::new(Reason::BadBatch, error.to_string()))?;
        self.logs.entry(lane).or_default().append(batch, info.events, hlc);
        Ok(())
    }

    /// Returns the batches of each lane.
    pub(super) fn batches(&self) -> BTreeMap<(Partition, Origin), Vec<v1::Batch>> {
        let mut lanes = BTreeMap::new();
        for (&(partition, origin), log) in &self.logs {
            let lane = Lane { stream: self.id(), partition, origin };
            let batches = log.batches.iter().map(|stored| stored.to_batch(lane, stored.base));
            lanes.insert((partition, origin), batches.collect());
        }
        lanes
    }

    /// Flips a bit in each batch for whose lane and base offset `filter` returns true.
    pub(super) fn corrupt(&mut self, filter: impl Fn(Lane, Offset) -> bool) {
        let stream = self.id();
        for (&(partition, origin), log) in &mut self.logs {
            let lane = Lane { stream, partition, origin };
            for stored in log.batches.iter_mut().filter(|stored| filter(lane, stored.base)) {
                let mut bytes = stored.bytes.to_vec();
                bytes[stored.bytes.len() - 1] ^= 1;
                stored.bytes = bytes.into();
            }
        }
    }

    pub(super) fn expire_producers(&mut self) {
        self.logs.values_mut().for_each(|log| log.sessions.clear());
    }
}

/// Returns a batch's events from `first_wanted` on.
pub(super) fn records(batch: &v1::Batch) -> impl Iterator<Item = Record> + use<> {
    let first = Offset(batch.first_wanted);
    // Ignore decoding errors, because the batch was validated when it was published.
    let records = decode(batch.batch.clone(), &Limits::STORED).into_iter().flatten();
    records.filter(move |record| record.offset >= first)
}
