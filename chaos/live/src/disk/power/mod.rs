//! A pass-through FUSE file system that simulates power loss by keeping unsynced data only in memory.
//!
//! Unsynced writes never reach the backing directory, so its content is exactly what survives. Syncs can also be made
//! to fail, slow down or block.
//!
//! O_DIRECT reads see unsynced writes, as on Linux, where they are written back first. They are still not durable,
//! because a disk's own cache may hold them. Permission changes are durable immediately. Links, extended attributes and
//! devices are not supported.

mod faults;
mod image;
mod names;
mod serve;
mod tree;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use fuser::{BackgroundSession, Config, MountOption};
use rand::SeedableRng as _;
use rand::rngs::StdRng;

use crate::shell::run;
use crate::trouble::{Context as _, Trouble};

pub use faults::Release;
use serve::Served;
use tree::Tree;

/// File system name in the mount table, used to find leftover mounts.
const NAME: &str = "mlive-power";
/// Several threads, so that a sync waiting for the disk does not block other requests.
const THREADS: usize = 4;

/// The unsynced data that a power loss discards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// Everything that was not synced.
    All,
    /// A random subset of the unsynced blocks, some of them torn, chosen by this seed.
    Some(u64),
}

/// A mounted file system that can simulate power loss. It is unmounted on drop.
#[derive(Debug)]
pub struct PowerFs {
    tree: Arc<Tree>,
    mount: PathBuf,
    session: Option<BackgroundSession>,
}

impl PowerFs {
    /// Mounts `backing` at `mount`, creating both directories if needed.
    ///
    /// # Errors
    /// Returns [`ChaosError::Skip`] without FUSE or root.
    pub fn mount(backing: &Path, mount: &Path) -> Result<Self, Trouble> {
        if !Path::new("/dev/fuse").exists() || !rustix::process::geteuid().is_root() {
            return Err(Trouble::Skip("a file system of our own needs FUSE and root".to_owned()));
        }
        std::fs::create_dir_all(backing).context(backing.display())?;
        std::fs::create_dir_all(mount).context(mount.display())?;
        let tree = Arc::new(Tree::new(backing).context(backing.display())?);
        let mut config = Config::default();
        config.mount_options = vec![MountOption::FSName(NAME.to_owned()), MountOption::DefaultPermissions];
        config.n_threads = Some(THREADS);
        let session = fuser::spawn_mount(Served(Arc::clone(&tree)), mount, &config)
            .map_err(|error| Trouble::Skip(format!("FUSE cannot be mounted: {error}")))?;
        Ok(Self { tree, mount: mount.to_owned(), session: Some(session) })
    }

    /// Unmounts the file systems of an interrupted run.
    ///
    /// # Errors
    /// Fails if the mount table cannot be read or an unmount fails.
    pub fn remove_leftovers() -> Result<(), Trouble> {
        let table = std::fs::read_to_string("/proc/self/mounts").context("the table of mounts")?;
        for line in table.lines() {
            let mut fields = line.split(' ');
            if let (Some(NAME), Some(mount)) = (fields.next(), fields.next()) {
                run("umount", &["--lazy", mount])?;
            }
        }
        Ok(())
    }

    /// Returns the mount point.
    pub fn path(&self) -> &Path {
        &self.mount
    }

    /// Turns in-progress syncs into no-ops. Call it right after killing the processes that use this file system;
    /// otherwise a process killed during a sync exits only after the sync has completed.
    pub fn power_goes(&self) {
        self.tree.faults.power_goes();
    }

    /// Discards unsynced data. All processes with files open here must have exited.
    ///
    /// # Errors
    /// Fails on an I/O error in the backing directory.
    pub fn lose_power(&self, loss: Loss) -> Result<(), Trouble> {
        let mut rng = match loss {
            Loss::All => None,
            Loss::Some(seed) => Some(StdRng::seed_from_u64(seed)),
        };
        let lost = self.tree.lose_power(rng.as_mut());
        self.tree.faults.power_is_back();
        lost.context(format!("power loss of {}", self.mount.display()))
    }

    /// Makes the next `times` syncs of paths that contain `pattern` fail with EIO.
    pub fn fail_syncs(&self, part: &str, times: u32) {
        self.tree.faults.fail(part, times);
    }

    /// Returns the number of injected sync failures.
    pub fn failed_syncs(&self) -> u64 {
        self.tree.faults.failed()
    }

    /// Delays syncs of paths that contain the given text. `None` removes the delay.
    pub fn slow_syncs(&self, slow: Option<(&str, Duration)>) {
        self.tree.faults.slow(slow);
    }

    /// Makes syncs of paths that contain `pattern` succeed without effect. No application can survive this, so the
    /// checks must detect it.
    pub fn lie_about_syncs(&self, part: &str) {
        self.tree.faults.lie(part);
    }

    pub fn tell_the_truth(&self) {
        self.tree.faults.tell_the_truth();
    }

    /// Blocks syncs of paths that contain `pattern` until `release_syncs` is called.
    pub fn hold_syncs(&self, part: &str) {
        self.tree.faults.hold(part);
    }

    /// Returns the number of syncs that are currently blocked.
    pub fn held_syncs(&self) -> u64 {
        self.tree.faults.held()
    }

    /// Unblocks all blocked syncs.
    pub fn release_syncs(&self, how: Release) {
        self.tree.faults.release(how);
    }

    /// Returns the unsynced bytes of files whose path contains `pattern`.
    pub fn unsynced_bytes(&self, part: &str) -> u64 {
        self.tree.unsynced_bytes(part)
    }

    /// Returns the number of file syncs so far.
    pub fn syncs(&self) -> u64 {
        self.tree.syncs()
    }
}

impl Drop for PowerFs {
    fn drop(&mut self) {
        self.tree.faults.release(Release::Sync);
        if let Some(session) = self.session.take() {
            let _ = run("umount", &["--lazy", &self.mount.to_string_lossy()]);
            drop(session);
        }
    }
}
