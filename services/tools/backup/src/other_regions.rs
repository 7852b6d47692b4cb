//! Asks which of a stream's events the other regions retain. Backups and restores cannot read from the connected region
//! those that it has deleted.

use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use meridian_sdk::{Client, v1};
use meridian_types::{Cursor, Lane, NodeId, Offset};
use tokio::time::timeout;

use crate::extents::LaneRanges;
use crate::{BackupError, StreamEventCount};

/// How long to wait for another region's response.
const REGION_RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of streams that are queried concurrently in a region.
const MAX_CONCURRENT_REQUESTS: usize = 16;

/// A region other than the one that the client is connected to.
pub(crate) struct OtherRegion {
    pub name: String,
    nodes: Vec<NodeId>,
}

/// A stream whose earliest events have been deleted in the region that the client is connected to.
#[derive(Clone)]
pub(crate) struct TrimmedStream {
    /// A client for the stream's tenant.
    pub client: Client,
    pub tenant: String,
    pub name: String,
    /// The offset ranges that remain.
    pub retained_ranges: LaneRanges,
    /// The end offset of each of the stream's lanes in the region that the backup read from.
    pub end_cursor: Cursor,
}

impl OtherRegion {
    pub fn list_from_topology(topology: &v1::GetTopologyResponse) -> Vec<Self> {
        let other_regions = topology.regions.iter().filter(|region| region.name != topology.region);
        let to_other_region = |region: &v1::Region| {
            let nodes = topology.nodes.iter().filter(|node| node.region == region.name);
            Self { name: region.name.clone(), nodes: nodes.map(|node| NodeId(node.id)).collect() }
        };
        other_regions.map(to_other_region).collect()
    }

    /// Whether this region has stored a stream up to `end`. Returns `None` if it is unreachable or rejects the query.
    pub async fn has_reached(&self, client: &Client, stream: &str, end: &Cursor) -> Option<bool> {
        if self.nodes.is_empty() {
            return None;
        }
        let admin = client.admin().at(self.nodes.clone());
        let response =
            timeout(REGION_RESPONSE_TIMEOUT, Box::pin(admin.retention(stream, None))).await.ok()?.ok()?;
        let mut stored = Cursor::start(end.stream);
        for retained in &response.lanes {
            let lane = Lane::try_from(retained.lane.as_ref()?).ok()?;
            stored.advance(lane.origin, lane.partition, Offset(retained.next));
        }
        Some(response.stream_id == end.stream.0 && stored.has_reached(end))
    }

    /// Counts, per stream, the events that this region still retains but that the client's region has already deleted.
    /// Returns `None` if this region could not be queried.
    pub async fn count_older_events(
        &self,
        trimmed_streams: &[TrimmedStream],
    ) -> Option<Vec<StreamEventCount>> {
        if self.nodes.is_empty() {
            return None;
        }
        let requests =
            trimmed_streams.iter().cloned().map(|stream| count_older_events(stream, self.nodes.clone()));
        let older_event_counts: Vec<StreamEventCount> =
            stream::iter(requests).buffered(MAX_CONCURRENT_REQUESTS).try_collect().await.ok()?;
        Some(older_event_counts.into_iter().filter(|count| count.event_count > 0).collect())
    }
}

async fn count_older_events(
    stream: TrimmedStream,
    nodes: Vec<NodeId>,
) -> Result<StreamEventCount, BackupError> {
    let TrimmedStream { client, tenant, name, retained_ranges, end_cursor } = stream;
    let admin = client.admin().at(nodes);
    let Ok(response) = timeout(REGION_RESPONSE_TIMEOUT, admin.retention(&name, None)).await else {
        return Err(BackupError::Stalled(format!(
            "timed out reading the retention state of {tenant}/{name}"
        )));
    };
    let event_count = match response.map_err(BackupError::from) {
        Ok(response) if response.stream_id == end_cursor.stream.0 => {
            let count =
                |gaps: &[_]| retained_ranges.count_older_retained_events(&end_cursor, &response.lanes, gaps);
            match count(&[]) {
                0 => 0,
                upper_bound => match timeout(REGION_RESPONSE_TIMEOUT, admin.list_gaps()).await {
                    Ok(Ok(gaps)) => count(&gaps),
                    _ => upper_bound,
                },
            }
        }
        Ok(_) => 0,
        // Do not warn about older events if the stream was deleted or the client lacks permission.
        Err(error) if error.is_not_found() || error.is_permission_denied() => 0,
        Err(BackupError::Client(error)) if error.allowed_regions().is_some() => 0,
        Err(error) => return Err(error),
    };
    Ok(StreamEventCount { stream: format!("{tenant}/{name}"), event_count })
}
