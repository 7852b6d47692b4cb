//! Finds copies of a tenant's logs that have everything that their origins have acknowledged.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join, join_all};
use meridian_metadata::catalog::{Catalog, StreamRow};
use meridian_reads::log_ends::{log_ends_in, wait_for_replicas};
use meridian_reads::reads::ReadRouter;
use meridian_types::{NodeId, Origin, Seq, ShardId, TenantId};
use meridian_wire::{ApiError, Reason};
use tokio::time::timeout;

pub(super) const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// The wait for a mirror before its origin is read instead, which takes a round trip for each page.
const BRIEF_MIRROR_WAIT: Duration = Duration::from_millis(100);

/// The permitted sources for reading other origins' shards.
#[derive(Clone, Copy)]
pub(super) enum Source {
    /// At their leaders, if the mirrors lag.
    MirrorOrOrigin,
    /// At the mirrors, if they catch up within this time.
    Mirror(Duration),
}

/// The node from which each shard is read.
pub(super) type Replicas = BTreeMap<ShardId, NodeId>;
type LogEnds = BTreeMap<ShardId, Seq>;

pub(super) fn group_shards(catalog: &Catalog, tenant: TenantId) -> BTreeSet<ShardId> {
    catalog.regions().flat_map(|region| catalog.group_state_shards(region.id, tenant)).collect()
}

/// Returns the shards of the tenant's groups, and all shards that `streams` can use.
pub(super) fn tenant_shards(
    catalog: &Catalog,
    tenant: TenantId,
    streams: &[Arc<StreamRow>],
) -> BTreeSet<ShardId> {
    let (mut shards, mut sets) = (group_shards(catalog, tenant), Vec::new());
    for row in streams {
        if !sets.contains(&row.shard_set_shards) {
            sets.push(row.shard_set_shards);
            for origin in catalog.origins_of(row) {
                let Some(range) = catalog.shard_range(origin, row.shard_set_shards) else { continue };
                shards.extend(range.iter().map(|no| ShardId { origin, no }));
            }
        }
    }
    shards
}

/// Returns the origins that can still write to one of `shards`.
pub(super) fn writing_origins(catalog: &Catalog, shards: &BTreeSet<ShardId>) -> BTreeSet<Origin> {
    let mut origins: BTreeSet<Origin> =
        shards.iter().filter(|shard| !catalog.shard_has_ended(**shard)).map(|shard| shard.origin).collect();
    origins.retain(|origin| catalog.nodes().any(|node| node.region == origin.region));
    origins
}

/// Returns replicas that have everything that this region had, and that `origins` had acknowledged, before the call.
/// Removes the origins that are unreachable or too far ahead.
pub(super) async fn catch_up(
    reads: &ReadRouter,
    tenant: TenantId,
    shards: &BTreeSet<ShardId>,
    origins: &mut BTreeSet<Origin>,
    source: Source,
) -> Result<Replicas, ApiError> {
    let (catalog, local) = (reads.catalog().state(), reads.shard_host().local_origin());
    let mut fetches = Vec::new();
    for &origin in &*origins {
        let mut written = shards.clone();
        written.retain(|shard| shard.origin == origin && !catalog.shard_has_ended(*shard));
        fetches.push(Box::pin(fetch_logs(reads, origin, written, source)));
    }
    let survey = Box::pin(log_ends_in(reads, local.region, shards, CATCH_UP_TIMEOUT));
    let (stored, fetched) = join(survey, join_all(fetches)).await;
    let fetched: BTreeMap<Origin, Replicas> = fetched.into_iter().flatten().collect();
    origins.retain(|origin| fetched.contains_key(origin));
    let domain = catalog.homes().domain(tenant);
    if let Some(origin) =
        [local, domain.map_or(local, |domain| domain.home)].iter().find(|origin| !origins.contains(*origin))
    {
        return Err(ApiError::new(Reason::NotReady, lagging_origin_message(&catalog, *origin)));
    }
    let (mut replicas, mut wanted) = (fetched.into_values().flatten().collect::<Replicas>(), LogEnds::new());
    for shard in shards.iter().filter(|shard| !replicas.contains_key(*shard)) {
        let before_move =
            domain.and_then(|domain| domain.log_ends.get(shard)).filter(|_| !catalog.shard_has_ended(*shard));
        wanted.insert(*shard, stored.ends.get(shard).max(before_move).copied().unwrap_or_default());
    }
    let others = timeout(CATCH_UP_TIMEOUT, wait_for_replicas(reads, &wanted)).await.map_err(|_| {
        ApiError::new(Reason::NotReady, "a shard has no up-to-date replica in the backup's region")
    })?;
    replicas.extend(others);
    Ok(replicas)
}

pub(super) fn lagging_origin_message(catalog: &Catalog, origin: Origin) -> String {
    format!("a shard of region {} is unreachable, or its mirror lags", catalog.origin_name(origin))
}

async fn fetch_logs(
    reads: &ReadRouter,
    origin: Origin,
    shards: BTreeSet<ShardId>,
    source: Source,
) -> Option<(Origin, Replicas)> {
    let report = Box::pin(log_ends_in(reads, origin.region, &shards, CATCH_UP_TIMEOUT)).await;
    if report.confirmed != shards {
        return None;
    }
    let (limit, fallback) = match source {
        Source::MirrorOrOrigin => (BRIEF_MIRROR_WAIT, Some(report.leaders)),
        Source::Mirror(limit) => (limit, None),
    };
    Some((origin, timeout(limit, wait_for_replicas(reads, &report.ends)).await.ok().or(fallback)?))
}
