//! The usage writer of a region, which runs on the leader of its usage shard. It writes the catalog's billing facts,
//! stream lifetimes and window seals, and removes facts from the catalog once a second region has them.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use meridian_ledger::{Clerk, ClerkView};
use meridian_metadata::catalog::{BillingChange, Change};
use meridian_region::Route;
use meridian_shard::ShardHandle;
use meridian_types::{LeaderEpoch, Partition, Seq, Timestamp};
use meridian_wire::ApiError;
use tokio::time::Instant;

use crate::usage::meter::UsageMeter;
use crate::usage::writing::{AGAIN, Metered, encoded, first_batch};
use meridian_gateway::publish::durability::FramePlace;

/// If applying takes longer than this, frames may be written twice, which is harmless.
const APPLIED_WITHIN: Duration = Duration::from_secs(3);

impl UsageMeter {
    /// Whether this node seals its region's windows.
    pub(crate) fn is_clerk(&self) -> bool {
        self.bookkeeping().is_clerk.load(Ordering::Relaxed)
    }

    /// Acts as the usage writer whenever this node leads the usage shard. Never returns.
    pub(super) async fn keep_clerking(&self, metered: &Metered) {
        tokio::join!(self.keep_stepping(metered), self.keep_forgetting(metered), self.keep_showing(metered));
    }

    /// Returns the region's usage shard and its leader epoch, if this node leads it.
    fn led_usage(&self, metered: &Metered) -> Option<(ShardHandle, LeaderEpoch)> {
        let shard = self.host().home_shard_id(metered.stream.id, Partition(0));
        let Route::Here(handle) = self.region().route(shard) else { return None };
        let epoch = handle.progress().leads?;
        Some((handle, epoch))
    }

    async fn keep_stepping(&self, metered: &Metered) {
        loop {
            if let Some((shard, epoch)) = self.led_usage(metered)
                && let Err(error) = self.step_while_leading(metered, &shard, epoch).await
            {
                tracing::debug!(%error, "failed to write billing changes and window seals");
            }
            tokio::time::sleep(AGAIN).await;
        }
    }

    /// Writes frames until leadership ends. After an error it is unknown what was written, so the next writer starts
    /// from the lane's contents.
    async fn step_while_leading(
        &self,
        metered: &Metered,
        shard: &ShardHandle,
        epoch: LeaderEpoch,
    ) -> Result<(), ApiError> {
        let (mut clerk, begun) = (Clerk::default(), Instant::now());
        let mut changed = self.catalog().changed();
        let mut written = Seq::ZERO;
        while self.led_usage(metered).is_some_and(|(_, leads)| leads == epoch) {
            changed.mark_unchanged();
            // A batch is acknowledged a moment before it can be read.
            let _ = tokio::time::timeout(
                APPLIED_WITHIN,
                shard.watch().wait_for(|shown| shown.applied >= written),
            )
            .await;
            if let Some(error) = self.read_books().await.unread.remove(&shard.id.origin.region) {
                return Err(error);
            }
            let (view, now) = (self.clerk_view(metered, begun), self.clock().now());
            let frames: Vec<Bytes>;
            (clerk, frames) = self
                .in_books(move |books| {
                    let frames = encoded(clerk.step(books, &view, now)).collect();
                    (clerk, frames)
                })
                .await?;
            let mut left = &frames[..];
            while !left.is_empty() {
                let batch = first_batch(left);
                written = self.write_usage(metered, &batch).await?.seq;
                left = &left[batch.len()..];
            }
            let next_look = metered.until_next_look(self.clock().now());
            if let Ok(Err(_)) = tokio::time::timeout(next_look, changed.changed()).await {
                return Err(self.not_ready());
            }
        }
        Ok(())
    }

    fn clerk_view(&self, metered: &Metered, begun: Instant) -> ClerkView {
        let state = self.catalog().state();
        ClerkView {
            node: self.me().node,
            origin: self.host().home(),
            metering: metered.metering,
            nodes: state.remaining(&self.me().region).into_iter().collect(),
            shards: self.region().placement().shards().map(|(shard, _)| shard).collect(),
            outbox: state.billing().waiting().cloned().collect(),
            last_fact: state.billing().last_fact(),
            elapsed: begun.elapsed(),
        }
    }

    /// Removes facts from the catalog once two regions have them. A fact in the ledger is either in another region's
    /// lane or before the current end of this region's lane, so it is enough that a second region reaches that end.
    async fn keep_forgetting(&self, metered: &Metered) {
        let mut awaited: Option<(u64, FramePlace)> = None;
        loop {
            tokio::time::sleep(metered.until_next_look(self.clock().now())).await;
            let first = self.catalog().state().billing().waiting().next().map(|fact| fact.number);
            let (Some(first), Some((shard, _))) = (first, self.led_usage(metered)) else {
                awaited = None;
                continue;
            };
            let (through, end) = *awaited.get_or_insert_with(|| {
                let facts = self.bookkeeping().passed.borrow().facts;
                (facts, FramePlace { shard: shard.id, seq: shard.progress().appended })
            });
            if through < first {
                awaited = None;
            } else if self.is_in_second_region(end) {
                awaited = None;
                if let Err(error) = self
                    .gateway()
                    .propose_change(Change::billing(BillingChange::Published(through), None))
                    .await
                {
                    tracing::debug!(%error, "failed to remove published billing changes from the catalog");
                }
            }
        }
    }

    /// Runs separately from the other loops, which may be blocked exactly when the metric matters.
    async fn keep_showing(&self, metered: &Metered) {
        loop {
            let (is_clerk, now) = (self.led_usage(metered).is_some(), self.clock().now());
            self.bookkeeping().is_clerk.store(is_clerk, Ordering::Relaxed);
            // Before its first pass a node does not know what is sealed.
            let sealed = Some(self.bookkeeping().passed.borrow())
                .filter(|pass| pass.asked > 0)
                .map(|pass| pass.sealed);
            let unsealed = sealed.filter(|_| is_clerk).map(|sealed| unsealed_seconds(metered, sealed, now));
            self.metrics().usage_unsealed_seconds.set(unsealed);
            tokio::time::sleep(metered.until_next_look(now)).await;
        }
    }
}

/// Returns the seconds since the end of the first window after the `sealed` watermark.
fn unsealed_seconds(metered: &Metered, sealed: Timestamp, now: Timestamp) -> u64 {
    let (open, window) = (sealed.0.max(metered.metering.since_ms), metered.metering.window_ms.max(1));
    now.0.saturating_sub((open - open % window).saturating_add(window)) / 1000
}
