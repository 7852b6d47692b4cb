//! A host-wide lock that allows one live cluster at a time, because namespaces and mounts have fixed names and the
//! tests are timing-sensitive.

use std::fs::{File, OpenOptions};
use std::os::fd::AsFd as _;
use std::path::PathBuf;

use rustix::fs::{FlockOperation, flock};

use crate::cluster::LiveCluster;
use crate::disk::{PowerLossFs, SizeLimitedDisk};
use crate::error::{ChaosError, Context as _};
use crate::net::NetworkNamespaces;

/// Prevents other live clusters from starting. The kernel releases the lock when the process exits, even after a crash.
#[derive(Debug)]
pub struct HostLock {
    _file: File,
}

impl HostLock {
    /// Acquires the lock and removes the namespaces, mounts, loop devices and directories of an interrupted run. That
    /// run's nodes have already exited, because each node exits when its pipe to the run's process closes.
    ///
    /// # Errors
    /// Returns [`ChaosError::ScenarioSkipped`] without root. Also fails if a leftover cannot be removed.
    pub fn acquire() -> Result<Self, ChaosError> {
        if !rustix::process::geteuid().is_root() {
            return Err(ChaosError::ScenarioSkipped(
                "namespaces, mounts and loop devices need root".to_owned(),
            ));
        }
        let path: PathBuf = std::env::temp_dir().join("meridian-chaos-live.lock");
        let file = OpenOptions::new().create(true).append(true).open(&path).context(path.display())?;
        flock(file.as_fd(), FlockOperation::LockExclusive).context(path.display())?;
        NetworkNamespaces::clean_up_interrupted_runs()?;
        PowerLossFs::clean_up_interrupted_runs()?;
        SizeLimitedDisk::clean_up_interrupted_runs()?;
        LiveCluster::clean_up_interrupted_runs()?;
        Ok(Self { _file: file })
    }
}
