//! The address and network namespace in which a region's servers run.

use std::ffi::OsStr;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::Stdio;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant};

use tokio::net::TcpStream;
use tokio::process::{Child, Command};
use tokio::time::sleep;

use crate::error::{BenchError, wrap_io_error};
use crate::plan::Topology;

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A region's network location on this machine.
#[derive(Clone, Debug)]
pub struct RegionSite {
    /// The region's name: us or eu.
    pub region: &'static str,
    /// The IP address that the region's servers bind.
    pub address: IpAddr,
    /// The servers' network namespace, or `None` for that of this process.
    pub network_namespace: Option<String>,
}

/// The first port assigned to servers that run in their own network namespace.
const FIRST_NAMESPACE_PORT: u16 = 7400;
static NEXT_NAMESPACE_PORT: AtomicU16 = AtomicU16::new(FIRST_NAMESPACE_PORT);

impl RegionSite {
    /// Returns a site on the loopback address. All such sites share that address, so each region uses different ports.
    pub const fn on_loopback(region: &'static str) -> Self {
        Self { region, address: IpAddr::V4(Ipv4Addr::LOCALHOST), network_namespace: None }
    }

    /// Builds a command that runs at this site, writes its output to `log_path` and is killed on drop.
    ///
    /// # Errors
    /// Fails if the log cannot be created.
    pub fn command(&self, program: impl AsRef<OsStr>, log_path: &Path) -> Result<Command, BenchError> {
        let log_file = std::fs::File::create(log_path)
            .map_err(wrap_io_error(format!("make the log {}", log_path.display())))?;
        let mut command = match &self.network_namespace {
            None => Command::new(program),
            Some(namespace) => {
                // `ip netns exec` execs the program, so the child's PID is the server's.
                let mut command = Command::new("ip");
                command.args(["netns", "exec", namespace]).arg(program);
                command
            }
        };
        command
            .stdin(Stdio::null())
            .stdout(log_file.try_clone().map_err(wrap_io_error("share the log"))?)
            .stderr(log_file)
            .kill_on_drop(true);
        Ok(command)
    }

    /// Returns `count` addresses whose ports were free at this site a moment ago.
    ///
    /// # Errors
    /// Fails if binding fails.
    pub fn free_addresses(&self, count: usize) -> Result<Vec<SocketAddr>, BenchError> {
        (0..count).map(|_| Ok(SocketAddr::new(self.address, self.free_port()?))).collect()
    }

    /// Returns a port that was free at this site a moment ago.
    ///
    /// # Errors
    /// Fails if binding fails.
    pub fn free_port(&self) -> Result<u16, BenchError> {
        if self.network_namespace.is_some() {
            // A counter is enough to find a free port, because no other process uses ports in this network namespace.
            return Ok(NEXT_NAMESPACE_PORT.fetch_add(1, Ordering::Relaxed));
        }
        let listener =
            std::net::TcpListener::bind((self.address, 0)).map_err(wrap_io_error("find a free port"))?;
        Ok(listener.local_addr().map_err(wrap_io_error("find a free port"))?.port())
    }
}

/// Returns one `RegionSite` for each region of `topology`, all on this machine's loopback interface.
pub fn loopback_sites(topology: Topology) -> Vec<RegionSite> {
    topology.regions().iter().map(|region| RegionSite::on_loopback(region)).collect()
}

/// Waits until `address` accepts connections.
///
/// # Errors
/// Fails with the server's log if it exits or the wait times out.
pub async fn wait_until_listening(
    address: (IpAddr, u16),
    server: &mut Child,
    log_path: &Path,
    timeout: Duration,
) -> Result<(), BenchError> {
    let started = Instant::now();
    while TcpStream::connect(address).await.is_err() {
        let exit_status = server.try_wait().map_err(wrap_io_error("ask after a server"))?;
        if exit_status.is_some() || started.elapsed() > timeout {
            let output = std::fs::read_to_string(log_path).unwrap_or_default();
            return Err(BenchError::other(format!("a server did not come up; output:\n{output}")));
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
