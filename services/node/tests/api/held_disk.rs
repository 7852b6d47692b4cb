//! A disk wrapper that lets a test block the volume writer's syncs, simulating a hung disk. Small rounds written by
//! worker threads still pass, because blocking a worker would block the test.

use std::sync::Arc;

use meridian_storage::disk::{Disk, Watch, WatchedDisk};
use parking_lot::{Condvar, Mutex};

/// Name of the thread that writes all large rounds.
const WRITER: &str = "volume-writer";

/// Controls whether the volume writer's syncs are blocked.
#[derive(Clone, Default)]
pub struct Hold(Arc<(Mutex<bool>, Condvar)>);

/// Blocks the volume writer's syncs until dropped.
pub struct Held(Hold);

impl Hold {
    /// Starts blocking syncs.
    pub fn hold(&self) -> Held {
        *self.0.0.lock() = true;
        Held(self.clone())
    }

    /// Wraps `disk` so that its syncs can be blocked.
    pub fn over(&self, disk: Arc<dyn Disk>) -> Arc<dyn Disk> {
        Arc::new(WatchedDisk::new(disk, Arc::new(self.clone())))
    }
}

impl Watch for Hold {
    fn syncs(&self) {
        if std::thread::current().name() != Some(WRITER) {
            return;
        }
        let (held, let_go) = &*self.0;
        let_go.wait_while(&mut held.lock(), |held| *held);
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        let (held, let_go) = &*self.0.0;
        *held.lock() = false;
        let_go.notify_all();
    }
}
