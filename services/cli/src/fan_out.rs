//! Sends a CLI command's query to several regions concurrently. After the first response, the other regions get only a
//! short time to respond.

use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use meridian_connect::target::{ConnectionFlags, RegionClient};
use meridian_sdk::SdkError;
use meridian_terminal::exit::CommandFailure;
use tokio::time::{Instant, timeout_at};

/// How long to wait for slower regions once the first region has responded, in commands that only display results.
pub const SLOW_REGION_TIMEOUT: Duration = Duration::from_secs(2);

/// The result of querying several regions.
pub struct RegionResponses<'a, T> {
    /// The successful responses, in region order.
    pub responses: Vec<(&'a RegionClient, T)>,
    /// The names of the regions that did not respond.
    pub unreachable_regions: Vec<&'a str>,
}

/// Returns the region named on the command line, or all regions if none is.
pub async fn selected_region_clients(
    target: &ConnectionFlags,
    retry_for: Duration,
) -> Result<Vec<RegionClient>, CommandFailure> {
    let mut regions = target.all_region_clients(retry_for).await?;
    if let Some(requested_region) = target.region_name() {
        regions.retain(|region| region.name == requested_region);
        if regions.is_empty() {
            return Err(CommandFailure::bad_input(format!("region {requested_region} does not exist")));
        }
    }
    Ok(regions)
}

/// Queries the regions concurrently. After the first response, the others have `straggler_timeout` to respond. Regions
/// that do not store the requested stream or tenant are left out.
///
/// # Errors
/// Fails if any region rejects the query, or none responds.
pub async fn query_regions<'a, T, F: Future<Output = Result<T, SdkError>>>(
    regions: &'a [RegionClient],
    straggler_timeout: Duration,
    query: impl Fn(&'a RegionClient) -> F,
) -> Result<RegionResponses<'a, T>, (&'a RegionClient, SdkError)> {
    let (mut result, mut last_error) =
        (RegionResponses { responses: Vec::new(), unreachable_regions: Vec::new() }, None);
    for (region, response) in
        regions.iter().zip(collect_responses(regions.iter().map(query), straggler_timeout).await)
    {
        match response {
            Some(Ok(response)) => result.responses.push((region, response)),
            Some(Err(error)) if error.allowed_regions().is_some() => {
                last_error = last_error.or(Some((region, error)));
            }
            Some(Err(error @ SdkError::Refused(_))) => return Err((region, error)),
            failure => {
                result.unreachable_regions.push(&region.name);
                last_error = failure.and_then(Result::err).map(|error| (region, error)).or(last_error);
            }
        }
    }
    match last_error {
        Some(last_error) if result.responses.is_empty() => Err(last_error),
        _ => Ok(result),
    }
}

/// Runs the requests concurrently, and returns their results in request order. After the first success, the remaining
/// requests have `straggler_timeout` to finish; the result of any that do not is `None`.
async fn collect_responses<T, E>(
    requests: impl Iterator<Item = impl Future<Output = Result<T, E>>>,
    straggler_timeout: Duration,
) -> Vec<Option<Result<T, E>>> {
    let requests = requests.enumerate().map(|(index, response)| async move { (index, response.await) });
    let mut requests: FuturesUnordered<_> = requests.collect();
    let mut responses: Vec<Option<Result<T, E>>> = (0..requests.len()).map(|_| None).collect();
    let mut deadline = None;
    loop {
        let next_response = match deadline {
            Some(deadline) => timeout_at(deadline, requests.next()).await.ok().flatten(),
            None => requests.next().await,
        };
        let Some((index, response)) = next_response else { return responses };
        if response.is_ok() && deadline.is_none() {
            deadline = Some(Instant::now() + straggler_timeout);
        }
        responses[index] = Some(response);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn stops_waiting_for_slow_region_after_first_response() {
        let respond_after = |seconds, response: Result<u8, ()>| async move {
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            response
        };
        let start = Instant::now();
        let requests = [respond_after(30, Err(())), respond_after(3, Ok(1)), respond_after(4, Ok(2))];
        let results = collect_responses(requests.into_iter(), SLOW_REGION_TIMEOUT).await;
        assert_eq!((results, start.elapsed().as_secs()), (vec![None, Some(Ok(1)), Some(Ok(2))], 5));
        let results = collect_responses(
            [respond_after(3, Err(())), respond_after(9, Ok(1))].into_iter(),
            SLOW_REGION_TIMEOUT,
        )
        .await;
        assert_eq!(results, [Some(Err(())), Some(Ok(1))], "an error does not count as a response");
    }
}
