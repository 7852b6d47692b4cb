//! One node of a live cluster: its process, directory and disk.

use std::fs::OpenOptions;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use crate::clock::Clock;
use crate::disk::{PowerFs, SmallDisk};
use crate::net::{Place, enter};
use crate::trouble::{Context as _, Trouble};
use crate::world::{DiskKind, Plan};

const LOG_TAIL_LINES: usize = 15;

/// The storage behind a node's data directory.
#[derive(Debug)]
pub enum Disk {
    /// An ordinary directory.
    Plain,
    /// A file system that can simulate power loss.
    Power(PowerFs),
    /// A small file system that can be filled.
    Small(SmallDisk),
}

/// A node. On drop, its process is killed before its disk is unmounted.
#[derive(Debug)]
pub struct Node {
    /// Name used for the node's directory and in reports, such as `us-1`.
    pub name: String,
    place: (u8, u8),
    folder: PathBuf,
    child: Option<Child>,
    last: Option<ExitStatus>,
    clock: Option<Clock>,
    disk: Option<Disk>,
}

impl Node {
    /// Creates the node's directory, disk and config file.
    pub(super) fn lay_out(
        name: String,
        place: (u8, u8),
        world: &Path,
        config: &str,
        plan: &Plan,
    ) -> Result<Self, Trouble> {
        let folder = world.join(&name);
        let data = folder.join("data");
        std::fs::create_dir_all(&data).context(data.display())?;
        std::fs::write(folder.join("node.toml"), config).context(folder.display())?;
        let disk = match plan.disk {
            DiskKind::Power => Disk::Power(PowerFs::mount(&folder.join("backing"), &data)?),
            DiskKind::Small(mebibytes) if place.0 == 1 => {
                Disk::Small(SmallDisk::make(&folder, &data, mebibytes)?)
            }
            DiskKind::Plain | DiskKind::Small(_) => Disk::Plain,
        };
        // mkfs creates lost+found, but `meridian format` requires an empty directory.
        if matches!(disk, Disk::Small(_)) {
            let _ = std::fs::remove_dir(data.join("lost+found"));
        }
        let clock = if plan.clocks { Some(Clock::new(&folder.join("clock"))?) } else { None };
        Ok(Self { name, place, folder, child: None, last: None, clock, disk: Some(disk) })
    }

    /// Returns the region number and the node's number within the region.
    pub fn place(&self) -> (u8, u8) {
        self.place
    }

    /// Returns the data directory as the node sees it.
    pub fn data(&self) -> PathBuf {
        self.folder.join("data")
    }

    pub fn config(&self) -> PathBuf {
        self.folder.join("node.toml")
    }

    pub fn disk(&self) -> Option<&Disk> {
        self.disk.as_ref()
    }

    /// Returns the node's fake clock.
    ///
    /// # Errors
    /// Fails if the cluster spec did not enable fake clocks.
    pub fn clock(&self) -> Result<&Clock, Trouble> {
        self.clock.as_ref().ok_or_else(|| Trouble::tool(format!("{} has no clock of its own", self.name)))
    }

    fn command(&self, binary: &Path, command: &str) -> Command {
        let mut line = Command::new(binary);
        line.arg(command).arg("--config").arg(self.config()).stdin(Stdio::null());
        line
    }

    pub(super) fn format(&mut self, binary: &Path) -> Result<(), Trouble> {
        let made = self.command(binary, "format").output().context("meridian format")?;
        if made.status.success() {
            Ok(())
        } else {
            let said = String::from_utf8_lossy(&made.stderr).into_owned();
            Err(Trouble::tool(format!("{} cannot be formatted: {said}", self.name)))
        }
    }

    pub(super) fn launch(&mut self, binary: &Path) -> Result<(), Trouble> {
        if self.runs() {
            return Err(Trouble::tool(format!("{} runs already", self.name)));
        }
        let path = self.folder.join("log");
        let log = OpenOptions::new().create(true).append(true).open(&path).context(path.display())?;
        let same = log.try_clone().context(path.display())?;
        let mut line = self.command(binary, "serve");
        // The node exits when its stdin closes, so it cannot outlive this process.
        line.arg("--until-stdin-ends").stdin(Stdio::piped()).stdout(log).stderr(same).process_group(0);
        if let Some(clock) = &self.clock {
            line.envs(clock.environment());
        }
        let (region, node) = self.place;
        let child = enter(Place::Node(region, node), move || line.spawn().context("meridian serve"))?;
        self.child = Some(child);
        Ok(())
    }

    pub fn runs(&mut self) -> bool {
        if let Some(child) = &mut self.child
            && let Ok(Some(status)) = child.try_wait()
        {
            (self.child, self.last) = (None, Some(status));
        }
        self.child.is_some()
    }

    /// Returns the exit status of the most recent process.
    pub fn last_exit(&self) -> Option<ExitStatus> {
        self.last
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
    pub fn wait_gone(&mut self, within: Duration) -> Result<(), Trouble> {
        let until = Instant::now() + within;
        while self.runs() {
            if Instant::now() > until {
                return Err(Trouble::broken(format!("{} does not end within {within:?}", self.name)));
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        Ok(())
    }

    /// Returns the process's resident memory, or `None` if it is not running.
    pub fn resident_bytes(&self) -> Option<u64> {
        let text = std::fs::read_to_string(format!("/proc/{}/status", self.child.as_ref()?.id())).ok()?;
        let line = text.lines().find(|line| line.starts_with("VmRSS:"))?;
        line.split_whitespace().nth(1)?.parse::<u64>().ok().map(|kib| kib << 10)
    }

    /// Returns the last lines of the log.
    pub fn log_tail(&self) -> String {
        let text = self.log();
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n")
    }

    /// Returns the whole log.
    pub fn log(&self) -> String {
        std::fs::read_to_string(self.folder.join("log")).unwrap_or_default()
    }

    /// Unmounts the disk and deletes the stored data, for a cluster whose logs are kept.
    pub(super) fn discard(&mut self) {
        self.disk = None;
        for name in ["data", "data.aside", "backing"] {
            // Ignore errors, because anything left is in the temporary directory.
            let _ = std::fs::remove_dir_all(self.folder.join(name));
        }
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some(Disk::Power(power)) = &self.disk {
            // Release blocked syncs first, because a process waiting in one cannot be killed.
            power.release_syncs(crate::disk::Release::Abandon);
        }
        self.signal(Signal::KILL);
        if let Some(child) = &mut self.child {
            let _ = child.wait();
        }
    }
}
