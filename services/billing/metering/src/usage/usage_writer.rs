//! The usage writer of a region, which runs on the leader of its usage shard. It writes the catalog's billing facts,
//! stream lifetimes and window seals, and removes facts from the catalog once a second region has them.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use meridian_ledger::{UsageWriter, UsageWriterView};
use meridian_metadata::catalog::{BillingChange, Change};
use meridian_region::Route;
use meridian_shard::ShardHandle;
use meridian_types::{LeaderEpoch, Partition, Seq, Timestamp};
use meridian_wire::ApiError;
use tokio::time::Instant;

use crate::usage::meter::UsageMeter;
use crate::usage::writing::{MeteringContext, RETRY_INTERVAL, encode_frames, first_batch};
use meridian_gateway::publish::durability::FramePosition;

/// How long the usage writer waits for its last write to become readable. After a timeout it may write frames twice,
/// which is harmless.
const APPLY_TIMEOUT: Duration = Duration::from_secs(3);

impl UsageMeter {
    /// Whether this node is the one that seals its region's usage windows.
    pub(crate) fn is_usage_writer(&self) -> bool {
        self.ledger_state().is_usage_writer.load(Ordering::Relaxed)
    }

    /// Acts as the usage writer whenever this node leads the usage shard. Never returns.
    pub(super) async fn run_usage_writer(&self, metered: &MeteringContext) {
        tokio::join!(
            self.run_writer_loop(metered),
            self.prune_published_facts(metered),
            self.update_writer_metrics(metered)
        );
    }

    /// Returns the region's usage shard and its leader epoch, if this node leads it.
    fn led_usage_shard(&self, metered: &MeteringContext) -> Option<(ShardHandle, LeaderEpoch)> {
        let shard = self.host().local_shard_id(metered.stream.id, Partition(0));
        let Route::Local(handle) = self.region().route(shard) else { return None };
        let epoch = handle.progress().leader_epoch?;
        Some((handle, epoch))
    }

    async fn run_writer_loop(&self, metered: &MeteringContext) {
        loop {
            if let Some((shard, epoch)) = self.led_usage_shard(metered)
                && let Err(error) = self.write_while_leading(metered, &shard, epoch).await
            {
                tracing::debug!(%error, "failed to write billing changes and window seals");
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Writes frames until leadership ends. After an error it is unknown what was written, so the next writer starts
    /// from the lane's contents.
    async fn write_while_leading(
        &self,
        metered: &MeteringContext,
        shard: &ShardHandle,
        epoch: LeaderEpoch,
    ) -> Result<(), ApiError> {
        let (mut writer, started) = (UsageWriter::default(), Instant::now());
        let mut changed = self.catalog().watch_applied();
        let mut written = Seq::ZERO;
        while self.led_usage_shard(metered).is_some_and(|(_, current_epoch)| current_epoch == epoch) {
            changed.mark_unchanged();
            // Wait until the last write is readable, because a batch is acknowledged a moment before it can be read.
            let _ = tokio::time::timeout(
                APPLY_TIMEOUT,
                shard.watch().wait_for(|progress| progress.applied >= written),
            )
            .await;
            if let Some(error) = self.refresh_ledger().await.read_errors.remove(&shard.id.origin.region) {
                return Err(error);
            }
            let (view, now) = (self.writer_view(metered, started), self.clock().now());
            let frames: Vec<Bytes>;
            (writer, frames) = self
                .with_ledger(move |ledger| {
                    let frames = encode_frames(writer.step(ledger, &view, now)).collect();
                    (writer, frames)
                })
                .await?;
            let mut remaining = &frames[..];
            while !remaining.is_empty() {
                let batch = first_batch(remaining);
                written = self.write_usage(metered, &batch).await?.seq;
                remaining = &remaining[batch.len()..];
            }
            let poll_delay = metered.until_next_poll(self.clock().now());
            if let Ok(Err(_)) = tokio::time::timeout(poll_delay, changed.changed()).await {
                return Err(self.not_ready());
            }
        }
        Ok(())
    }

    fn writer_view(&self, metered: &MeteringContext, started: Instant) -> UsageWriterView {
        let state = self.catalog().state();
        UsageWriterView {
            node: self.local_node().node,
            origin: self.host().local_origin(),
            metering: metered.metering,
            nodes: state.remaining_nodes(&self.local_node().region).into_iter().collect(),
            shards: self.region().placement().shards().map(|(shard, _)| shard).collect(),
            outbox: state.billing().pending_facts().cloned().collect(),
            last_fact: state.billing().last_fact(),
            elapsed: started.elapsed(),
        }
    }

    /// Removes billing facts from the catalog once two regions have them. It suffices to wait until a second region has
    /// this region's whole usage lane, because any fact in the ledger is either in that lane or came from another
    /// region.
    async fn prune_published_facts(&self, metered: &MeteringContext) {
        let mut pending: Option<(u64, FramePosition)> = None;
        loop {
            tokio::time::sleep(metered.until_next_poll(self.clock().now())).await;
            let first = self.catalog().state().billing().pending_facts().next().map(|fact| fact.number);
            let (Some(first), Some((shard, _))) = (first, self.led_usage_shard(metered)) else {
                pending = None;
                continue;
            };
            let (through, end) = *pending.get_or_insert_with(|| {
                let facts = self.ledger_state().last_sync.borrow().last_fact;
                (facts, FramePosition { shard: shard.id, seq: shard.progress().appended })
            });
            if through < first {
                pending = None;
            } else if self.is_in_second_region(end) {
                pending = None;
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

    /// Keeps the usage writer's flag and metric up to date. Runs separately from the writing loops, because those may
    /// be blocked exactly when the metric matters.
    async fn update_writer_metrics(&self, metered: &MeteringContext) {
        loop {
            let (is_usage_writer, now) = (self.led_usage_shard(metered).is_some(), self.clock().now());
            self.ledger_state().is_usage_writer.store(is_usage_writer, Ordering::Relaxed);
            // Until the node has read the usage stream once, it does not know which usage windows are sealed.
            let sealed = Some(self.ledger_state().last_sync.borrow())
                .filter(|pass| pass.request_count > 0)
                .map(|pass| pass.watermark);
            let unsealed =
                sealed.filter(|_| is_usage_writer).map(|sealed| unsealed_seconds(metered, sealed, now));
            self.metrics().usage_unsealed_seconds.set(unsealed);
            tokio::time::sleep(metered.until_next_poll(now)).await;
        }
    }
}

/// Returns the seconds since the end of the first usage window after `sealed_through`.
fn unsealed_seconds(metered: &MeteringContext, sealed: Timestamp, now: Timestamp) -> u64 {
    let (open_since_ms, window) =
        (sealed.0.max(metered.metering.since_ms), metered.metering.window_ms.max(1));
    now.0.saturating_sub((open_since_ms - open_since_ms % window).saturating_add(window)) / 1000
}
