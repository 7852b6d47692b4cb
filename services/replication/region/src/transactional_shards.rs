//! Finds the shards whose lost frames may include a transaction's batches, markers, offsets or decision.

use std::collections::BTreeSet;

use meridian_metadata::catalog::{Catalog, has_lane_in_shard};
use meridian_shard::{LogReader, ReadError};
use meridian_storage::{TRANSACTION_COORDINATOR_GROUP_NAME, TRANSACTION_KEY_PREFIX};
use meridian_types::{Origin, ShardId, TenantId};

/// Returns those of `shards` that store streams or groups of a tenant that uses transactions in the shard's origin, as
/// far as this node's index shows.
pub(crate) fn find_transactional_shards(
    catalog: &Catalog,
    reader: &LogReader,
    shards: &[ShardId],
) -> Result<BTreeSet<ShardId>, ReadError> {
    let origins: BTreeSet<Origin> = shards.iter().map(|shard| shard.origin).collect();
    let mut found = BTreeSet::new();
    for origin in origins {
        for tenant in catalog.tenants_after(None).map(|row| row.id) {
            if !uses_transactions(catalog, reader, tenant, origin)? {
                continue;
            }
            let group_shards = catalog.group_state_shards(origin.region, tenant);
            found.extend(shards.iter().copied().filter(|shard| {
                shard.origin == origin
                    && (group_shards.contains(shard)
                        || catalog
                            .streams_of(tenant, None)
                            .any(|stream| has_lane_in_shard(catalog, stream, *shard)))
            }));
        }
    }
    Ok(found)
}

/// Checks both the coordinator's rows and the lanes, because either may be lost.
fn uses_transactions(
    catalog: &Catalog,
    reader: &LogReader,
    tenant: TenantId,
    origin: Origin,
) -> Result<bool, ReadError> {
    let prefix = [&TRANSACTION_KEY_PREFIX[..], &tenant.0.to_be_bytes()].concat();
    if let Some(shard) = catalog.shard_of_group(origin, tenant, TRANSACTION_COORDINATOR_GROUP_NAME)
        && !reader.state_rows(shard, &prefix, None, 1)?.is_empty()
    {
        return Ok(true);
    }
    for stream in catalog.streams_of(tenant, None) {
        for (lane, _) in reader.lanes_of(stream.id)? {
            if lane.origin == origin && reader.lane_has_transactions(lane)? {
                return Ok(true);
            }
        }
    }
    Ok(false)
}
