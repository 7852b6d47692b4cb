//! Checks that enough regions store a merged stream. An earlier run may have stored events that were never acknowledged,
//! and no later publish waits for those.

use std::time::Duration;

use futures::future::join_all;
use meridian_sdk::Client;
use tokio::time::{Instant, sleep};

use super::StreamRestorePlan;
use super::limits::min_regions;
use crate::BackupError;
use crate::other_regions::OtherRegion;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns a rejection unless the stream's `min_regions` regions store its events within `timeout`. An exact restore
/// needs no check, because the cluster waits for the regions before it opens the stream.
pub(super) async fn find_missing_copies(
    client: &Client,
    stream: &StreamRestorePlan,
    timeout: Duration,
) -> Result<Option<String>, BackupError> {
    let (required, deadline) = (min_regions(stream), Instant::now() + timeout);
    if stream.renumbering_reason.is_none() || stream.event_count == 0 || required < 2 {
        return Ok(None);
    }
    let end = Box::pin(client.latest(&stream.name)).await?.cursor;
    let regions = OtherRegion::list_from_topology(&Box::pin(client.admin().topology()).await?);
    loop {
        let queries = regions.iter().map(|region| region.has_reached(client, &stream.name, &end));
        let answers: Vec<bool> = join_all(queries).await.into_iter().flatten().collect();
        let copies = 1 + answers.iter().filter(|has_reached| **has_reached).count();
        if copies >= required {
            return Ok(None);
        }
        if 1 + answers.len() < required || Instant::now() >= deadline {
            return Ok(Some(format!(
                "{}/{} is restored in only {copies} of the {required} regions that must store it; check `meridian lag` \
                 for paused or broken links, and run the command again",
                stream.tenant, stream.name
            )));
        }
        sleep(POLL_INTERVAL).await;
    }
}
