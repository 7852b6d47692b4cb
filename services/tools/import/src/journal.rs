//! Stores the state of a Kafka import in a stream, called the journal. An entry takes effect only once it is read back,
//! because only then is its order relative to other runs' entries known.

use std::time::Duration;

use meridian_sdk::{Client, Consumer, ConsumerOptions, Event, Item, Publisher, PublisherOptions, Reason, v1};
use meridian_types::{Offset, Origin, Partition, StreamId};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::OnceCell;
use uuid::Uuid;

use crate::error::{ImportError, none_if_not_found};
use crate::journal_entry::{JournalEntry, JournalRecord, JournalState};
use crate::offset_map::KafkaOffsetMap;

/// The stream in which imports record their progress.
pub const JOURNAL_STREAM: &str = "_kafka-import";

/// Reads and appends to this region's import journal, the stream in which imports record their progress.
pub(crate) struct ImportJournal {
    client: Client,
    timeout: Duration,
    run_id: Uuid,
    state: Mutex<JournalState>,
    reader: tokio::sync::Mutex<JournalReader>,
    publisher: OnceCell<Publisher>,
}

struct JournalReader {
    consumer: Consumer,
    next_offset: Offset,
}

impl ImportJournal {
    /// Opens the journal and reads its existing entries, without writing anything.
    pub async fn open(client: &Client, timeout: Duration) -> Result<Self, ImportError> {
        let options = ConsumerOptions { timeout, ..ConsumerOptions::default() };
        let reader =
            JournalReader { consumer: client.consumer(JOURNAL_STREAM, options)?, next_offset: Offset::ZERO };
        let journal = Self {
            client: client.clone(),
            timeout,
            run_id: Uuid::new_v4(),
            state: Mutex::default(),
            reader: reader.into(),
            publisher: OnceCell::new(),
        };
        journal.refresh().await?;
        Ok(journal)
    }

    /// Reads the journal entries that other import runs have appended since the last read.
    pub async fn refresh(&self) -> Result<(), ImportError> {
        let Some(latest) =
            none_if_not_found(Reason::StreamNotFound, self.client.latest(JOURNAL_STREAM).await)?
        else {
            return Ok(());
        };
        self.read_until(latest.confirmed, latest.cursor.next(latest.confirmed, Partition(0))).await
    }

    /// Appends an entry to the journal, and then reads the journal up to that entry.
    ///
    /// # Errors
    /// Fails if the journal cannot be written or read, or if another import run has taken over the stream.
    pub async fn append(
        &self,
        (name, stream): (&str, StreamId),
        record: JournalRecord,
    ) -> Result<(), ImportError> {
        let publisher = self.publisher.get_or_try_init(|| self.create_publisher()).await?;
        let entry_json = serde_json::to_vec(&JournalEntry { run_id: self.run_id, stream, record })
            .map_err(corrupt_state_error)?;
        let event = Event { partition: Some(Partition(0)), ..Event::new(entry_json) };
        let ack = publisher.send(event).await?.await?;
        self.read_until(ack.lane.origin, ack.offset.plus(1)).await?;
        self.check_ownership((name, stream))
    }

    /// Fails if the journal entries read so far show that another import run owns the stream.
    pub fn check_ownership(&self, (name, stream): (&str, StreamId)) -> Result<(), ImportError> {
        if self.state().stream(stream).is_some_and(|stream_state| stream_state.owner_run_id == self.run_id) {
            return Ok(());
        }
        Err(ImportError::Rejected(format!(
            "another import has taken over stream {name}, so this import is stopping; no events were duplicated"
        )))
    }

    pub fn state(&self) -> MutexGuard<'_, JournalState> {
        self.state.lock()
    }

    /// Runs `query` on a partition's offset map.
    pub fn with_offset_map<T>(
        &self,
        stream: StreamId,
        partition: Partition,
        query: impl FnOnce(&KafkaOffsetMap) -> T,
    ) -> T {
        match self.state().stream(stream).and_then(|stream_state| stream_state.offset_maps.get(&partition)) {
            Some(map) => query(map),
            None => query(&KafkaOffsetMap::default()),
        }
    }

    async fn create_publisher(&self) -> Result<Publisher, ImportError> {
        let admin = self.client.admin();
        if none_if_not_found(Reason::StreamNotFound, admin.get_stream(JOURNAL_STREAM).await)?.is_none() {
            admin
                .create_stream(JOURNAL_STREAM, v1::StreamSettings { partitions: 1, ..Default::default() })
                .await?;
        }
        let options = PublisherOptions { progress_timeout: self.timeout, ..PublisherOptions::default() };
        Ok(self.client.publisher(JOURNAL_STREAM, options).await?)
    }

    async fn read_until(&self, origin: Origin, end_offset: Offset) -> Result<(), ImportError> {
        let mut reader = self.reader.lock().await;
        while reader.next_offset < end_offset {
            let item = tokio::time::timeout(self.timeout, reader.consumer.next()).await;
            match item.map_err(|_| {
                ImportError::Unreachable(format!("timed out reading stream {JOURNAL_STREAM}"))
            })?? {
                Item::Event(event) if event.lane.origin == origin && event.offset == reader.next_offset => {
                    let entry = serde_json::from_slice(&event.value.unwrap_or_default())
                        .map_err(corrupt_state_error)?;
                    self.state().apply(entry);
                    reader.next_offset = event.offset.plus(1);
                }
                Item::Event(event) if event.lane.origin != origin => {}
                Item::Gap(gap) if gap.lane.origin != origin => {}
                Item::Mark(mark) if mark.cursor.next(origin, Partition(0)) <= reader.next_offset => {}
                _ => return Err(corrupt_state_error("events were deleted from that stream")),
            }
        }
        Ok(())
    }
}

fn corrupt_state_error(reason: impl std::fmt::Display) -> ImportError {
    ImportError::Rejected(format!(
        "the import state in stream {JOURNAL_STREAM} is corrupt ({reason}); to start again, delete that stream and \
         the imported streams"
    ))
}
