//! Lists the open transactions for the cut of a failover domain, and tells whether a domain will end a lane's transactions.

use std::collections::{BTreeMap, BTreeSet};

use meridian_metadata::catalog::Catalog;
use meridian_shard::{LogReader, ReadError};
use meridian_types::{Lane, ShardId, TenantId};
use meridian_wire::v1;

/// Whether a failover domain ends the lane's open transactions even if its origin never returns. Readers then wait,
/// because a skip would split a transaction.
pub fn awaits_domain(catalog: &Catalog, lane: Lane) -> bool {
    let Some(domain) = catalog.domain_of(lane.stream) else { return false };
    let cuts = catalog.homes().cut_lanes();
    domain.home == lane.origin
        || cuts.get(lane).is_some_and(|row| !row.undecided.is_empty())
        // Readers stop at the cut, and the survivors have the markers that it did not list as missing.
        || cuts.last_cut(domain.tenant).is_some_and(|cut| cut.listed_origins.contains(&lane.origin))
}

/// Returns a tenant's open transactions in this node's replica of a shard. Blocks on disk I/O.
pub(crate) fn list_open_transactions(
    reader: &LogReader,
    tenant: TenantId,
    shard: ShardId,
) -> Result<Vec<v1::OpenLaneTransaction>, ReadError> {
    let lanes: BTreeSet<Lane> = reader.open_transactions()?.into_iter().map(|(lane, _)| lane).collect();
    let mut ends = BTreeMap::new();
    for lane in lanes {
        if let Some(state) =
            reader.lane_state(lane)?.filter(|state| state.shard == shard && state.tenant == tenant)
        {
            ends.insert(lane, state.end_offset);
        }
    }
    if ends.is_empty() {
        return Ok(Vec::new());
    }
    // Read them again, so that the list is complete up to these ends even if the lanes are growing.
    let transactions = reader.open_transactions()?.into_iter().filter_map(|(lane, open)| {
        Some(v1::OpenLaneTransaction {
            lane: Some(lane.into()),
            producer_id: open.producer.0,
            first: open.first_offset.0,
            lane_end: ends.get(&lane).filter(|end| open.first_offset < **end)?.0,
        })
    });
    Ok(transactions.collect())
}
