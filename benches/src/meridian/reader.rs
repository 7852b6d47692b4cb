//! Reads a stream with the SDK's consumer.

use bytes::Bytes;
use meridian_sdk::{Consumer, ConsumerOptions, Item, StartFrom};
use tokio::time::timeout;

use super::Region;
use crate::DEFAULT_STEP_TIMEOUT;
use crate::error::BenchError;

/// Reads a stream from its beginning.
pub struct Reader {
    consumer: Consumer,
}

impl Reader {
    /// Subscribes to `stream`, which must be empty.
    pub async fn new(region: &Region, stream: &str) -> Result<Self, BenchError> {
        let options = ConsumerOptions { from: StartFrom::Start, ..ConsumerOptions::default() };
        let mut consumer = region.client.consumer(stream, options)?;
        // On an empty stream, the first item is a caught-up mark.
        let first_item = timeout(DEFAULT_STEP_TIMEOUT, consumer.next()).await;
        match first_item.map_err(|_| BenchError::other(format!("reading {stream} does not begin")))?? {
            Item::Mark(mark) if mark.caught_up => Ok(Self { consumer }),
            item => Err(BenchError::other(format!("stream {stream} should be empty, and has {item:?}"))),
        }
    }

    /// Returns the value of the next event.
    pub async fn next(&mut self) -> Result<Bytes, BenchError> {
        let foreign_event_error = || BenchError::other("an event was read that is none of ours");
        loop {
            if let Some(event) = self.consumer.try_next() {
                return event.value.ok_or_else(foreign_event_error);
            }
            match self.consumer.next().await? {
                Item::Event(event) => return event.value.ok_or_else(foreign_event_error),
                Item::Gap(gap) => return Err(BenchError::other(format!("offsets are missing: {gap:?}"))),
                Item::Mark(_) => {}
            }
        }
    }
}
