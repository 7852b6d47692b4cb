//! Buffers API key uses until they are recorded in the catalog.

use std::collections::BTreeMap;

use meridian_access::KeyId;
use meridian_types::Timestamp;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The last-use time of each API key, buffered until it is written to the catalog.
#[derive(Debug, Default)]
pub struct UsedApiKeys {
    last_used_by_key: Mutex<BTreeMap<KeyId, Timestamp>>,
    first_use_notify: Notify,
}

impl UsedApiKeys {
    /// Records a use of an API key. `is_first_use` means that the catalog has no earlier use of the key.
    pub fn insert(&self, id: KeyId, now: Timestamp, is_first_use: bool) {
        if self.last_used_by_key.lock().insert(id, now).is_none() && is_first_use {
            self.first_use_notify.notify_one();
        }
    }

    /// Resolves when an API key is used for the first time.
    pub async fn wait_for_first_use(&self) {
        self.first_use_notify.notified().await;
    }

    /// Returns the API key's last-use time, if that time is not in the catalog yet.
    pub fn last_used_at(&self, id: KeyId) -> Option<Timestamp> {
        self.last_used_by_key.lock().get(&id).copied()
    }

    /// Returns the ids of the API keys that have a buffered use.
    pub fn ids(&self) -> Vec<KeyId> {
        self.last_used_by_key.lock().keys().copied().collect()
    }

    /// Stops tracking the given API keys, because the catalog has now recorded their last use.
    pub fn mark_recorded(&self, ids: &[KeyId]) {
        let mut last_used_by_key = self.last_used_by_key.lock();
        for id in ids {
            last_used_by_key.remove(id);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn notifies_first_use_once_while_pending() {
        let keys = UsedApiKeys::default();
        let is_notified =
            async || tokio::time::timeout(Duration::from_secs(1), keys.wait_for_first_use()).await.is_ok();
        keys.insert(KeyId(1), Timestamp(5), false);
        assert!(!is_notified().await, "its last use is known, and old");
        keys.insert(KeyId(2), Timestamp(6), true);
        assert!(is_notified().await);
        keys.insert(KeyId(2), Timestamp(7), true);
        assert!(!is_notified().await, "the catalog may be out of reach");
        assert_eq!((keys.ids(), keys.last_used_at(KeyId(2))), (vec![KeyId(1), KeyId(2)], Some(Timestamp(7))));
        keys.mark_recorded(&[KeyId(2)]);
        assert_eq!((keys.ids(), keys.last_used_at(KeyId(2))), (vec![KeyId(1)], None));
    }
}
