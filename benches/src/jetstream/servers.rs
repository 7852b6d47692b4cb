//! Runs one region's nats-server, with a config file from `benches/peers/jetstream`. The process is killed on drop.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::process::Child;
use tokio::time::timeout;

use super::JetStreamOptions;
use super::api::ManagementClient;
use crate::DEFAULT_STEP_TIMEOUT;
use crate::error::{BenchError, wrap_io_error};
use crate::plan::JetStreamSyncMode;
use crate::site::{Site, wait_until_listening};
use crate::usage::NodeProcess;

/// Config of the first region, which accepts leaf node connections.
const HUB_CONFIG: &str = include_str!("../../peers/jetstream/us.conf");
/// Config of the leaf regions, which connect to the hub in the first region.
const LEAF_NODE_CONFIG: &str = include_str!("../../peers/jetstream/eu.conf");

/// A running `nats-server` process.
#[derive(Debug)]
pub struct Server {
    /// Client listen address.
    pub address: SocketAddr,
    /// Management connection.
    pub management_client: ManagementClient,
    site: Site,
    /// Listen address for leaf node connections from other regions.
    leaf_address: SocketAddr,
    process: Child,
}

impl Server {
    /// Starts the server and waits until it listens. If `hub` is given, the server connects to it as a leaf node.
    pub async fn start(
        binary: &Path,
        options: JetStreamOptions,
        site: &Site,
        hub: Option<&Self>,
        dir: &Path,
    ) -> Result<Self, BenchError> {
        let store_dir = dir.join(site.region);
        let (config, log) =
            (dir.join(format!("{}.conf", site.region)), dir.join(format!("{}.log", site.region)));
        let config_text = if hub.is_none() { HUB_CONFIG } else { LEAF_NODE_CONFIG };
        std::fs::write(&config, config_text).map_err(wrap_io_error("write a server's configuration"))?;
        let address = SocketAddr::new(site.address, site.free_port()?);
        let leaf_node_address = SocketAddr::new(site.address, site.free_port()?);
        let mut command = site.command(binary, &log)?;
        command.arg("--config").arg(&config).envs(config_env_vars(
            options,
            address,
            hub.map_or(leaf_node_address, |hub| hub.leaf_address),
            &store_dir,
        ));
        let mut process = command.spawn().map_err(wrap_io_error("start nats-server"))?;
        let listen_address: (IpAddr, u16) = (address.ip(), address.port());
        wait_until_listening(listen_address, &mut process, &log, DEFAULT_STEP_TIMEOUT).await?;
        let management_client = ManagementClient::connect(address).await?;
        Ok(Self { address, management_client, site: site.clone(), leaf_address: leaf_node_address, process })
    }

    /// Returns the region name, which is also the JetStream domain.
    pub fn region(&self) -> &'static str {
        self.site.region
    }

    /// Returns the process, or `None` if it has exited.
    pub fn node_process(&self) -> Option<NodeProcess> {
        self.process.id().map(|pid| NodeProcess { name: self.region().to_owned(), pid })
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub async fn shutdown(mut self) -> Result<(), BenchError> {
        if let Some(pid) = self.process.id().and_then(|pid| i32::try_from(pid).ok()) {
            kill(Pid::from_raw(pid), Signal::SIGTERM).map_err(|e| wrap_io_error("end a server")(e.into()))?;
        }
        let status = timeout(DEFAULT_STEP_TIMEOUT, self.process.wait()).await;
        let status = status.map_err(|_| BenchError::other("nats-server did not stop on request"))?;
        status.map(drop).map_err(wrap_io_error("wait for nats-server"))
    }
}

/// Returns the values of the config variables. Strings are quoted, because nats-server would read `2m` as two million.
fn config_env_vars(
    options: JetStreamOptions,
    address: SocketAddr,
    leaf_address: SocketAddr,
    store_dir: &Path,
) -> [(&'static str, String); 6] {
    let sync_interval = match options.sync_mode {
        JetStreamSyncMode::Lazy => "2m",
        JetStreamSyncMode::Always => "always",
    };
    [
        ("PEER_ADDRESS", format!("\"{}\"", address.ip())),
        ("PEER_PORT", address.port().to_string()),
        ("PEER_STORE", format!("\"{}\"", store_dir.display())),
        ("PEER_SYNC", format!("\"{sync_interval}\"")),
        ("PEER_LEAF_PORT", leaf_address.port().to_string()),
        ("PEER_LEAF_URL", format!("\"nats-leaf://{leaf_address}\"")),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::site::Site;

    #[test]
    fn defines_all_config_variables_and_quotes_strings() {
        let address = SocketAddr::new(Site::loopback_sites("us").address, 4222);
        let variables = config_env_vars(
            JetStreamOptions { sync_mode: JetStreamSyncMode::Lazy },
            address,
            address,
            Path::new("/store"),
        );
        let tokens = HUB_CONFIG.split(['$', '\n']).chain(LEAF_NODE_CONFIG.split(['$', '\n']));
        for name in tokens.filter(|part| part.starts_with("PEER_")) {
            let name = name.trim_end_matches(']');
            assert!(variables.iter().any(|(defined, _)| *defined == name), "{name}");
        }
        for (name, value) in variables {
            assert!(value.parse::<u16>().is_ok() || value.starts_with('"') && value.ends_with('"'), "{name}");
        }
    }
}
