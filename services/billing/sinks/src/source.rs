//! Reads `system/usage` from the cluster for the sinks. Reads one chunk of one lane at a time, so no subscription stays
//! open and no frames accumulate while a sink is down.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use meridian_ledger::USAGE_STREAM_NAME;
use meridian_sdk::v1::RegionState;
use meridian_sdk::{ApiError, Client, ConsumerOptions, Item, Reason, SdkError, StartFrom};
use meridian_types::{Cursor, Offset, Origin, Partition, StreamId};
use tokio::time::timeout;

use crate::error::SinkError;

/// The approximate limit on the bytes read from one lane in a single call.
const MAX_BYTES_PER_READ: usize = 4 << 20;
/// How long to wait for a usage frame that is below the lane's reported end offset.
const USAGE_FRAME_READ_TIMEOUT: Duration = Duration::from_secs(60);

/// The end offsets of the `system/usage` stream in the connected region.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UsageStreamInfo {
    /// The cluster's UUID.
    pub cluster_uuid: String,
    /// The stream's id.
    pub stream: StreamId,
    /// The end offset of each lane.
    pub lane_ends: BTreeMap<Origin, Offset>,
    /// Whether the connected region is still copying the cluster's history. If so, even lanes that are no longer
    /// written may grow.
    pub is_region_joining: bool,
}

impl UsageStreamInfo {
    pub(crate) fn lane_end(&self, origin: Origin) -> Offset {
        self.lane_ends.get(&origin).copied().unwrap_or_default()
    }
}

/// A source of the `system/usage` stream, such as a [`Client`] of tenant `system`.
pub trait UsageStreamSource {
    /// Returns the current end of each lane.
    fn stream_info(&self) -> impl Future<Output = Result<UsageStreamInfo, SinkError>>;

    /// Reads the event values of the lane of `origin` at offsets `from..until`. `until` must not exceed the lane's end
    /// in `extent`. Returns at least one value, and at most a few MiB in total.
    fn read(
        &self,
        extent: &UsageStreamInfo,
        origin: Origin,
        from: Offset,
        until: Offset,
    ) -> impl Future<Output = Result<Vec<Bytes>, SinkError>>;
}

impl UsageStreamSource for Client {
    async fn stream_info(&self) -> Result<UsageStreamInfo, SinkError> {
        let admin = self.admin();
        let mut lanes = Box::pin(admin.list_lanes(USAGE_STREAM_NAME)).await;
        // If listing lanes is denied and the sink also lacks `consume`, make the error name `consume`, because that is
        // the permission to grant to a sink.
        if let Err(SdkError::Refused(rejection)) = &mut lanes
            && rejection.reason == Reason::PermissionDenied
            && let Ok(access) =
                Box::pin(admin.check_access(None, "consume", &format!("system/{USAGE_STREAM_NAME}"))).await
            && !access.allowed
        {
            rejection.message = access.why;
        }
        let lanes = lanes.map_err(|error| match error {
            SdkError::Refused(rejection) if rejection.reason == Reason::StreamNotFound => {
                let message = "usage is not metered; run `meridian billing start` to enable metering";
                ApiError::new(Reason::NotMetered, message).into()
            }
            error => error,
        })?;
        let topology = Box::pin(admin.topology()).await?;
        Ok(UsageStreamInfo {
            is_region_joining: topology
                .regions
                .iter()
                .any(|region| region.name == topology.region && region.state() == RegionState::Joining),
            cluster_uuid: topology.cluster_uuid,
            stream: lanes.first().map(|lane_extent| lane_extent.lane.stream).unwrap_or_default(),
            lane_ends: lanes.iter().map(|lane_extent| (lane_extent.lane.origin, lane_extent.end)).collect(),
        })
    }

    async fn read(
        &self,
        extent: &UsageStreamInfo,
        origin: Origin,
        from: Offset,
        until: Offset,
    ) -> Result<Vec<Bytes>, SinkError> {
        // A subscription covers all lanes. To read only the lane of `origin`, start every other lane at its end
        // offset.
        let mut cursor = Cursor::start(extent.stream);
        extent.lane_ends.iter().for_each(|(origin, end)| cursor.set(*origin, Partition(0), *end));
        cursor.set(origin, Partition(0), from);
        let options = ConsumerOptions {
            from: StartFrom::Cursor(cursor),
            credit_bytes: 1 << 20,
            timeout: USAGE_FRAME_READ_TIMEOUT,
        };
        let mut consumer = self.consumer(USAGE_STREAM_NAME, options)?;
        let (mut values, mut chunk_bytes) = (Vec::new(), 0);
        while chunk_bytes < MAX_BYTES_PER_READ && from.plus(values.len() as u64) < until {
            let next_value = async {
                loop {
                    match consumer.next().await? {
                        Item::Event(event) if event.lane.origin == origin => {
                            return Ok(event.value.unwrap_or_default());
                        }
                        Item::Gap(gap) if gap.lane.origin == origin => {
                            return Err(missing_frames_error(origin, gap.first, gap.next));
                        }
                        Item::Event(_) | Item::Gap(_) | Item::Mark(_) => {}
                    }
                }
            };
            let value = Box::pin(timeout(USAGE_FRAME_READ_TIMEOUT, next_value)).await;
            let value =
                value.map_err(|_| missing_frames_error(origin, from.plus(values.len() as u64), until))??;
            chunk_bytes += value.len() + size_of::<Bytes>();
            values.push(value);
        }
        Ok(values)
    }
}

fn missing_frames_error(origin: Origin, from: Offset, until: Offset) -> SinkError {
    SinkError::MissingFrames(format!(
        "this region is missing usage frames {from} to {} from origin {origin}; retry, or use another region",
        until.0.saturating_sub(1)
    ))
}

/// Reads the next usage frames in `[from, until)` from the lane of `origin`, and returns each with its offset. The
/// result is empty if `from >= until`.
pub(crate) async fn read_usage_frames(
    source: &impl UsageStreamSource,
    extent: &UsageStreamInfo,
    origin: Origin,
    from: Offset,
    end_offset: Offset,
) -> Result<Vec<(Offset, Bytes)>, SinkError> {
    if from >= end_offset {
        return Ok(Vec::new());
    }
    if extent.lane_end(origin) < end_offset {
        return Err(missing_frames_error(origin, extent.lane_end(origin), end_offset));
    }
    let frame_payloads = Box::pin(source.read(extent, origin, from, end_offset)).await?;
    if frame_payloads.is_empty() {
        return Err(missing_frames_error(origin, from, end_offset));
    }
    Ok((from.0..end_offset.0).map(Offset).zip(frame_payloads).collect())
}
