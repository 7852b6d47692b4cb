//! Queries other regions for older events of a stream that they still retain.

use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use meridian_sdk::{Client, v1};
use meridian_types::{Cursor, NodeId};
use tokio::time::timeout;

use crate::extents::Extents;
use crate::{BackupError, EventsOf};

/// How long to wait for another region's response.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);
/// The number of streams that are queried concurrently in a region.
const ASKED_AT_ONCE: usize = 16;

/// A region other than the one that the client is connected to.
pub(crate) struct OtherRegion {
    pub name: String,
    nodes: Vec<NodeId>,
}

/// A stream whose earliest events were deleted in the region that was read.
#[derive(Clone)]
pub(crate) struct Shortened {
    /// A client for the stream's tenant.
    pub client: Client,
    pub tenant: String,
    pub name: String,
    /// The offset ranges that remain.
    pub left: Extents,
    /// The end of each lane in the region that was read.
    pub end: Cursor,
}

impl OtherRegion {
    pub fn all(topology: &v1::GetTopologyResponse) -> Vec<Self> {
        let others = topology.regions.iter().filter(|region| region.name != topology.region);
        let region = |region: &v1::Region| {
            let nodes = topology.nodes.iter().filter(|node| node.region == region.name);
            Self { name: region.name.clone(), nodes: nodes.map(|node| NodeId(node.id)).collect() }
        };
        others.map(region).collect()
    }

    /// Returns the streams of which this region retains older events, or `None` if it could not be queried.
    pub async fn has_more(&self, shortened: &[Shortened]) -> Option<Vec<EventsOf>> {
        if self.nodes.is_empty() {
            return None;
        }
        let asked = shortened.iter().cloned().map(|stream| has_more(stream, self.nodes.clone()));
        let more: Vec<EventsOf> = stream::iter(asked).buffered(ASKED_AT_ONCE).try_collect().await.ok()?;
        Some(more.into_iter().filter(|of| of.events > 0).collect())
    }
}

async fn has_more(stream: Shortened, nodes: Vec<NodeId>) -> Result<EventsOf, BackupError> {
    let Shortened { client, tenant, name, left, end } = stream;
    let admin = client.admin().at(nodes);
    let Ok(answer) = timeout(ANSWER_WITHIN, admin.retention(&name, None)).await else {
        return Err(BackupError::Stalled(format!(
            "timed out reading the retention state of {tenant}/{name}"
        )));
    };
    let events = match answer.map_err(BackupError::from) {
        Ok(answer) if answer.stream_id == end.stream.0 => left.kept_before(&end, &answer.lanes),
        Ok(_) => 0,
        // Give no warning if the stream is deleted or the client lacks permission.
        Err(error) if error.is_gone() || error.is_denied() => 0,
        Err(error) => return Err(error),
    };
    Ok(EventsOf { stream: format!("{tenant}/{name}"), events })
}
