//! A pass-through FUSE file system that simulates power loss by keeping unsynced data only in memory.
//!
//! Unsynced writes never reach the backing directory, so its content is exactly what survives. Syncs can also be made
//! to fail, slow down or block.
//!
//! O_DIRECT reads see unsynced writes, as on Linux, where they are written back first. They are still not durable,
//! because a disk's own cache may hold them. Permission changes are durable immediately. Links, extended attributes and
//! devices are not supported.

mod faults;
mod fuse;
mod iops_limit;
mod names;
mod page_cache;
mod tree;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use fuser::{BackgroundSession, Config, MountOption};
use rand::SeedableRng as _;
use rand::rngs::StdRng;

use crate::error::{ChaosError, Context as _};
use crate::shell::run_program;

pub use faults::BlockedSyncOutcome;
use fuse::FuseAdapter;
use iops_limit::IopsLimit;
use tree::FileSystemState;

/// File system name in the mount table, used to find leftover mounts.
const FS_NAME: &str = "mlive-power";
/// The number of threads that serve FUSE requests. More than one, so that a sync waiting for the disk does not block
/// other requests.
const FUSE_THREADS: usize = 4;

/// How much of the unsynced data a simulated power loss discards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PowerLossMode {
    /// All unsynced data is lost.
    AllUnsyncedData,
    /// A random subset of the unsynced blocks is lost or torn. The value is the random seed.
    RandomUnsyncedBlocks(u64),
}

/// A mounted file system that can simulate power loss. It is unmounted on drop.
#[derive(Debug)]
pub struct PowerLossFs {
    state: Arc<FileSystemState>,
    mount_point: PathBuf,
    session: Option<BackgroundSession>,
}

impl PowerLossFs {
    /// Mounts `backing` at `mount`, creating both directories if needed.
    ///
    /// # Errors
    /// Returns [`ChaosError::ScenarioSkipped`] without FUSE or root.
    pub fn mount(backing: &Path, mount: &Path) -> Result<Self, ChaosError> {
        if !Path::new("/dev/fuse").exists() || !rustix::process::geteuid().is_root() {
            return Err(ChaosError::ScenarioSkipped(
                "a file system of our own needs FUSE and root".to_owned(),
            ));
        }
        std::fs::create_dir_all(backing).context(backing.display())?;
        std::fs::create_dir_all(mount).context(mount.display())?;
        let state = Arc::new(FileSystemState::new(backing).context(backing.display())?);
        let mut config = Config::default();
        config.mount_options = vec![MountOption::FSName(FS_NAME.to_owned()), MountOption::DefaultPermissions];
        config.n_threads = Some(FUSE_THREADS);
        let session = fuser::spawn_mount(FuseAdapter(Arc::clone(&state)), mount, &config)
            .map_err(|error| ChaosError::ScenarioSkipped(format!("FUSE cannot be mounted: {error}")))?;
        Ok(Self { state, mount_point: mount.to_owned(), session: Some(session) })
    }

    /// Unmounts the file systems of an interrupted run.
    ///
    /// # Errors
    /// Fails if the mount table cannot be read or an unmount fails.
    pub fn clean_up_interrupted_runs() -> Result<(), ChaosError> {
        let mount_table = std::fs::read_to_string("/proc/self/mounts").context("the table of mounts")?;
        for line in mount_table.lines() {
            let mut fields = line.split(' ');
            if let (Some(FS_NAME), Some(mount)) = (fields.next(), fields.next()) {
                run_program("umount", &["--lazy", mount])?;
            }
        }
        Ok(())
    }

    /// Returns the mount point.
    pub fn path(&self) -> &Path {
        &self.mount_point
    }

    /// Turns in-progress syncs into no-ops, because a process that is killed during a sync otherwise exits only after
    /// the sync has completed. Call this right after killing the processes that use this file system.
    pub fn begin_power_loss(&self) {
        self.state.faults.begin_power_loss();
    }

    /// Discards unsynced data. All processes with files open here must have exited.
    ///
    /// # Errors
    /// Fails on an I/O error in the backing directory.
    pub fn lose_power(&self, loss: PowerLossMode) -> Result<(), ChaosError> {
        let mut rng = match loss {
            PowerLossMode::AllUnsyncedData => None,
            PowerLossMode::RandomUnsyncedBlocks(seed) => Some(StdRng::seed_from_u64(seed)),
        };
        let result = self.state.lose_power(rng.as_mut());
        self.state.faults.end_power_loss();
        result.context(format!("power loss of {}", self.mount_point.display()))
    }

    /// Makes the next `times` syncs of paths that contain `pattern` fail with EIO.
    pub fn fail_syncs(&self, pattern: &str, times: u32) {
        self.state.faults.fail_syncs(pattern, times);
    }

    /// Returns the number of injected sync failures.
    pub fn injected_sync_failure_count(&self) -> u64 {
        self.state.faults.failed_sync_count()
    }

    /// Delays syncs of paths that contain the given text. `None` removes the delay.
    pub fn set_sync_delay(&self, slow: Option<(&str, Duration)>) {
        self.state.faults.delay_syncs(slow);
    }

    /// Limits the disk to `iops` operations per second. A sync costs one operation per 256 KiB that it writes, and one
    /// for the flush. Reads are free.
    pub fn limit_iops(&self, iops: u32) {
        *self.state.iops_limit.lock() = Some(IopsLimit::new(iops, Instant::now()));
    }

    /// Makes syncs of paths that contain `pattern` succeed without making any data durable. No application can survive
    /// this fault, so the invariant checks must detect the resulting data loss.
    pub fn ignore_syncs(&self, pattern: &str) {
        self.state.faults.ignore_syncs(pattern);
    }

    pub fn stop_ignoring_syncs(&self) {
        self.state.faults.stop_ignoring_syncs();
    }

    /// Blocks syncs of paths that contain `pattern` until `release_syncs` is called.
    pub fn block_syncs(&self, pattern: &str) {
        self.state.faults.block_syncs(pattern);
    }

    /// Returns the number of syncs that are currently blocked.
    pub fn blocked_sync_count(&self) -> u64 {
        self.state.faults.blocked_sync_count()
    }

    /// Unblocks all blocked syncs.
    pub fn release_syncs(&self, mode: BlockedSyncOutcome) {
        self.state.faults.release_blocked_syncs(mode);
    }

    /// Returns the unsynced bytes of files whose path contains `pattern`.
    pub fn unsynced_bytes(&self, pattern: &str) -> u64 {
        self.state.unsynced_bytes(pattern)
    }

    /// Returns the number of file syncs so far.
    pub fn sync_count(&self) -> u64 {
        self.state.sync_count()
    }
}

impl Drop for PowerLossFs {
    fn drop(&mut self) {
        self.state.faults.release_blocked_syncs(BlockedSyncOutcome::Proceed);
        if let Some(session) = self.session.take() {
            let _ = run_program("umount", &["--lazy", &self.mount_point.to_string_lossy()]);
            drop(session);
        }
    }
}
