//! Moves failover domains and homes, and then global groups and queues, from one region to another. A failover is one such
//! transfer. A failback has one for each region that holds something to return.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join3;
use futures::{StreamExt as _, TryStreamExt as _};
use meridian_metadata::catalog::{
    Catalog, FailoverOperation, FailoverPath, RegionRow, StreamRow, check_home_region,
};
use meridian_reads::log_ends::{SURVEY_TIMEOUT, log_ends_in, wait_for_replicas};
use meridian_reads::residency::stores_tenant;
use meridian_types::home::Move;
use meridian_types::{RegionId, ShardId, StreamId, TenantId};
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::timeout;

use super::left_behind::{
    dependent_streams, hidden_tenants_warning, open_transactions, regional_groups, tenant_name,
};
use crate::admin::Admin;
use crate::homes::domain_mover::{check_domain_move, move_domain};
use crate::homes::failover_records::{RegionGroups, are_failovers_recorded, record_group_locations};
use crate::homes::mover::{MAX_CONCURRENT_MOVES, move_together};
use crate::homes::probes::is_region_reachable;
use crate::operate::group_moves::move_groups;

const MAX_LISTED_ENTRIES: usize = 1000;
/// How long a planned transfer waits for this region to mirror the old region's groups and transactions.
const MIRROR_TIMEOUT: Duration = Duration::from_secs(2);

/// Carries out what is left of an operation.
pub(super) async fn run_transfers(
    admin: &Admin,
    operation: FailoverOperation,
    dry_run: bool,
) -> Result<Vec<v1::RegionTransfer>, ApiError> {
    let (mut transfers, mut unmoved_groups) = (Vec::new(), Vec::new());
    let mut are_all_groups_known = true;
    let mut sources = source_regions(&admin.catalog().state(), operation);
    if operation.is_failback() {
        // The homes that an earlier attempt has returned have no failback path any more.
        sources.extend(Box::pin(dependent_streams(admin, None, operation.to, false)).await.into_values());
    }
    for source in sources {
        let catalog = &admin.catalog().state();
        let (Some(from), Some(to)) = (catalog.region(source), catalog.region(operation.to)) else { continue };
        // A failback is never forced, so its moves from an unreachable region would only time out.
        let is_blocked = operation.is_failback() && !is_region_reachable(admin, source).await;
        let transfer = Transfer { admin, catalog, operation, from, to, is_blocked, dry_run };
        let result = Box::pin(transfer.run(&mut unmoved_groups)).await?;
        are_all_groups_known &= !is_blocked && result.warnings.is_empty();
        if !operation.is_failback() || result != v1::FailOverRegionResponse::default() {
            transfers.push(v1::RegionTransfer { from: from.name.to_string(), result: Some(result) });
        }
    }
    if operation.is_failback() && are_all_groups_known && !dry_run {
        let groups = groups_without_failback(admin, operation.to, &unmoved_groups);
        record_group_locations(admin, &groups, operation.to, None).await?;
    }
    Ok(transfers)
}

fn source_regions(catalog: &Catalog, operation: FailoverOperation) -> BTreeSet<RegionId> {
    if !operation.is_failback() {
        return BTreeSet::from([operation.region]);
    }
    let (failovers, to) = (catalog.failovers(), operation.to);
    let of_homes =
        catalog.homes().iter().filter_map(|(id, _)| failovers.home_path(id)?.regions_after(to).last());
    let of_groups = failovers.group_paths().flat_map(|(_, path)| path.regions_after(to));
    let of_domains = catalog
        .homes()
        .domains()
        .filter_map(|domain| failovers.domain_path(domain.tenant)?.regions_after(to).last());
    of_homes.chain(of_groups).chain(of_domains).copied().collect()
}

/// Returns the groups that are recorded as taken from `region`, but that its failback did not find. They have returned
/// by themselves, followed their consumers elsewhere, or been deleted.
fn groups_without_failback(
    admin: &Admin,
    region: RegionId,
    unmoved: &[v1::CatalogGroupKey],
) -> Vec<v1::CatalogGroupKey> {
    let (catalog, local_region) = (admin.catalog().state(), admin.shard_host().local_origin().region);
    let unmoved: BTreeSet<(u64, String)> =
        unmoved.iter().map(|key| (key.stream_id, key.name.clone())).collect();
    let groups = catalog.failovers().group_paths().filter(|(key, path)| {
        let stream = catalog.stream(StreamId(key.stream_id));
        !path.regions_after(region).is_empty()
            && !unmoved.contains(&(key.stream_id, key.name.clone()))
            && stream.is_some_and(|stream| stores_tenant(&catalog, local_region, stream.tenant))
    });
    groups.map(|(key, _)| key).collect()
}

struct Transfer<'a> {
    admin: &'a Admin,
    /// The catalog before the transfer.
    catalog: &'a Catalog,
    operation: FailoverOperation,
    from: &'a RegionRow,
    to: &'a RegionRow,
    /// Whether the moves that need `from` fail without an attempt.
    is_blocked: bool,
    dry_run: bool,
}

impl Transfer<'_> {
    /// Runs the transfer, and adds its failed and pending groups to `unmoved_groups`.
    async fn run(
        &self,
        unmoved_groups: &mut Vec<v1::CatalogGroupKey>,
    ) -> Result<v1::FailOverRegionResponse, ApiError> {
        let mut response =
            v1::FailOverRegionResponse { forced: self.operation.is_forced, ..Default::default() };
        // List the groups now, because a forced move of a home also takes over its stream's consumer groups.
        let (groups, domains, homes) =
            join3(Box::pin(self.select_groups()), Box::pin(self.move_domains()), Box::pin(self.move_homes()))
                .await;
        let mut homes = homes?;
        for (tenant, error) in domains? {
            let stream_error = if error.is_empty() { "" } else { "its tenant stays" };
            for (stream, _) in self.catalog.home_streams_of_domain(tenant) {
                homes.insert(stream.id, self.report_entry(stream, stream_error.to_owned()));
            }
            response.changed |= error.is_empty() && !self.dry_run;
            let stream =
                Some(v1::StreamRef { tenant: tenant_name(self.catalog, tenant), stream: String::new() });
            response.tenant_moves.push(v1::HomeMove { stream, error, ..Default::default() });
        }
        response.moved_count = homes.values().filter(|entry| entry.error.is_empty()).count() as u64;
        let (mut groups, is_mirror_behind) = groups.map_err(|mut error| {
            let moved = if self.dry_run { 0 } else { response.moved_count };
            error.message = format!(
                "cannot list or record the groups and queues of region {} (homes moved: {moved}); try again: {}",
                self.from.name, error.message
            );
            error
        })?;
        if is_mirror_behind {
            response.warnings.push(format!(
                "the newest groups, queues and transactions of region {} may be missing, because they have not been \
                 mirrored; check `meridian lag`, and repeat the request",
                self.from.name
            ));
        }
        response.warnings.extend(hidden_tenants_warning(self.admin, self.from.id, self.to));

        // A failback does not evacuate a region, so it reports only what belongs to the streams that it moves.
        let mut streams: Option<BTreeSet<StreamId>> =
            self.operation.is_failback().then(|| homes.keys().copied().collect());
        if let Some(streams) = &mut streams {
            streams.extend(Box::pin(self.dependent_streams(false)).await);
        }
        // Wait for the transactions before the groups move, because they may commit offsets of those groups.
        if self.is_planned() && self.admin.gateway().transactions_enabled() {
            if !self.dry_run && !is_mirror_behind {
                self.wait_for_mirror().await;
            }
            match open_transactions(self.admin, self.from, streams.as_ref(), self.dry_run).await {
                Ok(transactions) => response.left_behind = transactions,
                Err(error) => {
                    response.warnings.push(format!("cannot list the open transactions: {}", error.message))
                }
            }
        }
        response.left_behind.extend(regional_groups(
            self.catalog,
            self.from.id,
            &groups.stored,
            streams.as_ref(),
        ));
        response.left_behind_count = response.left_behind.len() as u64;
        response.left_behind.truncate(MAX_LISTED_ENTRIES);

        let keys = groups.active_keys();
        response.group_moves = self.exclude_blocked_groups(&mut groups, &homes);
        let moves =
            move_groups(self.admin, &groups.active, (self.from, self.to), response.forced, self.dry_run);
        response.group_moves.extend(Box::pin(moves).await);
        let (mut moved, unmoved) = self.split_by_success(keys, &response.group_moves);
        response.moved_group_count = moved.len() as u64;
        response.pending_group_count =
            response.group_moves.iter().filter(|entry| entry.pending).count() as u64;
        response.failed_group_count =
            response.group_moves.iter().filter(|entry| !entry.error.is_empty()).count() as u64;
        unmoved_groups.extend(unmoved);
        if !self.dry_run {
            moved.retain(|key| self.is_return(self.catalog.failovers().group_path(key)));
            record_group_locations(self.admin, &moved, self.to.id, None).await?;
        }

        response.changed |= response.moved_count + response.moved_group_count > 0 && !self.dry_run;
        Box::pin(self.report_dependent_streams(&mut homes, &mut response.warnings)).await;
        response.failed_count = homes.values().filter(|entry| !entry.error.is_empty()).count() as u64;
        response.moved_count = homes.len() as u64 - response.failed_count;
        response.awaiting_transactions_count =
            homes.values().filter(|entry| entry.awaits_transactions).count() as u64;
        response.moves = homes.into_values().collect();
        sort_and_truncate_moves(&mut response.moves);
        sort_and_truncate_moves(&mut response.group_moves);
        sort_and_truncate_moves(&mut response.tenant_moves);
        Ok(response)
    }

    async fn dependent_streams(&self, waits: bool) -> Vec<StreamId> {
        // A failback concerns only the streams that have returned.
        let earlier_home = (!self.operation.is_failback()).then_some(self.from.id);
        let dependent = dependent_streams(self.admin, earlier_home, self.to.id, waits).await;
        dependent
            .into_iter()
            .filter(|(_, region)| *region == self.from.id)
            .map(|(stream, _)| stream)
            .collect()
    }

    /// Reports the streams whose readers need the old home to end a transaction. They fail a planned transfer. A forced one
    /// cannot wait for that region, so it only warns.
    async fn report_dependent_streams(
        &self,
        homes: &mut BTreeMap<StreamId, v1::HomeMove>,
        warnings: &mut Vec<String>,
    ) {
        let (from, is_forced) = (&self.from.name, self.operation.is_forced);
        let dependent = self.dependent_streams(!self.dry_run && !is_forced).await;
        let mut streams = dependent.iter().filter_map(|id| self.catalog.stream(*id));
        if is_forced {
            warnings.extend(streams.next().map(|stream| {
                format!(
                    "consumers may be blocked by transactions that were open in region {from} at an earlier planned move \
                     (streams: {}, including {}); wait for the region, or see `meridian transaction skip --help`",
                    dependent.len(),
                    stream.name
                )
            }));
            return;
        }
        for stream in streams {
            let error = format!(
                "its new home still needs the outcome of transactions in region {from}; keep {from} running, let their \
                 producers commit or abort, and check `meridian lag`"
            );
            let entry = v1::HomeMove { awaits_transactions: true, ..self.report_entry(stream, error) };
            homes.insert(stream.id, entry);
        }
    }

    fn is_planned(&self) -> bool {
        !self.operation.is_forced && !self.is_blocked
    }

    /// Whether this transfer undoes failovers of the home or group with this path.
    fn is_return(&self, path: Option<&FailoverPath>) -> bool {
        path.is_some_and(|path| path.regions_after(self.to.id).contains(&self.from.id))
    }

    fn unreachable_source_error(&self) -> String {
        let (from, to) = (&self.from.name, &self.to.name);
        format!(
            "region {from} is unreachable; wait for it, or run `meridian region failover {from} --to {to}`"
        )
    }

    fn report_entry(&self, stream: &StreamRow, error: String) -> v1::HomeMove {
        let name = v1::StreamRef {
            tenant: tenant_name(self.catalog, stream.tenant),
            stream: stream.name.to_string(),
        };
        v1::HomeMove { stream: Some(name), error, ..Default::default() }
    }

    /// Returns the tenant of each selected failover domain, with an error message that is empty on success.
    async fn move_domains(&self) -> Result<Vec<(TenantId, String)>, ApiError> {
        let mut domains: Vec<_> = self.catalog.homes().domains().cloned().collect();
        domains.retain(|domain| {
            domain.home.region == self.from.id
                && (!self.operation.is_failback()
                    || self.is_return(self.catalog.failovers().domain_path(domain.tenant)))
        });
        let requested = Move { to: self.to.id, is_forced: self.operation.is_forced };
        // A probe can take seconds, so skip it unless a forced move needs the old home.
        let needs_probe = requested.is_forced && domains.iter().any(|domain| !domain.is_in_sync());
        let is_home_reachable =
            if needs_probe { is_region_reachable(self.admin, self.from.id).await } else { self.is_planned() };
        let mut moves = Vec::new();
        for domain in domains {
            moves.push(async move {
                let mut result = check_domain_move(self.catalog, &domain, requested, is_home_reachable);
                if result.is_ok() && !self.dry_run {
                    result = move_domain(self.admin, domain.tenant, requested).await;
                }
                match result {
                    Ok(()) => Ok((domain.tenant, String::new())),
                    Err(error) if error.reason == Reason::CatalogUnavailable => Err(error),
                    Err(error) => Ok((domain.tenant, error.message)),
                }
            });
        }
        futures::stream::iter(moves).buffer_unordered(MAX_CONCURRENT_MOVES).try_collect().await
    }

    async fn move_homes(&self) -> Result<BTreeMap<StreamId, v1::HomeMove>, ApiError> {
        let mut entries = BTreeMap::new();
        let mut movable: Vec<(Arc<StreamRow>, Option<u64>)> = Vec::new();
        for (id, home) in self.catalog.homes().iter() {
            let is_selected = home.origin.region == self.from.id
                && self.catalog.domain_of(id).is_none()
                && (!self.operation.is_failback() || self.is_return(self.catalog.failovers().home_path(id)));
            let Some(stream) = self.catalog.stream(id).filter(|_| is_selected) else { continue };
            let error = match check_home_region(self.catalog, stream, self.to.name.as_str()) {
                Err(error) => error.message,
                Ok(_) if self.is_blocked && !home.is_ordered() => self.unreachable_source_error(),
                Ok(_) => {
                    movable.push((stream.clone(), None));
                    String::new()
                }
            };
            entries.insert(id, self.report_entry(stream, error));
        }
        if self.dry_run {
            return Ok(entries);
        }
        let requested = Move { to: self.to.id, is_forced: self.operation.is_forced };
        let results = Box::pin(move_together(self.admin, &movable, requested)).await;
        for ((stream, _), result) in movable.iter().zip(results) {
            let Err(error) = result else { continue };
            if error.reason == Reason::CatalogUnavailable {
                return Err(error);
            }
            entries.insert(stream.id, self.report_entry(stream, error.message));
        }
        Ok(entries)
    }

    /// Returns the groups to move, and whether a lagging mirror may have hidden some. A failover records them in
    /// advance, because it can be interrupted, and because pending groups move later.
    async fn select_groups(&self) -> Result<(RegionGroups, bool), ApiError> {
        let is_mirror_behind = self.is_planned() && !self.wait_for_mirror().await;
        let mut groups = RegionGroups::list(self.admin, self.from.id).await?;
        if self.operation.is_failback() {
            let failovers = self.catalog.failovers();
            groups.active.retain(|group| self.is_return(failovers.group_path(&group.catalog_key())));
        } else if !self.dry_run {
            record_group_locations(self.admin, &groups.active_keys(), self.from.id, Some(self.to.id)).await?;
        }
        Ok((groups, is_mirror_behind))
    }

    /// Waits briefly until this region has everything that the old region has written, and returns whether it does.
    async fn wait_for_mirror(&self) -> bool {
        let (reads, from) = (self.admin.reads(), self.from.id);
        let local_region = self.admin.shard_host().local_origin().region;
        if local_region == from {
            return true;
        }
        let mut shards: BTreeSet<ShardId> = self.catalog.shards_of(self.from.origin()).collect();
        shards.retain(|shard| self.catalog.may_store_shard(local_region, shard.no));
        let wanted = Box::pin(log_ends_in(reads, from, &shards, SURVEY_TIMEOUT)).await;
        if wanted.ends.is_empty() {
            // Nodes of release 0.3.0 may not answer this query, which is no sign of lag.
            return !are_failovers_recorded(self.admin);
        }
        timeout(MIRROR_TIMEOUT, wait_for_replicas(reads, &wanted.ends)).await.is_ok()
    }

    /// Removes the groups that must not be moved, and returns an entry with the reason for each.
    fn exclude_blocked_groups(
        &self,
        groups: &mut RegionGroups,
        homes: &BTreeMap<StreamId, v1::HomeMove>,
    ) -> Vec<v1::HomeMove> {
        let mut entries = Vec::new();
        groups.active.retain(|group| {
            let Some(stream) = self.catalog.stream(group.id.stream) else { return true };
            let error = if self.is_blocked {
                self.unreachable_source_error()
            } else if homes.get(&stream.id).is_some_and(|home| !home.error.is_empty()) {
                format!(
                    "the home of stream {} stays in region {}; move the home first",
                    stream.name, self.from.name
                )
            } else {
                return true;
            };
            entries.push(v1::HomeMove { group: group.id.name.clone(), ..self.report_entry(stream, error) });
            false
        });
        entries
    }

    /// Splits `groups` into those that have moved according to `entries`, and the others.
    fn split_by_success(
        &self,
        groups: Vec<v1::CatalogGroupKey>,
        entries: &[v1::HomeMove],
    ) -> (Vec<v1::CatalogGroupKey>, Vec<v1::CatalogGroupKey>) {
        let moved: BTreeSet<_> =
            entries.iter().filter(|entry| entry.error.is_empty() && !entry.pending).map(entry_name).collect();
        let catalog = self.admin.catalog().state();
        groups.into_iter().partition(|key| {
            catalog.stream(StreamId(key.stream_id)).is_some_and(|stream| {
                moved.contains(&(
                    tenant_name(&catalog, stream.tenant),
                    stream.name.to_string(),
                    key.name.clone(),
                ))
            })
        })
    }
}

/// Returns the names of an entry's tenant, stream and group.
fn entry_name(entry: &v1::HomeMove) -> (String, String, String) {
    let name = entry.stream.clone().unwrap_or_default();
    (name.tenant, name.stream, entry.group.clone())
}

/// Sorts moves by name, with the failed and then the pending ones first, and keeps the first [`MAX_LISTED_ENTRIES`].
fn sort_and_truncate_moves(moves: &mut Vec<v1::HomeMove>) {
    moves.sort_by_cached_key(|entry| (entry.error.is_empty(), !entry.pending, entry_name(entry)));
    moves.truncate(MAX_LISTED_ENTRIES);
}
