//! A small ext4 file system on a loop device, for disk-full scenarios.

use std::fs::File;
use std::path::{Path, PathBuf};

use crate::error::{ChaosError, Context as _};
use crate::shell::run_program;

/// Name of the loop devices' backing files, used to find leftovers.
const DISK_IMAGE_FILE_NAME: &str = "mlive-small.ext4";
const FILLER_FILE_NAME: &str = "ballast";

/// A small file system, which is unmounted and detached on drop.
#[derive(Debug)]
pub struct SizeLimitedDisk {
    mount_point: PathBuf,
    loop_device: String,
}

impl SizeLimitedDisk {
    /// Creates a file system of `mebibytes` MiB in `dir` and mounts it at `mount`.
    ///
    /// # Errors
    /// Returns [`ChaosError::ScenarioSkipped`] without root, loop devices or the ext4 tools.
    pub fn create(dir: &Path, mount: &Path, mebibytes: u64) -> Result<Self, ChaosError> {
        if !rustix::process::geteuid().is_root() {
            return Err(ChaosError::ScenarioSkipped("a loop device needs root".to_owned()));
        }
        std::fs::create_dir_all(dir).context(dir.display())?;
        std::fs::create_dir_all(mount).context(mount.display())?;
        let image = dir.join(DISK_IMAGE_FILE_NAME);
        let file = File::create(&image).context(image.display())?;
        file.set_len(mebibytes << 20).context(image.display())?;
        let (image, mount_point) =
            (image.to_string_lossy().into_owned(), mount.to_string_lossy().into_owned());
        // Reserve no blocks for root. The nodes run as root, so reserved blocks would let them keep writing when the
        // disk is full.
        run_program("mkfs.ext4", &["-q", "-F", "-m", "0", &image])?;
        let loop_device = run_program("losetup", &["--find", "--show", &image])
            .map_err(|error| ChaosError::ScenarioSkipped(format!("no loop device: {error}")))?;
        let loop_device = loop_device.trim().to_owned();
        let disk = Self { mount_point: mount.to_owned(), loop_device };
        run_program("mount", &["-t", "ext4", &disk.loop_device, &mount_point])?;
        Ok(disk)
    }

    /// Unmounts and detaches the loop devices of an interrupted run.
    ///
    /// # Errors
    /// Fails if a device cannot be detached.
    pub fn clean_up_interrupted_runs() -> Result<(), ChaosError> {
        let devices = run_program("losetup", &["--list", "--noheadings", "--output", "NAME,BACK-FILE"])?;
        for device in devices
            .lines()
            .filter(|line| line.contains(DISK_IMAGE_FILE_NAME))
            .filter_map(|line| line.split_whitespace().next())
        {
            // The device may not be mounted, so ignore errors.
            let _ = run_program("umount", &["--lazy", device]);
            run_program("losetup", &["--detach", device])?;
        }
        Ok(())
    }

    /// Returns the mount point.
    pub fn path(&self) -> &Path {
        &self.mount_point
    }

    /// Returns the available space.
    ///
    /// # Errors
    /// Fails if the file system cannot be queried.
    pub fn free_bytes(&self) -> Result<u64, ChaosError> {
        let stat = rustix::fs::statvfs(&self.mount_point).context(self.mount_point.display())?;
        Ok(stat.f_bavail * stat.f_frsize)
    }

    /// Allocates a filler file so that only `remaining` bytes are free.
    ///
    /// # Errors
    /// Fails if the file cannot be allocated.
    pub fn fill_until_bytes_free(&self, remaining: u64) -> Result<(), ChaosError> {
        let path = self.mount_point.join(FILLER_FILE_NAME);
        let file = File::create(&path).context(path.display())?;
        let fill_bytes = self.free_bytes()?.saturating_sub(remaining);
        rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, fill_bytes.max(1))
            .context(path.display())
    }

    /// Frees the space taken by `fill_until_bytes_free`.
    ///
    /// # Errors
    /// Fails if the filler file cannot be removed.
    pub fn remove_filler_file(&self) -> Result<(), ChaosError> {
        let path = self.mount_point.join(FILLER_FILE_NAME);
        std::fs::remove_file(&path).context(path.display())
    }
}

impl Drop for SizeLimitedDisk {
    fn drop(&mut self) {
        let _ = run_program("umount", &["--lazy", &self.mount_point.to_string_lossy()]);
        let _ = run_program("losetup", &["--detach", &self.loop_device]);
    }
}
