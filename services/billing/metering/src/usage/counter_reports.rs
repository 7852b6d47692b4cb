//! Turns the node's usage counters into reports and writes them to the usage stream. At shutdown, the final shard
//! readings and any reports not yet mirrored to a second region are saved to a file.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use meridian_ledger::{Counts, Reporter};
use tokio::sync::{Mutex, Notify, oneshot};
use tokio_util::sync::CancellationToken;

use crate::usage::meter::UsageMeter;
use crate::usage::pending_reports::PendingReports;
use crate::usage::writing::{MeteringContext, encode_frames};
use meridian_gateway::gateway::usage_counters::UsageRow;
use meridian_reads::node_info::NodeInfo;

/// How long a stopping node tries to write its reports.
const FINAL_WRITE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a stopping node waits for its final shard readings. If they are missed, the shards' next leaders report the
/// same usage.
const FINAL_READINGS_TIMEOUT: Duration = Duration::from_secs(1);

fn to_counts(row: UsageRow) -> Counts {
    let UsageRow { tenant, stream, principal, ingress_bytes, doubtful_bytes, egress_bytes, requests } = row;
    let principal = principal.map(|name| name.to_string());
    Counts { tenant, stream, principal, ingress_bytes, doubtful_bytes, egress_bytes, requests }
}

impl UsageMeter {
    /// Reports the usage counters periodically, and sends a final report at shutdown.
    pub(super) async fn run_counter_reports(
        &self,
        metered: &MeteringContext,
        saved_reports_sent: &CancellationToken,
        last_readings: oneshot::Receiver<VecDeque<Bytes>>,
    ) {
        let saved = self.with_file(|file| file.saved_reports()).await.unwrap_or_else(|error| {
            tracing::error!(%error, "failed to read this node's saved usage reports; that usage will not be billed");
            Vec::new()
        });
        let mut pending = PendingReports::decode(Bytes::from(saved));
        let mut saved_count = pending.count();
        let reporter = Arc::new(Mutex::new(Reporter::new(
            self.local_node().node,
            self.local_node().boot,
            &metered.metering,
        )));
        let collected = Notify::new();
        let collecting = async {
            loop {
                self.collect_counters(&reporter).await;
                collected.notify_one();
                tokio::time::sleep(metered.until_next_poll(self.clock().now())).await;
            }
        };
        let sending = async {
            loop {
                // Send all pending reports before creating new ones. Meanwhile, new counts accumulate in the
                // reporter's existing rows.
                self.send_reports(metered, &mut pending).await;
                saved_reports_sent.cancel();
                let pruned = pending.prune(|position| self.is_in_second_region(position));
                if (1..=pruned).contains(&saved_count) {
                    self.save_reports(Vec::new()).await;
                }
                saved_count = saved_count.saturating_sub(pruned);
                collected.notified().await;
                pending.add(encode_frames(reporter.lock().await.due_reports(self.clock().now())));
            }
        };
        tokio::select! {
            () = collecting => {}
            () = sending => {}
            () = self.ledger_state().final_report_due.cancelled() => {}
        }
        if let Ok(Ok(readings)) = tokio::time::timeout(FINAL_READINGS_TIMEOUT, last_readings).await {
            pending.add(readings);
        }
        self.send_final_report(metered, &reporter, pending).await;
        self.ledger_state().final_report_stored.cancel();
    }

    async fn send_final_report(
        &self,
        metered: &MeteringContext,
        reporter: &Arc<Mutex<Reporter>>,
        mut pending: PendingReports,
    ) {
        self.collect_counters(reporter).await;
        pending.add(encode_frames(reporter.lock().await.final_reports(self.clock().now())));
        let home = self.host().local_origin();
        // After a restore, leave the reports for the next start, which writes them as the new incarnation.
        if self.catalog().state().region(home.region).is_some_and(|region| region.origin() == home) {
            let _ = tokio::time::timeout(FINAL_WRITE_TIMEOUT, self.send_reports(metered, &mut pending)).await;
            pending.prune(|position| self.is_in_second_region(position));
        }
        self.save_reports(pending.encode()).await;
    }

    /// Moves the counters into `reporter` on a blocking thread, since there may be a row for every stream. Cancel safe.
    async fn collect_counters(&self, reporter: &Arc<Mutex<Reporter>>) {
        let (meter, mut reporter) = (self.clone(), reporter.clone().lock_owned().await);
        let take = move || {
            let now = meter.clock().now();
            reporter.add(now, meter.gateway().usage_counters().take().into_iter().map(to_counts));
        };
        // A join error means that the node is shutting down.
        let _ = tokio::task::spawn_blocking(take).await;
    }

    /// Returns once all reports are stored. Cancel safe: an interrupted batch is sent again and counted once.
    async fn send_reports(&self, metered: &MeteringContext, pending: &mut PendingReports) {
        while pending.unsent_count() > 0 {
            let batch = pending.next_batch();
            let position = self.write_report(metered, &batch, pending.unsent_count()).await;
            pending.mark_sent(batch.len(), position);
        }
    }

    async fn save_reports(&self, reports: Vec<u8>) {
        if let Err(error) = self.with_file(move |file| file.save_reports(&reports)).await {
            tracing::warn!(%error, "failed to save usage reports to disk; reports that are not yet in the log will not be billed");
        }
    }

    async fn with_file<T: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn NodeInfo) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let meter = self.clone();
        tokio::task::spawn_blocking(move || work(meter.node_info())).await.map_err(io::Error::other)?
    }
}
