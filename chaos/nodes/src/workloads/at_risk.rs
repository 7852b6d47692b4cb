//! Checks a region's reported data at risk against the events that provably exist nowhere else: those that its loss
//! has destroyed, and those that it accepted while it was cut off.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use meridian_sdk::types::{Lane, Offset, Origin};
use meridian_sdk::{Admin, v1};
use tokio::time::{Instant, sleep, timeout};

use super::writer::{POLL_INTERVAL, Position, Writer, acknowledged_events};
use crate::violation::{Invariant, Violation};

/// A report need not count events that were acknowledged this shortly before it was requested.
const MAX_REPORT_AGE: Duration = Duration::from_millis(250);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// The time for which the surviving regions must lack an event, after the faults, before it counts as destroyed.
const RECOVERY_PERIOD: Duration = Duration::from_secs(30);

pub struct RiskReport {
    region: &'static str,
    at_risk: v1::AtRisk,
    /// The events that are old enough for the report to cover them.
    acknowledged: Vec<(usize, Position)>,
}

impl RiskReport {
    /// Returns `None` if the region does not answer, or reports its backlog as unknown. Release 0.3.0 is not checked.
    async fn request(writer: &Writer<'_>, admin: &Admin, region: &'static str) -> Option<Self> {
        let acknowledged: Vec<_> = acknowledged_events(&writer.sent()).collect();
        sleep(MAX_REPORT_AGE).await;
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
        let (mut admin, mut was_too_low) = (None, false);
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
                event.sent_at > Some(period.start + MAX_REPORT_AGE) && event.durable_in == [region]
            });
            // A leader that has just been deposed can give one outdated report.
            let is_repeated = std::mem::replace(&mut was_too_low, result.is_err());
            if result.is_ok() || is_repeated || cluster.nodes_in(region).count() == 1 {
                record(writer, "during an isolation", result);
            }
        }
    };
    join_all(context.regions().iter().copied().map(check_region)).await;
}

/// Collects the reports of a region that is about to be lost. Never returns.
pub async fn collect_reports(writer: &Writer<'_>, region: &'static str, reports: &RefCell<Vec<RiskReport>>) {
    let admin = writer.context.cluster.admin(region);
    loop {
        let report = RiskReport::request(writer, &admin, region).await;
        reports.borrow_mut().extend(report);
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
