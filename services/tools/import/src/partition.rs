//! Copies one partition: records the Kafka offsets of fetched events in the journal, and then publishes their batches.
//! Each event is always published with the sequence number that the journal assigns it, so retries cannot duplicate it.
//! If offsets are kept, batches are placed at their Kafka offsets instead, and the lane ends at the next offset to fetch.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kafka_protocol::messages::BrokerId;
use meridian_batch::rewrite_batch_producer;
use meridian_sdk::{Client, Latest, Reason, SdkError, v1};
use meridian_types::limits::{LARGE_EVENT_BYTES, MESSAGE_BYTES_LABEL};
use meridian_types::{Lane, Offset, Partition, StreamId};
use parking_lot::Mutex;
use uuid::Uuid;

use crate::ImportError;
use crate::convert::{ConvertError, ConvertedBatch, FetchedRecords, convert_fetched_records};
use crate::journal::ImportJournal;
use crate::journal_entry::{CopiedEventCount, JournalRecord, KeptOffsets};
use crate::kafka::{FetchResult, KafkaClient, ListOffsetsTarget, TopicPartition};
use crate::kept_offsets::verify_imported_lane;
use crate::offset_map::{KafkaOffset, KafkaOffsetRun, OffsetMode};
use crate::resume_point::{self, CopyPosition, ImportProducerSession};
use crate::schemas::SchemaCopier;

/// How often a busy partition that keeps its offsets records its progress. A resumed import reads what was stored since.
const KEPT_OFFSETS_CHECKPOINT_INTERVAL: Duration = Duration::from_secs(30);

/// Problems to skip that would otherwise stop the import.
#[derive(Clone, Copy, Debug, Default)]
pub struct SkipOptions {
    /// Skip events that exceed the stream's size limit.
    pub skip_oversized_events: bool,
    /// Skip events that Kafka deleted before they were copied.
    pub skip_deleted_events: bool,
    /// Assume that any events already deleted from the destination stream came from the import, not from other
    /// publishers.
    pub assume_deleted_events_were_imported: bool,
}

/// The clients and options shared by all partition copiers.
pub(crate) struct ImportContext {
    pub kafka: KafkaClient,
    pub client: Client,
    pub journal: ImportJournal,
    pub schema_copier: Option<Arc<SchemaCopier>>,
    pub timeout: Duration,
    pub skip_options: SkipOptions,
    pub offset_mode: OffsetMode,
    /// Messages that have not been shown to the user yet.
    pub warnings: Mutex<Vec<String>>,
}

impl ImportContext {
    pub fn warn(&self, text: String) {
        self.warnings.lock().push(text);
    }

    pub fn keeps_offsets(&self) -> bool {
        self.offset_mode == OffsetMode::Keep
    }

    /// Checks that a partition that keeps its offsets can resume at its end, and returns the number of copied events.
    pub async fn verify_kept_offsets(
        &self,
        stream: &str,
        partition: Partition,
        latest: &Latest,
    ) -> Result<u64, ImportError> {
        let checkpoint =
            self.journal.state().kept_offsets(latest.cursor.stream, partition).unwrap_or_default();
        let assume_import_only = self.skip_options.assume_deleted_events_were_imported;
        Box::pin(verify_imported_lane(
            &self.client,
            (stream, partition),
            latest,
            checkpoint,
            assume_import_only,
            self.timeout,
        ))
        .await
    }
}

pub(crate) struct PartitionCopier {
    context: Arc<ImportContext>,
    pub topic_partition: TopicPartition,
    pub topic_id: Uuid,
    pub stream: String,
    pub lane: Lane,
    /// The largest event that the stream accepts.
    max_event_bytes: usize,
    state: Mutex<PartitionCopyState>,
    /// Serialises the storing of fetched batches, because a partition's old and new leader may both respond. The flag
    /// is true once this import run has stored a batch.
    has_stored_batch: tokio::sync::Mutex<bool>,
}

/// The progress of one partition's copy.
#[derive(Clone, Debug, Default)]
pub(crate) struct PartitionCopyState {
    pub copy_position: CopyPosition,
    /// The Kafka offset before which everything is copied.
    pub next_kafka_offset: KafkaOffset,
    pub leader: Option<BrokerId>,
    /// The time since which fetching has failed, and the latest error.
    pub read_error: Option<(Instant, String)>,
    /// When the count of copied events last changed. `None` while batches that the count does not yet include may be in
    /// flight.
    copied_count_unchanged_since: Option<Instant>,
    /// Whether the journal may hold an exact count of copied events. That count must be invalidated before more events
    /// are stored.
    is_checkpointed: bool,
    /// When this run last wrote a checkpoint with kept offsets.
    kept_offsets_recorded_at: Option<Instant>,
    is_stopped: bool,
}

impl PartitionCopier {
    /// Creates a copier, and finds out how much of the partition is already copied.
    pub async fn open(
        context: &Arc<ImportContext>,
        (topic_partition, topic_id): (TopicPartition, Uuid),
        (stream, latest): (&str, &Latest),
        max_event_bytes: usize,
    ) -> Result<Arc<Self>, ImportError> {
        let lane = Lane {
            stream: latest.cursor.stream,
            partition: topic_partition.partition,
            origin: latest.confirmed,
        };
        let (context, stream) = (Arc::clone(context), stream.to_owned());
        let copier = Self {
            context,
            topic_partition,
            topic_id,
            stream,
            lane,
            max_event_bytes,
            state: Mutex::default(),
            has_stored_batch: false.into(),
        };
        // Another run may have started between this run's plan and its claim.
        let mode_conflict = copier
            .context
            .journal
            .state()
            .mode_conflict(copier.destination_stream(), copier.context.offset_mode);
        if let Some(reason) = mode_conflict {
            return Err(ImportError::InvalidInput(reason));
        }
        if copier.context.keeps_offsets() {
            copier.resume_at_lane_end(latest).await?;
            return Ok(Arc::new(copier));
        }
        let recorded_count = copier.copied_count_in_journal();
        copier.state.lock().is_checkpointed = recorded_count.is_exact;
        copier.load_copy_position(latest, recorded_count).await?;
        Ok(Arc::new(copier))
    }

    pub fn state(&self) -> PartitionCopyState {
        self.state.lock().clone()
    }

    pub fn set_leader(&self, leader: Option<BrokerId>) {
        self.state.lock().leader = leader;
    }

    /// Returns whether the journal records the Kafka offset at which copying starts. Once that offset is recorded, any
    /// later event that Kafka deletes before it is copied counts as lost.
    pub fn has_start_offset(&self) -> bool {
        if self.context.keeps_offsets() {
            return self.kept_offsets_in_journal().is_some();
        }
        let copied_events = self.state().copy_position.copied_events;
        self.context.journal.with_offset_map(self.lane.stream, self.lane.partition, |map| {
            map.offset_of(copied_events).is_some()
        })
    }

    /// Records the Kafka partition's start offset, unless one is already recorded. The offset is recorded even for a
    /// partition with no events.
    pub async fn record_start_offset(&self, start: KafkaOffset) -> Result<(), ImportError> {
        let _guard = self.has_stored_batch.lock().await;
        if self.has_start_offset() { Ok(()) } else { self.skip_to(start).await }
    }

    /// Stops storing new batches. Those in flight still complete.
    pub fn stop(&self) {
        self.state.lock().is_stopped = true;
    }

    /// Writes the count of copied events to the journal, if nothing was stored for `min_idle_time`.
    pub async fn checkpoint_copied_count(&self, min_idle_time: Duration) -> Result<(), ImportError> {
        let is_checkpoint_due = |state: &PartitionCopyState| {
            let is_recorded = self.copied_count_in_journal()
                == CopiedEventCount { copied_events: state.copy_position.copied_events, is_exact: true };
            !is_recorded
                && state.copied_count_unchanged_since.is_some_and(|since| since.elapsed() >= min_idle_time)
        };
        // If no checkpoint is due, a running copier returns without taking the lock. A stopped copier always takes the
        // lock, in order to wait for the batches in flight.
        let state_before_lock = self.state();
        if !state_before_lock.is_stopped && !is_checkpoint_due(&state_before_lock) {
            return Ok(());
        }
        let _guard = self.has_stored_batch.lock().await;
        let state = self.state();
        if !is_checkpoint_due(&state) {
            return Ok(());
        }
        self.context.journal.check_ownership(self.destination_stream())?;
        if self.context.keeps_offsets() {
            // A checkpoint must not pass for the start offset, which is not known yet.
            return if self.has_start_offset() {
                self.record_kept_offsets(state.next_kafka_offset).await
            } else {
                Ok(())
            };
        }
        self.state.lock().is_checkpointed = true;
        let record = JournalRecord::Checkpoint {
            partition: self.lane.partition,
            copied_events: state.copy_position.copied_events,
            kept_offsets: None,
        };
        self.context.journal.append(self.destination_stream(), record).await
    }

    fn copied_count_in_journal(&self) -> CopiedEventCount {
        self.context.journal.state().copied_count(self.lane.stream, self.lane.partition)
    }

    /// Translates a consumer's Kafka offset into a stream offset. The result is capped at the end of the copied events,
    /// and at the first event from a publisher other than the import. The consumer may therefore get duplicates, but
    /// misses no event.
    pub fn kafka_to_stream_offset(&self, next_offset: KafkaOffset) -> Offset {
        if self.context.keeps_offsets() {
            return Offset(next_offset.min(self.state().next_kafka_offset).0);
        }
        let CopyPosition { copied_events, first_interleaved_offset, .. } = self.state().copy_position;
        let event_number =
            self.context.journal.with_offset_map(self.lane.stream, self.lane.partition, |map| {
                map.event_number_at(next_offset)
            });
        Offset(
            event_number
                .min(copied_events)
                .min(first_interleaved_offset.map_or(copied_events, |from| from.0)),
        )
    }

    /// Handles the result of a fetch from `fetch_offset`. Returns `false` if the partition is temporarily unreadable.
    pub async fn on_fetch(
        &self,
        fetch_offset: KafkaOffset,
        fetch_result: FetchResult,
    ) -> Result<bool, ImportError> {
        let mut has_stored_batch = self.has_stored_batch.lock().await;
        let complete_until = KafkaOffset(self.kept_offsets_in_journal().unwrap_or_default().complete_until.0);
        let store_result = match fetch_result {
            _ if self.state().next_kafka_offset != fetch_offset || self.state().is_stopped => Ok(()),
            // A marker was journalled, but not stored.
            _ if fetch_offset < complete_until => self.skip_to(complete_until).await,
            FetchResult::Records(fetched) => {
                self.store_fetched(fetch_offset, fetched, &mut has_stored_batch).await
            }
            FetchResult::OutOfRange => self.on_out_of_range(fetch_offset).await,
            FetchResult::Failed(error) => Err(error),
        };
        let mut state = self.state.lock();
        state.read_error = match store_result {
            Ok(()) => None,
            Err(ImportError::Unreachable(reason)) => {
                Some((state.read_error.as_ref().map_or_else(Instant::now, |(since, _)| *since), reason))
            }
            Err(error) => return Err(error),
        };
        Ok(state.read_error.is_none())
    }

    fn destination_stream(&self) -> (&str, StreamId) {
        (&self.stream, self.lane.stream)
    }

    /// Reads the end of the destination partition, so that copying resumes after the events that it already has.
    async fn load_copy_position(
        &self,
        latest: &Latest,
        recorded_count: CopiedEventCount,
    ) -> Result<(), ImportError> {
        let ImportContext { client, journal, timeout, skip_options, .. } = &*self.context;
        let checkpoint = (recorded_count, skip_options.assume_deleted_events_were_imported);
        let tail = resume_point::find_copy_position(
            client,
            &self.stream,
            self.lane.partition,
            latest,
            checkpoint,
            *timeout,
        )
        .await?;
        let next_offset = journal
            .with_offset_map(self.lane.stream, self.lane.partition, |map| map.offset_of(tail.copied_events));
        if next_offset.is_none() && tail.copied_events > 0 {
            let reason = format!(
                "cannot resume the import: stream {} contains events that were not imported from {}",
                self.stream, self.topic_partition
            );
            return Err(ImportError::InvalidInput(reason));
        }
        let mut state = self.state.lock();
        (state.copy_position, state.next_kafka_offset) = (tail, next_offset.unwrap_or_default());
        state.copied_count_unchanged_since = Some(Instant::now());
        Ok(())
    }

    async fn store_fetched(
        &self,
        fetch_offset: KafkaOffset,
        fetched: FetchedRecords,
        has_stored_batch: &mut bool,
    ) -> Result<(), ImportError> {
        let conversion = convert_fetched_records(
            fetched,
            fetch_offset,
            self.max_event_bytes,
            self.context.skip_options.skip_oversized_events,
            self.context.offset_mode,
        );
        if let Some(schemas) = &self.context.schema_copier {
            schemas.copy_schemas_used_by(&self.topic_partition.topic, &conversion.batches).await?;
        }
        for offset in &conversion.skipped_offsets {
            self.context.warn(format!(
                "skipped an event that is too large: offset {} in {}",
                offset.0, self.topic_partition
            ));
        }
        if conversion.batches.is_empty() && conversion.next_offset != fetch_offset {
            self.skip_to(conversion.next_offset).await?;
        }
        let mut remaining_batches = &conversion.batches[..];
        if self.context.keeps_offsets() && !remaining_batches.is_empty() {
            Box::pin(self.place_events(remaining_batches, conversion.next_offset)).await?;
            remaining_batches = &[];
        }
        while !remaining_batches.is_empty() {
            // Publish this run's first batch in a request of its own. The previous import run may still have batches
            // in flight, and a single-batch request cannot end up partly stored.
            let batches_to_publish;
            (batches_to_publish, remaining_batches) =
                remaining_batches.split_at(remaining_batches.len().min(if *has_stored_batch {
                    Client::BATCHES_AT_ONCE
                } else {
                    1
                }));
            let next_offset = remaining_batches
                .first()
                .and_then(|batch| batch.offset_runs.first())
                .map_or(conversion.next_offset, |run| run.1);
            if !self.publish_batches(batches_to_publish, next_offset, *has_stored_batch).await? {
                return Ok(());
            }
            *has_stored_batch = true;
        }
        conversion
            .error
            .map_or(Ok(()), |convert_error| Err(self.to_import_error(&convert_error, conversion.next_offset)))
    }

    /// Advances to a later Kafka offset and records the skip in the journal. Without that record, a later run would
    /// report lost events once Kafka deletes the skipped range.
    async fn skip_to(&self, next_offset: KafkaOffset) -> Result<(), ImportError> {
        if self.context.keeps_offsets() {
            return Box::pin(self.extend_lane_to(next_offset)).await;
        }
        let copied_events = self.state().copy_position.copied_events;
        self.record_offsets_in_journal(vec![KafkaOffsetRun(copied_events, next_offset)], copied_events)
            .await?;
        self.state.lock().next_kafka_offset = next_offset;
        Ok(())
    }

    /// Records in the journal how a range of Kafka offsets maps to the stream's offsets. Returns `false` if the journal
    /// already has this mapping.
    async fn record_offsets_in_journal(
        &self,
        offset_runs: Vec<KafkaOffsetRun>,
        last_event_number: u64,
    ) -> Result<bool, ImportError> {
        let (journal, partition) = (&self.context.journal, self.lane.partition);
        journal.check_ownership(self.destination_stream())?;
        if journal.with_offset_map(self.lane.stream, partition, |map| {
            map.matches_runs(&offset_runs, last_event_number)
        }) {
            return Ok(false);
        }
        journal
            .append(self.destination_stream(), JournalRecord::KafkaOffsets { partition, offset_runs })
            .await
            .map(|()| true)
    }

    /// Publishes batches and sets the next fetch offset to `next_offset`. Returns `false` if another import run had
    /// already stored the batches, in which case copying resumes after that run's events.
    async fn publish_batches(
        &self,
        converted_batches: &[ConvertedBatch],
        next_offset: KafkaOffset,
        has_stored_batch: bool,
    ) -> Result<bool, ImportError> {
        let ImportContext { client, journal, .. } = &*self.context;
        let CopyPosition { copied_events, mut session, mut first_interleaved_offset } =
            self.state().copy_position;
        let (mut offset_runs, mut first_event_numbers, mut end_event_number) =
            (Vec::new(), Vec::new(), copied_events);
        for converted_batch in converted_batches {
            converted_batch
                .offset_runs
                .iter()
                .for_each(|run| KafkaOffsetRun(end_event_number + run.0, run.1).append_to(&mut offset_runs));
            first_event_numbers.push(end_event_number);
            end_event_number += u64::from(converted_batch.event_count);
        }
        KafkaOffsetRun(end_event_number, next_offset).append_to(&mut offset_runs);
        if self.state().is_checkpointed {
            journal
                .append(
                    self.destination_stream(),
                    JournalRecord::InvalidateCheckpoint { partition: self.lane.partition },
                )
                .await?;
            self.state.lock().is_checkpointed = false;
        }
        let has_recorded_offsets = self.record_offsets_in_journal(offset_runs, end_event_number).await?;
        // The count of copied events is exact for now. It could become inexact only if retention deleted a batch
        // stored after this point, and no such batch exists yet.
        let checkpoint = CopiedEventCount { copied_events, is_exact: true };
        if session.producer_for_batch_at(end_event_number).is_none() {
            session = ImportProducerSession(copied_events);
        }
        let stored_batches = loop {
            let batches = converted_batches.iter().zip(&first_event_numbers).map(|(item, event_number)| {
                rewrite_batch_producer(&item.batch, session.producer_for_batch_at(*event_number))
            });
            let batches: Vec<Bytes> = batches
                .collect::<Result<_, _>>()
                .map_err(|error| self.to_import_error(&error.into(), next_offset))?;
            self.state.lock().copied_count_unchanged_since = None;
            let rejection = match client
                .publish_batches(self.destination_stream(), self.lane.partition, &batches)
                .await
            {
                Ok(stored_batches)
                    if has_stored_batch || stored_batches.iter().all(|batch| !batch.was_there) =>
                {
                    break stored_batches;
                }
                Ok(_) => None,
                Err(SdkError::Refused(error))
                    if matches!(error.reason, Reason::OutOfSequence | Reason::ProducerExpired) =>
                {
                    Some(error)
                }
                Err(error) => return Err(error.into()),
            };
            journal.refresh().await?;
            journal.check_ownership(self.destination_stream())?;
            let end_cursor = client.latest(&self.stream).await?;
            self.load_copy_position(&end_cursor, checkpoint).await?;
            match rejection {
                // Nothing new was stored. If the cluster has expired the idle producer, retry with a new one.
                Some(error) if self.state().copy_position.copied_events == copied_events => {
                    match error.reason {
                        Reason::ProducerExpired if session != ImportProducerSession(copied_events) => {
                            session = ImportProducerSession(copied_events)
                        }
                        _ => return Err(SdkError::Refused(error).into()),
                    }
                }
                _ if has_recorded_offsets && !has_stored_batch => {
                    journal
                        .append(
                            self.destination_stream(),
                            JournalRecord::UndoKafkaOffsets { partition: self.lane.partition },
                        )
                        .await?;
                    return self.load_copy_position(&end_cursor, checkpoint).await.map(|()| false);
                }
                _ => return Ok(false),
            }
        };
        for (batch, event_number) in stored_batches.iter().zip(first_event_numbers) {
            if batch.lane != self.lane {
                let reason = format!(
                    "cannot continue the import: the destination region was restored, or the stream's home was \
                     moved, while the import was running; delete stream {} and import the topic again",
                    self.stream
                );
                return Err(ImportError::Rejected(reason));
            }
            if batch.first.0 != event_number && first_interleaved_offset.is_none() {
                first_interleaved_offset = Some(Offset(event_number));
                self.context.warn(format!(
                    "stream {} is receiving events both from other clients and from Kafka ({}). Order \
                     between the two sources is not preserved. Any group that you switch to Meridian \
                     from now on will receive some events twice",
                    self.stream, self.topic_partition
                ));
            }
        }
        let mut state = self.state.lock();
        (state.copy_position, state.next_kafka_offset) = (
            CopyPosition { copied_events: end_event_number, session, first_interleaved_offset },
            next_offset,
        );
        state.copied_count_unchanged_since = Some(Instant::now());
        Ok(true)
    }

    fn kept_offsets_in_journal(&self) -> Option<KeptOffsets> {
        self.context
            .journal
            .state()
            .kept_offsets(self.lane.stream, self.lane.partition)
            .map(|(offsets, _)| offsets)
    }

    async fn resume_at_lane_end(&self, latest: &Latest) -> Result<(), ImportError> {
        let lane_end = latest.cursor.next(self.lane.origin, self.lane.partition);
        if latest.confirmed != self.lane.origin
            || lane_end < self.kept_offsets_in_journal().unwrap_or_default().lane_end
        {
            return Err(ImportError::Rejected(format!(
                "cannot continue the import: the destination region was restored, or has lost imported events; delete \
                 stream {} and import the topic again",
                self.stream
            )));
        }
        let copied_events =
            self.context.verify_kept_offsets(&self.stream, self.lane.partition, latest).await?;
        self.set_lane_end(lane_end, copied_events);
        Ok(())
    }

    fn set_lane_end(&self, lane_end: Offset, copied_events: u64) {
        let mut state = self.state.lock();
        (state.next_kafka_offset, state.copy_position.copied_events) =
            (KafkaOffset(lane_end.0), copied_events);
        state.copied_count_unchanged_since = Some(Instant::now());
    }

    /// Records the lane's end, and that there is nothing to copy from there to `next_offset`.
    async fn record_kept_offsets(&self, next_offset: KafkaOffset) -> Result<(), ImportError> {
        let (state, recorded) = (self.state(), self.kept_offsets_in_journal().unwrap_or_default());
        let record = JournalRecord::Checkpoint {
            partition: self.lane.partition,
            copied_events: state.copy_position.copied_events,
            kept_offsets: Some(KeptOffsets {
                lane_end: Offset(state.next_kafka_offset.0),
                complete_until: recorded.complete_until.max(Offset(next_offset.0)),
            }),
        };
        self.context.journal.append(self.destination_stream(), record).await?;
        self.state.lock().kept_offsets_recorded_at = Some(Instant::now());
        Ok(())
    }

    /// Stores dense batches at their Kafka offsets, and makes the lane end at `next_offset`.
    async fn place_events(
        &self,
        batches: &[ConvertedBatch],
        next_offset: KafkaOffset,
    ) -> Result<(), ImportError> {
        let state = self.state();
        if state.kept_offsets_recorded_at.is_none_or(|at| at.elapsed() >= KEPT_OFFSETS_CHECKPOINT_INTERVAL) {
            self.record_kept_offsets(state.next_kafka_offset).await?;
        }
        let (mut event_number, mut placed) = (state.copy_position.copied_events, Vec::new());
        for converted in batches {
            let offset = converted.offset_runs[0].1;
            let producer =
                ImportProducerSession::for_placed_batch(event_number).producer_for_batch_at(event_number);
            let batch = rewrite_batch_producer(&converted.batch, producer)
                .map_err(|error| self.to_import_error(&error.into(), offset))?;
            placed.push(v1::PlacedBatch { offset: offset.0, hlc: 0, batch, ends_gap: false });
            event_number += u64::from(converted.event_count);
        }
        self.place_batches(placed, event_number).await?;
        if self.state().next_kafka_offset < next_offset {
            self.extend_lane_to(next_offset).await?;
        }
        Ok(())
    }

    /// Ends a hole with a marker, so that new events do not reuse Kafka's offsets below `next_offset`.
    async fn extend_lane_to(&self, next_offset: KafkaOffset) -> Result<(), ImportError> {
        self.record_kept_offsets(next_offset).await?;
        let state = self.state();
        if next_offset <= state.next_kafka_offset {
            return Ok(());
        }
        let marker = v1::PlacedBatch { offset: next_offset.0 - 1, ..Default::default() };
        self.place_batches(vec![marker], state.copy_position.copied_events).await
    }

    /// Appends `batches` to the lane. `copied_events` includes their events.
    async fn place_batches(
        &self,
        batches: Vec<v1::PlacedBatch>,
        copied_events: u64,
    ) -> Result<(), ImportError> {
        let ImportContext { client, journal, .. } = &*self.context;
        journal.check_ownership(self.destination_stream())?;
        let (admin, previous_end) = (client.admin(), Offset(self.state().next_kafka_offset.0));
        match Box::pin(admin.place_batches(&self.stream, self.lane, previous_end, batches)).await {
            Ok(lane_end) => {
                self.set_lane_end(lane_end, copied_events);
                Ok(())
            }
            // If the lane only received batches that an earlier run had in flight, fetch again from its new end.
            Err(SdkError::Refused(error)) if error.reason == Reason::OutOfSequence => {
                let latest = client.latest(&self.stream).await?;
                journal.refresh().await?;
                journal.check_ownership(self.destination_stream())?;
                self.resume_at_lane_end(&latest).await?;
                Err(ImportError::Unreachable(SdkError::Refused(error).to_string()))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Handles an out-of-range offset by checking whether Kafka deleted or lost events.
    async fn on_out_of_range(&self, fetch_offset: KafkaOffset) -> Result<(), ImportError> {
        let (PartitionCopyState { leader, .. }, topic_partition) = (self.state(), &self.topic_partition);
        let partition_and_leader = [(topic_partition.clone(), leader)];
        let log_start_offset =
            self.context.kafka.list_offsets(&partition_and_leader, ListOffsetsTarget::Start).await?
                [topic_partition];
        if fetch_offset < log_start_offset {
            if self.has_start_offset() {
                let message = format!(
                    "Kafka deleted offsets {} to {} of {topic_partition} before they were copied",
                    fetch_offset.0,
                    log_start_offset.0 - 1
                );
                if !self.context.skip_options.skip_deleted_events {
                    return Err(ImportError::Rejected(format!(
                        "{message}. Increase the topic's retention, then add --skip-dropped to continue \
                         without the deleted events"
                    )));
                }
                self.context.warn(message);
            }
            return self.skip_to(log_start_offset).await;
        }
        let log_end_offset =
            self.context.kafka.list_offsets(&partition_and_leader, ListOffsetsTarget::End).await?
                [topic_partition];
        if log_end_offset < fetch_offset {
            return Err(ImportError::Rejected(format!(
                "{topic_partition} ends at offset {}, but the import has already reached offset {}. Either the \
                 topic was recreated, or Kafka has lost events. Delete stream {} and import the topic \
                 again",
                log_end_offset.0, fetch_offset.0, self.stream
            )));
        }
        Err(ImportError::Unreachable(format!(
            "Kafka is temporarily unable to return offset {} of {topic_partition}",
            fetch_offset.0
        )))
    }

    fn to_import_error(&self, convert_error: &ConvertError, location: KafkaOffset) -> ImportError {
        let location = format!("offset {} in {}", location.0, self.topic_partition);
        match convert_error {
            ConvertError::EventTooLarge { event_bytes, header_count } => {
                let (stream, max_bytes) = (&self.stream, self.max_event_bytes);
                let raise_limit_hint = match (max_bytes + 1..=LARGE_EVENT_BYTES).contains(event_bytes) {
                    true => format!(
                        ", or raise the limit with `meridian stream update {stream} --label \
                         {MESSAGE_BYTES_LABEL}={LARGE_EVENT_BYTES}`"
                    ),
                    false => String::new(),
                };
                ImportError::InvalidInput(format!(
                    "the event at {location} has {event_bytes} bytes and {header_count} headers, but stream {stream} \
                     accepts at most {max_bytes} bytes and {} headers. All earlier events were copied; skip \
                     such events with --skip-too-large{raise_limit_hint}",
                    meridian_batch::BatchLimits::DEFAULT.max_headers_per_event
                ))
            }
            ConvertError::OldMessageFormat => ImportError::InvalidInput(format!(
                "the events at {location} use a message format older than Kafka 0.11: copy this topic with \
                 MirrorMaker 2"
            )),
            ConvertError::Damaged(error) => {
                ImportError::Rejected(format!("cannot decode the Kafka batch at {location}: {error}"))
            }
        }
    }
}
