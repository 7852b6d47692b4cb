//! Reads usage frames in chunks, one lane at a time, so that nothing stays open or accumulates while a sink is down.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use meridian_ledger::USAGE_STREAM;
use meridian_sdk::{ApiError, Client, ConsumerOptions, Item, Reason, SdkError, StartFrom};
use meridian_types::{Cursor, Offset, Origin, Partition, StreamId};
use tokio::time::timeout;

use crate::error::SinkError;

/// The approximate amount of a lane that is read at once.
const PART_BYTES: usize = 4 << 20;
/// How long to wait for a frame that the region claims to store.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// The part of `system/usage` that a region stores.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Held {
    /// The cluster's UUID.
    pub cluster: String,
    /// The stream's id.
    pub stream: StreamId,
    /// The end offset of each lane.
    pub ends: BTreeMap<Origin, Offset>,
}

impl Held {
    pub(crate) fn end(&self, origin: Origin) -> Offset {
        self.ends.get(&origin).copied().unwrap_or_default()
    }
}

/// A source of the `system/usage` stream, such as a [`Client`] of tenant `system`.
pub trait Source {
    /// Returns the current end of each lane.
    fn held(&self) -> impl Future<Output = Result<Held, SinkError>>;

    /// Reads a lane's values in `from..until`, which must be within the extent. Returns at least one value and at most
    /// a few MiB.
    fn read(
        &self,
        held: &Held,
        origin: Origin,
        from: Offset,
        until: Offset,
    ) -> impl Future<Output = Result<Vec<Bytes>, SinkError>>;
}

impl Source for Client {
    async fn held(&self) -> Result<Held, SinkError> {
        let admin = self.admin();
        let mut lanes = Box::pin(admin.list_lanes(USAGE_STREAM)).await;
        // The rejection names the grant for listing lanes, which does not allow reading them. Report the missing read
        // grant instead.
        if let Err(SdkError::Refused(refused)) = &mut lanes
            && refused.reason == Reason::PermissionDenied
            && let Ok(read) =
                Box::pin(admin.check_access(None, "consume", &format!("system/{USAGE_STREAM}"))).await
            && !read.allowed
        {
            refused.message = read.why;
        }
        let lanes = lanes.map_err(|error| match error {
            SdkError::Refused(refused) if refused.reason == Reason::StreamNotFound => {
                let message = "usage is not metered; run `meridian billing start` to enable metering";
                ApiError::new(Reason::NotMetered, message).into()
            }
            error => error,
        })?;
        Ok(Held {
            cluster: Box::pin(admin.topology()).await?.cluster_uuid,
            stream: lanes.first().map(|extent| extent.lane.stream).unwrap_or_default(),
            ends: lanes.iter().map(|extent| (extent.lane.origin, extent.end)).collect(),
        })
    }

    async fn read(
        &self,
        held: &Held,
        origin: Origin,
        from: Offset,
        until: Offset,
    ) -> Result<Vec<Bytes>, SinkError> {
        // A subscription covers all lanes, so start the others at their ends.
        let mut cursor = Cursor::start(held.stream);
        held.ends.iter().for_each(|(origin, end)| cursor.set(*origin, Partition(0), *end));
        cursor.set(origin, Partition(0), from);
        let options =
            ConsumerOptions { from: StartFrom::Cursor(cursor), credit_bytes: 1 << 20, timeout: READ_TIMEOUT };
        let mut consumer = self.consumer(USAGE_STREAM, options)?;
        let (mut values, mut bytes) = (Vec::new(), 0);
        while bytes < PART_BYTES && from.plus(values.len() as u64) < until {
            let next = async {
                loop {
                    match consumer.next().await? {
                        Item::Event(event) if event.lane.origin == origin => {
                            return Ok(event.value.unwrap_or_default());
                        }
                        Item::Gap(gap) if gap.lane.origin == origin => {
                            return Err(lacking(origin, gap.first, gap.next));
                        }
                        Item::Event(_) | Item::Gap(_) | Item::Mark(_) => {}
                    }
                }
            };
            let value = Box::pin(timeout(READ_TIMEOUT, next)).await;
            let value = value.map_err(|_| lacking(origin, from.plus(values.len() as u64), until))??;
            bytes += value.len() + size_of::<Bytes>();
            values.push(value);
        }
        Ok(values)
    }
}

fn lacking(origin: Origin, from: Offset, until: Offset) -> SinkError {
    SinkError::Lacking(format!(
        "this region is missing usage frames {from} to {} from origin {origin}; retry, or use another region",
        until.0.saturating_sub(1)
    ))
}

/// Reads the next chunk of a lane, with each value's offset. Empty if `from >= until`.
pub(crate) async fn part(
    source: &impl Source,
    held: &Held,
    origin: Origin,
    from: Offset,
    until: Offset,
) -> Result<Vec<(Offset, Bytes)>, SinkError> {
    if from >= until {
        return Ok(Vec::new());
    }
    if held.end(origin) < until {
        return Err(lacking(origin, held.end(origin), until));
    }
    let values = Box::pin(source.read(held, origin, from, until)).await?;
    if values.is_empty() {
        return Err(lacking(origin, from, until));
    }
    Ok((from.0..until.0).map(Offset).zip(values).collect())
}
