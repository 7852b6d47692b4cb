//! Stops CLI commands from connecting to regions that were removed from the cluster but are still listed in
//! `cluster.json`.

use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use meridian_sdk::settings::ResolvedSettings;
use meridian_sdk::settings::cluster_file::RegionEntry;
use meridian_sdk::v1::GetTopologyResponse;
use meridian_sdk::{Admin, ClientOptions};

/// The longest wait for the topology. A command waits this long only if no node responds.
const TOPOLOGY_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the regions that have not been removed, or all of them if no node responds. Asks all nodes at once, so that
/// those that are down cause no delay.
pub(crate) async fn filter_out_removed_regions(
    settings: &ResolvedSettings,
    regions: &[RegionEntry],
    retry_for: Duration,
) -> Vec<RegionEntry> {
    if regions.len() < 2 {
        return regions.to_vec();
    }
    let retry_for = retry_for.min(TOPOLOGY_TIMEOUT);
    let connect_to_node = |endpoint: String| {
        let options = ClientOptions { retry_for, discover: false, ..ClientOptions::default() };
        // Ignore invalid settings here. The command reports them when it creates its own clients.
        settings.connect(vec![endpoint], options).ok().map(|client| client.admin())
    };
    let endpoints: Vec<String> = regions.iter().flat_map(RegionEntry::endpoints).collect();
    let nodes: Vec<Admin> = endpoints.into_iter().filter_map(connect_to_node).collect();
    let requests: Vec<_> = nodes.iter().map(Admin::topology).collect();
    let topology = first_success(requests).await;
    without_removed_regions(regions, &topology.unwrap_or_default())
}

/// Runs the requests concurrently, and returns the first successful response.
async fn first_success<T, E>(requests: Vec<impl Future<Output = Result<T, E>>>) -> Option<T> {
    let mut pending: Vec<_> = requests.into_iter().map(Box::pin).collect();
    poll_fn(move |context| {
        for index in (0..pending.len()).rev() {
            match pending[index].as_mut().poll(context) {
                Poll::Ready(Ok(response)) => return Poll::Ready(Some(response)),
                Poll::Ready(Err(_)) => drop(pending.swap_remove(index)),
                Poll::Pending => {}
            }
        }
        if pending.is_empty() { Poll::Ready(None) } else { Poll::Pending }
    })
    .await
}

fn without_removed_regions(regions: &[RegionEntry], topology: &GetTopologyResponse) -> Vec<RegionEntry> {
    let mut regions = regions.to_vec();
    regions.retain(|region| topology.removed_regions.iter().all(|removed| removed.name != region.name));
    regions
}

#[cfg(test)]
mod tests {
    use meridian_sdk::v1::Region;

    use super::*;

    #[test]
    fn skips_only_regions_that_are_reported_as_removed() {
        let regions = ["us", "eu"].map(|name| RegionEntry { name: name.to_owned(), nodes: Vec::new() });
        let mut topology = GetTopologyResponse::default();
        assert_eq!(without_removed_regions(&regions, &topology), regions.to_vec());
        topology.removed_regions.push(Region { name: "eu".to_owned(), ..Region::default() });
        assert_eq!(without_removed_regions(&regions, &topology), regions[..1].to_vec());
    }

    /// Returns `result`, or never completes if there is none.
    async fn respond(result: Option<Result<u8, u8>>) -> Result<u8, u8> {
        match result {
            Some(result) => result,
            None => std::future::pending().await,
        }
    }

    #[tokio::test]
    async fn does_not_wait_for_nodes_that_are_down() {
        let requests = vec![respond(None), respond(Some(Ok(7))), respond(Some(Err(1))), respond(None)];
        assert_eq!(first_success(requests).await, Some(7));
        assert_eq!(first_success(vec![respond(Some(Err(1))), respond(Some(Err(2)))]).await, None);
    }
}
