//! One node of a live cluster: its process, directory and disk.

use std::fs::OpenOptions;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use crate::clock::FakeClock;
use crate::cluster::{ClusterSpec, DiskKind};
use crate::disk::{PowerLossFs, SizeLimitedDisk};
use crate::error::{ChaosError, Context as _};
use crate::net::{NetHost, in_namespace};

const LOG_TAIL_LINES: usize = 15;

/// The storage behind a node's data directory.
#[derive(Debug)]
pub enum Disk {
    /// An ordinary directory.
    Plain,
    /// A file system that can simulate power loss.
    PowerLossFs(PowerLossFs),
    /// A small file system that can be filled.
    SizeLimited(SizeLimitedDisk),
}

/// A node. On drop, its process is killed before its disk is unmounted.
#[derive(Debug)]
pub struct Node {
    /// Name used for the node's directory and in reports, such as `us-1`.
    pub name: String,
    region_and_node_number: (u8, u8),
    dir: PathBuf,
    child: Option<Child>,
    last_exit_status: Option<ExitStatus>,
    clock: Option<FakeClock>,
    disk: Option<Disk>,
}

impl Node {
    /// Creates the node's directory, disk and config file.
    pub(super) fn create(
        name: String,
        region_and_node_number: (u8, u8),
        cluster_dir: &Path,
        config: &str,
        spec: &ClusterSpec,
    ) -> Result<Self, ChaosError> {
        let dir = cluster_dir.join(&name);
        let data_dir = dir.join("data");
        std::fs::create_dir_all(&data_dir).context(data_dir.display())?;
        std::fs::write(dir.join("node.toml"), config).context(dir.display())?;
        let disk = match spec.disk {
            DiskKind::PowerLossFs => Disk::PowerLossFs(PowerLossFs::mount(&dir.join("backing"), &data_dir)?),
            DiskKind::SizeLimitedMib(mebibytes) if region_and_node_number.0 == 1 => {
                Disk::SizeLimited(SizeLimitedDisk::create(&dir, &data_dir, mebibytes)?)
            }
            DiskKind::Plain | DiskKind::SizeLimitedMib(_) => Disk::Plain,
        };
        // mkfs creates lost+found, but `meridian format` requires an empty directory.
        if matches!(disk, Disk::SizeLimited(_)) {
            let _ = std::fs::remove_dir(data_dir.join("lost+found"));
        }
        let clock = if spec.has_fake_clocks { Some(FakeClock::new(&dir.join("clock"))?) } else { None };
        Ok(Self {
            name,
            region_and_node_number,
            dir,
            child: None,
            last_exit_status: None,
            clock,
            disk: Some(disk),
        })
    }

    /// Returns the region number and the node's number within the region.
    pub fn region_and_node_number(&self) -> (u8, u8) {
        self.region_and_node_number
    }

    /// Returns the path that the node uses as its data directory.
    pub fn data_dir(&self) -> PathBuf {
        self.dir.join("data")
    }

    pub fn config_path(&self) -> PathBuf {
        self.dir.join("node.toml")
    }

    pub fn disk(&self) -> Option<&Disk> {
        self.disk.as_ref()
    }

    /// Returns the node's fake clock.
    ///
    /// # Errors
    /// Fails if the cluster spec did not enable fake clocks.
    pub fn clock(&self) -> Result<&FakeClock, ChaosError> {
        self.clock
            .as_ref()
            .ok_or_else(|| ChaosError::harness_failure(format!("{} has no clock of its own", self.name)))
    }

    fn command(&self, binary: &Path, command: &str) -> Command {
        let mut process = Command::new(binary);
        process.arg(command).arg("--config").arg(self.config_path()).stdin(Stdio::null());
        process
    }

    pub(super) fn format_data_dir(&mut self, binary: &Path) -> Result<(), ChaosError> {
        let output = self.command(binary, "format").output().context("meridian format")?;
        if output.status.success() {
            Ok(())
        } else {
            let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
            Err(ChaosError::harness_failure(format!("{} cannot be formatted: {stderr}", self.name)))
        }
    }

    pub(super) fn launch(&mut self, binary: &Path) -> Result<(), ChaosError> {
        if self.is_running() {
            return Err(ChaosError::harness_failure(format!("{} runs already", self.name)));
        }
        let path = self.dir.join("log");
        let log_file = OpenOptions::new().create(true).append(true).open(&path).context(path.display())?;
        let stderr_log = log_file.try_clone().context(path.display())?;
        let mut serve_command = self.command(binary, "serve");
        // The node exits when its stdin closes, so it cannot outlive this process.
        serve_command
            .arg("--until-stdin-ends")
            .stdin(Stdio::piped())
            .stdout(log_file)
            .stderr(stderr_log)
            .process_group(0);
        if let Some(clock) = &self.clock {
            serve_command.envs(clock.env_vars());
        }
        let (region, node) = self.region_and_node_number;
        let child = in_namespace(NetHost::Node(region, node), move || {
            serve_command.spawn().context("meridian serve")
        })?;
        self.child = Some(child);
        Ok(())
    }

    pub fn is_running(&mut self) -> bool {
        if let Some(child) = &mut self.child
            && let Ok(Some(status)) = child.try_wait()
        {
            (self.child, self.last_exit_status) = (None, Some(status));
        }
        self.child.is_some()
    }

    /// Returns the exit status of the most recent process.
    pub fn last_exit_status(&self) -> Option<ExitStatus> {
        self.last_exit_status
    }

    /// Sends a signal if the node is running.
    pub fn signal(&mut self, signal: Signal) {
        let pid = self.child.as_ref().and_then(|child| Pid::from_raw(i32::try_from(child.id()).ok()?));
        if let Some(pid) = pid {
            // The process may have just exited, but it is not reaped yet, so its PID cannot have been reused.
            let _ = kill_process(pid, signal);
        }
    }

    /// Waits until the process has exited.
    ///
    /// # Errors
    /// Fails on timeout.
    pub fn wait_for_exit(&mut self, timeout: Duration) -> Result<(), ChaosError> {
        let deadline = Instant::now() + timeout;
        while self.is_running() {
            if Instant::now() > deadline {
                return Err(ChaosError::violation(format!("{} does not end within {timeout:?}", self.name)));
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        Ok(())
    }

    /// Returns the process's resident memory, or `None` if it is not running.
    pub fn resident_bytes(&self) -> Option<u64> {
        let text = std::fs::read_to_string(format!("/proc/{}/status", self.child.as_ref()?.id())).ok()?;
        let rss_line = text.lines().find(|line| line.starts_with("VmRSS:"))?;
        rss_line.split_whitespace().nth(1)?.parse::<u64>().ok().map(|kib| kib << 10)
    }

    /// Returns the last lines of the log.
    pub fn log_tail(&self) -> String {
        let text = self.read_log();
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n")
    }

    /// Returns the whole log.
    pub fn read_log(&self) -> String {
        std::fs::read_to_string(self.dir.join("log")).unwrap_or_default()
    }

    /// Unmounts the disk and deletes the node's stored data, but keeps its log files.
    pub(super) fn delete_data(&mut self) {
        self.disk = None;
        for name in ["data", "data.aside", "backing"] {
            // Ignore errors, because anything left is in the temporary directory.
            let _ = std::fs::remove_dir_all(self.dir.join(name));
        }
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some(Disk::PowerLossFs(power_fs)) = &self.disk {
            // Release blocked syncs first, because a process waiting in one cannot be killed.
            power_fs.release_syncs(crate::disk::BlockedSyncOutcome::SucceedWithoutSync);
        }
        self.signal(Signal::KILL);
        if let Some(child) = &mut self.child {
            let _ = child.wait();
        }
    }
}
