//! Runs a region's usage writer, the task that publishes billing changes to `system/usage` and seals usage windows. The
//! task runs on the leader of the region's usage shard.
//!
//! The changes are stream creations and deletions, and the catalog's billing facts. Once a second region has a fact,
//! the writer removes that fact from the catalog.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use meridian_ledger::{UsageWriter, UsageWriterInputs};
use meridian_metadata::catalog::{BillingChange, CatalogChange};
use meridian_region::LeaderLocation;
use meridian_shard::ShardHandle;
use meridian_types::{LeaderEpoch, Partition, Seq, Timestamp};
use meridian_wire::ApiError;
use tokio::time::Instant;

use crate::usage::meter::UsageMeteringService;
use crate::usage::writing::{
    METERING_RETRY_INTERVAL, MeteringContext, encode_usage_frames, frames_for_next_batch,
};
use meridian_gateway::publish::durability::FramePosition;

/// How long the usage writer waits for its last write to become readable. After a timeout, the writer may publish the
/// same usage frames again, which is harmless.
const READ_AFTER_WRITE_TIMEOUT: Duration = Duration::from_secs(3);

impl UsageMeteringService {
    /// Whether this node is the one that seals its region's usage windows.
    pub(crate) fn is_usage_writer(&self) -> bool {
        self.ledger_state().is_usage_writer.load(Ordering::Relaxed)
    }

    /// Acts as the usage writer whenever this node leads the usage shard. Never returns.
    pub(super) async fn run_usage_writer(&self, context: &MeteringContext) {
        tokio::join!(
            self.write_whenever_leader(context),
            self.prune_published_facts(context),
            self.update_writer_metrics(context)
        );
    }

    /// Returns the region's usage shard and its leader epoch, if this node leads it.
    fn usage_shard_if_leader(&self, context: &MeteringContext) -> Option<(ShardHandle, LeaderEpoch)> {
        let shard = self.shard_host().local_shard_id(context.usage_stream.id, Partition(0), None);
        let LeaderLocation::Local(handle) = self.region().leader_location(shard) else { return None };
        let epoch = handle.progress().leader_epoch?;
        Some((handle, epoch))
    }

    async fn write_whenever_leader(&self, context: &MeteringContext) {
        loop {
            if let Some((shard, epoch)) = self.usage_shard_if_leader(context)
                && let Err(error) = self.write_while_leading(context, &shard, epoch).await
            {
                tracing::debug!(%error, "failed to write billing changes or close usage windows in the usage stream");
            }
            tokio::time::sleep(METERING_RETRY_INTERVAL).await;
        }
    }

    /// Writes usage frames until this node loses leadership. After an error it is unknown what was written, so the next
    /// writer resumes from what the usage lane contains.
    async fn write_while_leading(
        &self,
        context: &MeteringContext,
        shard: &ShardHandle,
        epoch: LeaderEpoch,
    ) -> Result<(), ApiError> {
        let (mut writer, started) = (UsageWriter::default(), Instant::now());
        let mut catalog_changes = self.catalog().watch_applied_entry_count();
        let mut written_seq = Seq::ZERO;
        while self.usage_shard_if_leader(context).is_some_and(|(_, current_epoch)| current_epoch == epoch) {
            catalog_changes.mark_unchanged();
            // Wait until the last write is readable, because a batch is acknowledged a moment before it can be read.
            let _ = tokio::time::timeout(
                READ_AFTER_WRITE_TIMEOUT,
                shard.watch_progress().wait_for(|progress| progress.applied_seq >= written_seq),
            )
            .await;
            if let Some(error) = self.refresh_ledger().await.read_errors.remove(&shard.id.origin.region) {
                return Err(error);
            }
            let (view, now) = (self.usage_writer_inputs(context, started), self.clock().now());
            let frames: Vec<Bytes>;
            (writer, frames) = self
                .with_ledger(move |ledger| {
                    let frames = encode_usage_frames(writer.step(ledger, &view, now)).collect();
                    (writer, frames)
                })
                .await?;
            let mut unwritten_frames = &frames[..];
            while !unwritten_frames.is_empty() {
                let batch = frames_for_next_batch(unwritten_frames);
                written_seq = self.write_usage(context, &batch).await?.seq;
                unwritten_frames = &unwritten_frames[batch.len()..];
            }
            let poll_delay = context.time_until_next_poll(self.clock().now());
            if let Ok(Err(_)) = tokio::time::timeout(poll_delay, catalog_changes.changed()).await {
                return Err(self.not_ready_error());
            }
        }
        Ok(())
    }

    fn usage_writer_inputs(&self, context: &MeteringContext, started: Instant) -> UsageWriterInputs {
        let catalog = self.catalog().state();
        UsageWriterInputs {
            node: self.local_node().node,
            origin: self.shard_host().local_origin(),
            metering_config: context.metering_config,
            nodes: catalog.nodes_without_replacement(&self.local_node().region).into_iter().collect(),
            shards: self.region().placement().shards().map(|(shard, _)| shard).collect(),
            pending_facts: catalog.billing().pending_facts().cloned().collect(),
            last_fact_number: catalog.billing().last_fact_number(),
            writer_uptime: started.elapsed(),
        }
    }

    /// Removes billing facts from the catalog once two regions store them. It suffices to wait until a second region
    /// has this region's whole usage lane, because every applied fact is either in that lane or came from another
    /// region.
    async fn prune_published_facts(&self, context: &MeteringContext) {
        let mut fact_awaiting_mirror: Option<(u64, FramePosition)> = None;
        loop {
            tokio::time::sleep(context.time_until_next_poll(self.clock().now())).await;
            let first_pending_fact =
                self.catalog().state().billing().pending_facts().next().map(|fact| fact.number);
            let (Some(first_pending_fact), Some((shard, _))) =
                (first_pending_fact, self.usage_shard_if_leader(context))
            else {
                fact_awaiting_mirror = None;
                continue;
            };
            let (last_written_fact, lane_end) = *fact_awaiting_mirror.get_or_insert_with(|| {
                let last_applied_fact = self.ledger_state().last_sync.borrow().last_fact_number;
                (
                    last_applied_fact,
                    FramePosition {
                        shard: shard.id,
                        seq: shard.progress().appended_seq,
                        shard_era: None,
                        tenant_and_hlc: None,
                    },
                )
            });
            if last_written_fact < first_pending_fact {
                fact_awaiting_mirror = None;
            } else if self.is_mirrored_or_only_region(lane_end) {
                fact_awaiting_mirror = None;
                if let Err(error) = self
                    .gateway()
                    .propose_change(CatalogChange::from_billing_change(
                        BillingChange::Published(last_written_fact),
                        None,
                    ))
                    .await
                {
                    tracing::debug!(%error, "failed to remove billing changes from the catalog; they are already saved in the \
                     usage stream");
                }
            }
        }
    }

    /// Keeps the `is_usage_writer` flag and the `usage_unsealed_seconds` metric up to date. Runs separately from the
    /// loops that write usage, because the metric matters most when those loops are blocked.
    async fn update_writer_metrics(&self, context: &MeteringContext) {
        loop {
            let (is_usage_writer, now) = (self.usage_shard_if_leader(context).is_some(), self.clock().now());
            self.ledger_state().is_usage_writer.store(is_usage_writer, Ordering::Relaxed);
            // Until the node has read the usage stream once, it does not know which usage windows are sealed.
            let sealed_through = Some(self.ledger_state().last_sync.borrow())
                .filter(|sync_result| sync_result.satisfied_sync_requests > 0)
                .map(|sync_result| sync_result.sealed_through);
            let unsealed_secs = sealed_through
                .filter(|_| is_usage_writer)
                .map(|sealed_through| window_seal_lag_seconds(context, sealed_through, now));
            self.metrics().usage_unsealed_seconds.set(unsealed_secs);
            tokio::time::sleep(context.time_until_next_poll(now)).await;
        }
    }
}

/// Returns for how many seconds the oldest unsealed usage window has been over, or 0 if that window has not ended yet.
fn window_seal_lag_seconds(context: &MeteringContext, sealed_through: Timestamp, now: Timestamp) -> u64 {
    let (open_since_ms, window_ms) =
        (sealed_through.0.max(context.metering_config.since_ms), context.metering_config.window_ms.max(1));
    now.0.saturating_sub((open_since_ms - open_since_ms % window_ms).saturating_add(window_ms)) / 1000
}
