//! Runs client tasks on a runtime whose threads are in the clients' network namespace.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use meridian_sdk::{Client, ClientOptions};
use tokio::runtime::Runtime;

use crate::error::{ChaosError, Context as _};
use crate::net::{NetHost, enter_namespace, in_namespace};

const HTTP_TIMEOUT: Duration = Duration::from_secs(5);

/// A runtime whose sockets are in the clients' namespace.
#[derive(Debug)]
pub struct ClientRuntime {
    runtime: Option<Runtime>,
}

/// Builds a runtime whose threads enter the clients' namespace of the current cluster.
///
/// # Errors
/// Fails if the runtime cannot be created.
pub fn client_runtime() -> Result<Runtime, ChaosError> {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .on_thread_start(|| {
            if let Err(error) = enter_namespace(NetHost::Clients) {
                // Abort, because this thread's sockets would otherwise use the host's network.
                crate::print_uncaptured_line(&format!(
                    "a client's thread cannot enter its namespace: {error}"
                ));
                std::process::abort();
            }
        })
        .build()
        .context("a runtime")
}

impl ClientRuntime {
    pub(super) fn new() -> Result<Self, ChaosError> {
        Ok(Self { runtime: Some(client_runtime()?) })
    }

    /// Runs `work` to completion in the clients' network namespace.
    ///
    /// # Errors
    /// Fails if the task panics.
    pub fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, ChaosError> {
        let runtime = self.runtime()?;
        runtime.block_on(runtime.spawn(work)).context("a client")
    }

    /// Spawns `work` in the clients' namespace.
    ///
    /// # Errors
    /// Fails if the runtime has shut down.
    pub fn spawn<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Result<tokio::task::JoinHandle<T>, ChaosError> {
        Ok(self.runtime()?.spawn(work))
    }

    /// Blocks until a spawned task completes.
    ///
    /// # Errors
    /// Fails if the task panicked.
    pub fn join<T>(&self, task: tokio::task::JoinHandle<T>) -> Result<T, ChaosError> {
        self.runtime()?.block_on(task).context("a client")
    }

    fn runtime(&self) -> Result<&Runtime, ChaosError> {
        self.runtime.as_ref().ok_or_else(|| ChaosError::harness_failure("the clients have ended"))
    }
}

impl Drop for ClientRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_timeout(Duration::from_secs(2));
        }
    }
}

/// Creates an SDK client for a region. Call this on the clients' runtime, so that the connections are opened in the
/// clients' network namespace.
///
/// # Errors
/// Fails if an endpoint is invalid.
pub(crate) fn build_client(endpoints: Vec<String>, retry_for: Duration) -> Result<Client, ChaosError> {
    let options = ClientOptions {
        retry_for,
        connect_timeout: Duration::from_secs(2),
        attempt_timeout: Duration::from_secs(10),
        ..ClientOptions::default()
    };
    Client::connect(endpoints, options).context("a client")
}

/// Creates an SDK client that uses only this node, without discovering others.
///
/// # Errors
/// See [`build_client`].
pub(crate) fn single_node_client(endpoint: String, retry_for: Duration) -> Result<Client, ChaosError> {
    let options = ClientOptions {
        discover: false,
        retry_for,
        connect_timeout: Duration::from_secs(2),
        attempt_timeout: Duration::from_secs(10),
        ..ClientOptions::default()
    };
    Client::connect(vec![endpoint], options).context("a client")
}

/// Sends a minimal HTTP GET request and returns the status and body.
pub(super) fn http_get(address: SocketAddr, path: &str) -> Result<(u16, String), ChaosError> {
    in_namespace(NetHost::Clients, || {
        let mut stream = TcpStream::connect_timeout(&address, HTTP_TIMEOUT)?;
        stream.set_read_timeout(Some(HTTP_TIMEOUT))?;
        write!(stream, "GET {path} HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n\r\n")?;
        let mut response = Vec::new();
        stream.read_to_end(&mut response)?;
        let response = String::from_utf8_lossy(&response);
        let status =
            response.strip_prefix("HTTP/1.1 ").and_then(|status_text| status_text.get(..3)?.parse().ok());
        let body = response.split_once("\r\n\r\n").map_or("", |(_, body)| body);
        let status = status.ok_or_else(|| ChaosError::harness_failure("what answers does not speak HTTP"))?;
        Ok((status, body.to_owned()))
    })
}
