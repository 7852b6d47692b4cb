//! Stores a stream and its partitions' events for the fake bus (the in-memory test server).

use std::collections::{BTreeMap, HashMap, VecDeque};

use bytes::Bytes;
use meridian_batch::{
    BatchLimits, BatchView, DELIVER_AT_HEADER, IdempotentProducer, ProducerSequence, Record, decode_batch,
    delivery_delay, validate_batch, with_offset_and_epoch,
};
use meridian_types::limits::{EVENT_BYTES, event_bytes};
use meridian_types::{
    Cursor, Hlc, Incarnation, Lane, LogEpoch, Offset, Origin, Partition, ProducerId, RegionId, StreamId,
    Timestamp,
};
use meridian_wire::{ApiError, Reason, v1};

use crate::StartFrom;

/// The name of the fake's only region.
pub(super) const REGION_NAME: &str = "fake";
pub(super) const ORIGIN: Origin = Origin { region: RegionId(1), incarnation: Incarnation(1) };

/// How many recent batches per producer are deduplicated.
const DEDUPLICATED_BATCHES_PER_PRODUCER: usize = 5;

#[derive(Debug)]
pub(super) struct Stream {
    pub(super) metadata: v1::Stream,
    logs: BTreeMap<(Partition, Origin), LaneLog>,
}

#[derive(Debug, Default)]
struct LaneLog {
    batches: Vec<StoredBatch>,
    /// The first offset that was not trimmed.
    start_offset: Offset,
    end_offset: Offset,
    sessions: HashMap<ProducerId, ProducerSession>,
}

/// The state of one producer in one lane.
#[derive(Debug)]
struct ProducerSession {
    next_sequence: ProducerSequence,
    /// The first sequence number, base offset and HLC of each of the producer's latest batches.
    recent_batches: VecDeque<(ProducerSequence, Offset, Hlc)>,
}

impl LaneLog {
    fn append(&mut self, batch: Bytes, event_count: u32, hlc: Hlc) {
        let stored_batch = StoredBatch {
            base_offset: self.end_offset,
            event_count,
            hlc,
            bytes: with_offset_and_epoch(batch, self.end_offset, LogEpoch(1)),
        };
        self.end_offset = stored_batch.end_offset();
        self.batches.push(stored_batch);
    }

    /// Records the batch that is about to be appended, or rejects it if it is not the producer's next one.
    fn advance_producer_session(
        &mut self,
        producer: IdempotentProducer,
        events: u32,
        hlc: Hlc,
    ) -> Result<(), ApiError> {
        let IdempotentProducer { id, base_sequence, .. } = producer;
        if base_sequence != ProducerSequence::ZERO && !self.sessions.contains_key(&id) {
            return Err(ApiError::new(Reason::ProducerExpired, "the producer's session has expired"));
        }
        let session = self
            .sessions
            .entry(id)
            .or_insert(ProducerSession { next_sequence: base_sequence, recent_batches: VecDeque::new() });
        if base_sequence != session.next_sequence {
            let message =
                format!("expected sequence {}, but received {base_sequence}", session.next_sequence);
            return Err(ApiError::new(Reason::OutOfSequence, message));
        }
        session.next_sequence = base_sequence.plus(events);
        session.recent_batches.push_back((base_sequence, self.end_offset, hlc));
        if session.recent_batches.len() > DEDUPLICATED_BATCHES_PER_PRODUCER {
            session.recent_batches.pop_front();
        }
        Ok(())
    }
}

#[derive(Debug)]
struct StoredBatch {
    base_offset: Offset,
    event_count: u32,
    hlc: Hlc,
    bytes: Bytes,
}

impl StoredBatch {
    fn end_offset(&self) -> Offset {
        self.base_offset.plus(u64::from(self.event_count))
    }

    fn to_batch(&self, lane: Lane, first_wanted: Offset) -> v1::Batch {
        v1::Batch {
            stream_offset_delta: None,
            lane: Some(lane.into()),
            base_offset: self.base_offset.0,
            events: self.event_count,
            hlc: self.hlc.0,
            batch: self.bytes.clone(),
            first_wanted: self.base_offset.max(first_wanted).0,
        }
    }
}

impl Stream {
    pub(super) fn new(metadata: v1::Stream) -> Self {
        let mut stream = Self { metadata, logs: BTreeMap::new() };
        stream.add_missing_partition_logs();
        stream
    }

    /// Adds logs to match the partition count in the settings.
    pub(super) fn add_missing_partition_logs(&mut self) {
        for partition in 0..self.partition_count() {
            self.logs.entry((Partition(partition), ORIGIN)).or_default();
        }
    }

    pub(super) fn id(&self) -> StreamId {
        StreamId(self.metadata.id)
    }

    pub(super) fn partition_count(&self) -> u32 {
        self.metadata.settings.as_ref().map_or(0, |settings| settings.partitions)
    }

    pub(super) fn lane(&self, partition: u32) -> Lane {
        Lane { stream: self.id(), partition: Partition(partition), origin: ORIGIN }
    }

    /// Returns the position after the last event of each partition.
    pub(super) fn end_cursor(&self) -> Cursor {
        self.cursor_from_lane_offsets(|log| log.end_offset)
    }

    fn cursor_from_lane_offsets(&self, offset_for: impl Fn(&LaneLog) -> Offset) -> Cursor {
        let mut cursor = Cursor::start(self.id());
        for (&(partition, origin), log) in &self.logs {
            cursor.set(origin, partition, offset_for(log));
        }
        cursor
    }

    /// Resolves a start position to a cursor.
    pub(crate) fn start_cursor(&self, from: &StartFrom) -> Result<Cursor, ApiError> {
        match from {
            StartFrom::Start => {
                let mut cursor = Cursor::start(self.id());
                while self.next_gap(&mut cursor, &[]).is_some() {}
                Ok(cursor)
            }
            StartFrom::End => Ok(self.end_cursor()),
            StartFrom::Time(time) => Ok(self.cursor_from_lane_offsets(|log| {
                let reaches_start_time = |stored_batch: &&StoredBatch| {
                    let view = BatchView::new(&stored_batch.bytes);
                    view.is_ok_and(|view| view.max_timestamp().unsigned_abs() >= time.0)
                };
                log.batches
                    .iter()
                    .find(reaches_start_time)
                    .map_or(log.end_offset, |stored_batch| stored_batch.base_offset.max(log.start_offset))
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
            self.metadata.settings.as_ref().map_or(EVENT_BYTES, |settings| event_bytes(&settings.labels));
        let batch =
            if request.batch.is_empty() { &request.batch_with_delivery_times } else { &request.batch };
        let batch_info =
            validate_batch(batch, &BatchLimits { max_event_bytes: event_bytes, ..BatchLimits::DEFAULT })
                .map_err(|error| ApiError::new(Reason::BadBatch, error.to_string()))?;
        if batch_info.has_delivery_times {
            check_delivery_times(batch, hlc.time())?;
        }
        let (lane, partitions) = (self.lane(request.partition), self.partition_count());
        let log = self.logs.get_mut(&(lane.partition, ORIGIN)).ok_or_else(|| {
            let message = format!(
                "partition {} does not exist: the partition count is {partitions}",
                request.partition
            );
            ApiError::new(Reason::NoSuchPartition, message)
        })?;
        let original_position = batch_info.producer.and_then(|producer| {
            let mut recent_batches = log.sessions.get(&producer.id)?.recent_batches.iter();
            recent_batches
                .find(|(base_sequence, ..)| *base_sequence == producer.base_sequence)
                .map(|(_, base, hlc)| (*base, *hlc))
        });
        if original_position.is_none() && request.partitions > 0 && request.partitions < partitions {
            let error = ApiError::new(Reason::PartitionsChanged, "partitions were added to the stream");
            return Err(error.with("partitions", partitions));
        }
        let (base, hlc) = original_position.unwrap_or((log.end_offset, hlc));
        if original_position.is_none() {
            if let Some(producer) = batch_info.producer {
                log.advance_producer_session(producer, batch_info.event_count, hlc)?;
            }
            log.append(batch.clone(), batch_info.event_count, hlc);
        }
        let first_position = v1::Position {
            lane: Some(lane.into()),
            offset: base.0,
            hlc: hlc.0,
            regions: vec![REGION_NAME.to_owned()],
            missing_regions: 0,
        };
        Ok(v1::PublishedBatch {
            first: Some(first_position),
            events: batch_info.event_count,
            duplicate: original_position.is_some(),
        })
    }

    /// Deletes the events before `cursor`.
    pub(super) fn trim(&mut self, cursor: &Cursor) {
        for (&(partition, origin), log) in &mut self.logs {
            log.start_offset = cursor.next(origin, partition).clamp(log.start_offset, log.end_offset);
            log.batches.retain(|stored_batch| stored_batch.end_offset() > log.start_offset);
        }
    }

    /// Returns the logs of `partitions`, or of all partitions if the list is empty.
    fn logs_of(&self, partitions: &[u32]) -> impl Iterator<Item = (&(Partition, Origin), &LaneLog)> {
        self.logs
            .iter()
            .filter(move |((partition, _), _)| partitions.is_empty() || partitions.contains(&partition.0))
    }

    /// Returns a trimmed range after `read_cursor` in `partitions`, and advances the cursor past that range.
    pub(super) fn next_gap(&self, read_cursor: &mut Cursor, partitions: &[u32]) -> Option<v1::Gap> {
        let (lane, first, next) = self.logs_of(partitions).find_map(|(&(partition, origin), log)| {
            let first = read_cursor.next(origin, partition);
            (first < log.start_offset).then_some((
                Lane { stream: self.id(), partition, origin },
                first,
                log.start_offset,
            ))
        })?;
        read_cursor.set(lane.origin, lane.partition, next);
        let reason = "the stream was trimmed".to_owned();
        Some(v1::Gap { lane: Some(lane.into()), first: first.0, next: next.0, reason })
    }

    /// Returns the earliest stored batch after `read_cursor` in `partitions`, and advances the cursor past that batch.
    /// If `partitions` is empty, all partitions are read.
    pub(super) fn next_batch(&self, read_cursor: &mut Cursor, partitions: &[u32]) -> Option<v1::Batch> {
        let next_batch_per_lane = self.logs_of(partitions).filter_map(|(&(partition, origin), log)| {
            let next_offset = read_cursor.next(origin, partition).max(log.start_offset);
            let stored_batch = log
                .batches
                .get(log.batches.partition_point(|stored_batch| stored_batch.end_offset() <= next_offset))?;
            Some((Lane { stream: self.id(), partition, origin }, next_offset, stored_batch))
        });
        let (lane, next_offset, stored_batch) =
            next_batch_per_lane.min_by_key(|(.., stored_batch)| stored_batch.hlc)?;
        read_cursor.set(lane.origin, lane.partition, stored_batch.end_offset());
        // The fake has one region, so a stream offset equals the lane offset.
        let stream_offset_delta = self.metadata.home.is_some().then_some(0);
        Some(v1::Batch { stream_offset_delta, ..stored_batch.to_batch(lane, next_offset) })
    }

    /// Appends a batch to a lane of any origin, without checking its producer.
    pub(super) fn append_mirrored(
        &mut self,
        lane: (Partition, Origin),
        batch: Bytes,
        hlc: Hlc,
    ) -> Result<(), ApiError> {
        let batch_info = validate_batch(&batch, &BatchLimits::FOR_STORED_BATCHES)
            .map_err(|error| ApiError::new(Reason::BadBatch, error.to_string()))?;
        self.logs.entry(lane).or_default().append(batch, batch_info.event_count, hlc);
        Ok(())
    }

    /// Returns the batches of each lane.
    pub(super) fn batches(&self) -> BTreeMap<(Partition, Origin), Vec<v1::Batch>> {
        let mut lanes = BTreeMap::new();
        for (&(partition, origin), log) in &self.logs {
            let lane = Lane { stream: self.id(), partition, origin };
            let batches =
                log.batches.iter().map(|stored_batch| stored_batch.to_batch(lane, stored_batch.base_offset));
            lanes.insert((partition, origin), batches.collect());
        }
        lanes
    }

    /// Corrupts the batches that `filter` selects by lane and base offset, flipping one bit in each.
    pub(super) fn corrupt_batches(&mut self, filter: impl Fn(Lane, Offset) -> bool) {
        let stream = self.id();
        for (&(partition, origin), log) in &mut self.logs {
            let lane = Lane { stream, partition, origin };
            for stored_batch in
                log.batches.iter_mut().filter(|stored_batch| filter(lane, stored_batch.base_offset))
            {
                let mut bytes = stored_batch.bytes.to_vec();
                bytes[stored_batch.bytes.len() - 1] ^= 1;
                stored_batch.bytes = bytes.into();
            }
        }
    }

    pub(super) fn expire_producers(&mut self) {
        self.logs.values_mut().for_each(|log| log.sessions.clear());
    }
}

fn check_delivery_times(batch: &Bytes, now: Timestamp) -> Result<(), ApiError> {
    let records = decode_batch(batch.clone(), &BatchLimits::FOR_STORED_BATCHES)
        .map_err(|error| ApiError::new(Reason::BadBatch, error.to_string()))?;
    for (index, event) in records.borrowed_events([DELIVER_AT_HEADER]).enumerate() {
        if let Some(Err(error)) = event.headers[0].map(|value| delivery_delay(value, now)) {
            return Err(ApiError::new(Reason::BadBatch, error.to_string()).with("event_index", index));
        }
    }
    Ok(())
}

/// Returns a batch's events from `first_wanted` on.
pub(super) fn decode_batch_records(batch: &v1::Batch) -> impl Iterator<Item = Record> + use<> {
    let first_offset = Offset(batch.first_wanted);
    // Ignore decoding errors, because the batch was validated when it was published.
    let records = decode_batch(batch.batch.clone(), &BatchLimits::FOR_STORED_BATCHES).into_iter().flatten();
    records.filter(move |record| record.offset >= first_offset)
}
