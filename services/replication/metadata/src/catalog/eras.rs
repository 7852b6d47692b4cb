//! Starts a new era of offsets in a shard that may have lost events.

use std::collections::BTreeSet;
use std::sync::Arc;

use meridian_types::home::ORDER_PARTITION;
use meridian_types::{Lane, Offset, Origin, Partition, Seq, ShardId, StreamId, TenantId};

use super::error::{CatalogError, malformed_error};
use super::restore_rows::ShardEra;
use super::rows::StreamRow;
use super::state::Catalog;

/// Returns the stream's lanes in `shard`, without its order lane and those that the shard stores as their custodian.
pub fn lanes_in_shard(catalog: &Catalog, stream: &StreamRow, shard: ShardId) -> Vec<Lane> {
    let range = catalog.shard_range(shard.origin, stream.shard_set_shards);
    let Some(range) =
        range.filter(|range| range.contains(shard.no) && stream.custodian(shard.origin) == shard.origin)
    else {
        return Vec::new();
    };
    (0..stream.settings.partitions)
        .map(Partition)
        .filter(|partition| range.shard_of(stream.id, *partition) == shard.no)
        .map(|partition| Lane { stream: stream.id, partition, origin: shard.origin })
        .collect()
}

/// Returns the ordered streams whose events may be ordered again if the shard is restored now: it has the cuts of their
/// only voter, and several origins write them.
pub fn orders_at_risk(catalog: &Catalog, shard: ShardId) -> Vec<StreamId> {
    let origin = shard.origin;
    let streams = catalog.homes().iter_ordered_streams().filter(|&(stream, home)| {
        home.voters.iter().all(|voter| *voter == origin)
            && catalog.shard_of(Lane { stream, partition: ORDER_PARTITION, origin }) == Some(shard)
            && catalog.stream(stream).is_some_and(|row| catalog.origins_of(row).count() > 1)
    });
    streams.map(|(stream, _)| stream).collect()
}

/// Returns the tenants whose groups and transactions may lose confirmed writes if the shard is restored now. Another
/// region has those of a failover domain that is in sync or has its home elsewhere.
pub fn tenants_at_risk(catalog: &Catalog, shard: ShardId) -> BTreeSet<TenantId> {
    let is_mirrored = |tenant: TenantId| {
        catalog.homes().domain(tenant).is_some_and(|domain| {
            domain.has_started() && (domain.guaranteed_copies > 1 || domain.home != shard.origin)
        })
    };
    let uses_shard = |tenant: TenantId| {
        catalog.group_state_shards(shard.origin.region, tenant).contains(&shard)
            || catalog.streams_of(tenant, None).any(|row| !lanes_in_shard(catalog, row, shard).is_empty())
    };
    catalog.tenants_after(None).map(|row| row.id).filter(|id| !is_mirrored(*id) && uses_shard(*id)).collect()
}

/// Raises by one the era of the shard's lanes, for all streams that exist now.
pub(super) fn raise_shard_era(catalog: &mut Catalog, shard: ShardId) -> Result<(), CatalogError> {
    check_next_era_exists(catalog)?;
    let era = ShardEra {
        next_stream: StreamId(catalog.next_stream_id),
        restore_number: catalog.restores.last_shard_restore() + 1,
        tenants_at_risk: tenants_at_risk(catalog, shard),
        orders_at_risk: orders_at_risk(catalog, shard),
    };
    // A domain's next move must not wait for lost frames. It asks the home for the log's new end.
    for tenant in &era.tenants_at_risk {
        if let Some(domain) = catalog.homes.domains.get_mut(tenant)
            && let Some(end) = Arc::make_mut(domain).log_ends.get_mut(&shard)
        {
            *end = Seq::ZERO;
        }
    }
    catalog.restores.record_shard_era(shard, era);
    Ok(())
}

/// Starts each lane of `next` one era above the same lane of `ended`, for all streams that exist now.
pub(super) fn continue_eras(catalog: &mut Catalog, ended: Origin, next: Origin) -> Result<(), CatalogError> {
    check_next_era_exists(catalog)?;
    let shards: Vec<ShardId> = catalog.shards_of(ended).collect();
    for shard in shards {
        let earlier =
            catalog.restores.shard_eras.get(&shard).into_iter().flatten().map(|era| era.next_stream);
        let eras: Vec<ShardEra> = earlier
            .chain([StreamId(catalog.next_stream_id)])
            .map(|next_stream| ShardEra {
                next_stream,
                restore_number: 0,
                tenants_at_risk: BTreeSet::new(),
                orders_at_risk: Vec::new(),
            })
            .collect();
        catalog.restores.shard_eras.insert_mut(ShardId { origin: next, ..shard }, eras);
    }
    Ok(())
}

/// Starts the lanes of a new incarnation in era 0. Those of moved streams would otherwise continue their predecessors'.
pub(super) fn restart_eras(catalog: &mut Catalog, next: Origin) {
    for &stream in catalog.moves.last_generations.clone().keys() {
        let Some(mut row) = catalog.stream(stream).map(|row| StreamRow::clone(row)) else { continue };
        if let Some(placement) =
            row.placement.as_mut().filter(|placement| !placement.inherited_eras.is_empty())
        {
            Arc::make_mut(placement).inherited_eras.insert(next, 0);
            catalog.streams.insert_mut(stream, Arc::new(row));
        }
    }
}

fn check_next_era_exists(catalog: &Catalog) -> Result<(), CatalogError> {
    let is_used_up = |stream: &StreamRow| {
        // A stream offset is a sum over the origins, to which a region restore adds one.
        let home = catalog.homes().home_of_any_stream(stream.id);
        let lane_count = home.map_or(1, |_| catalog.origins_of(stream).count() as u32 + 1);
        (catalog.highest_era_of(stream) + 1) * lane_count > Offset::MAX_ERA
    };
    if let Some(stream) = catalog.streams().find(|stream| is_used_up(stream)) {
        return Err(malformed_error(format!(
            "earlier restores have used up the offsets of stream {}; copy it to a new stream, and delete it",
            stream.name
        )));
    }
    Ok(())
}
