//! One asynchronous lock for each row key.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::{Mutex as RowLock, OwnedMutexGuard};

#[derive(Default)]
pub struct RowLocks(Mutex<HashMap<Vec<u8>, Weak<RowLock<()>>>>);

impl RowLocks {
    pub async fn lock(&self, key: &[u8]) -> OwnedMutexGuard<()> {
        self.find_or_create(key).lock_owned().await
    }

    fn find_or_create(&self, key: &[u8]) -> Arc<RowLock<()>> {
        let mut locks = self.0.lock();
        if let Some(lock) = locks.get(key).and_then(Weak::upgrade) {
            return lock;
        }
        // The scan visits every lock, so it runs only when the map would otherwise grow.
        if locks.len() == locks.capacity() {
            locks.retain(|_, lock| lock.strong_count() > 0);
        }
        let lock = Arc::default();
        locks.insert(key.to_vec(), Arc::downgrade(&lock));
        lock
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn held_lock_blocks_only_its_key_and_unused_locks_are_removed() {
        let locks = RowLocks::default();
        let held = locks.lock(b"held").now_or_never().unwrap();
        for number in 0..1000_u32 {
            assert!(locks.lock(&number.to_be_bytes()).now_or_never().is_some());
        }
        assert!(locks.0.lock().len() < 16);
        assert!(locks.lock(b"held").now_or_never().is_none());
        drop(held);
        assert!(locks.lock(b"held").now_or_never().is_some());
    }
}
