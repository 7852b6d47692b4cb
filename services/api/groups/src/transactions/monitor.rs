//! Ensures that no transaction stays open indefinitely. A new coordinator resumes the transactions in its log, timeouts
//! are enforced, and lane leaders report transactions that have been open for a long time.

use std::collections::BTreeMap;
use std::time::Duration;

use meridian_coordination::transactions::TRANSACTION_KEY_PREFIX;
use meridian_shard::ShardHandle;
use meridian_types::{LeaderEpoch, ShardId, StreamId};
use meridian_wire::{ApiError, v1};
use tokio::time::{MissedTickBehavior, interval};
use v1::transaction_request::{Ask, Lingering};

use super::super::errors::not_leader_error;
use super::super::lookup::wait_until_commits_applied;
use super::journal::{look_up_log_ends, required_regions, settle_commits};
use crate::manager::GroupManager;
use meridian_reads::local_replicas::run_blocking;
use meridian_reads::state_rows::StateRowQuery;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a transaction may stay open in a lane before it is reported as lingering. Also the interval at which the
/// report repeats.
const LINGERING_TRANSACTION_THRESHOLD: Duration = Duration::from_secs(15);

impl GroupManager {
    /// Monitors timeouts, lingering transactions and the commit journals. Never returns.
    pub async fn run_transaction_monitor(self) {
        tokio::join!(
            self.watch_transaction_timeouts(),
            self.watch_lingering_transactions(),
            self.watch_journals()
        );
    }

    async fn watch_journals(&self) {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let (coordinators, catalog, mut tasks) =
                (self.coordinators().all(), self.catalog().state(), Vec::new());
            for coordinator in &coordinators {
                let Some(table) = coordinator.transactions.get() else { continue };
                let needs_regions = |streams: &[u64]| {
                    streams.iter().any(|id| self.check_knows_stream(&catalog, StreamId(*id)).is_err())
                        || required_regions(&catalog, streams.iter().copied()) > 1
                };
                let (tenants, _) = self.update_transactions(coordinator, table, |table, now| {
                    table.on_streams_changed(needs_regions, |stream| catalog.is_stream_deleted(stream), now);
                    table.tenants_with_pending_commits()
                });
                for tenant in tenants {
                    tasks.push(async move {
                        look_up_log_ends(self, coordinator, table, tenant).await;
                        settle_commits(self, coordinator, table, tenant).await;
                    });
                }
            }
            futures::future::join_all(tasks).await;
        }
    }

    async fn watch_transaction_timeouts(&self) {
        let mut ticker = interval(POLL_INTERVAL);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut resumed_epochs: BTreeMap<ShardId, LeaderEpoch> = BTreeMap::new();
        loop {
            ticker.tick().await;
            if !self.gateway().transactions_enabled() {
                continue;
            }
            let local_origin = self.shard_host().local_origin();
            for shard in
                self.shard_host().all_shards().into_iter().filter(|shard| shard.id.origin == local_origin)
            {
                let Some(epoch) = shard
                    .progress()
                    .leader_epoch
                    .filter(|epoch| resumed_epochs.get(&shard.id) != Some(epoch))
                else {
                    continue;
                };
                // Limit the wait, so that a shard without a majority does not delay transaction timeouts in other
                // shards.
                if let Ok(Ok(())) =
                    tokio::time::timeout(POLL_INTERVAL * 4, self.resume_transactions(&shard)).await
                {
                    resumed_epochs.insert(shard.id, epoch);
                }
            }
            for coordinator in self.coordinators().all() {
                if let Some(table) = coordinator.transactions.get() {
                    self.update_transactions(&coordinator, table, |table, now| table.tick(now));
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
            let is_leader = |shard| {
                self.shard_host().get(shard).is_some_and(|shard| shard.progress().leader_epoch.is_some())
            };
            // Use the absolute difference, because the start time can be in the future if a clock was ahead.
            let is_recent = u128::from(now.0.abs_diff(open_transaction.started_at.time().0))
                < LINGERING_TRANSACTION_THRESHOLD.as_millis();
            let tenant = self.catalog().state().stream(lane.stream).map(|row| row.tenant);
            let Some(tenant) = tenant.filter(|_| {
                lane.origin == local_origin
                    && !is_recent
                    && self.reads().shard_of(lane).is_some_and(is_leader)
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
