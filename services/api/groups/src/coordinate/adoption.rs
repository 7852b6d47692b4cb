//! Copies a group or queue of a failover domain into the log of the domain's home, once per term. The coordinator then
//! loads it as it does after an election.

use std::cmp::Ordering;

use meridian_coordination::domain_terms::{adoption_rows, stored_domain_term};
use meridian_wire::ApiError;

use super::GroupRequestContext;
use crate::domain::{confirm_queued_rows, domain_of_group, earlier_logs};
use crate::errors::home_unavailable_error;
use crate::lookup::{GroupRecord, RowSource, progress_rows, record_to_adopt, wait_until_commits_applied};

/// Returns the group's record in this region's log, after adopting the group or its tombstone if necessary.
pub(super) async fn adopt_group(
    call: &GroupRequestContext<'_>,
    term: u64,
) -> Result<Option<GroupRecord>, ApiError> {
    let (manager, id, leader) = (call.manager, &call.id, &call.coordinator.shard_leader);
    // A cancelled adoption may have queued rows.
    call.wait_until_write_committed(call.coordinator.row_writer.last_queued_ticket()).await?;
    wait_until_commits_applied(leader).await?;
    let Some((record, source)) = find_newest_record(call, term).await? else { return Ok(None) };
    match stored_domain_term(&record.stored_group).cmp(&term) {
        Ordering::Less => copy_rows(call, record, source, term).await?,
        Ordering::Equal => {}
        Ordering::Greater => return Err(home_unavailable_error()),
    }
    // A later home may miss an unconfirmed adoption, so the copy must not differ from its source until then.
    confirm_queued_rows(manager, &call.coordinator, id, Some(term)).await?;
    wait_until_commits_applied(leader).await?;
    manager.read_group_record(id, leader.id.into()).await
}

async fn find_newest_record(
    call: &GroupRequestContext<'_>,
    term: u64,
) -> Result<Option<(GroupRecord, RowSource)>, ApiError> {
    let (manager, id, catalog) = (call.manager, &call.id, call.manager.catalog().state());
    let domain = domain_of_group(&catalog, id).filter(|domain| domain.term == term);
    let domain = domain.ok_or_else(home_unavailable_error)?;
    let local_log = RowSource::from(call.coordinator.shard_leader.id);
    let mut records = match manager.read_group_record(id, local_log).await? {
        Some(record) if stored_domain_term(&record.stored_group) >= term => {
            return Ok(Some((record, local_log)));
        }
        record => Vec::from_iter(record),
    };
    let logs = earlier_logs(manager, domain, id).await?;
    for &(shard, node) in &logs {
        records.extend(manager.read_group_record(id, RowSource { shard, node: Some(node) }).await?);
    }
    Ok(record_to_adopt(&catalog, id, &records).map(|record| {
        let node = logs.iter().find(|(shard, _)| *shard == record.shard).map(|(_, node)| *node);
        (record.clone(), RowSource { shard: record.shard, node })
    }))
}

async fn copy_rows(
    call: &GroupRequestContext<'_>,
    record: GroupRecord,
    source: RowSource,
    term: u64,
) -> Result<(), ApiError> {
    let (manager, id, local_shard) = (call.manager, &call.id, call.coordinator.shard_leader.id);
    let (mut progress, mut stale) = (Vec::new(), Vec::new());
    if source.shard != local_shard {
        // The mirror can still grow. Two equal scans show the rows as they were at one position of the log.
        progress = progress_rows(manager, id, source).await?;
        let latest = manager.read_group_record(id, source).await?;
        let is_unchanged = latest.is_some_and(|latest| latest.stored_group == record.stored_group);
        if !is_unchanged || progress_rows(manager, id, source).await? != progress {
            return Err(home_unavailable_error());
        }
        stale = progress_rows(manager, id, local_shard.into()).await?;
    }
    call.coordinator.row_writer.enqueue(adoption_rows(id, record.stored_group, term, progress, stale));
    Ok(())
}
