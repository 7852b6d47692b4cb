//! Starts and stops one JVM process.

use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::process::Child;
use tokio::time::timeout;

use super::settings::jvm_args;
use crate::error::{BenchError, wrap_io_error};
use crate::site::RegionSite;
use crate::usage::NodeProcess;

/// Time allowed for a JVM to start or stop on a busy machine.
pub const JVM_START_STOP_TIMEOUT: Duration = Duration::from_secs(120);

/// A running JVM, which is killed on drop.
#[derive(Debug)]
pub struct JvmProcess {
    /// Process name, such as us-1 or mm2.
    pub name: String,
    pub child: Child,
    /// File that receives stdout and stderr.
    pub log_path: PathBuf,
}

impl JvmProcess {
    pub fn start(
        name: &str,
        site: &RegionSite,
        dir: &Path,
        jars: &Path,
        heap_options: &[&str],
        main_class: &str,
        properties: &Path,
    ) -> Result<Self, BenchError> {
        let log_path = dir.join(format!("{name}.log"));
        let mut command = site.command("java", &log_path)?;
        command.args(jvm_args(heap_options, dir, jars, main_class)).arg(properties);
        let child = command.spawn().map_err(wrap_io_error("start java; is a Java 25 or later installed?"))?;
        Ok(Self { name: name.to_owned(), child, log_path })
    }

    /// Returns the process, or `None` if it has exited.
    pub fn node_process(&self) -> Option<NodeProcess> {
        self.child.id().map(|pid| NodeProcess { name: self.name.clone(), pid })
    }

    /// Returns the last 40 lines of the log.
    pub fn log_tail(&self) -> String {
        let output = std::fs::read_to_string(&self.log_path).unwrap_or_default();
        let lines: Vec<&str> = output.lines().collect();
        lines[lines.len().saturating_sub(40)..].join("\n")
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub async fn shutdown(mut self) -> Result<(), BenchError> {
        if let Some(pid) = self.child.id().and_then(|pid| i32::try_from(pid).ok()) {
            kill(Pid::from_raw(pid), Signal::SIGTERM).map_err(|e| wrap_io_error("end a server")(e.into()))?;
        }
        let status = timeout(JVM_START_STOP_TIMEOUT, self.child.wait()).await;
        let timeout_error =
            || BenchError::other(format!("{} did not stop on request:\n{}", self.name, self.log_tail()));
        status.map_err(|_| timeout_error())?.map_err(wrap_io_error("wait for a server"))?;
        Ok(())
    }
}
