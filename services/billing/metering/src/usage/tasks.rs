//! Starts and stops a node's metering tasks.

use std::time::Duration;

use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use crate::usage::meter::UsageMeter;
use crate::usage::writing::Metered;

/// How long a stopping node waits for its final report to be written or saved.
const FINISHED_WITHIN: Duration = Duration::from_secs(4);

impl UsageMeter {
    /// Waits until the catalog enables metering, then runs the metering tasks until the node stops.
    pub async fn keep_metering(self) {
        let mut changed = self.catalog().changed();
        let metered = loop {
            changed.mark_unchanged();
            if let Some(metered) = Metered::of(&self.catalog().state()) {
                break metered;
            }
            if changed.changed().await.is_err() {
                return;
            }
        };
        let (saved_are_sent, (hand_over, last_readings)) = (CancellationToken::new(), oneshot::channel());
        // Boxed, so that a node without metering does not allocate these futures.
        tokio::join!(
            Box::pin(self.keep_counts(&metered, &saved_are_sent, last_readings)),
            Box::pin(async { _ = hand_over.send(self.keep_readings(&metered, &saved_are_sent).await) }),
            Box::pin(self.keep_books(&metered)),
            Box::pin(self.keep_clerking(&metered)),
        );
    }

    /// Reports the remaining counts and takes final shard readings. Call this after the node has stopped serving
    /// clients.
    pub async fn finish_metering(&self) {
        if self.catalog().state().billing().metering().is_none() {
            return;
        }
        self.bookkeeping().last_is_due.cancel();
        if tokio::time::timeout(FINISHED_WITHIN, self.bookkeeping().last_is_told.cancelled()).await.is_err() {
            tracing::warn!("timed out writing or saving the final usage report");
        }
    }
}
