//! A Kafka cluster in which every node is both broker and controller.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use futures::future::try_join_all;

use super::KafkaFlushPolicy;
use super::broker::BrokerClient;
use super::server::{JVM_START_STOP_TIMEOUT, JvmProcess};
use super::settings::{self, BROKER_HEAP_ARGS, TOOL_JVM_HEAP_ARGS, jvm_args};
use crate::error::{BenchError, wrap_io_error};
use crate::site::{RegionSite, wait_until_listening};

/// A running Kafka cluster.
pub struct Cluster {
    pub region: &'static str,
    /// Client handle of the first broker.
    pub broker_client: BrokerClient,
    pub servers: Vec<JvmProcess>,
    data_dirs: Vec<PathBuf>,
}

impl Cluster {
    /// Formats the storage, starts `node_count` nodes and waits until they listen.
    pub async fn start(
        site: &RegionSite,
        node_count: usize,
        flush: KafkaFlushPolicy,
        certificate_dir: Option<&Path>,
        jars: &Path,
        dir: &Path,
    ) -> Result<Self, BenchError> {
        let (addresses, controllers) = (site.free_addresses(node_count)?, site.free_addresses(node_count)?);
        let (mut start_futures, mut data_dirs) = (Vec::new(), Vec::new());
        for (index, (&address, &controller)) in addresses.iter().zip(&controllers).enumerate() {
            let name = format!("{}-{}", site.region, index + 1);
            let mut properties = settings::broker_properties(flush, address, controller, &dir.join(&name));
            if node_count > 1 {
                properties += &settings::replicated_broker_properties(index + 1, &controllers);
            }
            if let Some(certificate_dir) = certificate_dir {
                let replication = SocketAddr::new(site.address, site.free_port()?);
                properties +=
                    &settings::tls_broker_properties(address, replication, controller, certificate_dir)
                        .map_err(wrap_io_error(format!(
                            "read the certificates in {}",
                            certificate_dir.display()
                        )))?;
            }
            data_dirs.push(dir.join(&name));
            start_futures.push(start_node(name, site, address, properties, node_count == 1, jars, dir));
        }
        let servers = try_join_all(start_futures).await?;
        Ok(Self { region: site.region, broker_client: BrokerClient::new(addresses[0])?, servers, data_dirs })
    }

    /// Returns whether any node still has a directory of a partition of `topic`.
    pub fn has_topic_files(&self, topic: &str) -> bool {
        let prefix = format!("{topic}-");
        let mut entries =
            self.data_dirs.iter().filter_map(|dir| std::fs::read_dir(dir).ok()).flatten().flatten();
        entries.any(|entry| entry.file_name().to_string_lossy().starts_with(&prefix))
    }
}

pub async fn start_node(
    name: String,
    site: &RegionSite,
    address: SocketAddr,
    properties: String,
    is_standalone: bool,
    jars: &Path,
    dir: &Path,
) -> Result<JvmProcess, BenchError> {
    let properties_path = dir.join(format!("{name}.properties"));
    std::fs::write(&properties_path, properties).map_err(wrap_io_error("write a broker's settings"))?;

    let log_path = dir.join(format!("{name}-format.log"));
    let mut format_command = site.command("java", &log_path)?;
    // A cluster ID is 16 bytes in base64.
    let cluster_id = format!("MeridianBenchmark{}AAA", site.region);
    format_command.args(jvm_args(&TOOL_JVM_HEAP_ARGS, dir, jars, "kafka.tools.StorageTool"));
    format_command.args(["format", "--cluster-id", &cluster_id, "--config"]).arg(&properties_path);
    format_command.args(is_standalone.then_some("--standalone"));
    let status = format_command
        .status()
        .await
        .map_err(wrap_io_error("start java; is a Java 25 or later installed?"))?;
    if !status.success() {
        let log = std::fs::read_to_string(&log_path).unwrap_or_default();
        return Err(BenchError::other(format!("Kafka's storage was not formatted:\n{log}")));
    }

    let mut server =
        JvmProcess::start(&name, site, dir, jars, &BROKER_HEAP_ARGS, "kafka.Kafka", &properties_path)?;
    wait_until_listening(
        (site.address, address.port()),
        &mut server.child,
        &server.log_path,
        JVM_START_STOP_TIMEOUT,
    )
    .await?;
    Ok(server)
}
