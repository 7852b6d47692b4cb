//! Starts and stops one JVM process.

use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::process::Child;
use tokio::time::timeout;

use super::settings::jvm;
use crate::error::{BenchError, io};
use crate::site::Site;
use crate::usage::Watched;

/// Time allowed for a JVM to start or stop on a busy machine.
pub const PATIENCE: Duration = Duration::from_secs(120);

/// A running JVM, which is killed on drop.
#[derive(Debug)]
pub struct Server {
    /// Process name, such as us, eu or mm2.
    pub name: &'static str,
    pub child: Child,
    /// File that receives stdout and stderr.
    pub log: PathBuf,
}

impl Server {
    pub fn start(
        name: &'static str,
        site: &Site,
        dir: &Path,
        jars: &Path,
        heap: &[&str],
        main: &str,
        properties: &Path,
    ) -> Result<Self, BenchError> {
        let log = dir.join(format!("{name}.log"));
        let mut command = site.command("java", &log)?;
        command.args(jvm(heap, dir, jars, main)).arg(properties);
        let child = command.spawn().map_err(io("start java; is a Java 17 or later installed?"))?;
        Ok(Self { name, child, log })
    }

    /// Returns the process, or `None` if it has exited.
    pub fn watched(&self) -> Option<Watched> {
        self.child.id().map(|pid| Watched { name: self.name.to_owned(), pid })
    }

    /// Returns the last 40 lines of the log.
    pub fn said(&self) -> String {
        let said = std::fs::read_to_string(&self.log).unwrap_or_default();
        let lines: Vec<&str> = said.lines().collect();
        lines[lines.len().saturating_sub(40)..].join("\n")
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub async fn end(mut self) -> Result<(), BenchError> {
        if let Some(pid) = self.child.id().and_then(|pid| i32::try_from(pid).ok()) {
            kill(Pid::from_raw(pid), Signal::SIGTERM).map_err(|e| io("end a server")(e.into()))?;
        }
        let ended = timeout(PATIENCE, self.child.wait()).await;
        let what = || BenchError::wrong(format!("{} does not end when told to:\n{}", self.name, self.said()));
        ended.map_err(|_| what())?.map_err(io("wait for a server"))?;
        Ok(())
    }
}
