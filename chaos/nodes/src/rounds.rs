//! Runs the steps of a surviving plan in rounds. Between them, it finds the current home and counts the finished moves.

use std::time::Duration;

use futures::future::{join_all, try_join_all};
use meridian_sdk::v1::HomeStatus;
use meridian_sdk::v1::home_segment::Kind;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::Cluster;
use crate::steps;
use crate::survival::{STATUS_POLL_INTERVAL, STATUS_TIMEOUT, statuses, survive_command};
use crate::violation::Violation;

/// An empty home stream of the first tenant. Its terms and segments record that tenant's moves.
const PROBE_STREAM: &str = "probe";
/// After this time, the next round starts even if the cluster has not recovered.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(15);

/// One node's view of the probe stream.
#[derive(Clone)]
struct HomeView {
    home: String,
    status: HomeStatus,
    /// Whether no tenant is moving or out of sync.
    is_settled: bool,
}

impl HomeView {
    /// Returns the old home and the kind of each move to another region since `term` began, newest first.
    fn moves_since(&self, term: u32) -> Vec<(&str, Kind)> {
        let (mut moves, mut next_home) = (Vec::new(), &self.home);
        for segment in self.status.segments.iter().rev().take(self.status.term.saturating_sub(term) as usize)
        {
            if segment.region != *next_home {
                moves.push((segment.region.as_str(), segment.kind()));
            }
            next_home = &segment.region;
        }
        moves
    }
}

/// Call this before the workloads create their streams.
pub async fn prepare(cluster: &Cluster) -> Result<(), Violation> {
    let (home, tenants) = (cluster.plan.region_names()[0], cluster.tenants());
    let run = async |args: String| cluster.command(home, &args).await.require_success();
    run(format!("stream create {PROBE_STREAM} --partitions 1 --home {home} --tenant {}", tenants[0])).await?;
    if cluster.plan.survives_from_start() {
        let commands = tenants.iter().map(|tenant| survive_command(cluster, tenant));
        try_join_all(commands.map(|command| run(format!("{command} --home {home} --yes")))).await?;
        cluster.surviving_since.set(Some(Instant::now()));
    }
    Ok(())
}

pub async fn run(cluster: &Cluster) {
    let plan = &cluster.plan;
    let status = HomeStatus { term: 1, ..HomeStatus::default() };
    let mut view = HomeView { home: plan.region_names()[0].into(), status, is_settled: true };
    cluster.count("tenant: surviving plan");
    for round in plan.rounds() {
        let previous = view.moves_since(1).first().map(|&(region, _)| region);
        let round: Vec<_> = round.iter().map(|step| plan.resolve_roles(step, &view.home, previous)).collect();
        let (started_at, term) = (Instant::now(), view.status.term);
        join_all(round.iter().map(|step| steps::run(cluster, step))).await;
        Box::pin(settle(cluster, &mut view)).await;
        if !cluster.has_survived_since(started_at) {
            continue;
        }
        let has_command = round.iter().any(|step| step.action.is_failover());
        for (_, kind) in view.moves_since(term) {
            cluster.count("tenant: move finished");
            cluster.count(match kind {
                Kind::Forced if has_command => "tenant: move finished: forced",
                Kind::Forced => "tenant: move finished: automatic",
                _ => "tenant: move finished: planned",
            });
        }
    }
}

/// Updates `newest` until all regions agree on it.
async fn settle(cluster: &Cluster, newest: &mut HomeView) {
    let (deadline, regions) = (Instant::now() + SETTLE_TIMEOUT, cluster.live_regions());
    loop {
        let views = join_all(regions.iter().map(|region| fetch_view(cluster, region))).await;
        for view in views.iter().flatten() {
            if view.status.term > newest.status.term {
                newest.clone_from(view);
            }
        }
        // The last of two regions stays out of sync.
        let agrees = |view: &HomeView| {
            view.status.term == newest.status.term && (view.is_settled || regions.len() == 1)
        };
        if views.iter().all(|view| view.as_ref().is_some_and(agrees)) {
            return cluster.add_to_timeline(format_args!("the home is {}", newest.home));
        }
        if Instant::now() >= deadline {
            cluster.count("tenant: not settled after a round");
            return cluster.add_to_timeline(format_args!("the home is {}, but has not settled", newest.home));
        }
        sleep(STATUS_POLL_INTERVAL).await;
    }
}

async fn fetch_view(cluster: &Cluster, region: &str) -> Option<HomeView> {
    let admin = cluster.admin(region);
    let is_settled =
        statuses(&admin).await?.iter().all(|status| status.in_sync && status.moving_to.is_empty());
    let stream = timeout(STATUS_TIMEOUT, Box::pin(admin.get_stream(PROBE_STREAM))).await.ok()?.ok()?;
    Some(HomeView { home: stream.settings?.home?.region, status: stream.home?, is_settled })
}

#[cfg(test)]
mod tests {
    use meridian_sdk::v1::HomeSegment;

    use super::*;

    #[test]
    fn only_new_moves_to_another_region_count() {
        let segments =
            [("us", Kind::Planned), ("us", Kind::Forced), ("eu", Kind::Planned)].map(|(region, kind)| {
                HomeSegment { region: region.into(), kind: kind.into(), ..HomeSegment::default() }
            });
        let status = HomeStatus { term: 4, segments: segments.into(), ..HomeStatus::default() };
        let view = HomeView { home: "us".into(), status, is_settled: true };
        assert_eq!(view.moves_since(1), [("eu", Kind::Planned), ("us", Kind::Forced)]);
        assert_eq!(view.moves_since(3), [("eu", Kind::Planned)]);
        assert!(view.moves_since(4).is_empty());
    }
}
