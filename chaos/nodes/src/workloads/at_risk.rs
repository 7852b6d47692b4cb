//! Checks a region's reported data at risk against the events that provably exist nowhere else: those that its loss
//! has destroyed, those that it accepted while it was cut off, and those of a stream that is restricted to it.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::{join_all, try_join};
use meridian_sdk::types::{Lane, Offset, Origin};
use meridian_sdk::{Admin, Client, Event, PublisherOptions, v1};
use tokio::time::{Instant, sleep, timeout};

use super::writer::{POLL_INTERVAL, Position, Writer, acknowledged_events};
use crate::context::Context;
use crate::violation::{Invariant, Violation};

/// An event that is sent this long after the start of an isolation has certainly not left its region.
const ISOLATION_MARGIN: Duration = Duration::from_millis(250);
const SOLE_COPY_INTERVAL: Duration = Duration::from_secs(1);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// The time for which the surviving regions must lack an event, after the faults, before it counts as destroyed.
const RECOVERY_PERIOD: Duration = Duration::from_secs(30);

pub struct RiskReport {
    region: &'static str,
    at_risk: v1::AtRisk,
    /// The events that were acknowledged before the report was requested.
    acknowledged: Vec<(usize, Position)>,
}

impl RiskReport {
    /// Returns `None` if the region does not answer, or reports its backlog as unknown. Release 0.3.0 is not checked.
    async fn request(writer: &Writer<'_>, admin: &Admin, region: &'static str) -> Option<Self> {
        let acknowledged: Vec<_> = acknowledged_events(&writer.sent()).collect();
        let lag = timeout(REQUEST_TIMEOUT, Box::pin(admin.lag())).await.ok()?.ok()?;
        let at_risk = lag.at_risk.filter(|risk| risk.unknown_shards == 0 && risk.sole_copies.is_some())?;
        Some(Self { region, at_risk, acknowledged })
    }

    /// Returns how many of the events that only the region stored the report had to count.
    fn check(&self, is_only_there: impl Fn(usize, Position) -> bool) -> Result<u64, Violation> {
        let actual =
            self.acknowledged.iter().filter(|(number, at)| is_only_there(*number, *at)).count() as u64;
        let reported = self.at_risk.events + self.at_risk.sole_copies.unwrap_or_default().events;
        if reported >= actual {
            return Ok(actual);
        }
        let detail = format!(
            "{} reported {reported} events at risk, but no other region had {actual} of its events",
            self.region
        );
        Err(Invariant::DataAtRiskIsReported.violated(detail))
    }
}

fn record(writer: &Writer<'_>, occasion: &str, result: Result<u64, Violation>) {
    match result {
        Ok(0) => writer.context.count(&format!("at risk: checked {occasion}, with nothing to lose")),
        Ok(_) => writer.context.count(&format!("at risk: checked {occasion}")),
        Err(violation) => writer.report(violation),
    }
}

/// Checks the reports of isolated regions until the faults have ended.
pub async fn check_isolated_regions(writer: &Writer<'_>) {
    let (context, cluster) = (writer.context, &writer.context.cluster);
    let check_region = |region: &'static str| async move {
        let mut admin = None;
        while !context.is_healed() {
            sleep(POLL_INTERVAL).await;
            let isolations = cluster.isolations.borrow().clone();
            let current = isolations
                .into_iter()
                .find(|(name, period)| name == region && period.contains(&Instant::now()));
            let Some((_, period)) = current else { continue };
            let admin = admin.get_or_insert_with(|| cluster.admin(region));
            let report = RiskReport::request(writer, admin, region).await;
            let Some(report) = report.filter(|_| Instant::now() < period.end) else { continue };
            let result = report.check(|number, _| {
                let event = &writer.sent()[number];
                event.sent_at > Some(period.start + ISOLATION_MARGIN) && event.durable_in == [region]
            });
            record(writer, "during an isolation", result);
        }
    };
    join_all(context.regions().iter().copied().map(check_region)).await;
}

/// Runs `workload`, and meanwhile publishes to a stream that only the last region stores. That region must count each
/// acknowledged event as a sole copy at once. It may report them as unknown, but not for ever.
pub async fn with_sole_copy_check(
    context: &Context,
    workload: impl Future<Output = Result<Vec<Violation>, Violation>>,
) -> Result<Vec<Violation>, Violation> {
    let (stream, region) = (context.name("sole"), *context.regions().last().expect("there is a region"));
    context.command(region, &format!("stream create {stream} --partitions 1 --regions {region}")).await?;
    let check = Box::pin(check_sole_copies(context, &stream, region));
    let check = context.within_bound("counting the sole copies", check);
    let (mut violations, checked) = try_join(workload, async { Ok(check.await) }).await?;
    violations.extend(checked.unwrap_or_else(Some));
    Ok(violations)
}

async fn check_sole_copies(context: &Context, stream: &str, region: &str) -> Option<Violation> {
    let (client, admin, mut acknowledged) = (context.client(region), context.cluster.admin(region), 0_u64);
    loop {
        sleep(SOLE_COPY_INTERVAL).await;
        let is_healed = context.is_healed();
        let published = timeout(REQUEST_TIMEOUT, Box::pin(publish_event(&client, stream))).await;
        acknowledged += u64::from(matches!(published, Ok(Some(()))));
        let Ok(Ok(lag)) = timeout(REQUEST_TIMEOUT, Box::pin(admin.lag())).await else { continue };
        let sole = lag.at_risk.and_then(|risk| risk.sole_copies);
        let Some(sole) = sole.filter(|sole| sole.unknown_shards == 0 && acknowledged > 0) else { continue };
        if sole.events < acknowledged {
            let detail =
                format!("{region} reported {} sole copies, but {stream} has {acknowledged}", sole.events);
            return Some(Invariant::DataAtRiskIsReported.violated(detail));
        }
        context.count("at risk: sole copies checked");
        if is_healed {
            return None;
        }
    }
}

async fn publish_event(client: &Client, stream: &str) -> Option<()> {
    let publisher = Box::pin(client.publisher(stream, PublisherOptions::default())).await.ok()?;
    publisher.send(Event::new("event")).await.ok()?.await.ok()?;
    Some(())
}

/// Collects the reports of a region that is about to be lost. Never returns.
pub async fn collect_reports(writer: &Writer<'_>, region: &'static str, reports: &RefCell<Vec<RiskReport>>) {
    let admin = writer.context.cluster.admin(region);
    loop {
        let report = RiskReport::request(writer, &admin, region).await;
        reports.borrow_mut().extend(report);
        sleep(POLL_INTERVAL).await;
    }
}

/// Checks the last reports of `lost` against the events that were neither `received` elsewhere nor are stored there.
pub async fn check_lost_region(
    writer: &Writer<'_>,
    lost: Origin,
    reports: Vec<RiskReport>,
    received: BTreeSet<usize>,
) {
    let deadline = Instant::now() + RECOVERY_PERIOD;
    let mut ends: BTreeMap<Lane, Offset> = BTreeMap::new();
    loop {
        let mut have_all_answered = true;
        for region in writer.context.regions() {
            let admin = writer.clients[region].admin();
            let lanes = Box::pin(admin.list_lanes(&writer.stream)).await;
            have_all_answered &= lanes.is_ok();
            for extent in lanes.unwrap_or_default() {
                let end = ends.entry(extent.lane).or_insert(extent.end);
                *end = extent.end.max(*end);
            }
        }
        let is_destroyed = |number: usize, at: Position| {
            at.lane.origin == lost
                && !received.contains(&number)
                && ends.get(&at.lane).is_none_or(|end| at.offset >= *end)
        };
        let results: Vec<_> = reports.iter().map(|report| report.check(is_destroyed)).collect();
        let is_overdue = Instant::now() >= deadline;
        if have_all_answered && (is_overdue || results.iter().all(Result::is_ok)) {
            results.into_iter().for_each(|result| record(writer, "after a region's loss", result));
            return;
        }
        if is_overdue {
            return;
        }
        sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_must_count_the_lost_events_that_preceded_it() {
        let check = |events, sole_events| {
            let sole_copies = Some(v1::SoleCopies { events: sole_events, ..Default::default() });
            let report = RiskReport {
                region: "us",
                at_risk: v1::AtRisk { events, sole_copies, ..Default::default() },
                acknowledged: (0..5_usize).map(|number| (number, Position::at(number as u64))).collect(),
            };
            // Events 0 and 1 were mirrored. Those after event 4 are lost too, but are newer than the report.
            report.check(|number, _| number >= 2).map_err(|violation| violation.invariant)
        };
        assert_eq!([check(3, 0), check(1, 2), check(9, 0)], [Ok(3); 3]);
        assert_eq!([check(0, 0), check(1, 1)], [Err(Invariant::DataAtRiskIsReported); 2]);
    }
}
