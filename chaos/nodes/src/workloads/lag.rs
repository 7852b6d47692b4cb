//! Checks the lag that `GetGroup` and `ListGroupStats` report after the faults.

use std::error::Error;
use std::time::Duration;

use meridian_sdk::v1;
use meridian_sdk::v1::stats_service_client::StatsServiceClient;
use tokio::time::{Instant, sleep, timeout};

use crate::context::Context;
use crate::violation::{Invariant, Violation};

/// Allows for a rebalance, a job's remaining attempts and the age of cached statistics.
pub const LAG_TIMEOUT: Duration = Duration::from_secs(60);
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExpectedLag {
    Zero,
    Positive,
}

#[derive(Debug)]
struct ReportedLag {
    /// From `GetGroup` and from `ListGroupStats`.
    events: [Option<u64>; 2],
    is_stalled: bool,
}

impl ReportedLag {
    /// An unknown lag meets no expectation.
    fn is(&self, expected: ExpectedLag) -> bool {
        match expected {
            ExpectedLag::Zero => self.events == [Some(0); 2] && !self.is_stalled,
            ExpectedLag::Positive => self.events.iter().all(|events| *events > Some(0)),
        }
    }
}

/// Waits until `region` reports the expected lag for a group or queue.
pub async fn wait_for_lag(
    context: &Context,
    region: &str,
    stream: &str,
    group: &str,
    expected: ExpectedLag,
) -> Result<(), Violation> {
    let deadline = Instant::now() + LAG_TIMEOUT;
    loop {
        match timeout(REPORT_TIMEOUT, Box::pin(read_lag(context, region, stream, group))).await {
            Ok(Ok(reported)) if reported.is(expected) => return Ok(()),
            reported if Instant::now() >= deadline => {
                let detail = format!(
                    "the lag of {group} on {stream} should be {expected:?}, but {region} reports {reported:?}"
                );
                return Err(Invariant::LagIsTrue.violated(detail));
            }
            _ => sleep(REPORT_INTERVAL).await,
        }
    }
}

async fn read_lag(
    context: &Context,
    region: &str,
    stream: &str,
    name: &str,
) -> Result<ReportedLag, Box<dyn Error>> {
    // Each new client lists the nodes in a random order.
    let client = context.client(region);
    let group = Box::pin(client.admin().get_group(stream, name)).await?;
    let endpoint = client.endpoints().split(", ").next().unwrap_or_default().to_owned();
    let request =
        v1::ListGroupStatsRequest { stream: group.stream, region: group.active_region, ..Default::default() };
    let mut service = StatsServiceClient::connect(endpoint).await?;
    let rows = service.list_group_stats(context.authorise(request)).await?.into_inner().groups;
    let stats = rows.iter().find(|row| row.group == name).ok_or("no statistics of the group")?;
    Ok(ReportedLag {
        events: [group.lag, stats.lag].map(|lag| lag.map(|lag| lag.events)),
        is_stalled: stats.health() == v1::GroupHealth::Stalled,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_reports_must_be_known_and_agree() {
        for (events, is_stalled, expected) in [
            ([Some(0), Some(0)], false, [true, false]),
            ([Some(0), Some(0)], true, [false, false]),
            ([Some(0), None], false, [false, false]),
            ([Some(0), Some(1)], false, [false, false]),
            ([Some(2), Some(1)], true, [false, true]),
        ] {
            let reported = ReportedLag { events, is_stalled };
            assert_eq!([ExpectedLag::Zero, ExpectedLag::Positive].map(|lag| reported.is(lag)), expected);
        }
    }
}
