//! Runs MirrorMaker 2 in a Kafka Connect worker and controls it through the REST API.

use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::sleep;

use super::server::{JVM_START_STOP_TIMEOUT, JvmProcess};
use super::settings::{self, MIRROR_MAKER_HEAP_ARGS};
use crate::error::{BenchError, wrap_io_error};
use crate::site::RegionSite;

const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A running Kafka Connect worker.
#[derive(Debug)]
pub struct ConnectWorker {
    pub jvm_process: JvmProcess,
    rest_address: SocketAddr,
}

impl ConnectWorker {
    /// Starts the worker at the target cluster's site and waits until it accepts requests.
    pub async fn start(
        site: &RegionSite,
        target: SocketAddr,
        jars: &Path,
        dir: &Path,
    ) -> Result<Self, BenchError> {
        let rest_address = SocketAddr::new(site.address, site.free_port()?);
        let properties_path = dir.join("mm2.properties");
        std::fs::write(&properties_path, settings::connect_properties(target, rest_address))
            .map_err(wrap_io_error("write Connect's settings"))?;
        let main_class = "org.apache.kafka.connect.cli.ConnectDistributed";
        let jvm_process =
            JvmProcess::start("mm2", site, dir, jars, &MIRROR_MAKER_HEAP_ARGS, main_class, &properties_path)?;
        let mut worker = Self { jvm_process, rest_address };
        let started = Instant::now();
        // The worker listens before it has read its internal topics, and returns 404 or 503 until then.
        while !matches!(worker.request("GET", "/connectors", None).await, Ok((200, _))) {
            let exit_status =
                worker.jvm_process.child.try_wait().map_err(wrap_io_error("ask after Connect"))?;
            if exit_status.is_some() || started.elapsed() > JVM_START_STOP_TIMEOUT {
                let output = worker.jvm_process.log_tail();
                return Err(BenchError::other(format!("Connect did not come up; output:\n{output}")));
            }
            sleep(POLL_INTERVAL * 10).await;
        }
        Ok(worker)
    }

    /// Creates a connector that mirrors `topic` and leaves its tasks started but paused.
    pub async fn create_paused_connector(&self, topic: &str, config: &Value) -> Result<(), BenchError> {
        self.request_with_retry("PUT", &format!("/connectors/{topic}/config"), Some(config)).await?;
        self.wait_for_connector_state(topic, "RUNNING").await?;
        self.request_with_retry("PUT", &format!("/connectors/{topic}/pause"), None).await?;
        self.wait_for_connector_state(topic, "PAUSED").await
    }

    /// Resumes the connector and waits until all its tasks are running.
    pub async fn resume_connector(&self, topic: &str) -> Result<(), BenchError> {
        self.request_with_retry("PUT", &format!("/connectors/{topic}/resume"), None).await?;
        self.wait_for_connector_state(topic, "RUNNING").await
    }

    /// Deletes the connector and waits until its tasks have stopped.
    pub async fn delete_connector(&self, topic: &str) -> Result<(), BenchError> {
        self.request_with_retry("DELETE", &format!("/connectors/{topic}"), None).await?;
        let started = Instant::now();
        while self.request("GET", &format!("/connectors/{topic}/status"), None).await?.0 != 404 {
            if started.elapsed() > JVM_START_STOP_TIMEOUT {
                return Err(BenchError::other(format!("MirrorMaker 2 does not let go of {topic}")));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Waits until the connector and all its tasks are in `state`.
    async fn wait_for_connector_state(&self, topic: &str, state: &str) -> Result<(), BenchError> {
        let started = Instant::now();
        loop {
            let (status_code, status) =
                self.request("GET", &format!("/connectors/{topic}/status"), None).await?;
            if status_code == 200 && are_connector_and_tasks_in_state(&status, state) {
                return Ok(());
            }
            if status.to_string().contains("FAILED") || started.elapsed() > JVM_START_STOP_TIMEOUT {
                let output = self.jvm_process.log_tail();
                let message =
                    format!("MirrorMaker 2 should be {state} for {topic} and says {status}:\n{output}");
                return Err(BenchError::other(message));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Sends a request and retries on 409 (the worker is rebalancing) or 503.
    async fn request_with_retry(
        &self,
        method: &str,
        path: &str,
        body: Option<&Value>,
    ) -> Result<(), BenchError> {
        let started = Instant::now();
        loop {
            let (status_code, response) = self.request(method, path, body).await?;
            match status_code {
                200..=299 => return Ok(()),
                409 | 503 if started.elapsed() < JVM_START_STOP_TIMEOUT => sleep(POLL_INTERVAL * 10).await,
                _ => {
                    return Err(BenchError::other(format!(
                        "Connect answers {method} {path}: {status_code} {response}"
                    )));
                }
            }
        }
    }

    /// Sends one request on a new connection. Uses HTTP/1.0 so that the response ends when the connection closes.
    async fn request(
        &self,
        method: &str,
        path: &str,
        body: Option<&Value>,
    ) -> Result<(u16, Value), BenchError> {
        let body = body.map(Value::to_string).unwrap_or_default();
        let request = format!(
            "{method} {path} HTTP/1.0\r\nHost: {}\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
            self.rest_address,
            body.len()
        );
        let describe_action = || format!("ask Connect {method} {path}");
        let mut stream =
            TcpStream::connect(self.rest_address).await.map_err(wrap_io_error(describe_action()))?;
        stream.write_all(request.as_bytes()).await.map_err(wrap_io_error(describe_action()))?;
        let mut response = Vec::new();
        stream.read_to_end(&mut response).await.map_err(wrap_io_error(describe_action()))?;
        parse_response(&String::from_utf8_lossy(&response))
            .ok_or_else(|| BenchError::other(format!("Connect gives no answer to {method} {path}")))
    }
}

fn parse_response(response: &str) -> Option<(u16, Value)> {
    let (head, body) = response.split_once("\r\n\r\n")?;
    let status_code = head.split(' ').nth(1)?.parse().ok()?;
    Some((status_code, serde_json::from_str(body).unwrap_or_default()))
}

fn are_connector_and_tasks_in_state(status: &Value, state: &str) -> bool {
    let is_in_state = |part: &Value| part["state"] == state;
    let tasks = status["tasks"].as_array();
    is_in_state(&status["connector"])
        && tasks.is_some_and(|tasks| !tasks.is_empty() && tasks.iter().all(is_in_state))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_http_response() {
        let response =
            "HTTP/1.1 200 OK\r\nServer: x\r\n\r\n{\"connector\":{\"state\":\"RUNNING\"},\"tasks\":[]}";
        let (status_code, status) = parse_response(response).unwrap();
        assert_eq!(
            (status_code, are_connector_and_tasks_in_state(&status, "RUNNING")),
            (200, false),
            "no task yet"
        );
        assert_eq!(parse_response("HTTP/1.1 204 No Content\r\n\r\n"), Some((204, Value::Null)));
        assert_eq!(parse_response(""), None);
    }

    #[test]
    fn state_check_includes_every_task() {
        let status = |second_task_state: &str| {
            serde_json::json!({
                "connector": {"state": "PAUSED"},
                "tasks": [{"state": "PAUSED"}, {"state": second_task_state}],
            })
        };
        assert!(
            are_connector_and_tasks_in_state(&status("PAUSED"), "PAUSED")
                && !are_connector_and_tasks_in_state(&status("RUNNING"), "PAUSED")
        );
    }
}
