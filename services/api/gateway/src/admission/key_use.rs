//! Records in the catalog when each API key was last used, so that unused keys can be found.
//!
//! A first use is recorded immediately, later uses at most once an hour.

use std::time::Duration;

use meridian_access::KeyId;
use meridian_metadata::catalog::{AccessChange, Catalog, Change};

use crate::gateway::Gateway;

/// Precision of a key's `last_used` time.
const TO_THE: Duration = Duration::from_secs(3600);
/// Interval at which key uses are written to the catalog, many keys per command.
const NOTE_EVERY: Duration = Duration::from_secs(30);
/// Minimum pause between flushes, however many keys are used for the first time.
const GAP: Duration = Duration::from_secs(1);
const AT_ONCE: usize = 1000;

/// Queues a use of the key for the catalog, unless its `last_used` time is recent.
pub fn note_used(gateway: &Gateway, state: &Catalog, id: KeyId) {
    let now = gateway.clock().now();
    let is_noted = |last: u64| now.0 < last.saturating_add(TO_THE.as_millis() as u64);
    let last = state.access().key(id).and_then(|key| key.last_used);
    if !last.is_some_and(|last| is_noted(last.0)) {
        gateway.used_keys().insert(id, now, last.is_none());
    }
}

/// Writes queued key uses to the catalog for as long as the node runs.
pub async fn keep_noting_keys(gateway: Gateway) {
    loop {
        tokio::select! {
            () = tokio::time::sleep(NOTE_EVERY) => {}
            () = gateway.used_keys().first_use() => {}
        }
        let used = gateway.used_keys().ids();
        for ids in used.chunks(AT_ONCE) {
            let change = Change::ChangeAccess(AccessChange::NoteKeysUsed(ids.to_vec()));
            match gateway.propose_change(change).await {
                Ok(_) => gateway.used_keys().noted(ids),
                // The ids stay queued for the next flush.
                Err(error) => tracing::debug!(%error, "failed to record API key usage; will retry"),
            }
        }
        tokio::time::sleep(GAP).await;
    }
}
