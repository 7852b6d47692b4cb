//! Where usage frames come from: a part of one lane at a time, so that nothing stays open or piles up while a sink is down.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use meridian_ledger::USAGE_STREAM;
use meridian_sdk::{ApiError, Client, ConsumerOptions, Item, Reason, SdkError, StartFrom};
use meridian_types::{Cursor, Offset, Origin, Partition, StreamId};
use tokio::time::timeout;

use crate::error::SinkError;

/// So much of a lane is read at once.
const PART_BYTES: usize = 4 << 20;
/// For how long what a region says it holds may fail to come.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// What a region holds of system/usage.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Held {
    /// The cluster's UUID.
    pub cluster: String,
    /// The stream's id.
    pub stream: StreamId,
    /// Where each lane ends.
    pub ends: BTreeMap<Origin, Offset>,
}

impl Held {
    pub(crate) fn end(&self, origin: Origin) -> Offset {
        self.ends.get(&origin).copied().unwrap_or_default()
    }
}

/// The stream system/usage. A [`Client`] of tenant `system` is one.
pub trait Source {
    /// How much there is now.
    fn held(&self) -> impl Future<Output = Result<Held, SinkError>>;

    /// The values of a lane from an offset on and before another, which is held: at least one, and a few MiB at most.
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
        // The refusal names the grant that lists lanes, and that one does not read them.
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
        // A subscription is of all lanes: the others begin at their ends.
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

/// The next part of a lane, each value with its offset. Empty: `from` is `until`, or behind it.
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
