//! Copies one partition: records the Kafka offsets of fetched events in the journal, and then publishes their batches.
//! Each event is always published with the sequence number that the journal assigns it, so retries cannot duplicate it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kafka_protocol::messages::BrokerId;
use meridian_batch::reissue;
use meridian_sdk::{Client, Latest, Reason, SdkError};
use meridian_types::limits::{LARGE_EVENT_BYTES, MESSAGE_BYTES_LABEL};
use meridian_types::{Lane, Offset, StreamId};
use parking_lot::Mutex;
use uuid::Uuid;

use crate::ImportError;
use crate::convert::{ConvertError, ConvertedBatch, FetchedRecords, convert};
use crate::journal::Journal;
use crate::journal_entry::{CopiedCount, JournalRecord};
use crate::kafka::{FetchResult, KafkaClient, OffsetSpec, TopicPartition};
use crate::offset_map::{KafkaOffset, OffsetRun};
use crate::tail::{self, CopiedTail, ProducerSession};

/// Problems to skip that would otherwise stop the import.
#[derive(Clone, Copy, Debug, Default)]
pub struct SkipOptions {
    /// Skip events that exceed the stream's size limit.
    pub too_large: bool,
    /// Skip events that Kafka deleted before they were copied.
    pub dropped: bool,
    /// Assume that all events deleted from a stream had been imported, and not published by others.
    pub assume_import_only: bool,
}

/// The clients and options shared by all partition copiers.
pub(crate) struct ImportContext {
    pub kafka: KafkaClient,
    pub client: Client,
    pub journal: Journal,
    pub timeout: Duration,
    pub skips: SkipOptions,
    /// Messages that have not been shown to the user yet.
    pub warnings: Mutex<Vec<String>>,
}

impl ImportContext {
    pub fn warn(&self, text: String) {
        self.warnings.lock().push(text);
    }
}

pub(crate) struct PartitionCopier {
    shared: Arc<ImportContext>,
    pub topic_partition: TopicPartition,
    pub topic_id: Uuid,
    pub stream: String,
    pub lane: Lane,
    /// The largest event that the stream accepts.
    event_bytes: usize,
    state: Mutex<CopierState>,
    /// Serialises stores, because a partition's old and new leader may both respond. The flag is true once this import
    /// run has stored a batch.
    store_lock: tokio::sync::Mutex<bool>,
}

/// The progress of one partition's copy.
#[derive(Clone, Debug, Default)]
pub(crate) struct CopierState {
    pub tail: CopiedTail,
    /// The Kafka offset before which everything is copied.
    pub next: KafkaOffset,
    pub leader: Option<BrokerId>,
    /// The time since which fetching has failed, and the latest error.
    pub read_error: Option<(Instant, String)>,
    /// When `tail` last changed. `None` while batches may be in flight that `tail` does not count yet.
    stable_since: Option<Instant>,
    /// True if the journal may hold an exact count of copied events, which must be invalidated before more events are
    /// stored.
    is_checkpointed: bool,
    is_stopped: bool,
}

impl PartitionCopier {
    /// Creates a copier, and finds out how much of the partition is already copied.
    pub async fn open(
        shared: &Arc<ImportContext>,
        (topic_partition, topic_id): (TopicPartition, Uuid),
        (stream, latest): (&str, &Latest),
        event_bytes: usize,
    ) -> Result<Arc<Self>, ImportError> {
        let lane = Lane {
            stream: latest.cursor.stream,
            partition: topic_partition.partition,
            origin: latest.confirmed,
        };
        let (shared, stream) = (Arc::clone(shared), stream.to_owned());
        let copier = Self {
            shared,
            topic_partition,
            topic_id,
            stream,
            lane,
            event_bytes,
            state: Mutex::default(),
            store_lock: false.into(),
        };
        let recorded = copier.recorded_count();
        copier.state.lock().is_checkpointed = recorded.is_exact;
        copier.load_tail(latest, recorded).await?;
        Ok(Arc::new(copier))
    }

    pub fn state(&self) -> CopierState {
        self.state.lock().clone()
    }

    pub fn set_leader(&self, leader: Option<BrokerId>) {
        self.state.lock().leader = leader;
    }

    /// Returns whether the journal records the Kafka offset at which copying starts. If Kafka deletes uncopied events
    /// after that offset, they count as lost.
    pub fn has_start_offset(&self) -> bool {
        let copied = self.state().tail.copied;
        self.shared
            .journal
            .with_offset_map(self.lane.stream, self.lane.partition, |map| map.offset_of(copied).is_some())
    }

    /// Records the Kafka partition's start offset, even if it has no events.
    pub async fn record_start(&self, start: KafkaOffset) -> Result<(), ImportError> {
        let _guard = self.store_lock.lock().await;
        if self.has_start_offset() { Ok(()) } else { self.skip_to(start).await }
    }

    /// Stops storing new batches. Those in flight still complete.
    pub fn stop(&self) {
        self.state.lock().is_stopped = true;
    }

    /// Writes the count of copied events to the journal, if nothing was stored for `min_idle_time`.
    pub async fn checkpoint(&self, after: Duration) -> Result<(), ImportError> {
        let is_due = |state: &CopierState| {
            let is_recorded =
                self.recorded_count() == CopiedCount { copied: state.tail.copied, is_exact: true };
            !is_recorded && state.stable_since.is_some_and(|since| since.elapsed() >= after)
        };
        // A running copier returns early if no checkpoint is due. A stopped copier takes the lock anyway, to wait for
        // batches in flight.
        let before = self.state();
        if !before.is_stopped && !is_due(&before) {
            return Ok(());
        }
        let _guard = self.store_lock.lock().await;
        let state = self.state();
        if !is_due(&state) {
            return Ok(());
        }
        self.shared.journal.check_ownership(self.target())?;
        self.state.lock().is_checkpointed = true;
        let record = JournalRecord::Rests { partition: self.lane.partition, copied: state.tail.copied };
        self.shared.journal.append(self.target(), record).await
    }

    fn recorded_count(&self) -> CopiedCount {
        self.shared.journal.state().count(self.lane.stream, self.lane.partition)
    }

    /// Translates a consumer's Kafka offset into a stream offset, capped at the end of the copied events. It is also
    /// capped at the first event of another publisher, so the consumer may get duplicates but misses nothing.
    pub fn translate_offset(&self, next: KafkaOffset) -> Offset {
        let CopiedTail { copied, mixed_from, .. } = self.state().tail;
        let number = self
            .shared
            .journal
            .with_offset_map(self.lane.stream, self.lane.partition, |map| map.number_at(next));
        Offset(number.min(copied).min(mixed_from.map_or(copied, |from| from.0)))
    }

    /// Handles the result of a fetch from `fetch_offset`. Returns `false` if the partition is temporarily unreadable.
    pub async fn on_fetch(&self, from: KafkaOffset, read: FetchResult) -> Result<bool, ImportError> {
        let mut has_stored = self.store_lock.lock().await;
        let outcome = match read {
            _ if self.state().next != from || self.state().is_stopped => Ok(()),
            FetchResult::Records(fetched) => self.store(from, fetched, &mut has_stored).await,
            FetchResult::OutOfRange => self.on_out_of_range(from).await,
            FetchResult::Failed(error) => Err(error),
        };
        let mut state = self.state.lock();
        state.read_error = match outcome {
            Ok(()) => None,
            Err(ImportError::Unreachable(reason)) => {
                Some((state.read_error.as_ref().map_or_else(Instant::now, |(since, _)| *since), reason))
            }
            Err(error) => return Err(error),
        };
        Ok(state.read_error.is_none())
    }

    fn target(&self) -> (&str, StreamId) {
        (&self.stream, self.lane.stream)
    }

    /// Reads the end of the destination partition, so that copying resumes after the events that it already has.
    async fn load_tail(&self, latest: &Latest, recorded: CopiedCount) -> Result<(), ImportError> {
        let ImportContext { client, journal, timeout, skips, .. } = &*self.shared;
        let checkpoint = (recorded, skips.assume_import_only);
        let tail =
            tail::read_tail(client, &self.stream, self.lane.partition, latest, checkpoint, *timeout).await?;
        let next =
            journal.with_offset_map(self.lane.stream, self.lane.partition, |map| map.offset_of(tail.copied));
        if next.is_none() && tail.copied > 0 {
            let reason = format!(
                "stream {} contains events that were not imported from {}",
                self.stream, self.topic_partition
            );
            return Err(ImportError::Input(reason));
        }
        let mut state = self.state.lock();
        (state.tail, state.next) = (tail, next.unwrap_or_default());
        state.stable_since = Some(Instant::now());
        Ok(())
    }

    async fn store(
        &self,
        from: KafkaOffset,
        fetched: FetchedRecords,
        has_stored: &mut bool,
    ) -> Result<(), ImportError> {
        let converted = convert(fetched, from, self.event_bytes, self.shared.skips.too_large);
        for offset in &converted.skipped {
            self.shared.warn(format!(
                "skipped an event that is too large: offset {} in {}",
                offset.0, self.topic_partition
            ));
        }
        if converted.batches.is_empty() && converted.next != from {
            self.skip_to(converted.next).await?;
        }
        let mut rest = &converted.batches[..];
        while !rest.is_empty() {
            // Send the first batch alone, so that it is stored entirely or not at all if the previous run had batches
            // in flight.
            let chunk;
            (chunk, rest) =
                rest.split_at(rest.len().min(if *has_stored { Client::BATCHES_AT_ONCE } else { 1 }));
            let next = rest.first().and_then(|batch| batch.steps.first()).map_or(converted.next, |run| run.1);
            if !self.send(chunk, next, *has_stored).await? {
                return Ok(());
            }
            *has_stored = true;
        }
        converted.error.map_or(Ok(()), |blocker| Err(self.to_error(&blocker, converted.next)))
    }

    /// Advances to a later Kafka offset and records the skip in the journal. Otherwise a later run would report lost
    /// events once Kafka deletes the skipped range.
    async fn skip_to(&self, next: KafkaOffset) -> Result<(), ImportError> {
        let copied = self.state().tail.copied;
        self.record_offsets(vec![OffsetRun(copied, next)], copied).await?;
        self.state.lock().next = next;
        Ok(())
    }

    /// Records offset runs in the journal. Returns `false` if they were already recorded.
    async fn record_offsets(&self, steps: Vec<OffsetRun>, last: u64) -> Result<bool, ImportError> {
        let (journal, partition) = (&self.shared.journal, self.lane.partition);
        journal.check_ownership(self.target())?;
        if journal.with_offset_map(self.lane.stream, partition, |map| map.matches(&steps, last)) {
            return Ok(false);
        }
        journal.append(self.target(), JournalRecord::Offsets { partition, steps }).await.map(|()| true)
    }

    /// Publishes batches, after which fetching continues at `next_offset`. Returns `false` if another import run stored
    /// them first, in which case copying resumes after that run's events.
    async fn send(
        &self,
        converted: &[ConvertedBatch],
        next: KafkaOffset,
        has_stored: bool,
    ) -> Result<bool, ImportError> {
        let ImportContext { client, journal, .. } = &*self.shared;
        let CopiedTail { copied, mut session, mut mixed_from } = self.state().tail;
        let (mut steps, mut numbers, mut end) = (Vec::new(), Vec::new(), copied);
        for converted_batch in converted {
            converted_batch.steps.iter().for_each(|run| OffsetRun(end + run.0, run.1).append_to(&mut steps));
            numbers.push(end);
            end += u64::from(converted_batch.events);
        }
        OffsetRun(end, next).append_to(&mut steps);
        if self.state().is_checkpointed {
            journal.append(self.target(), JournalRecord::Stores { partition: self.lane.partition }).await?;
            self.state.lock().is_checkpointed = false;
        }
        let has_recorded = self.record_offsets(steps, end).await?;
        // Treat the count of copied events as exact, because retention cannot yet have deleted anything stored from
        // now on.
        let checkpoint = CopiedCount { copied, is_exact: true };
        if session.producer(end).is_none() {
            session = ProducerSession(copied);
        }
        let stored = loop {
            let batches = converted
                .iter()
                .zip(&numbers)
                .map(|(item, number)| reissue(&item.batch, session.producer(*number)));
            let batches: Vec<Bytes> =
                batches.collect::<Result<_, _>>().map_err(|error| self.to_error(&error.into(), next))?;
            self.state.lock().stable_since = None;
            let rejection = match client.publish_batches(self.target(), self.lane.partition, &batches).await {
                Ok(stored) if has_stored || stored.iter().all(|batch| !batch.was_there) => break stored,
                Ok(_) => None,
                Err(SdkError::Refused(error))
                    if matches!(error.reason, Reason::OutOfSequence | Reason::ProducerExpired) =>
                {
                    Some(error)
                }
                Err(error) => return Err(error.into()),
            };
            journal.refresh().await?;
            journal.check_ownership(self.target())?;
            let latest = client.latest(&self.stream).await?;
            self.load_tail(&latest, checkpoint).await?;
            match rejection {
                // Nothing new was stored. If the cluster has expired the idle producer, retry with a new one.
                Some(error) if self.state().tail.copied == copied => match error.reason {
                    Reason::ProducerExpired if session != ProducerSession(copied) => {
                        session = ProducerSession(copied)
                    }
                    _ => return Err(SdkError::Refused(error).into()),
                },
                _ if has_recorded && !has_stored => {
                    journal
                        .append(self.target(), JournalRecord::Undo { partition: self.lane.partition })
                        .await?;
                    return self.load_tail(&latest, checkpoint).await.map(|()| false);
                }
                _ => return Ok(false),
            }
        };
        for (batch, number) in stored.iter().zip(numbers) {
            if batch.lane != self.lane {
                let reason = format!(
                    "the destination region was restored during the import; delete stream {} and import \
                     the topic again",
                    self.stream
                );
                return Err(ImportError::Rejected(reason));
            }
            if batch.first.0 != number && mixed_from.is_none() {
                mixed_from = Some(Offset(number));
                self.shared.warn(format!(
                    "other clients are publishing to stream {} while {} still receives events. Order \
                     between the two sources is not preserved. If you switch a group to Meridian from \
                     now on, the group will receive some events twice",
                    self.stream, self.topic_partition
                ));
            }
        }
        let mut state = self.state.lock();
        (state.tail, state.next) = (CopiedTail { copied: end, session, mixed_from }, next);
        state.stable_since = Some(Instant::now());
        Ok(true)
    }

    /// Handles an out-of-range offset by checking whether Kafka deleted or lost events.
    async fn on_out_of_range(&self, from: KafkaOffset) -> Result<(), ImportError> {
        let (CopierState { leader, .. }, topic_partition) = (self.state(), &self.topic_partition);
        let query = [(topic_partition.clone(), leader)];
        let start = self.shared.kafka.list_offsets(&query, OffsetSpec::Start).await?[topic_partition];
        if from < start {
            if self.has_start_offset() {
                let message = format!(
                    "Kafka deleted offsets {} to {} of {topic_partition} before they were copied",
                    from.0,
                    start.0 - 1
                );
                if !self.shared.skips.dropped {
                    return Err(ImportError::Rejected(format!(
                        "{message}. Increase the topic's retention, then add --skip-dropped to continue \
                         without the deleted events"
                    )));
                }
                self.shared.warn(message);
            }
            return self.skip_to(start).await;
        }
        let end = self.shared.kafka.list_offsets(&query, OffsetSpec::End).await?[topic_partition];
        if end < from {
            return Err(ImportError::Rejected(format!(
                "{topic_partition} ends at offset {}, but the import has already reached offset {}. Either the \
                 topic was recreated, or Kafka has lost events. Delete stream {} and import the topic \
                 again",
                end.0, from.0, self.stream
            )));
        }
        Err(ImportError::Unreachable(format!(
            "Kafka is temporarily unable to return offset {} of {topic_partition}",
            from.0
        )))
    }

    fn to_error(&self, blocker: &ConvertError, location: KafkaOffset) -> ImportError {
        let location = format!("offset {} in {}", location.0, self.topic_partition);
        match blocker {
            ConvertError::TooLarge { bytes, headers } => {
                let (stream, max_bytes) = (&self.stream, self.event_bytes);
                let raise_hint = match (max_bytes + 1..=LARGE_EVENT_BYTES).contains(bytes) {
                    true => format!(
                        ", or raise the limit with `meridian stream update {stream} --label \
                         {MESSAGE_BYTES_LABEL}={LARGE_EVENT_BYTES}`"
                    ),
                    false => String::new(),
                };
                ImportError::Input(format!(
                    "the event at {location} has {bytes} bytes and {headers} headers, but stream {stream} \
                     accepts at most {max_bytes} bytes and {} headers. All earlier events were copied; skip \
                     such events with --skip-too-large{raise_hint}",
                    meridian_batch::Limits::DEFAULT.event_headers
                ))
            }
            ConvertError::OldFormat => ImportError::Input(format!(
                "the events at {location} use a message format older than Kafka 0.11: copy this topic with \
                 MirrorMaker 2"
            )),
            ConvertError::Damaged(error) => {
                ImportError::Rejected(format!("cannot decode the Kafka batch at {location}: {error}"))
            }
        }
    }
}
