//! A disk wrapper that lets a test block the volume writer's fsyncs, simulating a hung disk. Small writes made by
//! runtime worker threads still pass, because blocking a worker would block the test.

use std::sync::Arc;

use meridian_storage::disk::{Disk, DiskObserver, ObservedDisk};
use parking_lot::{Condvar, Mutex};

/// Name of the thread that performs all large volume writes.
const WRITER_THREAD_NAME: &str = "volume-writer";

/// Controls whether the volume writer's syncs are blocked.
#[derive(Clone, Default)]
pub struct DiskStaller(Arc<(Mutex<bool>, Condvar)>);

/// Blocks the volume writer's syncs until dropped.
pub struct StallGuard(DiskStaller);

impl DiskStaller {
    /// Starts blocking syncs.
    pub fn stall(&self) -> StallGuard {
        *self.0.0.lock() = true;
        StallGuard(self.clone())
    }

    /// Wraps `disk` so that its syncs can be blocked.
    pub fn wrap(&self, disk: Arc<dyn Disk>) -> Arc<dyn Disk> {
        Arc::new(ObservedDisk::new(disk, Arc::new(self.clone())))
    }
}

impl DiskObserver for DiskStaller {
    fn before_sync(&self) {
        if std::thread::current().name() != Some(WRITER_THREAD_NAME) {
            return;
        }
        let (is_stalled, release_signal) = &*self.0;
        release_signal.wait_while(&mut is_stalled.lock(), |is_stalled| *is_stalled);
    }
}

impl Drop for StallGuard {
    fn drop(&mut self) {
        let (is_stalled, release_signal) = &*self.0.0;
        *is_stalled.lock() = false;
        release_signal.notify_all();
    }
}
