//! Makes a region's transaction table follow the tenant's failover domain: seals it for the first move, adopts it in a
//! new home, and empties it in the other regions once the domain is deleted (docs/internals/transactions.md).

use std::collections::BTreeMap;
use std::sync::Arc;

use meridian_coordination::commit_journal::{CommitJournal, journal_key_prefix};
use meridian_coordination::transactions::adoption::{
    fence_after_loss, merge_tables, tenant_key_prefix, version_key,
};
use meridian_coordination::transactions::{TRANSACTION_COORDINATOR_GROUP_NAME, TransactionTable};
use meridian_metadata::catalog::{Catalog, CatalogChange, DomainChange, FailoverDomain};
use meridian_reads::log_ends::{replicas_at, scan_rows_on};
use meridian_types::{Lane, NodeId, Offset, Origin, ProducerId, Seq, ShardId, TenantId};
use meridian_wire::{ApiError, Message as _, Reason, v1};
use parking_lot::Mutex;
use v1::stored_transaction::State;
use v1::{StoredTransaction, TransactionTableVersion};

use super::journal::is_excluded;
use super::lost_home::LostHomes;
use super::markers::{bounded_marker, write_markers};
use super::role::{Role, coordinator_id};
use super::{check_not_aborted_by_home_move, home_terms};
use crate::domain::earlier_logs;
use crate::errors::commit_error_to_api;
use crate::lookup::wait_until_commits_applied;
use crate::manager::GroupManager;
use crate::runtime::coordinator::Coordinator;
use crate::tenant_fence::check_serves_tenant;

/// A log, and the node of this region from which it is read.
type Log = (ShardId, NodeId);

/// Takes the next step for a tenant, if any. Calls for one tenant must not overlap.
pub(super) async fn follow_domain(
    manager: &GroupManager,
    coordinator: &Arc<Coordinator>,
    tenant: TenantId,
) -> Result<(), ApiError> {
    let table = manager.load_transactions(coordinator).await?;
    let (catalog, local) = (manager.catalog().state(), manager.shard_host().local_origin());
    check_serves_tenant(&catalog, coordinator, tenant, TRANSACTION_COORDINATOR_GROUP_NAME)?;
    let (domain, revision) = (catalog.homes().domain(tenant), table.lock().version(tenant).revision);
    let last_term = catalog.homes().cut_lanes().last_cut(tenant).map(|cut| &cut.domain);
    if let Some(last) = last_term.filter(|last| revision < last.term) {
        let started = domain.filter(|domain| domain.has_started());
        let current = started.unwrap_or(last);
        let rows = if current.is_active_in(local) {
            let (mut rows, lost) =
                Box::pin(read_latest_table(manager, coordinator, &catalog, current)).await?;
            Box::pin(end_hanging_transactions(manager, &catalog, current, &rows, &lost)).await?;
            Box::pin(lost.complete_kept_commits(manager, &catalog, current, &mut rows)).await?;
            rows
        } else if started.is_none() && has_home_adopted(manager, &catalog, last).await? {
            Vec::new()
        } else {
            return Ok(());
        };
        let version = TransactionTableVersion { revision: last.term, ..Default::default() };
        manager
            .update_transactions(coordinator, table, |table, now| table.replace(tenant, rows, version, now));
    } else if let Some(domain) = domain.filter(|domain| !domain.has_started() && revision < domain.revision) {
        let version =
            TransactionTableVersion { revision: domain.revision, is_sealed: true, closing_revision: 0 };
        manager.update_transactions(coordinator, table, |table, now| {
            let rows = table.rows(tenant);
            table.replace(tenant, rows, version, now);
        });
    } else if let Some(domain) = domain {
        let outcomes = outcomes_to_record(manager, coordinator, table, domain);
        record_outcomes(manager, &catalog, domain, |_, producer| outcomes.get(&producer).copied()).await?;
        if domain.is_closing && catalog.homes().cut_lanes().undecided(tenant).next().is_none() {
            delete_domain_if_drained(manager, coordinator, table, domain).await?;
        }
    }
    Ok(())
}

/// The journal lacks the offsets of adopted commits, so they must be confirmed before a forced move can rely on it.
async fn delete_domain_if_drained(
    manager: &GroupManager,
    coordinator: &Arc<Coordinator>,
    table: &Mutex<TransactionTable>,
    domain: &FailoverDomain,
) -> Result<(), ApiError> {
    let (tenant, writer) = (domain.tenant, &coordinator.row_writer);
    let (is_drained, _) = manager.update_transactions(coordinator, table, |table, _| {
        Role::of(manager, coordinator, table, tenant) == Role::Home(domain.term)
            && table.close(tenant, domain.revision)
    });
    if !is_drained {
        return Ok(());
    }
    // The row stops this region's next coordinator. Any other region's needs a move, which changes the revision.
    writer.wait_committed(writer.last_queued_ticket()).await.map_err(commit_error_to_api)?;
    let change = CatalogChange::from_domain_change(tenant, Some(domain.revision), DomainChange::Delete(true));
    Box::pin(manager.gateway().propose_change(change)).await.map(drop)
}

fn outcomes_to_record(
    manager: &GroupManager,
    coordinator: &Coordinator,
    table: &Mutex<TransactionTable>,
    domain: &FailoverDomain,
) -> BTreeMap<i64, (bool, u64)> {
    let table = table.lock();
    match Role::of(manager, coordinator, &table, domain.tenant) {
        Role::Home(term) if term == domain.term => table.outcomes_to_record(domain.tenant),
        _ => BTreeMap::new(),
    }
}

/// Proposes, in one command, all known outcomes: whether a transaction committed, and its `commit_number`. Returns
/// whether there were any.
async fn record_outcomes(
    manager: &GroupManager,
    catalog: &Catalog,
    domain: &FailoverDomain,
    outcome_of: impl Fn(Lane, i64) -> Option<(bool, u64)>,
) -> Result<bool, ApiError> {
    let mut lanes = Vec::new();
    for (lane, row) in catalog.homes().cut_lanes().undecided(domain.tenant) {
        let mut outcomes = v1::CatalogCutLane { lane: row.lane, ..Default::default() };
        for &producer in &row.undecided {
            match outcome_of(lane, producer) {
                Some((true, number)) => {
                    outcomes.committed.push(producer);
                    outcomes.commit_numbers.extend((number > 0).then_some((producer, number)));
                }
                Some((false, _)) => outcomes.aborted.push(producer),
                None => {}
            }
        }
        if !outcomes.committed.is_empty() || !outcomes.aborted.is_empty() {
            lanes.push(outcomes);
        }
    }
    if lanes.is_empty() {
        return Ok(false);
    }
    let outcomes = DomainChange::RecordOutcomes(v1::CatalogOutcomes { lanes });
    let change = CatalogChange::from_domain_change(domain.tenant, Some(domain.revision), outcomes);
    Box::pin(manager.gateway().propose_change(change)).await.map(|_| true)
}

/// Aborts the batches that were open at a cut but belong to no transaction, before their producers can begin one.
/// After the loss of a home, also records the commits that were kept.
async fn end_hanging_transactions(
    manager: &GroupManager,
    catalog: &Catalog,
    domain: &FailoverDomain,
    rows: &[StoredTransaction],
    lost: &LostHomes,
) -> Result<(), ApiError> {
    let mut added: BTreeMap<(i64, u64, u32), State> = BTreeMap::new();
    for row in rows {
        let producer = row.producer.unwrap_or_default().id;
        added.extend(row.lanes.iter().map(|lane| ((producer, lane.stream_id, lane.partition), row.state())));
    }
    let outcome = |lane: Lane, producer: i64| match added.get(&(producer, lane.stream.0, lane.partition.0)) {
        None => Some((false, 0)),
        Some(State::Committing) => {
            lost.began_before_loss(catalog, lane, producer).map(|is_kept| (is_kept, 0))
        }
        Some(_) => None,
    };
    // Write markers only for what the catalog has accepted, because this term may be over.
    if record_outcomes(manager, catalog, domain, outcome).await? {
        return Err(ApiError::new(Reason::NotReady, "waiting for the catalog to abort hanging transactions"));
    }
    let mut markers = Vec::new();
    for (lane, row) in catalog.homes().cut_lanes().of_tenant(domain.tenant) {
        let producers = row.aborted.iter().filter(|_| lane.origin == domain.home);
        markers.extend(producers.map(|id| (lane, bounded_marker(ProducerId(*id), false, Offset(row.end)))));
    }
    write_markers(manager, markers).await
}

/// Reads the table of the latest term, or merges the sealed tables of all regions. Each row is valid by itself, so a
/// mirror may grow during the scan.
async fn read_latest_table(
    manager: &GroupManager,
    coordinator: &Coordinator,
    catalog: &Catalog,
    domain: &FailoverDomain,
) -> Result<(Vec<StoredTransaction>, LostHomes), ApiError> {
    let (tenant, writer) = (domain.tenant, &coordinator.row_writer);
    writer.wait_committed(writer.last_queued_ticket()).await.map_err(commit_error_to_api)?;
    wait_until_commits_applied(&coordinator.shard_leader).await?;
    let mut logs = earlier_logs(manager, domain, &coordinator_id(tenant)).await?;
    logs.push((coordinator.shard_leader.id, manager.local_node().node));
    let mut versions = Vec::new();
    for log in logs {
        versions.push((log, read_version(manager, tenant, log).await?));
    }
    let latest = versions.iter().map(|(_, version)| version.revision).max().unwrap_or(0);
    if latest > domain.term {
        return Err(ApiError::new(Reason::NotReady, "another region has the transactions of a later term"));
    }
    versions.retain(|(_, version)| version.revision == latest);
    let (mut rows, lost) = (Vec::new(), LostHomes::since(catalog, tenant, latest));
    for (log, version) in versions {
        let mut table = match version.is_sealed {
            true => read_sealed_table(manager, catalog, tenant, log).await?,
            false => read_transactions(manager, tenant, log).await?,
        };
        lost.fence_producers(catalog, log.0.origin, &mut table);
        // A restore in the home counts too, because it may have lost an earlier adoption of these rows.
        let restores = catalog.restores();
        let last_loss =
            restores.last_loss(tenant, |shard| [log.0.origin, domain.home].contains(&shard.origin));
        for row in &mut table {
            if row.last_shard_restore < last_loss {
                fence_after_loss(row, false);
            }
            row.last_shard_restore = row.last_shard_restore.max(restores.last_shard_restore());
        }
        rows.extend(table);
    }
    rows.iter_mut().for_each(|row| move_to_home(catalog, row, domain.home));
    Ok((merge_tables(rows), lost))
}

/// Reads a table from before the domain, and applies the forced moves of that time to it.
async fn read_sealed_table(
    manager: &GroupManager,
    catalog: &Catalog,
    tenant: TenantId,
    (shard, node): Log,
) -> Result<Vec<StoredTransaction>, ApiError> {
    // Read the journal first, because a record is deleted when its row stops waiting.
    let journal = Box::pin(scan_rows_on(manager.reads(), node, shard, journal_key_prefix(tenant))).await?;
    let journal = CommitJournal::from_rows(tenant, &journal);
    let mut rows = read_transactions(manager, tenant, (shard, node)).await?;
    for row in &mut rows {
        if std::mem::take(&mut row.awaits_regions) {
            let commit = journal.pending().filter(|commit| commit.record.waiting_id == row.id).last();
            if commit.is_some_and(|commit| is_excluded(catalog, shard.origin, &commit.record)) {
                row.set_state(State::Aborting);
            }
        }
        row.must_abort |= row.state() == State::Open && check_not_aborted_by_home_move(catalog, row).is_err();
        row.positions
            .retain(|positions| positions.commit.is_none_or(|id| !catalog.homes().excludes_commit(&id)));
    }
    Ok(rows)
}

fn move_to_home(catalog: &Catalog, row: &mut StoredTransaction, home: Origin) {
    for lane in row.lanes.iter_mut().chain(&mut row.aborted_lanes) {
        lane.origin = Some(home.into());
    }
    row.home_terms = home_terms(catalog, &row.lanes);
    // These refer to the old home's journal, and to group terms that it may not have confirmed.
    row.commit_number = 0;
    row.positions.iter_mut().for_each(|positions| positions.commit = None);
}

/// Whether the home of the domain's term no longer needs the other regions' rows.
pub(crate) async fn has_home_adopted(
    manager: &GroupManager,
    catalog: &Catalog,
    domain: &FailoverDomain,
) -> Result<bool, ApiError> {
    let shard = catalog.shard_of_group(domain.home, domain.tenant, TRANSACTION_COORDINATOR_GROUP_NAME);
    let Some(shard) = shard.filter(|shard| !catalog.shard_has_ended(*shard)) else { return Ok(true) };
    let log = any_replica(manager, shard).await?;
    Ok(read_version(manager, domain.tenant, log).await?.revision >= domain.term)
}

pub(super) async fn any_replica(manager: &GroupManager, shard: ShardId) -> Result<Log, ApiError> {
    let replicas = Box::pin(replicas_at(manager.reads(), &[(shard, Seq::ZERO)].into())).await;
    replicas
        .and_then(|mut replicas| replicas.pop_first())
        .ok_or_else(|| manager.reads().shard_unreachable_error(shard))
}

pub(super) async fn read_version(
    manager: &GroupManager,
    tenant: TenantId,
    (shard, node): Log,
) -> Result<TransactionTableVersion, ApiError> {
    let rows = Box::pin(scan_rows_on(manager.reads(), node, shard, version_key(tenant))).await?;
    Ok(rows.first().and_then(|row| TransactionTableVersion::decode(&row.value[..]).ok()).unwrap_or_default())
}

pub(super) async fn read_transactions(
    manager: &GroupManager,
    tenant: TenantId,
    (shard, node): Log,
) -> Result<Vec<StoredTransaction>, ApiError> {
    let rows = Box::pin(scan_rows_on(manager.reads(), node, shard, tenant_key_prefix(tenant))).await?;
    let rows = rows.iter().filter_map(|row| StoredTransaction::decode(&row.value[..]).ok());
    Ok(rows.filter(|row| row.producer.is_some()).collect())
}
