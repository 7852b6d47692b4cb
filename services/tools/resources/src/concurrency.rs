//! Limits the number of concurrent calls.

use std::collections::BTreeMap;

use futures::future::BoxFuture;
use futures::{FutureExt as _, StreamExt as _, stream};

/// Number of concurrent calls. The catalog commits concurrent changes together.
const MAX_CONCURRENT_CALLS: usize = 64;

/// Runs a bounded number of futures at a time, and returns their results in order.
pub fn run_concurrently<'a, I, F>(futures: I) -> BoxFuture<'a, Vec<F::Output>>
where
    I: Iterator<Item = F> + Send + 'a,
    F: Future + Send + 'a,
    F::Output: Send + 'a,
{
    // Avoid `buffered`, with which one call that is being retried would keep all later calls from starting.
    let numbered = futures.enumerate().map(|(index, future)| future.map(move |output| (index, output)));
    let results = stream::iter(numbered).buffer_unordered(MAX_CONCURRENT_CALLS).collect::<BTreeMap<_, _>>();
    results.map(|results| results.into_values().collect::<Vec<_>>()).boxed()
}
