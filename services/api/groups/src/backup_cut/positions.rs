//! Reads the positions of all of a tenant's consumer groups, with two scans of each shard.

use std::collections::BTreeMap;

use futures::future::try_join_all;
use meridian_access::Resource;
use meridian_coordination::export::add_committed_positions;
use meridian_coordination::stored::{
    GroupId, decode_group, tenant_groups_key_prefix, tenant_positions_key_prefix,
};
use meridian_metadata::catalog::Catalog;
use meridian_reads::log_ends::scan_rows_on;
use meridian_reads::residency::stores_stream;
use meridian_storage::StateRow;
use meridian_types::{Principal, ShardId, StreamName, TenantId};
use meridian_wire::{ApiError, Message as _, Reason, v1};

use super::logs::{Replicas, group_shards};
use crate::content_keys::ContentReader;
use crate::coordinate::journalled_commits::correct_stored_positions;
use crate::lookup::{GroupRecord, is_group_record_superseded, record_to_adopt};
use crate::manager::GroupManager;

/// Returns the groups that the caller may consume from.
pub(super) async fn read_groups(
    manager: &GroupManager,
    principal: &Principal,
    replicas: &Replicas,
) -> Result<Vec<v1::GroupAtCut>, ApiError> {
    let (catalog, tenant) = (manager.catalog().state(), principal.tenant);
    let mut records_by_group: BTreeMap<GroupId, Vec<GroupRecord>> = BTreeMap::new();
    for (shard, rows) in scan_shards(manager, tenant, replicas, tenant_groups_key_prefix(tenant)).await? {
        for row in rows {
            if let Some((id, stored_group)) = GroupId::from_group_key(&row.key).zip(decode_group(&row.value))
            {
                records_by_group.entry(id).or_default().push(GroupRecord { shard, stored_group });
            }
        }
    }
    let positions = scan_shards(manager, tenant, replicas, tenant_positions_key_prefix(tenant)).await?;
    let mut groups = Vec::new();
    for (id, records) in records_by_group {
        let (Some(stream), Ok(name)) = (catalog.stream(id.stream), StreamName::new(id.name.as_str())) else {
            continue;
        };
        let resource = Resource::ConsumerGroup(principal.tenant_name.clone(), stream.name.clone(), name);
        if !manager.gateway().can_see(&resource) || manager.check_stores_stream(stream).is_err() {
            continue;
        }
        for GroupRecord { shard, mut stored_group } in current_records(&catalog, &id, &records) {
            let rows = rows_of_group(
                positions.get(&shard).map(Vec::as_slice).unwrap_or_default(),
                &id,
                stored_group.term,
            )?;
            let rows =
                Box::pin(correct_stored_positions(manager, &id, &stored_group, shard.origin, rows)).await?;
            let mut state = v1::GroupState::default();
            add_committed_positions(&mut state, &id, &stored_group, &rows);
            let mut content = ContentReader::new(manager, id.stream);
            content.decrypt_filter(&mut stored_group.filter).await?;
            content.decrypt_notes(&mut state.notes).await?;
            let (members, owners, start, first_retained) = Default::default();
            state.settings = Some(v1::StoredGroup { members, owners, start, first_retained, ..stored_group });
            let origin = catalog.domain_of(id.stream).map_or(shard.origin, |domain| domain.home);
            let region = catalog.region(origin.region).map(|row| row.name.to_string()).unwrap_or_default();
            groups.push(v1::GroupAtCut {
                stream_id: id.stream.0,
                group: id.name.clone(),
                region,
                state: Some(state),
            });
        }
    }
    Ok(groups)
}

async fn scan_shards(
    manager: &GroupManager,
    tenant: TenantId,
    replicas: &Replicas,
    prefix: Vec<u8>,
) -> Result<BTreeMap<ShardId, Vec<StateRow>>, ApiError> {
    let (shards, mut scans) = (group_shards(&manager.catalog().state(), tenant), Vec::new());
    for &shard in &shards {
        let node = *replicas.get(&shard).ok_or_else(|| manager.reads().shard_unreachable_error(shard))?;
        scans.push(Box::pin(scan_rows_on(manager.reads(), node, shard, prefix.clone())));
    }
    let rows = try_join_all(scans).await?;
    Ok(shards.into_iter().zip(rows).collect())
}

/// Selects one record of a global group, or one for each region that can still run a regional group.
fn current_records(catalog: &Catalog, id: &GroupId, records: &[GroupRecord]) -> Vec<GroupRecord> {
    let can_run = |record: &GroupRecord| {
        let region = record.shard.origin.region;
        record.stored_group.scope() == v1::GroupScope::Global
            || (catalog.event_storing_regions().any(|row| row.id == region)
                && catalog.stream(id.stream).is_some_and(|row| stores_stream(catalog, region, row)))
    };
    let mut current: Vec<GroupRecord> = match catalog.domain_of(id.stream) {
        Some(_) => record_to_adopt(catalog, id, records).into_iter().cloned().collect(),
        None => records
            .iter()
            .filter(|record| can_run(record) && !is_group_record_superseded(record, records))
            .cloned()
            .collect(),
    };
    current.retain(|record| !record.stored_group.deleted && !record.is_queue());
    current
}

/// Fails if the rows were rewritten for a later term, because the group would seem to have no positions.
fn rows_of_group(sorted_rows: &[StateRow], id: &GroupId, term: u64) -> Result<Vec<StateRow>, ApiError> {
    let prefix = id.positions_key_prefix();
    let rows = sorted_rows[sorted_rows.partition_point(|row| row.key[..] < prefix[..])..].iter();
    let rows: Vec<StateRow> = rows.take_while(|row| row.key.starts_with(&prefix)).cloned().collect();
    if rows
        .iter()
        .any(|row| v1::StoredPositions::decode(&row.value[..]).is_ok_and(|stored| stored.term > term))
    {
        return Err(ApiError::new(Reason::NotReady, format!("group {} is moving or being reset", id.name)));
    }
    Ok(rows)
}

#[cfg(test)]
mod tests {
    use meridian_types::StreamId;

    use super::*;

    #[test]
    fn selects_the_rows_of_one_group_and_rejects_a_later_term() {
        let id = |name: &str| GroupId { tenant: TenantId(1), name: name.into(), stream: StreamId(2) };
        let rows = [("a", 1), ("ab", 2), ("b", 1)].map(|(name, term)| StateRow {
            key: [id(name).positions_key_prefix(), vec![0; 4]].concat().into(),
            value: v1::StoredPositions { term, ..Default::default() }.encode_to_vec().into(),
        });
        let counts =
            ["a", "ab", "b", "c"].map(|name| rows_of_group(&rows, &id(name), 1).ok().map(|rows| rows.len()));
        assert_eq!(counts, [Some(1), None, Some(1), Some(0)]);
    }
}
