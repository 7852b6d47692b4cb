//! Turns the node's usage counters into reports and writes them to the usage stream. Reports that no second region has
//! at shutdown are saved to a file, as are the final shard readings.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use meridian_ledger::{Counts, Reporter};
use tokio::sync::{Mutex, Notify, oneshot};
use tokio_util::sync::CancellationToken;

use crate::usage::kept_reports::KeptReports;
use crate::usage::meter::UsageMeter;
use crate::usage::writing::{Metered, encoded};
use meridian_gateway::gateway::tally::Tallied;
use meridian_reads::surroundings::Surroundings;

/// How long a stopping node tries to write its reports.
const LAST_WITHIN: Duration = Duration::from_secs(1);
/// How long a stopping node waits for its final readings. If they are missed, the next leaders report the same usage.
const READ_WITHIN: Duration = Duration::from_secs(1);

fn counts_of(row: Tallied) -> Counts {
    let Tallied { tenant, stream, principal, ingress_bytes, doubtful_bytes, egress_bytes, requests } = row;
    let principal = principal.map(|name| name.to_string());
    Counts { tenant, stream, principal, ingress_bytes, doubtful_bytes, egress_bytes, requests }
}

impl UsageMeter {
    /// Reports the usage counters periodically, and sends a final report at shutdown.
    pub(super) async fn keep_counts(
        &self,
        metered: &Metered,
        saved_are_sent: &CancellationToken,
        last_readings: oneshot::Receiver<VecDeque<Bytes>>,
    ) {
        let saved = self.with_file(|file| file.saved_reports()).await.unwrap_or_else(|error| {
            tracing::error!(%error, "failed to read this node's saved usage reports; that usage will not be billed");
            Vec::new()
        });
        let mut kept = KeptReports::of_saved(Bytes::from(saved));
        let mut in_file = kept.count();
        let reporter = Arc::new(Mutex::new(Reporter::new(self.me().node, self.me().boot, &metered.metering)));
        let taken = Notify::new();
        let taking = async {
            loop {
                self.take_tally(&reporter).await;
                taken.notify_one();
                tokio::time::sleep(metered.until_next_look(self.clock().now())).await;
            }
        };
        let sending = async {
            loop {
                // No new reports are created while some are unsent. Counts accumulate in the existing rows meanwhile.
                self.send_reports(metered, &mut kept).await;
                saved_are_sent.cancel();
                let forgotten = kept.forget(|place| self.is_in_second_region(place));
                if (1..=forgotten).contains(&in_file) {
                    self.save_reports(Vec::new()).await;
                }
                in_file = in_file.saturating_sub(forgotten);
                taken.notified().await;
                kept.add(encoded(reporter.lock().await.due(self.clock().now())));
            }
        };
        tokio::select! {
            () = taking => {}
            () = sending => {}
            () = self.bookkeeping().last_is_due.cancelled() => {}
        }
        if let Ok(Ok(readings)) = tokio::time::timeout(READ_WITHIN, last_readings).await {
            kept.add(readings);
        }
        self.tell_last(metered, &reporter, kept).await;
        self.bookkeeping().last_is_told.cancel();
    }

    async fn tell_last(&self, metered: &Metered, reporter: &Arc<Mutex<Reporter>>, mut kept: KeptReports) {
        self.take_tally(reporter).await;
        kept.add(encoded(reporter.lock().await.last(self.clock().now())));
        let home = self.host().home();
        // After a restore, leave the reports for the next start, which writes them as the new incarnation.
        if self.catalog().state().region(home.region).is_some_and(|region| region.origin() == home) {
            let _ = tokio::time::timeout(LAST_WITHIN, self.send_reports(metered, &mut kept)).await;
            kept.forget(|place| self.is_in_second_region(place));
        }
        self.save_reports(kept.saved()).await;
    }

    /// Moves the counters into `reporter` on a blocking thread, since there may be a row for every stream. Cancel safe.
    async fn take_tally(&self, reporter: &Arc<Mutex<Reporter>>) {
        let (meter, mut reporter) = (self.clone(), reporter.clone().lock_owned().await);
        let take = move || {
            let now = meter.clock().now();
            reporter.add(now, meter.gateway().tally().take().into_iter().map(counts_of));
        };
        // A join error means that the node is shutting down.
        let _ = tokio::task::spawn_blocking(take).await;
    }

    /// Returns once all reports are stored. Cancel safe: an interrupted batch is sent again and counted once.
    async fn send_reports(&self, metered: &Metered, kept: &mut KeptReports) {
        while kept.unsent() > 0 {
            let batch = kept.next_batch();
            let place = self.write_report(metered, &batch, kept.unsent()).await;
            kept.sent(batch.len(), place);
        }
    }

    async fn save_reports(&self, reports: Vec<u8>) {
        if let Err(error) = self.with_file(move |file| file.save_reports(&reports)).await {
            tracing::warn!(%error, "failed to save usage reports to disk; reports that are not yet in the log will not be billed");
        }
    }

    async fn with_file<T: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn Surroundings) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let meter = self.clone();
        tokio::task::spawn_blocking(move || work(meter.surroundings())).await.map_err(io::Error::other)?
    }
}
