//! Runs one nats-server, with a config file from `benches/peers/jetstream`. The process is killed on drop.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::process::Child;
use tokio::time::timeout;

use super::JetStreamOptions;
use super::api::{Endpoint, ManagementClient};
use crate::DEFAULT_STEP_TIMEOUT;
use crate::error::{BenchError, wrap_io_error};
use crate::plan::JetStreamSyncMode;
use crate::site::{RegionSite, wait_until_listening};
use crate::usage::NodeProcess;

/// Config of the first region, which accepts leaf node connections.
const HUB_SERVER_CONFIG: &str = include_str!("../../peers/jetstream/us.conf");
/// Config of the leaf regions, which connect to the hub in the first region.
const LEAF_NODE_CONFIG: &str = include_str!("../../peers/jetstream/eu.conf");
/// Config of each server of a replicated region.
const CLUSTER_CONFIG: &str = include_str!("../../peers/jetstream/cluster.conf");
const TLS_CLUSTER_CONFIG: &str = include_str!("../../peers/jetstream/cluster-tls.conf");

/// How a server connects to the others.
#[derive(Clone, Copy, Debug)]
pub enum ServerRole<'a> {
    /// Accepts leaf node connections at this address.
    Hub(SocketAddr),
    /// Connects to the hub at this address.
    Leaf(SocketAddr),
    /// Belongs to a cluster whose servers listen for each other at `routes`, and listens at `routes[index]`. Uses
    /// TLS if it has a `certificate_dir`.
    ClusterMember { index: usize, routes: &'a [SocketAddr], certificate_dir: Option<&'a Path> },
}

/// A running `nats-server` process.
#[derive(Debug)]
pub struct Server {
    /// Server name: the region's name, plus a number if the server is part of a JetStream cluster.
    pub name: String,
    pub endpoint: Endpoint,
    /// Management connection.
    pub management_client: ManagementClient,
    site: RegionSite,
    process: Child,
}

impl Server {
    /// Starts the server and waits until it listens.
    pub async fn start(
        binary: &Path,
        options: JetStreamOptions,
        site: &RegionSite,
        role: ServerRole<'_>,
        dir: &Path,
    ) -> Result<Self, BenchError> {
        let (name, config_text) = match role {
            ServerRole::Hub(_) => (site.region.to_owned(), HUB_SERVER_CONFIG),
            ServerRole::Leaf(_) => (site.region.to_owned(), LEAF_NODE_CONFIG),
            ServerRole::ClusterMember { index, certificate_dir, .. } => {
                let config_text = if certificate_dir.is_some() { TLS_CLUSTER_CONFIG } else { CLUSTER_CONFIG };
                (format!("{}-{}", site.region, index + 1), config_text)
            }
        };
        let (config, log) = (dir.join(format!("{name}.conf")), dir.join(format!("{name}.log")));
        std::fs::write(&config, config_text).map_err(wrap_io_error("write a server's configuration"))?;
        let address = SocketAddr::new(site.address, site.free_port()?);
        let mut command = site.command(binary, &log)?;
        command.arg("--config").arg(&config).envs(config_env_vars(
            options,
            &name,
            address,
            role,
            &dir.join(&name),
        ));
        let mut process = command.spawn().map_err(wrap_io_error("start nats-server"))?;
        let listen_address: (IpAddr, u16) = (address.ip(), address.port());
        wait_until_listening(listen_address, &mut process, &log, DEFAULT_STEP_TIMEOUT).await?;
        let ca_path = match role {
            ServerRole::ClusterMember { certificate_dir, .. } => {
                certificate_dir.map(|dir| dir.join("ca.crt"))
            }
            ServerRole::Hub(_) | ServerRole::Leaf(_) => None,
        };
        let endpoint = Endpoint { address, ca_path };
        let management_client = ManagementClient::connect(&endpoint).await?;
        Ok(Self { name, endpoint, management_client, site: site.clone(), process })
    }

    /// Returns the region name, which is also the JetStream domain.
    pub fn region(&self) -> &'static str {
        self.site.region
    }

    /// Returns the process, or `None` if it has exited.
    pub fn node_process(&self) -> Option<NodeProcess> {
        self.process.id().map(|pid| NodeProcess { name: self.name.clone(), pid })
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
    name: &str,
    address: SocketAddr,
    role: ServerRole<'_>,
    store_dir: &Path,
) -> Vec<(&'static str, String)> {
    let sync_interval = match options.sync_mode {
        JetStreamSyncMode::Periodic => "2m",
        JetStreamSyncMode::Always => "always",
    };
    let mut variables = vec![
        ("PEER_NAME", format!("\"{name}\"")),
        ("PEER_ADDRESS", format!("\"{}\"", address.ip())),
        ("PEER_PORT", address.port().to_string()),
        ("PEER_STORE", format!("\"{}\"", store_dir.display())),
        ("PEER_SYNC", format!("\"{sync_interval}\"")),
    ];
    match role {
        ServerRole::Hub(address) => variables.push(("PEER_LEAF_PORT", address.port().to_string())),
        ServerRole::Leaf(hub) => variables.push(("PEER_LEAF_URL", format!("\"nats-leaf://{hub}\""))),
        ServerRole::ClusterMember { index, routes, certificate_dir } => {
            let urls: Vec<String> = routes.iter().map(|route| format!("\"nats-route://{route}\"")).collect();
            variables.push(("PEER_ROUTE_PORT", routes[index].port().to_string()));
            variables.push(("PEER_ROUTES", format!("[{}]", urls.join(","))));
            if let Some(dir) = certificate_dir {
                let files = [
                    ("PEER_CA", "ca.crt"),
                    ("PEER_CLIENT_CERT", "client.crt"),
                    ("PEER_CLIENT_KEY", "client.key"),
                    ("PEER_ROUTE_CERT", "peer.crt"),
                    ("PEER_ROUTE_KEY", "peer.key"),
                ];
                variables.extend(
                    files.map(|(variable, file)| (variable, format!("\"{}\"", dir.join(file).display()))),
                );
            }
        }
    }
    variables
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defines_all_config_variables_and_quotes_strings() {
        let address = SocketAddr::new(RegionSite::on_loopback("us").address, 4222);
        let (options, routes) = (JetStreamOptions { sync_mode: JetStreamSyncMode::Periodic }, [address]);
        for (role, config) in [
            (ServerRole::Hub(address), HUB_SERVER_CONFIG),
            (ServerRole::Leaf(address), LEAF_NODE_CONFIG),
            (ServerRole::ClusterMember { index: 0, routes: &routes, certificate_dir: None }, CLUSTER_CONFIG),
            (
                ServerRole::ClusterMember {
                    index: 0,
                    routes: &routes,
                    certificate_dir: Some(Path::new("/pki")),
                },
                TLS_CLUSTER_CONFIG,
            ),
        ] {
            let variables = config_env_vars(options, "us", address, role, Path::new("/store"));
            for name in config.split(['$', '\n']).filter(|part| part.starts_with("PEER_")) {
                let name = name.trim_end_matches(']');
                assert!(variables.iter().any(|(defined, _)| *defined == name), "{name}");
            }
            for (name, value) in variables {
                let value = value.trim_matches(['[', ']']);
                assert!(
                    value.parse::<u16>().is_ok() || value.starts_with('"') && value.ends_with('"'),
                    "{name}"
                );
            }
        }
    }
}
