//! Takes what a moving tenant still needs out of the logs that no origin can copy: those from before a restore, and those
//! of regions that have left the cluster or the tenant.

use std::collections::{BTreeMap, BTreeSet};

use futures::StreamExt as _;
use meridian_coordination::stored::{GroupId, decode_group, tenant_groups_key_prefix};
use meridian_metadata::catalog::{Catalog, TenantMove};
use meridian_reads::log_ends::{SURVEY_TIMEOUT, log_ends_by_region, replicas_at};
use meridian_reads::residency::stores_stream;
use meridian_storage::StateRow;
use meridian_types::{Origin, RegionId, Seq, ShardId};
use meridian_wire::{ApiError, Message as _, Reason, v1};
use v1::ask_group_request::Ask;

use crate::lookup::{GroupRecord, RowSource, is_group_record_superseded};
use crate::manager::GroupManager;
use crate::protection::scan_groups;
use crate::region_failover::attempt_move_here;
use crate::transactions::has_home_adopted;

const MAX_CONCURRENT_ADOPTIONS: usize = 64;

type Records = BTreeMap<GroupId, Vec<GroupRecord>>;

fn waiting_for(subject: &str) -> ApiError {
    ApiError::new(Reason::NotReady, format!("waiting for {subject}"))
}

fn ended_shards(catalog: &Catalog, pending: &TenantMove) -> BTreeSet<ShardId> {
    pending.source_shards(catalog).into_iter().filter(|shard| catalog.shard_has_ended(*shard)).collect()
}

/// Loads this region's share of the groups that depend on ended logs, which writes them to its own logs. Succeeds once
/// none remains.
pub(super) async fn adopt_from_ended_logs(
    manager: &GroupManager,
    catalog: &Catalog,
    pending: &TenantMove,
) -> Result<(), ApiError> {
    if let Some(cut) = catalog.homes().cut_lanes().last_cut(pending.tenant)
        && !has_home_adopted(manager, catalog, &cut.domain).await?
    {
        return Err(waiting_for("the tenant's home to adopt its transactions"));
    }
    let ended = ended_shards(catalog, pending);
    if ended.is_empty() {
        return Ok(());
    }
    let mut records = read_complete_logs(manager, catalog, pending, &ended).await?;
    for shard in pending.source_shards(catalog) {
        if !ended.contains(&shard) {
            add_records(manager, pending, shard, &mut records).await?;
        }
    }
    // A group may still have to undo commits, for which it needs the ended origin's journal.
    let origins: BTreeSet<Origin> = ended.iter().map(|shard| shard.origin).collect();
    let has_cuts = catalog.streams_of(pending.tenant, None).any(|row| {
        origins.iter().any(|origin| catalog.homes().transaction_cuts(row.id, *origin).next().is_some())
    });
    let (local, mut adoptions) = (manager.shard_host().local_origin().region, Vec::new());
    for (id, records) in &records {
        for record in records {
            let is_current = !record.stored_group.deleted && !is_group_record_superseded(record, records);
            let has_ended = ended.contains(&record.shard);
            if is_current
                && (has_ended || has_cuts)
                && adopting_region(catalog, pending, id, record) == Some(local)
            {
                // A failover domain selects the record itself, and confirms its copy.
                let must_replace = has_ended && catalog.domain_of(id.stream).is_none();
                adoptions.push(Box::pin(adopt_group(manager, id, record, must_replace)));
            }
        }
    }
    let results: Vec<_> =
        futures::stream::iter(adoptions).buffer_unordered(MAX_CONCURRENT_ADOPTIONS).collect().await;
    results.into_iter().collect()
}

/// Reads the tenant's records in `ended`, once this region has as much of those logs as any other.
async fn read_complete_logs(
    manager: &GroupManager,
    catalog: &Catalog,
    pending: &TenantMove,
    ended: &BTreeSet<ShardId>,
) -> Result<Records, ApiError> {
    let is_involved = |region: RegionId| pending.involves(catalog, region);
    let mut ends: BTreeMap<ShardId, Seq> = BTreeMap::new();
    for (region, report) in
        Box::pin(log_ends_by_region(manager.reads(), ended, is_involved, SURVEY_TIMEOUT)).await
    {
        if let Some(shard) = ended.difference(&report.confirmed).next() {
            return Err(waiting_for(&format!("the leader of shard {shard} in region {region}")));
        }
        for (shard, seq) in report.ends {
            let end = ends.entry(shard).or_default();
            *end = seq.max(*end);
        }
    }
    let replicas = Box::pin(replicas_at(manager.reads(), &ends)).await;
    let mut records = Records::new();
    for (shard, node) in
        replicas.ok_or_else(|| waiting_for("the last frames of ended logs; check `meridian lag`"))?
    {
        let source = RowSource { shard, node: Some(node) };
        for row in manager.scan_rows_of(source, tenant_groups_key_prefix(pending.tenant)).await? {
            if let Some((id, record)) = parse_record(shard, &row) {
                records.entry(id).or_default().push(record);
            }
        }
    }
    Ok(records)
}

fn parse_record(shard: ShardId, row: &StateRow) -> Option<(GroupId, GroupRecord)> {
    let id = GroupId::from_group_key(&row.key).filter(|id| id.group_key() == row.key)?;
    Some((id, GroupRecord { shard, stored_group: decode_group(&row.value)? }))
}

async fn add_records(
    manager: &GroupManager,
    pending: &TenantMove,
    shard: ShardId,
    records: &mut Records,
) -> Result<(), ApiError> {
    for (id, record) in
        Box::pin(scan_groups(manager, tenant_groups_key_prefix(pending.tenant), shard)).await?
    {
        records.entry(id).or_default().push(record);
    }
    Ok(())
}

/// Returns the region that continues a group, or `None` if the group has ended with its region or stream.
fn adopting_region(
    catalog: &Catalog,
    pending: &TenantMove,
    id: &GroupId,
    record: &GroupRecord,
) -> Option<RegionId> {
    let stream = catalog.stream(id.stream)?;
    if let Some(domain) = catalog.domain_of(id.stream) {
        return Some(domain.home.region);
    }
    let active = record.handed_over_to().unwrap_or(record.shard.origin.region);
    if pending.involves(catalog, active) {
        return Some(active);
    }
    // The choice must not depend on a home, which the regions could see at different times.
    let mut regions = catalog.regions().map(|region| region.id);
    regions
        .find(|region| pending.involves(catalog, *region) && stores_stream(catalog, *region, stream))
        .filter(|_| record.stored_group.scope() == v1::GroupScope::Global)
}

/// Loads a group in this region. With `must_replace` it always fails, so that the next attempt checks the logs again.
async fn adopt_group(
    manager: &GroupManager,
    id: &GroupId,
    record: &GroupRecord,
    must_replace: bool,
) -> Result<(), ApiError> {
    let local = manager.shard_host().local_origin().region;
    let from = record.active_region(local);
    let obstacle = if must_replace && from != local {
        let request = v1::MoveGroupRequest {
            from: Some(Origin::first(from).into()),
            min_term: record.term(),
            force: true,
        };
        attempt_move_here(manager, id, request).await.obstacle
    } else {
        match manager.call_coordinator(id, Vec::new(), Ask::Get(v1::GetGroupRequest::default())).await {
            Err(error) if error.reason != Reason::GroupNotFound => error.message,
            _ if must_replace => "its rows are being written".to_owned(),
            _ => return Ok(()),
        }
    };
    Err(waiting_for(&format!("this region to adopt group {}: {obstacle}", id.name)))
}

/// The deletions of groups in ended logs. Without them, an older record in another log would count again.
pub(super) struct Tombstones(Records);

impl Tombstones {
    pub async fn of_ended_logs(
        manager: &GroupManager,
        catalog: &Catalog,
        pending: &TenantMove,
    ) -> Result<Self, ApiError> {
        let mut records = Records::new();
        for shard in ended_shards(catalog, pending) {
            add_records(manager, pending, shard, &mut records).await?;
        }
        records.values_mut().for_each(|records| records.retain(|record| record.stored_group.deleted));
        Ok(Self(records))
    }

    /// Returns a row of `shard`, or the tombstone that supersedes it.
    pub fn apply(&self, shard: ShardId, row: StateRow) -> StateRow {
        let Some((id, record)) = parse_record(shard, &row) else { return row };
        let mut tombstones = self.0.get(&id).into_iter().flatten();
        match tombstones.rfind(|other| record.is_superseded_by(other)) {
            Some(tombstone) => {
                StateRow { key: row.key, value: tombstone.stored_group.encode_to_vec().into() }
            }
            None => row,
        }
    }
}
