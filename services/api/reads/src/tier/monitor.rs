//! Keeps a node's knowledge of the bucket current while nobody reads from it.

use std::time::Duration;

use tokio::time::sleep;

use super::catalog_sync::explain_losses;
use crate::reads::ReadRouter;

const CLAIM_CHECK_INTERVAL: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Checks the region's claim, which eviction depends on. Also updates the catalog after each loss of local events, so
/// that a later catalog outage does not affect reads. Never returns.
pub async fn run_tier_monitor(reads: ReadRouter) {
    let Some(tier) = reads.tier() else { return std::future::pending().await };
    let check_claim = async {
        loop {
            let is_claimed = tier.check_claim(&reads).await.is_ok();
            sleep(if is_claimed { CLAIM_CHECK_INTERVAL } else { POLL_INTERVAL }).await;
        }
    };
    let follow_losses = async {
        loop {
            explain_losses(&reads, tier).await;
            sleep(POLL_INTERVAL).await;
        }
    };
    let ((), ()) = futures::future::join(check_claim, follow_losses).await;
}
