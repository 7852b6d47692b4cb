//! Kafka share group workers. Only the Java client supports share groups, so they run as JVM threads; see
//! `ShareWorkers.java`.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{ChildStdin, ChildStdout};

use super::server::JvmProcess;
use super::settings::{WORKER_JVM_HEAP_ARGS, jvm_args};
use crate::error::{BenchError, wrap_io_error};
use crate::round::MAX_EVENTS_PER_RECEIVE;
use crate::site::RegionSite;

const WORKER_JAVA_FILE: (&str, &str) =
    ("ShareWorkers.java", include_str!("../../peers/kafka/ShareWorkers.java"));

/// The JVM process that runs the workers.
pub struct ShareGroupWorkers {
    jvm_process: JvmProcess,
    stdin: ChildStdin,
    stdout: Lines<BufReader<ChildStdout>>,
}

impl ShareGroupWorkers {
    /// Starts the workers. `dir` must contain the `settings::LOG4J_CONFIG_FILE` file, and `acquire` is Kafka's
    /// `share.acquire.mode`.
    pub fn start(
        site: &RegionSite,
        broker: SocketAddr,
        (topic, group): (&str, &str),
        (workers, acquire): (usize, &str),
        jars: &Path,
        dir: &Path,
    ) -> Result<Self, BenchError> {
        let (name, text) = WORKER_JAVA_FILE;
        let source_path = dir.join(name);
        std::fs::write(&source_path, text).map_err(wrap_io_error("write the workers' source"))?;
        let log_path = dir.join("workers.log");
        let mut command = site.command("java", &log_path)?;
        command.args(jvm_args(&WORKER_JVM_HEAP_ARGS, dir, jars, &source_path.display().to_string()));
        command.args([
            broker.to_string().as_str(),
            topic,
            group,
            &workers.to_string(),
            &MAX_EVENTS_PER_RECEIVE.to_string(),
            acquire,
        ]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child =
            command.spawn().map_err(wrap_io_error("start java; is a JDK 25 or later installed?"))?;
        let (Some(stdin), Some(child_stdout)) = (child.stdin.take(), child.stdout.take()) else {
            return Err(BenchError::other("Kafka's workers have no input or no output"));
        };
        let jvm_process = JvmProcess { name: "workers".to_owned(), child, log_path };
        Ok(Self { jvm_process, stdin, stdout: BufReader::new(child_stdout).lines() })
    }

    /// Has the workers process `events` already published events and returns the elapsed time.
    ///
    /// # Errors
    /// Fails with the workers' log if an event is lost or duplicated.
    pub async fn time_event_processing(&mut self, events: u64) -> Result<Duration, BenchError> {
        // Ignore write errors: if the process has exited, the missing response gives a better message.
        let _ = self.stdin.write_all(format!("{events}\n").as_bytes()).await;
        let response = self.stdout.next_line().await.map_err(wrap_io_error("hear Kafka's workers"))?;
        response.as_deref().and_then(|response| parse_event_processing_time(response, events)).ok_or_else(
            || {
                let output = self.jvm_process.log_tail();
                BenchError::other(format!(
                    "Kafka's workers did not handle {events} events (they need a JDK); output:\n{output}"
                ))
            },
        )
    }

    /// Stops the JVM.
    ///
    /// # Errors
    /// Fails if it does not exit.
    pub async fn shutdown(self) -> Result<(), BenchError> {
        self.jvm_process.shutdown().await
    }
}

fn parse_event_processing_time(response: &str, events: u64) -> Option<Duration> {
    let nanos = response.strip_prefix(&format!("acknowledged {events} in "))?;
    nanos.parse().ok().map(Duration::from_nanos)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_must_cover_all_events() {
        assert_eq!(
            parse_event_processing_time("acknowledged 50 in 1500", 50),
            Some(Duration::from_nanos(1500))
        );
        assert_eq!(parse_event_processing_time("acknowledged 49 in 1500", 50), None);
    }
}
