//! Repairs a failover domain's transactions after its home was lost while out of sync. The mirrors of the table, the
//! lanes and the groups then end at unrelated points (docs/internals/transactions.md#a-lost-home).

use std::collections::BTreeMap;

use meridian_coordination::commit_journal::{CommitJournal, Verdict, journal_key_prefix};
use meridian_coordination::stored::GroupId;
use meridian_coordination::transactions::adoption::fence_after_loss;
use meridian_metadata::catalog::{Catalog, FailoverDomain};
use meridian_reads::log_ends::scan_rows_on;
use meridian_types::{Lane, Offset, Origin, StreamId, TenantId};
use meridian_wire::ApiError;
use meridian_wire::v1::StoredTransaction;
use meridian_wire::v1::stored_transaction::State;

use super::journal::{is_excluded, send_to_group};
use super::role::coordinator_id;
use crate::domain::earlier_logs;
use crate::manager::GroupManager;

/// The lost homes for which a table has not been repaired yet, by their last term. Usually empty.
pub(super) struct LostHomes(BTreeMap<u64, Origin>);

impl LostHomes {
    pub fn since(catalog: &Catalog, tenant: TenantId, table_revision: u64) -> Self {
        let last_cut = catalog.homes().cut_lanes().last_cut(tenant);
        Self(last_cut.map(|cut| cut.lost_homes.clone().split_off(&table_revision)).unwrap_or_default())
    }

    /// If a home was lost, fences all producers of a table that was read from the log of `origin`.
    pub fn fence_producers(&self, catalog: &Catalog, origin: Origin, rows: &mut [StoredTransaction]) {
        if self.0.is_empty() {
            return;
        }
        let is_origin_lost = self.0.values().any(|home| *home == origin);
        for row in rows {
            let is_lost = |id: &u64| catalog.homes().is_commit_lost(StreamId(*id), origin, row.commit_number);
            let is_commit_lost = is_origin_lost && row.journalled_streams.iter().any(is_lost);
            fence_after_loss(row, is_commit_lost);
        }
    }

    /// Whether the producer's undecided batches precede the loss. Later ones belong to a transaction that the table
    /// lacks. Returns `None` if no home was lost.
    pub fn began_before_loss(&self, catalog: &Catalog, lane: Lane, producer: i64) -> Option<bool> {
        let (homes, lost_home) = (catalog.homes(), *self.0.values().next()?);
        let follows_loss = || {
            let first = *homes.cut_lanes().get(lane)?.first_offsets.get(&producer)?;
            let home = homes.get(lane.stream)?;
            let span = home.span_of(lane.partition, lane.origin, Offset(first))?;
            let term = home.segments.get(span.segment_index).map_or(home.term, |segment| segment.term);
            Some(u32::from(term) > homes.transaction_cuts(lane.stream, lost_home).last()?.term)
        };
        Some(follows_loss() != Some(true))
    }

    /// Gives the groups the offsets of the kept commits, whose outcomes must be in the catalog already. A group undoes
    /// the offsets of excluded commits by itself.
    pub async fn complete_kept_commits(
        &self,
        manager: &GroupManager,
        catalog: &Catalog,
        domain: &FailoverDomain,
        rows: &mut [StoredTransaction],
    ) -> Result<(), ApiError> {
        if self.0.is_empty() {
            return Ok(());
        }
        // A marker in the new home could commit batches of the producer's next transaction.
        rows.iter_mut().filter(|row| row.state() == State::Committing).for_each(|row| row.lanes.clear());
        let tenant = domain.tenant;
        let current_term = catalog.homes().domain(tenant).map(|domain| domain.term);
        for (shard, node) in earlier_logs(manager, domain, &coordinator_id(tenant)).await? {
            if !self.0.values().any(|home| *home == shard.origin) {
                continue;
            }
            let stored =
                Box::pin(scan_rows_on(manager.reads(), node, shard, journal_key_prefix(tenant))).await?;
            let mut journal = CommitJournal::from_rows(tenant, &stored);
            journal.settle(|commit| {
                if is_excluded(catalog, shard.origin, &commit.record) {
                    Verdict::Exclude
                } else {
                    Verdict::Keep
                }
            });
            for mut part in journal.into_settled() {
                part.positions.retain(|_, commit| {
                    commit.id.is_some_and(|id| {
                        self.0.contains_key(&id.domain_term) && !catalog.homes().excludes_commit(&id)
                    })
                });
                let group = GroupId { tenant, name: part.group.clone(), stream: StreamId(part.stream_id) };
                if !part.positions.is_empty() && !catalog.is_stream_deleted(group.stream) {
                    send_to_group(manager, &group, part, current_term).await?;
                }
            }
        }
        Ok(())
    }
}
