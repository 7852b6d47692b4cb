//! Starts and stops a node's metering tasks.

use std::time::Duration;

use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use crate::usage::ledger_reader::LedgerReader;
use crate::usage::meter::UsageMeteringService;
use crate::usage::writing::MeteringContext;

/// How long a stopping node waits for its final report to be written or saved.
const FINAL_REPORT_TIMEOUT: Duration = Duration::from_secs(4);

impl UsageMeteringService {
    /// Waits until the catalog enables metering, then runs the metering tasks until the node stops.
    pub async fn run_metering(self) {
        let mut catalog_changes = self.catalog().watch_applied_entry_count();
        let context = loop {
            catalog_changes.mark_unchanged();
            if let Some(context) = MeteringContext::from_catalog(&self.catalog().state()) {
                break context;
            }
            if catalog_changes.changed().await.is_err() {
                return;
            }
        };
        let (saved_reports_sent, (readings_tx, last_readings)) =
            (CancellationToken::new(), oneshot::channel());
        // Boxed, so that a node without metering does not allocate these futures.
        tokio::join!(
            Box::pin(self.run_usage_report_loop(&context, &saved_reports_sent, last_readings)),
            Box::pin(async {
                _ = readings_tx.send(self.run_shard_reading_loop(&context, &saved_reports_sent).await)
            }),
            Box::pin(LedgerReader::run(&self, &context)),
            Box::pin(self.run_usage_writer(&context)),
        );
    }

    /// Reports the usage that this node has counted but not yet reported, and takes final readings of the shards' usage
    /// counters. Call this after the node has stopped serving clients.
    pub async fn finish_metering(&self) {
        if self.catalog().state().billing().metering_settings().is_none() {
            return;
        }
        self.ledger_state().final_report_due_signal.cancel();
        if tokio::time::timeout(
            FINAL_REPORT_TIMEOUT,
            self.ledger_state().final_report_stored_signal.cancelled(),
        )
        .await
        .is_err()
        {
            tracing::warn!("timed out writing or saving the final usage report");
        }
    }
}
