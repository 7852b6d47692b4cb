//! A single-node Kafka cluster whose node is both broker and controller.

use std::net::SocketAddr;
use std::path::Path;

use super::FlushPolicy;
use super::broker::Broker;
use super::server::{JVM_START_STOP_TIMEOUT, JvmProcess};
use super::settings::{self, BROKER_HEAP_ARGS, TOOL_JVM_HEAP_ARGS, jvm_args};
use crate::error::{BenchError, wrap_io_error};
use crate::site::{Site, wait_until_listening};

/// A running single-node Kafka cluster.
pub struct Cluster {
    pub server: JvmProcess,
    /// Client handle of the broker.
    pub broker: Broker,
}

impl Cluster {
    /// Formats the storage, starts the node and waits until it listens.
    pub async fn start(site: &Site, flush: FlushPolicy, jars: &Path, dir: &Path) -> Result<Self, BenchError> {
        let address = SocketAddr::new(site.address, site.free_port()?);
        let controller_address = SocketAddr::new(site.address, site.free_port()?);
        let properties_path = dir.join(format!("{}.properties", site.region));
        let properties =
            settings::broker_properties(flush, address, controller_address, &dir.join(site.region));
        std::fs::write(&properties_path, properties).map_err(wrap_io_error("write a broker's settings"))?;

        let log_path = dir.join(format!("{}-format.log", site.region));
        let mut format_command = site.command("java", &log_path)?;
        // A cluster ID is 16 bytes in base64.
        let cluster_id = format!("MeridianBenchmark{}AAA", site.region);
        format_command.args(jvm_args(&TOOL_JVM_HEAP_ARGS, dir, jars, "kafka.tools.StorageTool"));
        format_command
            .args(["format", "--standalone", "--cluster-id", &cluster_id, "--config"])
            .arg(&properties_path);
        let status = format_command
            .status()
            .await
            .map_err(wrap_io_error("start java; is a Java 17 or later installed?"))?;
        if !status.success() {
            let log = std::fs::read_to_string(&log_path).unwrap_or_default();
            return Err(BenchError::other(format!("Kafka's storage was not formatted:\n{log}")));
        }

        let mut server = JvmProcess::start(
            site.region,
            site,
            dir,
            jars,
            &BROKER_HEAP_ARGS,
            "kafka.Kafka",
            &properties_path,
        )?;
        wait_until_listening(
            (site.address, address.port()),
            &mut server.child,
            &server.log_path,
            JVM_START_STOP_TIMEOUT,
        )
        .await?;
        Ok(Self { server, broker: Broker::new(address)? })
    }
}
