//! Finds the segments, cuts, commits and uploads that refer to the events of a shard that is being restored.

use std::collections::{BTreeMap, BTreeSet};

use futures::FutureExt as _;
use futures::future::join_all;
use meridian_coordination::commit_journal::{CommitJournal, journal_key_prefix, written_parts};
use meridian_metadata::catalog::lanes_in_shard;
use meridian_reads::log_ends::scan_rows;
use meridian_region::{KnownEndsLookup, adopted_lanes_in_shard};
use meridian_types::home::ORDER_PARTITION;
use meridian_types::{Lane, Offset, Origin, Partition, ShardId, StreamId, TenantId};

use super::cut::journal_shard;
use crate::admin::Admin;

pub fn known_ends_lookup(admin: Admin) -> KnownEndsLookup {
    Box::new(move |shard| find_known_ends(admin.clone(), shard).boxed())
}

async fn find_known_ends(admin: Admin, shard: ShardId) -> Result<BTreeMap<Lane, Offset>, ShardId> {
    let (catalog, origin) = (admin.catalog().state(), shard.origin);
    let (mut ends, mut tenants, mut lookups) = (BTreeMap::<Lane, Offset>::new(), BTreeSet::new(), Vec::new());
    for stream in catalog.streams() {
        let Some(home) = catalog.homes().home_of_any_stream(stream.id) else { continue };
        let mut lanes = adopted_lanes_in_shard(&catalog, stream, shard);
        lanes.retain(|lane| lane.partition != ORDER_PARTITION);
        lanes.extend(lanes_in_shard(&catalog, stream, shard));
        let is_mirrored =
            catalog.domain_of(stream.id).is_some() && !catalog.restores().is_at_risk(stream.tenant, shard);
        if lanes.is_empty() || is_mirrored || catalog.is_restoring(stream.id) {
            continue;
        }
        if !home.is_ordered() {
            ends.extend(lanes.into_iter().map(|lane| (lane, home.ordered_end(lane.partition, lane.origin))));
            if tenants.insert(stream.tenant) {
                lookups.push(committed_ends(admin.clone(), origin, stream.tenant).boxed());
            }
        } else if home.voters.len() == 1 {
            // With more voters, another region has every ordered event.
            ends.extend(lanes.into_iter().map(|lane| (lane, Offset::ZERO)));
            lookups.push(ordered_ends(admin.clone(), stream.id).map(Ok::<_, ShardId>).boxed());
        }
    }
    let found = join_all(lookups).await.into_iter().collect::<Result<Vec<_>, _>>()?.concat();
    for (lane, end) in found {
        ends.entry(lane).and_modify(|known| *known = end.max(*known));
    }
    let tiers = catalog.event_storing_regions().flat_map(|region| catalog.tiers().in_region(region.id));
    for lane in tiers.filter(|tier| !catalog.is_restoring(tier.stream)).flat_map(|tier| tier.lanes.keys()) {
        if lane.partition != ORDER_PARTITION && catalog.shard_of(*lane) == Some(shard) {
            // The restorer decides whether the tier continues the lane.
            ends.entry(*lane).or_default();
        }
    }
    Ok(ends)
}

/// Leaves out an order that cannot be read, because it may depend on the shard that is being restored.
async fn ordered_ends(admin: Admin, stream: StreamId) -> Vec<(Lane, Offset)> {
    let Some(order) = admin.gateway().sequencer().ordered_stream(stream) else { return Vec::new() };
    let Ok(decided) = order.decided_order().await else { return Vec::new() };
    decided
        .end_cut
        .lane_offsets()
        .map(|(origin, partition, end)| (Lane { stream, partition, origin }, end))
        .collect()
}

/// Fails if the journal is unreadable, unless its shard awaits a restore too: two restores could wait for each other.
async fn committed_ends(
    admin: Admin,
    origin: Origin,
    tenant: TenantId,
) -> Result<Vec<(Lane, Offset)>, ShardId> {
    let Some(shard) = journal_shard(&admin, origin, tenant) else { return Ok(Vec::new()) };
    let rows = Box::pin(scan_rows(admin.reads(), None, shard, journal_key_prefix(tenant))).await;
    let placement = admin.region().placement();
    if rows.is_err()
        && placement.shard(shard).is_some_and(|row| row.restorer.is_none() || row.leader().is_some())
    {
        return Err(shard);
    }
    let journal = CommitJournal::from_rows(tenant, &rows.map(|replica| replica.rows).unwrap_or_default());
    let pending: Vec<_> =
        journal.pending().flat_map(|commit| written_parts(&commit.record)).cloned().collect();
    let mut ends = Vec::new();
    for part in journal.into_settled().chain(pending) {
        for (number, commits) in part.lanes {
            let lane = Lane { stream: StreamId(part.stream_id), partition: Partition(number), origin };
            ends.push((lane, Offset(commits.end)));
        }
    }
    Ok(ends)
}
