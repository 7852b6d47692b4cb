//! Supervises one node of a local cluster: starts, monitors, stops and optionally restarts it.

use std::fs::{File, OpenOptions};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use meridian_node::config::NodeConfig;
use meridian_node::data_dir;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::process::{Child, ChildStdin, Command};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::cluster_file::ClusterFileWriter;
use super::error::io_error;
use super::{DevError, DevEvent, NodeError, NodeLauncher, PlannedNode, ready};

/// How long a node may drain before it is killed.
const NODE_STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay before restarting a dead node. It doubles while the node keeps crashing soon after startup.
const MIN_RESPAWN_BACKOFF: Duration = Duration::from_millis(500);
const MAX_RESPAWN_BACKOFF: Duration = Duration::from_secs(10);
/// Uptime after which the restart backoff is reset.
const MIN_UPTIME_TO_RESET_BACKOFF: Duration = Duration::from_secs(60);
/// Maximum bytes from the end of a node's log to include in an error.
const MAX_LOG_TAIL_BYTES: u64 = 2048;

/// The lifecycle state of a supervised node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum SupervisedNodeState {
    /// Started, not yet ready.
    Starting,
    Ready,
    /// The node did not become ready before the timeout, but its process is still running.
    NotReady,
    /// The node died. Holds the exit reason and the tail of its log.
    Dead(String, String),
    /// Stopped on request.
    Stopped,
    /// Removed from the cluster.
    Removed,
}

/// A command for a [`NodeSupervisor`].
pub(super) enum NodeCommand {
    /// Sends SIGKILL, and replies once the process has exited.
    Kill(oneshot::Sender<Result<(), DevError>>),
    /// Starts the node, and replies once it has been spawned.
    Start(oneshot::Sender<Result<(), DevError>>),
    /// Sends SIGTERM, then SIGKILL after a timeout, and replies once the node has exited.
    Stop(oneshot::Sender<()>),
}

/// The task that supervises one node.
pub(super) struct NodeSupervisor {
    pub node: PlannedNode,
    pub cluster_dir: PathBuf,
    pub config: NodeConfig,
    pub launcher: NodeLauncher,
    pub should_respawn: bool,
    pub ready_timeout: Duration,
    pub cluster_file: Arc<ClusterFileWriter>,
    pub events: mpsc::UnboundedSender<DevEvent>,
    pub state: watch::Sender<SupervisedNodeState>,
    pub commands: mpsc::UnboundedReceiver<NodeCommand>,
    /// Log of the most recently started process.
    pub log: Option<ProcessLog>,
}

/// A node's log file. It is kept open so that the process's last errors can be read even if its directory is moved or
/// deleted.
pub(super) struct ProcessLog {
    file: File,
    /// Byte offset in the log file at which the node process's output starts.
    start_byte_offset: u64,
}

/// A handle to a running node.
enum RunningNode {
    Process {
        child: Box<Child>,
        /// The child's stdin pipe. The node exits when this pipe closes, so the pipe is stored outside `child`, whose
        /// `wait` would close it.
        _stdin: Option<ChildStdin>,
    },
    Task {
        task: JoinHandle<Result<(), NodeError>>,
        stop_token: CancellationToken,
    },
}

impl RunningNode {
    /// Waits for the node to exit and returns the reason. Cancel safe.
    async fn wait_for_exit(&mut self) -> String {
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

    /// Asks the node to drain, and kills it after [`NODE_STOP_TIMEOUT`].
    async fn stop(mut self) {
        match &self {
            Self::Process { child, .. } => {
                if let Some(pid) = child.id().and_then(|pid| i32::try_from(pid).ok()) {
                    // Ignore errors, because the process may have just exited. The wait below detects that.
                    let _ = kill(Pid::from_raw(pid), Signal::SIGTERM);
                }
            }
            Self::Task { stop_token, .. } => stop_token.cancel(),
        }
        if timeout(NODE_STOP_TIMEOUT, self.wait_for_exit()).await.is_err() {
            match &mut self {
                Self::Process { child, .. } => {
                    let _ = child.kill().await;
                }
                Self::Task { task, .. } => task.abort(),
            }
        }
    }
}

impl NodeSupervisor {
    /// Runs the node and handles commands until it is stopped or the cluster is dropped.
    pub async fn run(mut self) {
        let mut running_node = self.start_or_report_failure();
        let mut started_at = Instant::now();
        let mut ready_probe = Some(Box::pin(self.readiness_probe()));
        let mut ready_deadline = Some(started_at + self.ready_timeout);
        let mut respawn_at = None;
        let mut backoff = MIN_RESPAWN_BACKOFF;
        loop {
            let mut exit_reason = None;
            tokio::select! {
                reason = wait_for_exit(&mut running_node), if running_node.is_some() => exit_reason = Some(reason),
                () = wait_for_deadline(respawn_at), if respawn_at.is_some() => {
                    respawn_at = None;
                    running_node = self.start_or_report_failure();
                    started_at = Instant::now();
                    ready_probe = Some(Box::pin(self.readiness_probe()));
                    ready_deadline = Some(started_at + self.ready_timeout);
                    if running_node.is_none() {
                        respawn_at = Some(started_at + backoff);
                        (ready_probe, ready_deadline) = (None, None);
                    }
                }
                () = wait_for_readiness_probe(&mut ready_probe), if ready_probe.is_some() && running_node.is_some() => {
                    (ready_probe, ready_deadline) = (None, None);
                    let pid = pid_of(running_node.as_ref());
                    self.cluster_file.set_pid(self.node.id, pid);
                    self.state.send_replace(SupervisedNodeState::Ready);
                    self.emit_event(DevEvent::Ready { node: self.node.name.clone(), pid, startup_time: started_at.elapsed() });
                }
                () = wait_for_deadline(ready_deadline), if ready_deadline.is_some() && running_node.is_some() => {
                    ready_deadline = None;
                    self.state.send_replace(SupervisedNodeState::NotReady);
                    self.emit_event(DevEvent::NotReady { node: self.node.name.clone(), time_waited: self.ready_timeout });
                }
                command = self.commands.recv() => match command {
                    Some(NodeCommand::Kill(reply)) => {
                        let kill_result = match &mut running_node {
                            Some(RunningNode::Process { child, .. }) => match child.start_kill() {
                                Ok(()) => {
                                    exit_reason = Some(wait_for_exit(&mut running_node).await);
                                    Ok(())
                                }
                                Err(error) => Err(io_error(self.node.dir(&self.cluster_dir))(error)),
                            },
                            Some(RunningNode::Task { .. }) => Err(DevError::NodeRunsInProcess(self.node.name.clone())),
                            None => Ok(()),
                        };
                        let _ = reply.send(kill_result);
                    }
                    Some(NodeCommand::Start(reply)) => {
                        let result = if running_node.is_some() {
                            Err(DevError::NodeAlreadyRunning(self.node.name.clone()))
                        } else {
                            respawn_at = None;
                            self.start().map(|node| {
                                running_node = Some(node);
                                started_at = Instant::now();
                                ready_probe = Some(Box::pin(self.readiness_probe()));
                                ready_deadline = Some(started_at + self.ready_timeout);
                            })
                        };
                        let _ = reply.send(result);
                    }
                    Some(NodeCommand::Stop(reply)) => {
                        if let Some(running_node) = running_node {
                            running_node.stop().await;
                            self.emit_event(DevEvent::Stopped { node: self.node.name.clone() });
                        }
                        self.state.send_replace(SupervisedNodeState::Stopped);
                        let _ = reply.send(());
                        return;
                    }
                    None => {
                        if let Some(running_node) = running_node {
                            running_node.stop().await;
                        }
                        return;
                    }
                },
            }
            if let Some(reason) = exit_reason {
                running_node = None;
                (ready_probe, ready_deadline) = (None, None);
                if data_dir::has_removed_marker(&self.config.data_dir()) {
                    self.state.send_replace(SupervisedNodeState::Removed);
                    self.emit_event(DevEvent::Removed { node: self.node.name.clone() });
                    continue;
                }
                self.report_death(reason);
                if self.should_respawn {
                    if started_at.elapsed() > MIN_UPTIME_TO_RESET_BACKOFF {
                        backoff = MIN_RESPAWN_BACKOFF;
                    }
                    respawn_at = Some(Instant::now() + backoff);
                    self.emit_event(DevEvent::Respawning { node: self.node.name.clone(), delay: backoff });
                    backoff = (backoff * 2).min(MAX_RESPAWN_BACKOFF);
                }
            }
        }
    }

    fn readiness_probe(&self) -> impl Future<Output = ()> + Send + use<> {
        ready::wait_until_node_ready(self.node.admin_port)
    }

    fn start_or_report_failure(&mut self) -> Option<RunningNode> {
        self.start().map_err(|error| self.report_death(error.to_string())).ok()
    }

    fn start(&mut self) -> Result<RunningNode, DevError> {
        self.log = None;
        let running_node = match self.launcher.clone() {
            NodeLauncher::InProcess(serve) => {
                let stop_token = CancellationToken::new();
                let task = tokio::spawn(serve(self.config.clone(), stop_token.clone()));
                RunningNode::Task { task, stop_token }
            }
            NodeLauncher::Processes { exe } => {
                let mut child = self.spawn(&exe)?;
                RunningNode::Process { _stdin: child.stdin.take(), child: Box::new(child) }
            }
        };
        self.state.send_replace(SupervisedNodeState::Starting);
        let pid = pid_of(Some(&running_node));
        self.emit_event(DevEvent::Started { node: self.node.name.clone(), pid });
        Ok(running_node)
    }

    fn spawn(&mut self, exe: &Path) -> Result<Child, DevError> {
        let path = self.node.log_file(&self.cluster_dir);
        let open_log =
            || OpenOptions::new().create(true).append(true).read(true).open(&path).map_err(io_error(&path));
        let (log, file) = (open_log()?, open_log()?);
        let stderr_log = log.try_clone().map_err(io_error(&path))?;
        let start_byte_offset = file.metadata().map_err(io_error(&path))?.len();
        self.log = Some(ProcessLog { file, start_byte_offset });
        Command::new(exe)
            .arg("serve")
            .arg("--config")
            .arg(&self.config.file)
            // Make the node exit when its stdin closes. The pipe closes whenever this process exits, even if killed,
            // so no node is orphaned.
            .arg("--until-stdin-ends")
            .stdin(Stdio::piped())
            .stdout(log)
            .stderr(stderr_log)
            // Use a separate process group, so that Ctrl-C reaches only this process, which then stops its nodes
            // gracefully.
            .process_group(0)
            .kill_on_drop(true)
            .spawn()
            .map_err(io_error(exe))
    }

    fn report_death(&self, reason: String) {
        let log_tail = self
            .log
            .as_ref()
            .map(|log| read_last_lines(&log.file, log.start_byte_offset))
            .unwrap_or_default();
        let detailed_reason = last_error_line(&log_tail).map(|line| format!("{reason}; last error: {line}"));
        self.state.send_replace(SupervisedNodeState::Dead(reason.clone(), log_tail));
        self.emit_event(DevEvent::NodeExited {
            node: self.node.name.clone(),
            reason: detailed_reason.unwrap_or(reason),
        });
    }

    fn emit_event(&self, event: DevEvent) {
        // Ignore send errors, because the receiver may have been dropped.
        let _ = self.events.send(event);
    }
}

async fn wait_for_exit(running_node: &mut Option<RunningNode>) -> String {
    match running_node {
        Some(running_node) => running_node.wait_for_exit().await,
        None => std::future::pending().await,
    }
}

async fn wait_for_readiness_probe(ready_probe: &mut Option<std::pin::Pin<Box<impl Future<Output = ()>>>>) {
    match ready_probe {
        Some(ready_probe) => ready_probe.await,
        None => std::future::pending().await,
    }
}

async fn wait_for_deadline(instant: Option<Instant>) {
    match instant {
        Some(instant) => sleep_until(instant).await,
        None => std::future::pending().await,
    }
}

fn pid_of(running_node: Option<&RunningNode>) -> u32 {
    match running_node {
        Some(RunningNode::Process { child, .. }) => child.id().unwrap_or(0),
        _ => std::process::id(),
    }
}

/// The last lines of a log.
pub(super) fn read_log_tail(log: &Path) -> String {
    File::open(log).map(|file| read_last_lines(&file, 0)).unwrap_or_default()
}

/// Returns the last lines of `file` after `start_byte_offset`.
fn read_last_lines(mut file: &File, start_byte_offset: u64) -> String {
    use std::io::{Read as _, Seek as _, SeekFrom};
    let mut read_tail_bytes = || -> std::io::Result<Vec<u8>> {
        let file_len = file.metadata()?.len();
        file.seek(SeekFrom::Start(file_len.saturating_sub(MAX_LOG_TAIL_BYTES).max(start_byte_offset)))?;
        let mut bytes = Vec::new();
        file.take(MAX_LOG_TAIL_BYTES).read_to_end(&mut bytes)?;
        Ok(bytes)
    };
    let log_tail = String::from_utf8_lossy(&read_tail_bytes().unwrap_or_default()).into_owned();
    let lines: Vec<_> = log_tail.lines().collect();
    lines[lines.len().saturating_sub(8)..].join("\n")
}

/// Finds the last line that is an error log entry (text or JSON), a panic message or the command's exit error.
fn last_error_line(log: &str) -> Option<&str> {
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
    fn reads_log_after_directory_is_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        std::fs::write(&path, "meridian: an error of the start before\n").unwrap();
        let mut writer = OpenOptions::new().append(true).open(&path).unwrap();
        let file = File::open(&path).unwrap();
        let start_byte_offset = file.metadata().unwrap().len();
        assert_eq!(last_error_line(&read_last_lines(&file, start_byte_offset)), None);
        drop(dir);
        writer
            .write_all(b"2024 ERROR a file is gone\nmeridian: the volume failed\n2024 INFO ended\n")
            .unwrap();
        assert_eq!(
            last_error_line(&read_last_lines(&file, start_byte_offset)),
            Some("meridian: the volume failed")
        );
    }
}
