//! Gives callers access to the node's usage ledger, which `ledger_reader` keeps up to date.

use std::time::Duration;

use meridian_ledger::Ledger;
use meridian_wire::{ApiError, Reason};
use tokio::time::Instant;

use crate::usage::ledger_state::LedgerSyncResult;
use crate::usage::meter::UsageMeteringService;
use crate::usage::replay::query_ledger;
use crate::usage::writing::{METERING_RETRY_INTERVAL, metering_not_started_error};
use meridian_reads::local_replicas::run_blocking;

/// How long a caller waits for the ledger to catch up. Long enough to outlast a leader election.
const LEDGER_SYNC_TIMEOUT: Duration = Duration::from_secs(8);
/// How often the ledger is refreshed while a caller is waiting.
const LEDGER_POLL_INTERVAL: Duration = Duration::from_millis(20);

impl UsageMeteringService {
    /// Runs `f` on a blocking thread once the ledger has all usage stored in this region and all billing facts in this
    /// node's catalog.
    ///
    /// # Errors
    /// NOT_METERED if metering is off. NOT_READY if the ledger does not catch up within `LEDGER_SYNC_TIMEOUT`. DAMAGED
    /// if the usage stream is damaged.
    pub(crate) async fn with_fresh_ledger<T: Send + 'static>(
        &self,
        f: impl FnOnce(&Ledger) -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        self.check_serves_reads()?;
        // The ledger never gets the facts of a dry run.
        let state = self.lane_reader().catalog().state();
        state.billing().metering_settings().ok_or_else(metering_not_started_error)?;
        let (required_fact_number, deadline) =
            (state.billing().last_fact_number(), Instant::now() + LEDGER_SYNC_TIMEOUT);
        let mut reason = "this node is still reading the usage stream".to_owned();
        while let Ok(sync_result) = tokio::time::timeout_at(deadline, self.refresh_ledger()).await {
            reason = match sync_result.read_errors.into_values().next() {
                Some(error) if error.reason == Reason::Damaged => return Err(error),
                Some(error) => format!("cannot read the usage stream to its end ({})", error.message),
                None if sync_result.last_fact_number >= required_fact_number => {
                    return self.with_ledger(|ledger| query_ledger(ledger, f)).await?;
                }
                None => format!(
                    "billing data in region {} is out of date: only {} of {required_fact_number} billing \
                     changes are written to its usage stream. Check that a majority of the region's \
                     nodes is running and has free disk space",
                    self.local_node().region,
                    sync_result.last_fact_number
                ),
            };
            if self.is_draining() {
                return Err(self.not_ready_error());
            }
            tokio::time::sleep(LEDGER_POLL_INTERVAL).await;
        }
        Err(ApiError::new(Reason::NotReady, format!("{reason}; try again"))
            .retry_after(METERING_RETRY_INTERVAL))
    }

    /// Runs `f` on the ledger without refreshing it.
    ///
    /// # Errors
    /// Fails if the node is stopping.
    pub(super) async fn with_ledger<T: Send + 'static>(
        &self,
        f: impl FnOnce(&Ledger) -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        let ledger = self.ledger_state().ledger.clone().read_owned().await;
        run_blocking(move || Ok(f(&ledger))).await
    }

    /// Waits until the ledger has read the usage stream to its end, in a pass that starts after this call. Concurrent
    /// callers share one pass.
    pub(super) async fn refresh_ledger(&self) -> LedgerSyncResult {
        let mut request_id = 0;
        self.ledger_state().sync_request_count.send_modify(|count| {
            *count += 1;
            request_id = *count;
        });
        let mut sync_rx = self.ledger_state().last_sync.subscribe();
        // This cannot fail, because `self` owns the sender.
        let sync_result = sync_rx.wait_for(|state| state.satisfied_sync_requests >= request_id).await;
        sync_result.map(|state| state.clone()).unwrap_or_default()
    }
}
