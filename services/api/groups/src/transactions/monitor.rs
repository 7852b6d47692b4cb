//! Ensures that no transaction stays open indefinitely. A new coordinator resumes the transactions in its log, timeouts
//! are enforced, and lane leaders report transactions that have been open for a long time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use meridian_coordination::transactions::{TRANSACTION_COORDINATOR_GROUP_NAME, TRANSACTION_KEY_PREFIX};
use meridian_shard::ShardHandle;
use meridian_types::{Lane, LeaderEpoch, ShardId, StreamId, TenantId};
use meridian_wire::{ApiError, v1};
use tokio::time::{MissedTickBehavior, interval};
use v1::transaction_request::{Ask, Lingering};

use super::super::errors::not_leader_error;
use super::super::lookup::wait_until_commits_applied;
use super::adoption::follow_domain;
use super::journal::{
    check_not_aborted_by_home_move, couple_pending_commits, has_left, has_missed_move, is_mixed_commit,
    look_up_log_ends, required_regions, settle_commits,
};
use super::markers::write_missing_markers;
use super::role::Role;
use crate::manager::GroupManager;
use crate::tenant_fence::while_serving_tenant;
use meridian_reads::local_replicas::run_blocking;
use meridian_reads::state_rows::StateRowQuery;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a transaction may stay open in a lane before it is reported as lingering. Also the interval at which the
/// report repeats.
const LINGERING_TRANSACTION_THRESHOLD: Duration = Duration::from_secs(15);
/// Also the time for which outcomes are collected for one catalog command.
const DOMAIN_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Keeps the tables of this node's coordinators in step with the failover domains. Never returns.
async fn watch_domains(manager: &GroupManager) {
    let mut applied = manager.catalog().watch_applied_entry_count();
    let (mut steps, mut running) = (FuturesUnordered::new(), BTreeSet::<TenantId>::new());
    loop {
        let (catalog, local) = (manager.catalog().state(), manager.shard_host().local_origin());
        let homes = catalog.homes();
        let mut tenants: BTreeSet<TenantId> =
            homes.domains().map(|domain| domain.tenant).chain(homes.cut_lanes().tenants()).collect();
        tenants.retain(|tenant| {
            homes.domain(*tenant).is_none_or(|domain| !domain.has_started() || domain.is_active_in(local))
        });
        for &tenant in &tenants {
            let shard = catalog.shard_of_group(local, tenant, TRANSACTION_COORDINATOR_GROUP_NAME);
            if let Some(leader) = shard.and_then(|shard| manager.shard_host().get(shard))
                && let Some(coordinator) = manager.coordinators().for_shard(&leader)
                && running.insert(tenant)
            {
                steps.push(async move {
                    let step = Box::pin(follow_domain(manager, &coordinator, tenant));
                    let name = TRANSACTION_COORDINATOR_GROUP_NAME;
                    if let Err(error) = while_serving_tenant(manager, &coordinator, tenant, name, step).await {
                        tracing::debug!(%tenant, %error, "failed to update a failover domain's transactions; will retry");
                    }
                    tenant
                });
            }
        }
        let next_poll = tokio::time::Instant::now() + DOMAIN_POLL_INTERVAL;
        loop {
            tokio::select! {
                Some(tenant) = steps.next() => { running.remove(&tenant); }
                Ok(()) = applied.changed() => break,
                () = tokio::time::sleep_until(next_poll), if !tenants.is_empty() => break,
                else => return std::future::pending().await,
            }
        }
    }
}

/// Ends the transactions that the lanes of an earlier home still have open. Never returns.
async fn watch_missing_markers(manager: &GroupManager) {
    let mut applied = manager.catalog().watch_applied_entry_count();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        if let Err(error) = Box::pin(write_markers_in_led_lanes(manager)).await {
            tracing::debug!(%error, "failed to end the transactions of an earlier home; will retry");
        } else {
            let _ = tokio::time::timeout(LINGERING_TRANSACTION_THRESHOLD, applied.changed()).await;
        }
    }
}

async fn write_markers_in_led_lanes(manager: &GroupManager) -> Result<(), ApiError> {
    if manager.catalog().state().homes().cut_lanes().tenants().next().is_none() {
        return Ok(());
    }
    let reader = manager.shard_host().reader();
    let list_open = move || {
        let mut transactions = Vec::new();
        for (lane, open) in reader.open_transactions()? {
            let lane_end = reader.lane_state(lane)?.map_or(0, |state| state.end_offset.0);
            transactions.push(((lane, open.producer, open.first_offset), lane_end));
        }
        Ok(transactions)
    };
    let mut open = run_blocking(list_open).await?;
    open.retain(|((lane, ..), _)| leads_own_lane(manager, *lane));
    write_missing_markers(manager, &open).await
}

/// Whether the lane is this region's, and this node leads it.
fn leads_own_lane(manager: &GroupManager, lane: Lane) -> bool {
    let shard = manager.reads().shard_of(lane).and_then(|shard| manager.shard_host().get(shard));
    lane.origin == manager.shard_host().local_origin()
        && shard.is_some_and(|shard| shard.progress().leader_epoch.is_some())
}

impl GroupManager {
    /// Monitors timeouts, lingering transactions, the commit journals and the failover domains. Never returns.
    pub async fn run_transaction_monitor(self) {
        tokio::join!(
            self.watch_transaction_timeouts(),
            self.watch_lingering_transactions(),
            self.watch_journals(),
            watch_domains(&self),
            watch_missing_markers(&self)
        );
    }

    async fn watch_journals(&self) {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let (coordinators, catalog, mut tasks) =
                (self.coordinators().all(), self.catalog().state(), Vec::new());
            for coordinator in &coordinators {
                let Some(table) = coordinator.transactions.get() else { continue };
                let needs_regions = |stored: &v1::StoredTransaction| {
                    // The catalog must not be older than the one that made the commit wait.
                    let catalog = self.catalog().state();
                    let streams = &stored.journalled_streams;
                    let mut written = stored.lanes.iter().map(|lane| StreamId(lane.stream_id));
                    written.any(|stream| self.check_knows_stream(&catalog, stream).is_err())
                        || is_mixed_commit(&catalog, stored)
                        // Only the journal knows whether a cut has kept the commit.
                        || check_not_aborted_by_home_move(&catalog, stored).is_err()
                        || required_regions(&catalog, streams.iter().copied()) > 1
                        || streams.iter().any(|id| has_left(&catalog, self.shard_host().local_origin(), *id))
                        || streams.iter().any(|id| has_missed_move(&catalog, coordinator, *id))
                };
                let (tenants, _) = self.update_transactions(coordinator, table, |table, now| {
                    table.on_streams_changed(needs_regions, |stream| catalog.is_stream_deleted(stream), now);
                    table.tenants_with_pending_commits()
                });
                for tenant in tenants {
                    let settle = Box::pin(async move {
                        Box::pin(couple_pending_commits(self, table, tenant)).await;
                        look_up_log_ends(self, coordinator, table, tenant).await;
                        settle_commits(self, coordinator, table, tenant).await;
                        Ok(())
                    });
                    tasks.push(while_serving_tenant(
                        self,
                        coordinator,
                        tenant,
                        TRANSACTION_COORDINATOR_GROUP_NAME,
                        settle,
                    ));
                }
            }
            futures::future::join_all(tasks).await;
        }
    }

    async fn watch_transaction_timeouts(&self) {
        let mut ticker = interval(POLL_INTERVAL);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut resumed_epochs: BTreeMap<ShardId, (LeaderEpoch, u64)> = BTreeMap::new();
        loop {
            ticker.tick().await;
            if !self.gateway().transactions_enabled() {
                continue;
            }
            let local_origin = self.shard_host().local_origin();
            let move_step = self.catalog().state().last_tenant_move_step();
            for shard in
                self.shard_host().all_shards().into_iter().filter(|shard| shard.id.origin == local_origin)
            {
                let Some(epoch) = shard
                    .progress()
                    .leader_epoch
                    .filter(|epoch| resumed_epochs.get(&shard.id) != Some(&(*epoch, move_step)))
                else {
                    continue;
                };
                // Limit the wait, so that a shard without a majority does not delay transaction timeouts in other
                // shards.
                if let Ok(Ok(())) =
                    tokio::time::timeout(POLL_INTERVAL * 4, self.resume_transactions(&shard)).await
                {
                    resumed_epochs.insert(shard.id, (epoch, move_step));
                }
            }
            for coordinator in self.coordinators().all() {
                if let Some(table) = coordinator.transactions.get() {
                    self.update_transactions(&coordinator, table, |table, now| {
                        table.tick(
                            |table, tenant| Role::of(self, &coordinator, table, tenant).is_active(),
                            now,
                        )
                    });
                }
            }
        }
    }

    /// Loads the transactions in a shard's log into memory, if there are any.
    async fn resume_transactions(&self, leader: &ShardHandle) -> Result<(), ApiError> {
        wait_until_commits_applied(leader).await?;
        let first_row_query = StateRowQuery {
            key_prefix: TRANSACTION_KEY_PREFIX.to_vec(),
            after_key: None,
            max_rows_per_shard: 1,
        };
        if self
            .reads()
            .read_local_rows(vec![leader.id], first_row_query)
            .await?
            .iter()
            .all(|(_, rows)| rows.is_empty())
        {
            return Ok(());
        }
        let coordinator = self.coordinators().for_shard(leader).ok_or_else(not_leader_error)?;
        self.load_transactions(&coordinator).await.map(drop)
    }

    async fn watch_lingering_transactions(&self) {
        let mut ticker = interval(LINGERING_TRANSACTION_THRESHOLD);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticker.tick().await;
            if self.gateway().transactions_enabled()
                && let Err(error) = Box::pin(self.report_lingering_transactions()).await
            {
                tracing::debug!(%error, "failed to check for long-running transactions; will retry");
            }
        }
    }

    async fn report_lingering_transactions(&self) -> Result<(), ApiError> {
        let (reader, local_origin, now) =
            (self.shard_host().reader(), self.shard_host().local_origin(), self.clock().now());
        for (lane, open_transaction) in run_blocking(move || reader.open_transactions()).await? {
            // Use the absolute difference, because the start time can be in the future if a clock was ahead.
            let is_recent = u128::from(now.0.abs_diff(open_transaction.started_at.time().0))
                < LINGERING_TRANSACTION_THRESHOLD.as_millis();
            let catalog = self.catalog().state();
            let Some(tenant) = catalog.stream(lane.stream).map(|row| row.tenant).filter(|tenant| {
                let (homes, first) = (catalog.homes(), open_transaction.first_offset);
                !is_recent
                    && leads_own_lane(self, lane)
                    && homes.domain(*tenant).is_none_or(|domain| domain.is_active_in(local_origin))
                    && homes.cut_lanes().transaction(lane, open_transaction.producer, first).is_none()
            }) else {
                continue;
            };
            let request = v1::TransactionRequest {
                producer: Some(v1::TransactionProducer {
                    id: open_transaction.producer.0,
                    epoch: open_transaction.epoch.0.into(),
                }),
                ask: Some(Ask::Lingering(Lingering {
                    lane: Some(lane.into()),
                    first: open_transaction.first_offset.0,
                })),
                ..v1::TransactionRequest::default()
            };
            self.call_transaction_coordinator(tenant, request).await?;
        }
        Ok(())
    }
}
