//! Buffers API key uses until they are recorded in the catalog.

use std::collections::BTreeMap;

use meridian_access::KeyId;
use meridian_types::Timestamp;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The last use of each key that is not in the catalog yet.
#[derive(Debug, Default)]
pub struct UsedKeys {
    seen: Mutex<BTreeMap<KeyId, Timestamp>>,
    first: Notify,
}

impl UsedKeys {
    /// Records a use of a key. `is_first` means that the catalog has no earlier use of it.
    pub fn insert(&self, id: KeyId, now: Timestamp, is_first: bool) {
        if self.seen.lock().insert(id, now).is_none() && is_first {
            self.first.notify_one();
        }
    }

    /// Resolves when a key is used for the first time.
    pub async fn first_use(&self) {
        self.first.notified().await;
    }

    /// Returns the key's last use, if it is not in the catalog yet.
    pub fn seen(&self, id: KeyId) -> Option<Timestamp> {
        self.seen.lock().get(&id).copied()
    }

    /// Returns the ids of all buffered keys.
    pub fn ids(&self) -> Vec<KeyId> {
        self.seen.lock().keys().copied().collect()
    }

    /// Removes keys whose use the catalog has recorded.
    pub fn noted(&self, ids: &[KeyId]) {
        let mut seen = self.seen.lock();
        for id in ids {
            seen.remove(id);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_first_use_is_told_once_until_it_is_noted() {
        let keys = UsedKeys::default();
        let told = async || tokio::time::timeout(Duration::from_secs(1), keys.first_use()).await.is_ok();
        keys.insert(KeyId(1), Timestamp(5), false);
        assert!(!told().await, "its last use is known, and old");
        keys.insert(KeyId(2), Timestamp(6), true);
        assert!(told().await);
        keys.insert(KeyId(2), Timestamp(7), true);
        assert!(!told().await, "the catalog may be out of reach");
        assert_eq!((keys.ids(), keys.seen(KeyId(2))), (vec![KeyId(1), KeyId(2)], Some(Timestamp(7))));
        keys.noted(&[KeyId(2)]);
        assert_eq!((keys.ids(), keys.seen(KeyId(2))), (vec![KeyId(1)], None));
    }
}
