//! Writes and reads the journal stream that holds the import state. An entry takes effect only once it is read back,
//! because only then is its order relative to other runs known.

use std::time::Duration;

use meridian_sdk::{Client, Consumer, ConsumerOptions, Event, Item, Publisher, PublisherOptions, Reason, v1};
use meridian_types::{Offset, Origin, Partition, StreamId};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::OnceCell;
use uuid::Uuid;

use crate::error::{ImportError, unless};
use crate::notes::{Book, Note, Says};
use crate::offset_map::OffsetMap;

/// The stream in which imports record their progress.
pub const NOTES: &str = "_kafka-import";

/// The journal entries written in this region.
pub(crate) struct Journal {
    client: Client,
    patience: Duration,
    run: Uuid,
    book: Mutex<Book>,
    reader: tokio::sync::Mutex<Reader>,
    publisher: OnceCell<Publisher>,
}

struct Reader {
    consumer: Consumer,
    next: Offset,
}

impl Journal {
    /// Reads the existing entries without changing anything.
    pub async fn open(client: &Client, patience: Duration) -> Result<Self, ImportError> {
        let options = ConsumerOptions { timeout: patience, ..ConsumerOptions::default() };
        let reader = Reader { consumer: client.consumer(NOTES, options)?, next: Offset::ZERO };
        let journal = Self {
            client: client.clone(),
            patience,
            run: Uuid::new_v4(),
            book: Mutex::default(),
            reader: reader.into(),
            publisher: OnceCell::new(),
        };
        journal.refresh().await?;
        Ok(journal)
    }

    /// Reads the entries that other runs have appended since the last read.
    pub async fn refresh(&self) -> Result<(), ImportError> {
        let Some(latest) = unless(Reason::StreamNotFound, self.client.latest(NOTES).await)? else {
            return Ok(());
        };
        self.read(latest.confirmed, latest.cursor.next(latest.confirmed, Partition(0))).await
    }

    /// Appends an entry and waits until it is read back.
    ///
    /// # Errors
    /// Also fails if another run has taken over the stream.
    pub async fn note(&self, (name, stream): (&str, StreamId), says: Says) -> Result<(), ImportError> {
        let publisher = self.publisher.get_or_try_init(|| self.publisher()).await?;
        let note = serde_json::to_vec(&Note { run: self.run, stream, says }).map_err(spoiled)?;
        let event = Event { partition: Some(Partition(0)), ..Event::new(note) };
        let stored = publisher.send(event).await?.await?;
        self.read(stored.lane.origin, stored.offset.plus(1)).await?;
        self.check_own((name, stream))
    }

    /// Fails if the entries read so far show that another run owns the stream.
    pub fn check_own(&self, (name, stream): (&str, StreamId)) -> Result<(), ImportError> {
        if self.book().of(stream).is_some_and(|noted| noted.run == self.run) {
            return Ok(());
        }
        Err(ImportError::Refused(format!(
            "another import has taken over stream {name}, so this import is stopping; no events were duplicated"
        )))
    }

    pub fn book(&self) -> MutexGuard<'_, Book> {
        self.book.lock()
    }

    /// Runs `query` on a partition's offset map.
    pub fn map<T>(&self, stream: StreamId, partition: Partition, ask: impl FnOnce(&OffsetMap) -> T) -> T {
        match self.book().of(stream).and_then(|noted| noted.maps.get(&partition)) {
            Some(map) => ask(map),
            None => ask(&OffsetMap::default()),
        }
    }

    async fn publisher(&self) -> Result<Publisher, ImportError> {
        let admin = self.client.admin();
        if unless(Reason::StreamNotFound, admin.get_stream(NOTES).await)?.is_none() {
            admin.create_stream(NOTES, v1::StreamSettings { partitions: 1, ..Default::default() }).await?;
        }
        let options = PublisherOptions { progress_timeout: self.patience, ..PublisherOptions::default() };
        Ok(self.client.publisher(NOTES, options).await?)
    }

    async fn read(&self, origin: Origin, end: Offset) -> Result<(), ImportError> {
        let mut reader = self.reader.lock().await;
        while reader.next < end {
            let item = tokio::time::timeout(self.patience, reader.consumer.next()).await;
            match item
                .map_err(|_| ImportError::Unreachable(format!("timed out reading stream {NOTES}")))??
            {
                Item::Event(event) if event.lane.origin == origin && event.offset == reader.next => {
                    let note = serde_json::from_slice(&event.value.unwrap_or_default()).map_err(spoiled)?;
                    self.book().add(note);
                    reader.next = event.offset.plus(1);
                }
                Item::Event(event) if event.lane.origin != origin => {}
                Item::Gap(gap) if gap.lane.origin != origin => {}
                Item::Mark(mark) if mark.cursor.next(origin, Partition(0)) <= reader.next => {}
                _ => return Err(spoiled("some of the state was deleted")),
            }
        }
        Ok(())
    }
}

fn spoiled(why: impl std::fmt::Display) -> ImportError {
    ImportError::Refused(format!(
        "the import state in stream {NOTES} is corrupt ({why}); to start again, delete that stream and \
         the imported streams"
    ))
}
