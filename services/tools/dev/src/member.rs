//! Supervises one node of a local cluster: starts, monitors, stops and optionally restarts it.

use std::fs::{File, OpenOptions};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use meridian_node::config::NodeConfig;
use meridian_node::folder;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::process::{Child, ChildStdin, Command};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::cluster_file::ClusterFileWriter;
use super::error::io;
use super::{DevError, DevEvent, Launcher, NodeError, PlannedNode, ready};

/// How long a node may drain before it is killed.
const END_WITHIN: Duration = Duration::from_secs(10);
/// Delay before restarting a dead node. It doubles while the node keeps crashing soon after startup.
const RESPAWN_AFTER: Duration = Duration::from_millis(500);
const RESPAWN_AFTER_MOST: Duration = Duration::from_secs(10);
/// Uptime after which the restart backoff is reset.
const GROWN_UP: Duration = Duration::from_secs(60);
/// Maximum amount of the log to include in an error.
const LOG_TAIL_BYTES: u64 = 2048;

/// The lifecycle state of a supervised node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// Started, not yet ready.
    Starting,
    Ready,
    /// Not ready in time, still running.
    NotReady,
    /// The node died. Holds the exit reason and the tail of its log.
    Dead(String, String),
    /// Stopped on request.
    Ended,
    /// Removed from the cluster.
    Removed,
}

/// A command for a [`NodeSupervisor`].
pub(super) enum Order {
    /// Sends SIGKILL, and replies once the process has exited.
    Kill(oneshot::Sender<Result<(), DevError>>),
    /// Starts the node, and replies once it has been spawned.
    Start(oneshot::Sender<Result<(), DevError>>),
    /// Sends SIGTERM, then SIGKILL after a timeout, and replies once the node has exited.
    End(oneshot::Sender<()>),
}

/// The task that supervises one node.
pub(super) struct Member {
    pub node: PlannedNode,
    pub world: PathBuf,
    pub config: NodeConfig,
    pub launcher: Launcher,
    pub respawn: bool,
    pub ready_within: Duration,
    pub cluster_file: Arc<ClusterFileWriter>,
    pub events: mpsc::UnboundedSender<DevEvent>,
    pub state: watch::Sender<State>,
    pub orders: mpsc::UnboundedReceiver<Order>,
    /// Log of the most recently started process.
    pub log: Option<Log>,
}

/// A node's log file. It is kept open so that the process's last errors can be read even if its directory is moved or
/// deleted.
pub(super) struct Log {
    file: File,
    /// Offset at which this process's output starts.
    begin: u64,
}

/// A handle to a running node.
enum Running {
    Process {
        child: Box<Child>,
        /// Held open for as long as the node is to run; taken out of `child`, whose `wait` would close it.
        _stdin: Option<ChildStdin>,
    },
    Task {
        task: JoinHandle<Result<(), NodeError>>,
        stop: CancellationToken,
    },
}

impl Running {
    /// Waits for the node to exit and returns the reason. Cancel safe.
    async fn ended(&mut self) -> String {
        match self {
            Self::Process { child, .. } => match child.wait().await {
                Ok(status) => status.to_string(),
                Err(error) => format!("cannot wait for the process: {error}"),
            },
            Self::Task { task, .. } => match task.await {
                Ok(Ok(())) => "it exited unexpectedly".to_owned(),
                Ok(Err(error)) => error.to_string(),
                Err(error) => error.to_string(),
            },
        }
    }

    /// Asks the node to drain, and kills it after [`STOP_TIMEOUT`].
    async fn end(mut self) {
        match &self {
            Self::Process { child, .. } => {
                if let Some(pid) = child.id().and_then(|pid| i32::try_from(pid).ok()) {
                    // The process may have just exited, which the wait below detects.
                    let _ = kill(Pid::from_raw(pid), Signal::SIGTERM);
                }
            }
            Self::Task { stop, .. } => stop.cancel(),
        }
        if timeout(END_WITHIN, self.ended()).await.is_err() {
            match &mut self {
                Self::Process { child, .. } => {
                    let _ = child.kill().await;
                }
                Self::Task { task, .. } => task.abort(),
            }
        }
    }
}

impl Member {
    /// Runs the node and handles commands until it is stopped or the cluster is dropped.
    pub async fn run(mut self) {
        let mut running = self.start_or_tell();
        let mut started = Instant::now();
        let mut probe = Some(Box::pin(self.probe()));
        let mut patience = Some(started + self.ready_within);
        let mut respawn_at = None;
        let mut respawn_after = RESPAWN_AFTER;
        loop {
            let mut death = None;
            tokio::select! {
                how = ended(&mut running), if running.is_some() => death = Some(how),
                () = at(respawn_at), if respawn_at.is_some() => {
                    respawn_at = None;
                    running = self.start_or_tell();
                    started = Instant::now();
                    probe = Some(Box::pin(self.probe()));
                    patience = Some(started + self.ready_within);
                    if running.is_none() {
                        respawn_at = Some(started + respawn_after);
                        (probe, patience) = (None, None);
                    }
                }
                () = done(&mut probe), if probe.is_some() && running.is_some() => {
                    (probe, patience) = (None, None);
                    let pid = pid_of(running.as_ref());
                    self.cluster_file.set_pid(self.node.id, pid);
                    self.state.send_replace(State::Ready);
                    self.tell(DevEvent::Ready { node: self.node.name.clone(), pid, after: started.elapsed() });
                }
                () = at(patience), if patience.is_some() && running.is_some() => {
                    patience = None;
                    self.state.send_replace(State::NotReady);
                    self.tell(DevEvent::NotReady { node: self.node.name.clone(), after: self.ready_within });
                }
                order = self.orders.recv() => match order {
                    Some(Order::Kill(answer)) => {
                        let killed = match &mut running {
                            Some(Running::Process { child, .. }) => match child.start_kill() {
                                Ok(()) => {
                                    death = Some(ended(&mut running).await);
                                    Ok(())
                                }
                                Err(error) => Err(io(self.node.folder(&self.world))(error)),
                            },
                            Some(Running::Task { .. }) => Err(DevError::NotAProcess(self.node.name.clone())),
                            None => Ok(()),
                        };
                        let _ = answer.send(killed);
                    }
                    Some(Order::Start(answer)) => {
                        let begun = if running.is_some() {
                            Err(DevError::Running(self.node.name.clone()))
                        } else {
                            respawn_at = None;
                            self.start().map(|node| {
                                running = Some(node);
                                started = Instant::now();
                                probe = Some(Box::pin(self.probe()));
                                patience = Some(started + self.ready_within);
                            })
                        };
                        let _ = answer.send(begun);
                    }
                    Some(Order::End(answer)) => {
                        if let Some(running) = running {
                            running.end().await;
                            self.tell(DevEvent::Ended { node: self.node.name.clone() });
                        }
                        self.state.send_replace(State::Ended);
                        let _ = answer.send(());
                        return;
                    }
                    None => {
                        if let Some(running) = running {
                            running.end().await;
                        }
                        return;
                    }
                },
            }
            if let Some(how) = death {
                running = None;
                (probe, patience) = (None, None);
                if folder::is_removed(&self.config.data_dir()) {
                    self.state.send_replace(State::Removed);
                    self.tell(DevEvent::Removed { node: self.node.name.clone() });
                    continue;
                }
                self.died(how);
                if self.respawn {
                    if started.elapsed() > GROWN_UP {
                        respawn_after = RESPAWN_AFTER;
                    }
                    respawn_at = Some(Instant::now() + respawn_after);
                    self.tell(DevEvent::Respawning { node: self.node.name.clone(), after: respawn_after });
                    respawn_after = (respawn_after * 2).min(RESPAWN_AFTER_MOST);
                }
            }
        }
    }

    fn probe(&self) -> impl Future<Output = ()> + Send + use<> {
        ready::ready(self.node.admin_port)
    }

    fn start_or_tell(&mut self) -> Option<Running> {
        self.start().map_err(|error| self.died(error.to_string())).ok()
    }

    fn start(&mut self) -> Result<Running, DevError> {
        self.log = None;
        let running = match self.launcher.clone() {
            Launcher::InProcess(serve) => {
                let stop = CancellationToken::new();
                let task = tokio::spawn(serve(self.config.clone(), stop.clone()));
                Running::Task { task, stop }
            }
            Launcher::Processes { exe } => {
                let mut child = self.spawn(&exe)?;
                Running::Process { _stdin: child.stdin.take(), child: Box::new(child) }
            }
        };
        self.state.send_replace(State::Starting);
        let pid = pid_of(Some(&running));
        self.tell(DevEvent::Started { node: self.node.name.clone(), pid });
        Ok(running)
    }

    fn spawn(&mut self, exe: &Path) -> Result<Child, DevError> {
        let path = self.node.log_file(&self.world);
        let open = || OpenOptions::new().create(true).append(true).read(true).open(&path).map_err(io(&path));
        let (log, file) = (open()?, open()?);
        let same = log.try_clone().map_err(io(&path))?;
        let begin = file.metadata().map_err(io(&path))?.len();
        self.log = Some(Log { file, begin });
        Command::new(exe)
            .arg("serve")
            .arg("--config")
            .arg(&self.config.file)
            // The child's stdin closes however this process exits, so no node is orphaned.
            .arg("--until-stdin-ends")
            .stdin(Stdio::piped())
            .stdout(log)
            .stderr(same)
            // Ctrl-C must reach only this process, which then stops its nodes gracefully.
            .process_group(0)
            .kill_on_drop(true)
            .spawn()
            .map_err(io(exe))
    }

    fn died(&self, how: String) {
        let log = self.log.as_ref().map(|log| tail(&log.file, log.begin)).unwrap_or_default();
        let why = last_error(&log).map(|line| format!("{how}; last error: {line}"));
        self.state.send_replace(State::Dead(how.clone(), log));
        self.tell(DevEvent::Died { node: self.node.name.clone(), how: why.unwrap_or(how) });
    }

    fn tell(&self, event: DevEvent) {
        // The receiver may have been dropped.
        let _ = self.events.send(event);
    }
}

async fn ended(running: &mut Option<Running>) -> String {
    match running {
        Some(running) => running.ended().await,
        None => std::future::pending().await,
    }
}

async fn done(probe: &mut Option<std::pin::Pin<Box<impl Future<Output = ()>>>>) {
    match probe {
        Some(probe) => probe.await,
        None => std::future::pending().await,
    }
}

async fn at(instant: Option<Instant>) {
    match instant {
        Some(instant) => sleep_until(instant).await,
        None => std::future::pending().await,
    }
}

fn pid_of(running: Option<&Running>) -> u32 {
    match running {
        Some(Running::Process { child, .. }) => child.id().unwrap_or(0),
        _ => std::process::id(),
    }
}

/// The last lines of a log.
pub(super) fn tail_of(log: &Path) -> String {
    File::open(log).map(|file| tail(&file, 0)).unwrap_or_default()
}

/// Returns the last lines written after `start_offset`.
fn tail(mut file: &File, begin: u64) -> String {
    use std::io::{Read as _, Seek as _, SeekFrom};
    let mut read = || -> std::io::Result<Vec<u8>> {
        let len = file.metadata()?.len();
        file.seek(SeekFrom::Start(len.saturating_sub(LOG_TAIL_BYTES).max(begin)))?;
        let mut bytes = Vec::new();
        file.take(LOG_TAIL_BYTES).read_to_end(&mut bytes)?;
        Ok(bytes)
    };
    let text = String::from_utf8_lossy(&read().unwrap_or_default()).into_owned();
    let lines: Vec<_> = text.lines().collect();
    lines[lines.len().saturating_sub(8)..].join("\n")
}

/// Finds the last line that is an error log entry (text or JSON), a panic message or the command's exit error.
fn last_error(log: &str) -> Option<&str> {
    let is_error = |line: &&str| {
        line.starts_with("meridian: ") || line.contains("ERROR") || line.contains("panicked at")
    };
    log.lines().rfind(is_error).map(str::trim)
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn a_process_is_heard_after_its_folder_was_deleted() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("log");
        std::fs::write(&path, "meridian: an error of the start before\n").unwrap();
        let mut writes = OpenOptions::new().append(true).open(&path).unwrap();
        let file = File::open(&path).unwrap();
        let begin = file.metadata().unwrap().len();
        assert_eq!(last_error(&tail(&file, begin)), None);
        drop(folder);
        writes
            .write_all(b"2024 ERROR a file is gone\nmeridian: the volume failed\n2024 INFO ended\n")
            .unwrap();
        assert_eq!(last_error(&tail(&file, begin)), Some("meridian: the volume failed"));
    }
}
