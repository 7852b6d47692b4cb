//! A Kafka cluster that is stretched over three regions, with one node in each.
//!
//! The nodes reach each other through proxies, which delay traffic with the same code as Meridian's simulated WAN.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::future::try_join_all;
use meridian_wan::WanConnector;
use rdkafka::admin::TopicReplication;
use rdkafka::consumer::{BaseConsumer, Consumer as _};
use tokio::io::copy_bidirectional_with_sizes;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinSet, spawn_blocking};

use super::broker::BrokerClient;
use super::cluster::start_node;
use super::server::JvmProcess;
use super::settings::{self, ProxiedListener};
use crate::DEFAULT_STEP_TIMEOUT;
use crate::error::{BenchError, wrap_io_error};
use crate::plan::{KafkaFlushPolicy, KafkaTuning, PARTITIONS_PER_STREAM};
use crate::site::RegionSite;

/// The replicas of every partition. The first one is the leader, so its region corresponds to Meridian's home.
const NODE_IDS: [i32; 3] = [1, 2, 3];
const PROXY_BUFFER_BYTES: usize = 256 * 1024;

/// A running cluster. The processes are killed on drop.
pub struct StretchedCluster {
    /// Bootstraps from the second node, which survives [`StretchedCluster::kill_leader`].
    pub broker_client: BrokerClient,
    servers: Vec<JvmProcess>,
    dir: PathBuf,
    _proxies: JoinSet<()>,
}

impl StretchedCluster {
    /// Starts the nodes in the new directory `dir`, and waits until they listen.
    pub async fn start(jars: &Path, round_trip: Duration, dir: &Path) -> Result<Self, BenchError> {
        std::fs::create_dir_all(dir).map_err(wrap_io_error("create Kafka's directory"))?;
        let (name, text) = settings::LOG4J_CONFIG_FILE;
        std::fs::write(dir.join(name), text).map_err(wrap_io_error("write Kafka's logging settings"))?;
        // All nodes share one site, because the cluster ID is derived from its name.
        let site = RegionSite::on_loopback("us");
        let addresses = site.free_addresses(NODE_IDS.len())?;
        let (mut proxies, mut controllers, mut start_futures) = (JoinSet::new(), Vec::new(), Vec::new());
        for _ in NODE_IDS {
            controllers.push(start_proxy(&site, round_trip, &mut proxies).await?);
        }
        for (index, &address) in addresses.iter().enumerate() {
            let name = format!("node-{}", index + 1);
            let replication = start_proxy(&site, round_trip, &mut proxies).await?;
            let properties = settings::stretched_broker_properties(
                index,
                address,
                replication,
                &controllers,
                &dir.join(&name),
            );
            start_futures.push(start_node(name, &site, address, properties, false, jars, dir));
        }
        let servers = try_join_all(start_futures).await?;
        Ok(Self {
            broker_client: BrokerClient::new(addresses[1])?,
            servers,
            dir: dir.to_owned(),
            _proxies: proxies,
        })
    }

    /// Creates a topic whose partitions are all led by the first node.
    pub async fn create_topic(&self, topic: &str) -> Result<(), BenchError> {
        let replicas: &[i32] = &NODE_IDS;
        let assignment = [replicas; PARTITIONS_PER_STREAM as usize];
        let replication = TopicReplication::Variable(&assignment);
        self.broker_client
            .create_topic_with_replication(topic, replication, KafkaFlushPolicy::Default, None)
            .await
    }

    /// Checks that a topic has exactly `events` events, that the first node still leads it, and that all replicas are
    /// in sync.
    pub async fn verify_topic(&self, topic: &str, events: u64) -> Result<(), BenchError> {
        let stored = self.broker_client.stored_event_count(topic).await?;
        if stored != events {
            return Err(BenchError::other(format!(
                "topic {topic}: {events} acknowledged, but Kafka has {stored}"
            )));
        }
        let config = settings::consumer_config(KafkaTuning::Latency, self.broker_client.address);
        let topic = topic.to_owned();
        spawn_blocking(move || {
            let consumer: BaseConsumer = config.create()?;
            let metadata = consumer.fetch_metadata(Some(&topic), DEFAULT_STEP_TIMEOUT)?;
            let mut partitions = metadata.topics().iter().flat_map(|topic| topic.partitions());
            if partitions
                .all(|partition| partition.leader() == NODE_IDS[0] && partition.isr().len() == NODE_IDS.len())
            {
                return Ok(());
            }
            Err(BenchError::other(format!(
                "topic {topic} lost its leader or an in-sync replica: use an idle machine"
            )))
        })
        .await?
    }

    /// Sends SIGKILL to the first node.
    pub fn kill_leader(&mut self) -> Result<(), BenchError> {
        self.servers[0].child.start_kill().map_err(wrap_io_error("kill a broker"))
    }

    /// Kills all nodes and deletes their data.
    pub async fn remove(mut self) -> Result<(), BenchError> {
        for server in &mut self.servers {
            server.child.kill().await.map_err(wrap_io_error("kill a broker"))?;
        }
        std::fs::remove_dir_all(&self.dir).map_err(wrap_io_error("remove Kafka's directory"))
    }
}

/// Chooses a free address for a listener, and starts a proxy in front of it.
async fn start_proxy(
    site: &RegionSite,
    round_trip: Duration,
    proxies: &mut JoinSet<()>,
) -> Result<ProxiedListener, BenchError> {
    let listener =
        TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.map_err(wrap_io_error("start a proxy"))?;
    let proxy = listener.local_addr().map_err(wrap_io_error("start a proxy"))?;
    let address = SocketAddr::new(site.address, site.free_port()?);
    proxies.spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(forward_connection(client, address, round_trip));
        }
    });
    Ok(ProxiedListener { address, proxy })
}

async fn forward_connection(
    mut client: TcpStream,
    target: SocketAddr,
    round_trip: Duration,
) -> io::Result<()> {
    client.set_nodelay(true)?;
    let mut node = WanConnector::new(round_trip).connect(&target.to_string(), None).await?;
    copy_bidirectional_with_sizes(&mut client, &mut node, PROXY_BUFFER_BYTES, PROXY_BUFFER_BYTES).await?;
    Ok(())
}
