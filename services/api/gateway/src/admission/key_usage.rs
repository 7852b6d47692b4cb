//! Records in the catalog when each API key was last used, so that unused keys can be found.
//!
//! A first use is recorded immediately, later uses at most once an hour.

use std::time::Duration;

use meridian_access::KeyId;
use meridian_metadata::catalog::{AccessChange, Catalog, CatalogChange};

use crate::gateway::Gateway;

/// Precision of an API key's `last_used_at` time.
const KEY_LAST_USED_RESOLUTION: Duration = Duration::from_secs(3600);
/// Interval at which key uses are written to the catalog, many keys per command.
const KEY_USAGE_FLUSH_INTERVAL: Duration = Duration::from_secs(30);
/// Minimum interval between writes of API key usage to the catalog. The interval applies even when many keys are used
/// for the first time.
const MIN_KEY_USAGE_FLUSH_INTERVAL: Duration = Duration::from_secs(1);
const MAX_API_KEYS_PER_CATALOG_COMMAND: usize = 1000;

/// Queues a use of the key for the catalog, unless its `last_used_at` time is recent.
pub fn record_key_use(gateway: &Gateway, state: &Catalog, id: KeyId) {
    let now = gateway.clock().now();
    let is_recent =
        |last_used_at: u64| now.0 < last_used_at.saturating_add(KEY_LAST_USED_RESOLUTION.as_millis() as u64);
    let last_used_at = state.access().key(id).and_then(|key| key.last_used_at);
    if !last_used_at.is_some_and(|last_used_at| is_recent(last_used_at.0)) {
        gateway.used_api_keys().insert(id, now, last_used_at.is_none());
    }
}

/// Periodically records in the catalog which API keys have been used. Runs for as long as the node does.
pub async fn run_key_usage_writer(gateway: Gateway) {
    loop {
        tokio::select! {
            () = tokio::time::sleep(KEY_USAGE_FLUSH_INTERVAL) => {}
            () = gateway.used_api_keys().wait_for_first_use() => {}
        }
        let pending_ids = gateway.used_api_keys().ids();
        for ids in pending_ids.chunks(MAX_API_KEYS_PER_CATALOG_COMMAND) {
            let change = CatalogChange::ChangeAccess(AccessChange::RecordKeyUse(ids.to_vec()));
            match gateway.propose_change(change).await {
                Ok(_) => gateway.used_api_keys().mark_recorded(ids),
                // After a failure, the ids of the used API keys stay queued, so the next flush retries them.
                Err(error) => tracing::debug!(%error, "failed to record API key usage; will retry"),
            }
        }
        tokio::time::sleep(MIN_KEY_USAGE_FLUSH_INTERVAL).await;
    }
}
