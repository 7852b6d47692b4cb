//! Sends the same query to several regions. Once one has responded, unreachable regions are not waited for.

use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use meridian_connect::target::{Region, Target};
use meridian_sdk::SdkError;
use meridian_terminal::exit::Failure;
use tokio::time::{Instant, timeout_at};

/// How long to wait for the other regions after the first response, when the results are only displayed.
pub const OTHERS_WITHIN: Duration = Duration::from_secs(2);

/// The result of querying several regions.
pub struct Heard<'a, T> {
    /// The successful responses, in region order.
    pub answers: Vec<(&'a Region, T)>,
    /// The names of the regions that did not respond.
    pub silent: Vec<&'a str>,
}

/// Returns the region named on the command line, or all regions if none is.
pub async fn regions_shown(target: &Target, retry_for: Duration) -> Result<Vec<Region>, Failure> {
    let mut regions = target.all(retry_for).await?;
    if let Some(wanted) = target.region_named() {
        regions.retain(|region| region.name == wanted);
        if regions.is_empty() {
            return Err(Failure::input(format!("region {wanted} does not exist")));
        }
    }
    Ok(regions)
}

/// Queries the regions concurrently. After the first response, the others have `straggler_timeout` to respond.
///
/// # Errors
/// Fails if any region rejects the query, or none responds.
pub async fn hear<'a, T, F: Future<Output = Result<T, SdkError>>>(
    regions: &'a [Region],
    others_within: Duration,
    ask: impl Fn(&'a Region) -> F,
) -> Result<Heard<'a, T>, (&'a Region, SdkError)> {
    let (mut heard, mut last) = (Heard { answers: Vec::new(), silent: Vec::new() }, None);
    for (region, answer) in regions.iter().zip(in_time(regions.iter().map(ask), others_within).await) {
        match answer {
            Some(Ok(answer)) => heard.answers.push((region, answer)),
            Some(Err(error @ SdkError::Refused(_))) => return Err((region, error)),
            no_answer => {
                heard.silent.push(&region.name);
                last = no_answer.and_then(Result::err).map(|error| (region, error)).or(last);
            }
        }
    }
    match last {
        Some(last) if heard.answers.is_empty() => Err(last),
        _ => Ok(heard),
    }
}

/// Returns the results in request order. An entry is `None` if it timed out after another request succeeded.
async fn in_time<T, E>(
    asked: impl Iterator<Item = impl Future<Output = Result<T, E>>>,
    others_within: Duration,
) -> Vec<Option<Result<T, E>>> {
    let asked = asked.enumerate().map(|(number, answer)| async move { (number, answer.await) });
    let mut asked: FuturesUnordered<_> = asked.collect();
    let mut answers: Vec<Option<Result<T, E>>> = (0..asked.len()).map(|_| None).collect();
    let mut until = None;
    loop {
        let next = match until {
            Some(until) => timeout_at(until, asked.next()).await.ok().flatten(),
            None => asked.next().await,
        };
        let Some((number, answer)) = next else { return answers };
        if answer.is_ok() && until.is_none() {
            until = Some(Instant::now() + others_within);
        }
        answers[number] = Some(answer);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_region_that_is_down_is_not_waited_for_once_another_has_answered() {
        let after = |seconds, answer: Result<u8, ()>| async move {
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            answer
        };
        let begun = Instant::now();
        let asked = [after(30, Err(())), after(3, Ok(1)), after(4, Ok(2))];
        let told = in_time(asked.into_iter(), OTHERS_WITHIN).await;
        assert_eq!((told, begun.elapsed().as_secs()), (vec![None, Some(Ok(1)), Some(Ok(2))], 5));
        let told = in_time([after(3, Err(())), after(9, Ok(1))].into_iter(), OTHERS_WITHIN).await;
        assert_eq!(told, [Some(Err(())), Some(Ok(1))], "what went wrong is no answer");
    }
}
