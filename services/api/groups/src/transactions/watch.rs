//! Ensures that no transaction stays open. A new coordinator resumes the transactions in its log, timeouts are
//! enforced, and lane leaders report lingering transactions.

use std::collections::BTreeMap;
use std::time::Duration;

use meridian_coordination::transactions::KEYS;
use meridian_shard::ShardHandle;
use meridian_types::{LeaderEpoch, ShardId};
use meridian_wire::{ApiError, v1};
use tokio::time::{MissedTickBehavior, interval};
use v1::transaction_request::{Ask, Lingering};

use super::super::find::until_applied;
use super::super::refusals::not_leader;
use crate::manager::GroupManager;
use meridian_reads::kept_rows::Wanted;
use meridian_reads::own_replicas::blocking;

const LOOK_EVERY: Duration = Duration::from_millis(500);
/// A transaction that has been open in a lane for this long is reported, and then again at this interval.
const LINGERS_AFTER: Duration = Duration::from_secs(15);

impl GroupManager {
    /// Monitors timeouts, lingering transactions and stalls. Never returns.
    pub async fn keep_transactions_ending(self) {
        tokio::join!(self.watch_times(), self.watch_lanes());
    }

    async fn watch_times(&self) {
        let mut looks = interval(LOOK_EVERY);
        looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut taken_up: BTreeMap<ShardId, LeaderEpoch> = BTreeMap::new();
        loop {
            looks.tick().await;
            if !self.gateway().knows_transactions() {
                continue;
            }
            let home = self.host().home();
            for shard in self.host().all().into_iter().filter(|shard| shard.id.origin == home) {
                let Some(epoch) =
                    shard.progress().leads.filter(|epoch| taken_up.get(&shard.id) != Some(epoch))
                else {
                    continue;
                };
                // A shard without a majority must not delay the timeouts of the others.
                if let Ok(Ok(())) = tokio::time::timeout(LOOK_EVERY * 4, self.take_up(&shard)).await {
                    taken_up.insert(shard.id, epoch);
                }
            }
            for coordinator in self.coordinators().all() {
                if let Some(table) = coordinator.transactions.get() {
                    self.change_transactions(&coordinator, table, |table, now| table.pass(now));
                }
            }
        }
    }

    /// Loads the transactions in a shard's log into memory, if there are any.
    async fn take_up(&self, leader: &ShardHandle) -> Result<(), ApiError> {
        until_applied(leader).await?;
        let any = Wanted { prefix: KEYS.to_vec(), after: None, limit: 1 };
        if self.reads().kept_here(vec![leader.id], any).await?.iter().all(|(_, rows)| rows.is_empty()) {
            return Ok(());
        }
        let coordinator = self.coordinators().of(leader).ok_or_else(not_leader)?;
        self.transactions_of(&coordinator).await.map(drop)
    }

    async fn watch_lanes(&self) {
        let mut looks = interval(LINGERS_AFTER);
        looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            looks.tick().await;
            if self.gateway().knows_transactions()
                && let Err(error) = Box::pin(self.report_lingering()).await
            {
                tracing::debug!(%error, "failed to report lingering transactions; will retry");
            }
        }
    }

    async fn report_lingering(&self) -> Result<(), ApiError> {
        let (reader, home, now) = (self.host().reader(), self.host().home(), self.clock().now());
        for (lane, open) in blocking(move || reader.open_transactions()).await? {
            let leads = |shard| self.host().get(shard).is_some_and(|shard| shard.progress().leads.is_some());
            // Use the absolute difference, because a clock may have been ahead.
            let is_young = u128::from(now.0.abs_diff(open.since.time().0)) < LINGERS_AFTER.as_millis();
            let tenant = self.catalog().state().stream(lane.stream).map(|row| row.tenant);
            let Some(tenant) = tenant.filter(|_| {
                lane.origin == home && !is_young && self.reads().shard_of(lane).is_some_and(leads)
            }) else {
                continue;
            };
            let request = v1::TransactionRequest {
                producer: Some(v1::TransactionProducer { id: open.producer.0, epoch: open.epoch.0.into() }),
                ask: Some(Ask::Lingering(Lingering { lane: Some(lane.into()), first: open.first.0 })),
                ..v1::TransactionRequest::default()
            };
            self.ask_transactions(tenant, request).await?;
        }
        Ok(())
    }
}
