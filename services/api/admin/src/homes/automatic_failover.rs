//! Automatic failover of home streams and failover domains: moves their homes away from a region that a majority of the
//! regions and witnesses cannot reach. Runs on each region's placement leader.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use meridian_metadata::catalog::{
    DomainChange, FailoverDomain, FailoverOperation, failover_voters, possible_homes, regions_of_domain,
};
use meridian_types::RegionId;
use meridian_types::home::Move;
use tokio::time::Instant;

use super::domain_mover::propose_domain_change;
use super::failover_records::{fail_over_automatically, fail_over_domains};
use super::mover::is_placement_leader;
use super::probes::{REGION_UNREACHABLE_TIMEOUT, is_region_reachable, observer_reaches_region};
use crate::admin::Admin;

const REGION_PROBE_INTERVAL: Duration = Duration::from_secs(1);
const DOMAIN_PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// If a domain's home has not responded after this time, the other voters are asked without waiting for the probe.
const SLOW_PROBE_TIME: Duration = Duration::from_millis(500);
/// Shorter than [`REGION_UNREACHABLE_TIMEOUT`], because the move of a domain loses nothing and waits for no lease.
const DOMAIN_HOME_UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the region that takes over a stream. `voters_unable_to_reach` are the regions and witnesses that cannot
/// reach the stream's home, and must be a majority. `candidates` are the possible homes, in order of preference.
fn choose_next_home(
    voter_count: usize,
    voters_unable_to_reach: &BTreeSet<RegionId>,
    mut candidates: impl Iterator<Item = RegionId>,
) -> Option<RegionId> {
    candidates
        .find(|candidate| voters_unable_to_reach.contains(candidate))
        .filter(|_| voters_unable_to_reach.len() > voter_count / 2)
}

/// Probes each remote region that is the home of a stream with automatic failover, and fails over the streams of an
/// unreachable region. Never returns.
pub async fn run_automatic_failover(admin: Admin) {
    let local_region = admin.shard_host().local_origin().region;
    let mut unreachable_since: BTreeMap<RegionId, Instant> = BTreeMap::new();
    loop {
        tokio::time::sleep(REGION_PROBE_INTERVAL).await;
        let (catalog, previous) = (admin.catalog().state(), std::mem::take(&mut unreachable_since));
        if !is_placement_leader(&admin) {
            admin.unreachable_home_regions().lock().clear();
            continue;
        }
        let homes = catalog
            .homes()
            .iter()
            .filter(|(stream, home)| home.automatic_failover && catalog.domain_of(*stream).is_none())
            .map(|(_, home)| home.origin.region);
        let regions: BTreeSet<RegionId> = homes.filter(|region| *region != local_region).collect();
        let probed_at = Instant::now();
        let probes = regions
            .iter()
            .map(|region| voters_unable_to_reach(&admin, *region, previous.contains_key(region)));
        let results = join_all(probes).await;
        let unreachable: BTreeMap<RegionId, BTreeSet<RegionId>> = regions
            .into_iter()
            .zip(results)
            .filter(|(_, voters_unable_to_reach)| voters_unable_to_reach.contains(&local_region))
            .collect();
        *admin.unreachable_home_regions().lock() = unreachable.keys().copied().collect();
        for (region, voters_unable_to_reach) in unreachable {
            let since = previous.get(&region).copied().unwrap_or(probed_at);
            unreachable_since.insert(region, since);
            if since.elapsed() >= REGION_UNREACHABLE_TIMEOUT {
                Box::pin(take_over_homes(&admin, region, &voters_unable_to_reach)).await;
            }
        }
    }
}

/// Returns the region whose failure stops a domain: the target of a pending forced move, or else the home.
fn responsible_region(domain: &FailoverDomain) -> RegionId {
    domain
        .pending_move
        .filter(|requested| requested.is_forced)
        .map_or(domain.home.region, |requested| requested.to)
}

/// Like [`run_automatic_failover`], for failover domains. Its work does not depend on the number of streams.
pub async fn run_domain_failover(admin: Admin) {
    let local_region = admin.shard_host().local_origin().region;
    let mut unreachable_since: BTreeMap<RegionId, Instant> = BTreeMap::new();
    loop {
        let mut regions: BTreeSet<RegionId> = admin
            .catalog()
            .state()
            .homes()
            .domains()
            .flat_map(|domain| [domain.home.region, responsible_region(domain)])
            .collect();
        regions.retain(|region| *region != local_region && is_placement_leader(&admin));
        let interval = if regions.is_empty() { REGION_PROBE_INTERVAL } else { DOMAIN_PROBE_INTERVAL };
        let mut probes = Vec::new();
        for region in regions {
            let (admin, since) =
                (&admin, unreachable_since.get(&region).copied().unwrap_or_else(Instant::now));
            probes.push(async move {
                (!Box::pin(probe_domain_home(admin, region, since)).await).then_some((region, since))
            });
        }
        unreachable_since = join_all(probes).await.into_iter().flatten().collect();
        tokio::time::sleep(interval).await;
    }
}

/// Returns whether `region` is reachable. If not, takes over its domains once enough time has passed after `since`.
async fn probe_domain_home(admin: &Admin, region: RegionId, since: Instant) -> bool {
    if tokio::time::timeout(SLOW_PROBE_TIME, is_region_reachable(admin, region)).await.unwrap_or(false) {
        return true;
    }
    let votes = voters_unable_to_reach(admin, region, true).await;
    let (catalog, local_region) = (admin.catalog().state(), admin.shard_host().local_origin().region);
    if since.elapsed() >= DOMAIN_HOME_UNREACHABLE_TIMEOUT {
        let voter_count = failover_voters(&catalog).count();
        let mut domains: Vec<_> = catalog.homes().domains().cloned().collect();
        domains.retain(|domain| {
            let candidates = regions_of_domain(&catalog, domain.tenant).into_iter();
            responsible_region(domain) == region
                && domain.is_in_sync()
                && choose_next_home(voter_count, &votes, candidates) == Some(local_region)
        });
        // A home that has outlived its successor only has to cancel the move.
        let (own_domains, domains): (Vec<_>, Vec<_>) =
            domains.into_iter().partition(|domain| domain.home.region == local_region);
        for domain in own_domains {
            if let Err(error) = propose_domain_change(admin, &domain, DomainChange::CancelMove(true)).await {
                tracing::warn!(%error, "failed to cancel the move of a tenant's home to an unreachable region; retrying");
            }
        }
        let operation = FailoverOperation { region, to: local_region, is_forced: true };
        if let Err(error) = fail_over_domains(admin, &domains, operation).await {
            tracing::warn!(%error, "automatic failover of a tenant's home failed; retrying");
        }
    }
    !votes.contains(&local_region)
}

/// Returns the regions and witnesses that cannot reach `region`. Unless `is_suspect` is set, only the local region is
/// asked.
async fn voters_unable_to_reach(admin: &Admin, region: RegionId, is_suspect: bool) -> BTreeSet<RegionId> {
    let (catalog, local_region) = (admin.catalog().state(), admin.shard_host().local_origin().region);
    let is_asked = |voter: &RegionId| *voter != region && (is_suspect || *voter == local_region);
    let voters: Vec<RegionId> = failover_voters(&catalog).map(|voter| voter.id).filter(is_asked).collect();
    let votes = join_all(voters.iter().map(|voter| observer_reaches_region(admin, *voter, region))).await;
    voters
        .into_iter()
        .zip(votes)
        .filter(|(_, reaches)| *reaches == Some(false))
        .map(|(voter, _)| voter)
        .collect()
}

async fn take_over_homes(
    admin: &Admin,
    failed_region: RegionId,
    voters_unable_to_reach: &BTreeSet<RegionId>,
) {
    let (catalog, local_region) = (admin.catalog().state(), admin.shard_host().local_origin().region);
    let voter_count = failover_voters(&catalog).count();
    let requested = Move { to: local_region, is_forced: true };
    let mut moves = Vec::new();
    for (stream, home) in catalog.homes().iter() {
        if let Some(row) = catalog.stream(stream)
            && home.automatic_failover
            && catalog.domain_of(stream).is_none()
            && home.origin.region == failed_region
            && !home.pending_move.is_some_and(|pending_move| pending_move.is_forced)
            && choose_next_home(
                voter_count,
                voters_unable_to_reach,
                possible_homes(&catalog, row).map(|region| region.id),
            ) == Some(local_region)
        {
            moves.push((row.clone(), Some(home.revision)));
        }
    }
    let results = fail_over_automatically(admin, &moves, requested).await;
    if let Some(error) = results.into_iter().find_map(Result::err) {
        tracing::warn!(%error, "automatic failover of a stream's home failed; retrying");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_candidate_among_a_majority_takes_over() {
        let successor = |voters, voters_unable_to_reach: &[u16], candidates: &[u16]| {
            let voters_unable_to_reach = voters_unable_to_reach.iter().copied().map(RegionId).collect();
            choose_next_home(voters, &voters_unable_to_reach, candidates.iter().copied().map(RegionId))
                .map(|region| region.0)
        };
        assert_eq!(successor(3, &[2, 3], &[1, 2, 3]), Some(2));
        assert_eq!(successor(3, &[2], &[1, 2, 3]), None);
        assert_eq!(successor(4, &[2, 3], &[1, 2, 3, 4]), None);
        // Region 2 is down too, and region 3 does not store the stream.
        assert_eq!(successor(5, &[3, 4, 5], &[1, 2, 4]), Some(4));
    }
}
