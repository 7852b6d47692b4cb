//! Kafka share group workers. Only the Java client supports share groups, so they run as JVM threads; see
//! `ShareWorkers.java`.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{ChildStdin, ChildStdout};

use super::server::Server;
use super::settings::{WORKERS_HEAP, jvm};
use crate::error::{BenchError, io};
use crate::round::TAKEN;
use crate::site::Site;

const SOURCE: (&str, &str) = ("ShareWorkers.java", include_str!("../../peers/kafka/ShareWorkers.java"));

/// The JVM process that runs the workers.
pub struct Workers {
    server: Server,
    orders: ChildStdin,
    answers: Lines<BufReader<ChildStdout>>,
}

impl Workers {
    /// Starts the workers. `dir` must contain the `settings::LOG4J` file, and `acquire` is Kafka's
    /// `share.acquire.mode`.
    pub fn start(
        site: &Site,
        broker: SocketAddr,
        (topic, group): (&str, &str),
        (workers, acquire): (usize, &str),
        jars: &Path,
        dir: &Path,
    ) -> Result<Self, BenchError> {
        let (name, text) = SOURCE;
        let source = dir.join(name);
        std::fs::write(&source, text).map_err(io("write the workers' source"))?;
        let log = dir.join("workers.log");
        let mut command = site.command("java", &log)?;
        command.args(jvm(&WORKERS_HEAP, dir, jars, &source.display().to_string()));
        command.args([
            broker.to_string().as_str(),
            topic,
            group,
            &workers.to_string(),
            &TAKEN.to_string(),
            acquire,
        ]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().map_err(io("start java; is a JDK 17 or later installed?"))?;
        let (Some(orders), Some(answers)) = (child.stdin.take(), child.stdout.take()) else {
            return Err(BenchError::wrong("Kafka's workers have no input or no output"));
        };
        let server = Server { name: "workers", child, log };
        Ok(Self { server, orders, answers: BufReader::new(answers).lines() })
    }

    /// Has the workers process `events` already published events and returns the elapsed time.
    ///
    /// # Errors
    /// Fails with the workers' log if an event is lost or duplicated.
    pub async fn handle(&mut self, events: u64) -> Result<Duration, BenchError> {
        // Ignore write errors: if the process has exited, the missing response gives a better message.
        let _ = self.orders.write_all(format!("{events}\n").as_bytes()).await;
        let answer = self.answers.next_line().await.map_err(io("hear Kafka's workers"))?;
        answer.as_deref().and_then(|answer| took(answer, events)).ok_or_else(|| {
            let said = self.server.said();
            BenchError::wrong(format!(
                "Kafka's workers did not handle {events} events (they need a JDK); they said:\n{said}"
            ))
        })
    }

    /// Stops the JVM.
    ///
    /// # Errors
    /// Fails if it does not exit.
    pub async fn end(self) -> Result<(), BenchError> {
        self.server.end().await
    }
}

fn took(answer: &str, events: u64) -> Option<Duration> {
    let nanos = answer.strip_prefix(&format!("acknowledged {events} in "))?;
    nanos.parse().ok().map(Duration::from_nanos)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_is_of_all_events() {
        assert_eq!(took("acknowledged 50 in 1500", 50), Some(Duration::from_nanos(1500)));
        assert_eq!(took("acknowledged 49 in 1500", 50), None);
    }
}
