//! Tells the application when a consumer is blocked by a transaction from an unreachable region. Reports go to the log
//! and to a watch channel.

use meridian_wire::v1::StalledTransaction;
use tokio::sync::watch;

/// A watch channel with the transactions that block a consumer because their region is unreachable. The list is empty
/// when nothing is stalled.
pub type StalledTransactions = watch::Receiver<Vec<StalledTransaction>>;

/// Reports stalled transactions to a watch channel. All subscriptions or calls of one reader share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct StallReporter(watch::Sender<Vec<StalledTransaction>>);

impl StallReporter {
    /// Replaces the list of stalled transactions, and logs each new one once.
    pub(crate) fn report(&self, stalled: Vec<StalledTransaction>) {
        self.0.send_if_modified(|current_stalls| {
            for new_stall in stalled.iter().filter(|row| !current_stalls.contains(row)) {
                tracing::warn!(
                    reason = new_stall.message,
                    "the consumer cannot read further until a stalled transaction ends"
                );
            }
            let is_changed = *current_stalls != stalled;
            *current_stalls = stalled;
            is_changed
        });
    }

    pub(crate) fn subscribe(&self) -> StalledTransactions {
        self.0.subscribe()
    }
}
