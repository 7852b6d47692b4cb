//! Configures and runs one Meridian node. The process is killed on drop.

use std::fs::Permissions;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::process::Child;
use tokio::time::{sleep, timeout};

use crate::DEFAULT_STEP_TIMEOUT;
use crate::error::{BenchError, wrap_io_error};
use crate::plan::SecurityMode;
use crate::site::RegionSite;
use crate::usage::NodeProcess;

const POLL_INTERVAL: Duration = Duration::from_millis(5);
pub const CLUSTER_UUID: &str = "6d657269-6469-416e-8062-656e63686573";
/// Directory, next to the nodes' directories, that holds a secure cluster's certificates.
pub const PKI_DIR: &str = "pki";

/// The identity, ports and settings of a node.
#[derive(Clone, Debug)]
pub struct NodeSpec {
    /// Site of the node's region.
    pub site: RegionSite,
    /// Node ID, starting at 1.
    pub id: usize,
    /// Extra text appended to `node.toml`.
    pub extra_config_toml: String,
    /// The address of a proxy through which the other nodes reach this node's peer listener.
    pub peer_proxy_address: Option<SocketAddr>,
    security: SecurityMode,
    client_peer_admin_ports: [u16; 3],
}

impl NodeSpec {
    /// Creates a spec with free client, peer and admin ports.
    pub fn new(site: &RegionSite, id: usize, security: SecurityMode) -> Result<Self, BenchError> {
        let client_peer_admin_ports = [site.free_port()?, site.free_port()?, site.free_port()?];
        Ok(Self {
            site: site.clone(),
            id,
            extra_config_toml: String::new(),
            peer_proxy_address: None,
            security,
            client_peer_admin_ports,
        })
    }

    pub fn client_url(&self) -> String {
        self.url_of_port(0)
    }

    pub fn peer_address(&self) -> String {
        self.address_of_port(1)
    }

    fn peer_url(&self) -> String {
        self.peer_proxy_address.map_or_else(|| self.url_of_port(1), |proxy| format!("http://{proxy}"))
    }

    fn url_of_port(&self, port_index: usize) -> String {
        let scheme = match self.security {
            SecurityMode::Off => "http",
            SecurityMode::On => "https",
        };
        format!("{scheme}://{}", self.address_of_port(port_index))
    }

    fn address_of_port(&self, port_index: usize) -> String {
        format!("{}:{}", self.site.address, self.client_peer_admin_ports[port_index])
    }
}

/// A running node.
pub struct Node {
    pub spec: NodeSpec,
    dir: PathBuf,
    process: Child,
}

impl Node {
    /// Formats and starts the node, without waiting for it to be ready. `all_specs` are the cluster's founders.
    ///
    /// # Errors
    /// Fails if formatting or spawning fails.
    pub async fn start(
        binary: &Path,
        spec: NodeSpec,
        all_specs: &[NodeSpec],
        dir: PathBuf,
    ) -> Result<Self, BenchError> {
        std::fs::create_dir_all(&dir).map_err(wrap_io_error("create a node's directory"))?;
        std::fs::write(dir.join("node.toml"), build_node_toml(&spec, all_specs))
            .map_err(wrap_io_error("write a node.toml"))?;
        let mut format_command = node_command(binary, "format", &spec, &dir)?;
        if !format_command.status().await.map_err(wrap_io_error("format a node"))?.success() {
            return Err(BenchError::other(format!(
                "a node cannot be formatted; output:\n{}",
                read_logs(&dir)
            )));
        }
        let process =
            node_command(binary, "serve", &spec, &dir)?.spawn().map_err(wrap_io_error("start a node"))?;
        Ok(Self { spec, dir, process })
    }

    /// Runs `meridian ARGS --config FILE` with this node's file, to add the node or its region to the cluster.
    ///
    /// # Errors
    /// Fails if the command fails.
    pub async fn join_cluster(&self, binary: &Path, args: &[&str]) -> Result<(), BenchError> {
        let (log_path, name) = (self.dir.join("join.log"), format!("`meridian {}`", args.join(" ")));
        let mut command = self.spec.site.command(binary, &log_path)?;
        command.args(args).arg("--config").arg(self.dir.join("node.toml"));
        if command.status().await.map_err(wrap_io_error(format!("run {name}")))?.success() {
            return Ok(());
        }
        let output = std::fs::read_to_string(log_path).unwrap_or_default();
        Err(BenchError::other(format!("{name} failed; output:\n{output}")))
    }

    /// Waits until the node reports that it is ready.
    ///
    /// # Errors
    /// Fails if the node exits or the wait times out. The error includes the node's logs.
    pub async fn wait_until_ready(&mut self) -> Result<(), BenchError> {
        self.wait_until_ready_within(DEFAULT_STEP_TIMEOUT).await
    }

    pub async fn wait_until_ready_within(&mut self, limit: Duration) -> Result<(), BenchError> {
        let started = Instant::now();
        while !is_ready(&self.spec.address_of_port(2)).await {
            let status = self.process.try_wait().map_err(wrap_io_error("ask after a node"))?;
            if status.is_some() || started.elapsed() > limit {
                return Err(BenchError::other(format!(
                    "a node did not come up; output:\n{}",
                    read_logs(&self.dir)
                )));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    pub fn node_process(&self) -> NodeProcess {
        let name = format!("{}-{}", self.spec.site.region, self.spec.id);
        NodeProcess { name, pid: self.process.id().unwrap_or_default() }
    }

    /// Returns the path of the owner's API key, which formatting creates if authentication is enabled.
    pub fn owner_api_key_path(&self) -> PathBuf {
        self.data_dir().join("owner.key")
    }

    pub fn data_dir(&self) -> PathBuf {
        self.dir.join("data")
    }

    /// Reads an unlabelled metric.
    ///
    /// # Errors
    /// Fails if the node is unreachable or has no such metric.
    pub async fn fetch_metric(&self, name: &str) -> Result<f64, BenchError> {
        self.fetch_metrics([name]).await.map(|[value]| value)
    }

    /// Like [`Node::fetch_metric`], for several metrics in one request.
    pub async fn fetch_metrics<const N: usize>(&self, names: [&str; N]) -> Result<[f64; N], BenchError> {
        let text = http_get(&self.spec.address_of_port(2), "/metrics")
            .await
            .map_err(wrap_io_error("read a node's metrics"))?;
        let mut values = [0.0_f64; N];
        for (value, name) in values.iter_mut().zip(names) {
            *value = text
                .lines()
                .find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse::<f64>().ok())
                .ok_or_else(|| BenchError::other(format!("a node has no metric {name}")))?;
        }
        Ok(values)
    }

    /// Returns the I/O mode that the node uses for large write rounds, as reported in its log, or `None` if the node
    /// has not logged the mode yet.
    pub fn parse_io_mode(&self) -> Option<String> {
        parse_io_mode(&read_logs(&self.dir))
    }

    /// Returns the values of a numeric log field since the node's last start.
    pub fn logged_numbers(&self, field: &str) -> Vec<u64> {
        let parse = |word: &str| word.strip_prefix(field)?.strip_prefix('=')?.parse::<u64>().ok();
        read_logs(&self.dir).split_whitespace().filter_map(parse).collect()
    }

    /// Sends a signal to the process.
    ///
    /// # Errors
    /// Fails if the signal cannot be sent.
    pub fn signal(&self, signal: Signal) -> Result<(), BenchError> {
        let pid = self.process.id().and_then(|pid| i32::try_from(pid).ok());
        let pid = pid.ok_or_else(|| BenchError::other("a node has ended"))?;
        kill(Pid::from_raw(pid), signal)
            .map_err(|e| wrap_io_error(format!("send {signal} to a node"))(e.into()))
    }

    /// Kills the process with SIGKILL.
    ///
    /// # Errors
    /// Fails if the signal cannot be sent.
    pub async fn kill(&mut self) -> Result<(), BenchError> {
        self.process.kill().await.map_err(wrap_io_error("kill a node"))
    }

    /// Restarts a killed node, without waiting for it to be ready.
    ///
    /// # Errors
    /// Fails if the process cannot be spawned.
    pub fn restart(&mut self, binary: &Path) -> Result<(), BenchError> {
        let mut serve_command = node_command(binary, "serve", &self.spec, &self.dir)?;
        self.process = serve_command.spawn().map_err(wrap_io_error("start a node"))?;
        Ok(())
    }

    /// Restarts a cluster's only node with other extra settings, and waits until it is ready.
    ///
    /// # Errors
    /// Fails if the node does not start.
    pub async fn restart_with_settings(&mut self, binary: &Path, settings: &str) -> Result<(), BenchError> {
        self.kill().await?;
        settings.clone_into(&mut self.spec.extra_config_toml);
        std::fs::write(
            self.dir.join("node.toml"),
            build_node_toml(&self.spec, std::slice::from_ref(&self.spec)),
        )
        .map_err(wrap_io_error("write a node.toml"))?;
        self.restart(binary)?;
        self.wait_until_ready().await
    }

    /// Stops the node gracefully with SIGTERM.
    ///
    /// # Errors
    /// Fails if it does not exit in time.
    pub async fn shutdown(mut self) -> Result<(), BenchError> {
        self.signal(Signal::SIGTERM)?;
        let status = timeout(DEFAULT_STEP_TIMEOUT, self.process.wait()).await;
        status
            .map_err(|_| BenchError::other("a node did not stop on request"))?
            .map_err(wrap_io_error("wait for a node"))?;
        Ok(())
    }
}

/// Creates a bucket and its master key in `dir`, an absolute path. Returns the `[tiering]` table that uses them.
pub fn create_directory_bucket(dir: &Path) -> Result<String, BenchError> {
    let (bucket, key_file) = (dir.join("objects"), dir.join("master.key"));
    std::fs::create_dir_all(&bucket)
        .and_then(|()| std::fs::write(&key_file, "A".repeat(43) + "="))
        .and_then(|()| std::fs::set_permissions(&key_file, Permissions::from_mode(0o600)))
        .map_err(wrap_io_error(format!("create a bucket in {}", dir.display())))?;
    Ok(format!("[tiering]\nurl = '{}'\nkey_file = '{}'\n", bucket.display(), key_file.display()))
}

fn node_command(
    binary: &Path,
    subcommand: &str,
    spec: &NodeSpec,
    dir: &Path,
) -> Result<tokio::process::Command, BenchError> {
    let mut command = spec.site.command(binary, &dir.join(format!("{subcommand}.log")))?;
    command.arg(subcommand).arg("--config").arg(dir.join("node.toml"));
    Ok(command)
}

fn read_logs(dir: &Path) -> String {
    ["format.log", "serve.log"].map(|log| std::fs::read_to_string(dir.join(log)).unwrap_or_default()).concat()
}

/// Returns the last I/O mode that the node's log output reports for large write rounds.
fn parse_io_mode(log: &str) -> Option<String> {
    let line = log.lines().rfind(|line| {
        line.contains(" the faster I/O mode for this disk") && line.contains("rounds=\"large\"")
    })?;
    let (_, mode_text) = line.split_once("way=\"")?;
    mode_text.split_once('"').map(|(mode, _)| mode.to_owned())
}

/// Builds `node.toml`, with defaults for everything except names, addresses and security.
fn build_node_toml(spec: &NodeSpec, all_specs: &[NodeSpec]) -> String {
    let mut regions: Vec<&str> = all_specs.iter().map(|spec| spec.site.region).collect();
    regions.dedup();
    let regions: Vec<_> =
        (1..).zip(regions).map(|(id, name)| format!("{{ id = {id}, name = \"{name}\" }}")).collect();
    let nodes = all_specs.iter().map(|node| {
        let (region, id) = (node.site.region, node.id);
        let (peer, client) = (node.peer_url(), node.client_url());
        format!("{{ id = {id}, region = \"{region}\", peer = \"{peer}\", client = \"{client}\" }}")
    });
    let nodes: Vec<_> = nodes.collect();
    let (id, region) = (spec.id, spec.site.region);
    let [client, peer, admin_address] = [0, 1, 2].map(|port| spec.address_of_port(port));
    let is_non_loopback = !spec.site.address.is_loopback();
    let security_toml = match spec.security {
        SecurityMode::Off => String::new(),
        SecurityMode::On => security_config_toml(spec.id),
    };
    let advertised_toml = if all_specs.iter().any(|founder| founder.id == id) {
        String::new()
    } else {
        format!("advertise_peer = \"{}\"\nadvertise_client = \"{}\"\n", spec.peer_url(), spec.client_url())
    };
    format!(
        "[node]\nid = {id}\nregion = \"{region}\"\ndata = \"data\"\n{advertised_toml}\n\
         [cluster]\nuuid = \"{CLUSTER_UUID}\"\n\
         regions = [{}]\nnodes = [{}]\n\n\
         [listen]\nclient = \"{client}\"\npeer = \"{peer}\"\nadmin = \"{admin_address}\"\ninsecure_non_loopback = {is_non_loopback}\n{security_toml}{}",
        regions.join(", "),
        nodes.join(", "),
        spec.extra_config_toml
    )
}

/// Returns the TLS and auth settings that `meridian dev --secure` writes, using the files from `meridian pki issue
/// node`.
fn security_config_toml(id: usize) -> String {
    let listener = |name: &str| {
        let (certificate, key) = (format!("{name}.crt"), format!("{name}.key"));
        let tls_files = [("cert", certificate.as_str()), ("key", &key), ("ca", "ca.crt"), ("crl", "ca.crl")];
        tls_files.map(|(kind, file)| format!("{name}_{kind} = \"../{PKI_DIR}/node-{id}/{file}\"\n")).concat()
    };
    format!("\n[tls]\n{}{}\n[auth]\nrequired = true\n", listener("client"), listener("peer"))
}

async fn is_ready(admin_address: &str) -> bool {
    http_get(admin_address, "/readyz").await.is_ok_and(|response| response.starts_with("HTTP/1.1 200"))
}

/// Sends a GET request and returns the whole response, including headers.
async fn http_get(admin_address: &str, path: &str) -> std::io::Result<String> {
    let mut connection = TcpStream::connect(admin_address).await?;
    let request = format!("GET {path} HTTP/1.1\r\nHost: node\r\nConnection: close\r\n\r\n");
    connection.write_all(request.as_bytes()).await?;
    let mut response = String::new();
    connection.read_to_string(&mut response).await?;
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_io_mode_of_large_rounds() {
        let format_log_line = |rounds: &str, mode: &str| {
            format!(
                "2026-01-01T00:00:00Z  INFO meridian_storage::disk::real: switched to the faster I/O mode for this disk (rates in MB/s) \
                 rounds=\"{rounds}\" way=\"{mode} the page cache\" rate=900.0 other_rate=400.0\n"
            )
        };
        assert_eq!(parse_io_mode(&format_log_line("small", "past")), None);
        let log = [
            format_log_line("large", "past"),
            format_log_line("large", "through"),
            format_log_line("small", "past"),
        ]
        .concat();
        assert_eq!(parse_io_mode(&log).as_deref(), Some("through the page cache"));
    }

    #[test]
    fn config_lists_all_nodes_and_security_settings() {
        let sites = [RegionSite::on_loopback("us"), RegionSite::on_loopback("eu")];
        let make_node_specs =
            |security| [1, 2].map(|id| NodeSpec::new(&sites[id - 1], id, security).unwrap());
        let all_specs = make_node_specs(SecurityMode::Off);
        let text = build_node_toml(&all_specs[1], &all_specs);
        assert!(text.contains("id = 2\nregion = \"eu\""), "{text}");
        assert!(text.contains("regions = [{ id = 1, name = \"us\" }, { id = 2, name = \"eu\" }]"), "{text}");
        assert!(text.contains(&format!("client = \"{}\" }}]", all_specs[1].client_url())), "{text}");
        assert!(text.contains("insecure_non_loopback = false"), "{text}");
        assert!(!text.contains("https") && !text.contains("[tls]") && !text.contains("[auth]"), "{text}");

        let all_specs = make_node_specs(SecurityMode::On);
        let text = build_node_toml(&all_specs[1], &all_specs);
        assert!(!text.contains("http:") && text.contains("[auth]\nrequired = true"), "{text}");
        assert!(text.contains("client_cert = \"../pki/node-2/client.crt\"\n"), "{text}");
        assert!(text.contains("peer_ca = \"../pki/node-2/ca.crt\"\n"), "{text}");
    }
}
