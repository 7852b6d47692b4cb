//! A small ext4 file system on a loop device, for disk-full scenarios.

use std::fs::File;
use std::path::{Path, PathBuf};

use crate::shell::run;
use crate::trouble::{Context as _, Trouble};

/// Name of the loop devices' backing files, used to find leftovers.
const IMAGE: &str = "mlive-small.ext4";
const BALLAST: &str = "ballast";

/// A small file system, which is unmounted and detached on drop.
#[derive(Debug)]
pub struct SmallDisk {
    mount: PathBuf,
    device: String,
}

impl SmallDisk {
    /// Creates a file system of `mebibytes` MiB in `dir` and mounts it at `mount`.
    ///
    /// # Errors
    /// Returns [`ChaosError::Skip`] without root, loop devices or the ext4 tools.
    pub fn make(folder: &Path, mount: &Path, mebibytes: u64) -> Result<Self, Trouble> {
        if !rustix::process::geteuid().is_root() {
            return Err(Trouble::Skip("a loop device needs root".to_owned()));
        }
        std::fs::create_dir_all(folder).context(folder.display())?;
        std::fs::create_dir_all(mount).context(mount.display())?;
        let image = folder.join(IMAGE);
        let file = File::create(&image).context(image.display())?;
        file.set_len(mebibytes << 20).context(image.display())?;
        let (image, at) = (image.to_string_lossy().into_owned(), mount.to_string_lossy().into_owned());
        // Reserve no blocks for root, because these tests run as root.
        run("mkfs.ext4", &["-q", "-F", "-m", "0", &image])?;
        let device = run("losetup", &["--find", "--show", &image])
            .map_err(|trouble| Trouble::Skip(format!("no loop device: {trouble}")))?;
        let device = device.trim().to_owned();
        let this = Self { mount: mount.to_owned(), device };
        run("mount", &["-t", "ext4", &this.device, &at])?;
        Ok(this)
    }

    /// Unmounts and detaches the loop devices of an interrupted run.
    ///
    /// # Errors
    /// Fails if a device cannot be detached.
    pub fn remove_leftovers() -> Result<(), Trouble> {
        let listed = run("losetup", &["--list", "--noheadings", "--output", "NAME,BACK-FILE"])?;
        for device in listed
            .lines()
            .filter(|line| line.contains(IMAGE))
            .filter_map(|line| line.split_whitespace().next())
        {
            // The device may not be mounted, so ignore errors.
            let _ = run("umount", &["--lazy", device]);
            run("losetup", &["--detach", device])?;
        }
        Ok(())
    }

    /// Returns the mount point.
    pub fn path(&self) -> &Path {
        &self.mount
    }

    /// Returns the available space.
    ///
    /// # Errors
    /// Fails if the file system cannot be queried.
    pub fn free(&self) -> Result<u64, Trouble> {
        let stat = rustix::fs::statvfs(&self.mount).context(self.mount.display())?;
        Ok(stat.f_bavail * stat.f_frsize)
    }

    /// Allocates a ballast file so that only `remaining` bytes are free.
    ///
    /// # Errors
    /// Fails if the file cannot be allocated.
    pub fn fill(&self, leave: u64) -> Result<(), Trouble> {
        let path = self.mount.join(BALLAST);
        let file = File::create(&path).context(path.display())?;
        let bytes = self.free()?.saturating_sub(leave);
        rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, bytes.max(1))
            .context(path.display())
    }

    /// Frees the space taken by `fill`.
    ///
    /// # Errors
    /// Fails if the ballast file cannot be removed.
    pub fn relieve(&self) -> Result<(), Trouble> {
        let path = self.mount.join(BALLAST);
        std::fs::remove_file(&path).context(path.display())
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = run("umount", &["--lazy", &self.mount.to_string_lossy()]);
        let _ = run("losetup", &["--detach", &self.device]);
    }
}
