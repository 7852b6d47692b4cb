//! Publishes the node's usage counters to `system/usage` as reports. At shutdown, saves to a file the final usage
//! readings of its shards, and any reports that no second region has mirrored yet.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use meridian_ledger::{UsageCounts, UsageReporter};
use tokio::sync::{Mutex, Notify, oneshot};
use tokio_util::sync::CancellationToken;

use crate::usage::meter::UsageMeteringService;
use crate::usage::pending_reports::PendingUsageReports;
use crate::usage::writing::{MeteringContext, encode_usage_frames};
use meridian_gateway::gateway::usage_counters::UsageRow;
use meridian_reads::node_info::NodeInfo;

/// How long a stopping node tries to write its reports.
const FINAL_REPORT_WRITE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a stopping node waits for the final readings of its shards' usage counters. After a timeout, the shards'
/// next leaders report that usage instead.
const FINAL_READINGS_TIMEOUT: Duration = Duration::from_secs(1);

fn to_usage_counts(row: UsageRow) -> UsageCounts {
    let UsageRow {
        tenant,
        stream,
        principal,
        ingress_bytes,
        unconfirmed_or_duplicate_bytes: unknown_outcome_bytes,
        egress_bytes,
        request_count,
    } = row;
    let principal = principal.map(|name| name.to_string());
    UsageCounts {
        tenant,
        stream,
        principal,
        ingress_bytes,
        unknown_outcome_bytes,
        egress_bytes,
        request_count,
    }
}

impl UsageMeteringService {
    /// Reports the usage counters periodically, and sends a final report at shutdown.
    pub(super) async fn run_usage_report_loop(
        &self,
        context: &MeteringContext,
        saved_reports_sent: &CancellationToken,
        last_readings: oneshot::Receiver<VecDeque<Bytes>>,
    ) {
        let saved_bytes = self.with_saved_reports_file(|file| file.load_saved_usage_reports()).await.unwrap_or_else(|error| {
            tracing::error!(%error, "failed to read this node's saved usage reports; that usage will not be billed");
            Vec::new()
        });
        let mut pending_reports = PendingUsageReports::decode(Bytes::from(saved_bytes));
        let mut saved_report_count = pending_reports.count();
        let reporter = Arc::new(Mutex::new(UsageReporter::new(
            self.local_node().node,
            self.local_node().boot_number,
            &context.metering_config,
        )));
        let counters_collected = Notify::new();
        let collect_loop = async {
            loop {
                self.collect_counters(&reporter).await;
                counters_collected.notify_one();
                tokio::time::sleep(context.time_until_next_poll(self.clock().now())).await;
            }
        };
        let send_loop = async {
            loop {
                // Send all pending reports before creating new ones. Meanwhile, new counts accumulate in the
                // reporter's existing rows.
                self.send_reports(context, &mut pending_reports).await;
                saved_reports_sent.cancel();
                let pruned_count = pending_reports
                    .prune_mirrored_or_excess_reports(|position| self.is_mirrored_or_only_region(position));
                if (1..=pruned_count).contains(&saved_report_count) {
                    self.save_reports(Vec::new()).await;
                }
                saved_report_count = saved_report_count.saturating_sub(pruned_count);
                counters_collected.notified().await;
                let next_reports = if self.is_region_draining() {
                    UsageReporter::flush_reports
                } else {
                    UsageReporter::due_reports
                };
                pending_reports
                    .add(encode_usage_frames(next_reports(&mut *reporter.lock().await, self.clock().now())));
            }
        };
        tokio::select! {
            () = collect_loop => {}
            () = send_loop => {}
            () = self.ledger_state().final_report_due_signal.cancelled() => {}
        }
        if let Ok(Ok(readings)) = tokio::time::timeout(FINAL_READINGS_TIMEOUT, last_readings).await {
            pending_reports.add(readings);
        }
        self.send_final_report(context, &reporter, pending_reports).await;
        self.ledger_state().final_report_stored_signal.cancel();
    }

    async fn send_final_report(
        &self,
        context: &MeteringContext,
        reporter: &Arc<Mutex<UsageReporter>>,
        mut pending_reports: PendingUsageReports,
    ) {
        self.collect_counters(reporter).await;
        pending_reports.add(encode_usage_frames(reporter.lock().await.final_reports(self.clock().now())));
        let local_origin = self.shard_host().local_origin();
        // If the region has been restored meanwhile, keep the reports until this node restarts and writes them under
        // the region's new incarnation.
        if self
            .catalog()
            .state()
            .region(local_origin.region)
            .is_some_and(|region| region.origin() == local_origin)
        {
            let _ = tokio::time::timeout(
                FINAL_REPORT_WRITE_TIMEOUT,
                self.send_reports(context, &mut pending_reports),
            )
            .await;
            pending_reports
                .prune_mirrored_or_excess_reports(|position| self.is_mirrored_or_only_region(position));
        }
        self.save_reports(pending_reports.encode()).await;
    }

    /// Moves the counters into `reporter` on a blocking thread, since there may be a row for every stream. Cancel safe.
    async fn collect_counters(&self, reporter: &Arc<Mutex<UsageReporter>>) {
        let (meter, mut reporter) = (self.clone(), reporter.clone().lock_owned().await);
        let move_counters_to_reporter = move || {
            let now = meter.clock().now();
            reporter.add_counts(
                now,
                meter.gateway().usage_counters().take_usage_rows().into_iter().map(to_usage_counts),
            );
        };
        // Ignore a `JoinError`, which means that the node is shutting down.
        let _ = tokio::task::spawn_blocking(move_counters_to_reporter).await;
    }

    /// Sends the pending usage reports, and returns once all are stored. Cancel safe: an interrupted batch is sent
    /// again, but counted only once.
    async fn send_reports(&self, context: &MeteringContext, pending_reports: &mut PendingUsageReports) {
        while pending_reports.unsent_count() > 0 {
            let batch = pending_reports.next_batch();
            let position = self.write_usage_with_retry(context, &batch, pending_reports.unsent_count()).await;
            pending_reports.mark_sent(batch.len(), position);
        }
    }

    async fn save_reports(&self, reports: Vec<u8>) {
        if let Err(error) = self.with_saved_reports_file(move |file| file.save_usage_reports(&reports)).await
        {
            tracing::warn!(%error, "failed to save usage reports to disk; if this node stops before the reports reach the usage \
             stream, their usage will not be billed");
        }
    }

    async fn with_saved_reports_file<T: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn NodeInfo) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let meter = self.clone();
        tokio::task::spawn_blocking(move || work(meter.node_info())).await.map_err(io::Error::other)?
    }
}
