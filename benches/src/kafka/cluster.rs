//! A single-node Kafka cluster whose node is both broker and controller.

use std::net::SocketAddr;
use std::path::Path;

use super::Flush;
use super::broker::Broker;
use super::server::{JVM_TIMEOUT, Server};
use super::settings::{self, BROKER_HEAP, TOOL_HEAP, jvm_args};
use crate::error::{BenchError, io};
use crate::site::{Site, wait_until_listening};

/// A running single-node Kafka cluster.
pub struct Cluster {
    pub server: Server,
    /// Client handle of the broker.
    pub broker: Broker,
}

impl Cluster {
    /// Formats the storage, starts the node and waits until it listens.
    pub async fn start(site: &Site, flush: Flush, jars: &Path, dir: &Path) -> Result<Self, BenchError> {
        let address = SocketAddr::new(site.address, site.free_port()?);
        let controller = SocketAddr::new(site.address, site.free_port()?);
        let file = dir.join(format!("{}.properties", site.region));
        let text = settings::broker(flush, address, controller, &dir.join(site.region));
        std::fs::write(&file, text).map_err(io("write a broker's settings"))?;

        let log = dir.join(format!("{}-format.log", site.region));
        let mut format = site.command("java", &log)?;
        // A cluster ID is 16 bytes in base64.
        let id = format!("MeridianBenchmark{}AAA", site.region);
        format.args(jvm_args(&TOOL_HEAP, dir, jars, "kafka.tools.StorageTool"));
        format.args(["format", "--standalone", "--cluster-id", &id, "--config"]).arg(&file);
        let status = format.status().await.map_err(io("start java; is a Java 17 or later installed?"))?;
        if !status.success() {
            let log = std::fs::read_to_string(&log).unwrap_or_default();
            return Err(BenchError::other(format!("Kafka's storage was not formatted:\n{log}")));
        }

        let mut server = Server::start(site.region, site, dir, jars, &BROKER_HEAP, "kafka.Kafka", &file)?;
        wait_until_listening((site.address, address.port()), &mut server.child, &server.log, JVM_TIMEOUT)
            .await?;
        Ok(Self { server, broker: Broker::new(address)? })
    }
}
