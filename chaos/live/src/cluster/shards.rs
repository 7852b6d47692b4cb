//! Queries each node of a region for its view of shard leadership.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use meridian_sdk::v1::cluster_service_client::ClusterServiceClient;
use meridian_sdk::v1::shard::Role;
use meridian_sdk::v1::{ListShardsRequest, Shard};
use tonic::transport::Endpoint;

use crate::cluster::LiveCluster;
use crate::error::{ChaosError, Context as _};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Message that a node logs when it becomes the placement driver.
const BECAME_DRIVER_LOG_MESSAGE: &str = "now manages the region's shard placement";

/// The state of the shards whose origin is one region, as reported by each node of that region.
#[derive(Clone, Debug, Default)]
pub struct ShardLeadership {
    /// The shards that each node reports, by node index. Unreachable nodes are absent.
    pub shards_by_node: BTreeMap<usize, Vec<Shard>>,
}

impl ShardLeadership {
    /// Maps each shard to its leader's epoch and node index. If several nodes claim to lead, the latest epoch wins.
    pub fn epoch_and_leader_by_shard(&self) -> BTreeMap<u32, (u32, usize)> {
        let mut leaders: BTreeMap<u32, (u32, usize)> = BTreeMap::new();
        for (index, shards) in &self.shards_by_node {
            for shard in shards.iter().filter(|shard| shard.role() == Role::Leader) {
                let latest_leader = leaders.entry(shard.number).or_default();
                *latest_leader = (*latest_leader).max((shard.epoch, *index));
            }
        }
        leaders
    }

    /// Returns the latest epoch that any node reports for each shard.
    pub fn latest_epoch_by_shard(&self) -> BTreeMap<u32, u32> {
        let mut latest_epoch_by_shard = BTreeMap::new();
        for shard in self.shards_by_node.values().flatten() {
            let latest_epoch: &mut u32 = latest_epoch_by_shard.entry(shard.number).or_default();
            *latest_epoch = shard.epoch.max(*latest_epoch);
        }
        latest_epoch_by_shard
    }

    /// Returns the node that leads the most shards.
    pub fn node_leading_most_shards(&self) -> Option<usize> {
        let mut led_shard_counts: BTreeMap<usize, usize> = BTreeMap::new();
        for (_, index) in self.epoch_and_leader_by_shard().into_values() {
            *led_shard_counts.entry(index).or_default() += 1;
        }
        led_shard_counts.into_iter().max_by_key(|(_, count)| *count).map(|(index, _)| index)
    }

    /// Returns the shards that the node claims to lead, with their epochs.
    pub fn shards_led_by(&self, index: usize) -> BTreeMap<u32, u32> {
        let shards = self.shards_by_node.get(&index).into_iter().flatten();
        let led_shards = shards.filter(|shard| shard.role() == Role::Leader);
        led_shards.map(|shard| (shard.number, shard.epoch)).collect()
    }

    /// Returns why the region is unhealthy, or `None` if each shard has one leader that all other members know and
    /// follow.
    fn health_problem(&self, nodes: &[usize]) -> Option<String> {
        if let Some(unreachable) = nodes.iter().find(|index| !self.shards_by_node.contains_key(index)) {
            return Some(format!("node {} does not answer", unreachable + 1));
        }
        let leaders = self.epoch_and_leader_by_shard();
        for (index, shards) in &self.shards_by_node {
            if shards.is_empty() {
                return Some(format!("node {} knows no shards", index + 1));
            }
            for shard in shards {
                let Some((epoch, leader)) = leaders.get(&shard.number) else {
                    return Some(format!("shard {} is led by nobody", shard.number));
                };
                let node = index + 1;
                let is_member = shard.members.iter().any(|member| *member as usize == node);
                let expected_role = match (index == leader, is_member) {
                    (true, _) => Role::Leader,
                    (_, true) => Role::Follower,
                    _ => shard.role(),
                };
                let knows_leader =
                    shard.epoch == *epoch && shard.leader.is_some_and(|id| id as usize == leader + 1);
                if !knows_leader || shard.role() != expected_role || shard.damaged || shard.changing {
                    return Some(format!(
                        "node {node} says of shard {}: {:?} in epoch {} under {:?}, changing: {}, damaged: {}; node {} \
                         leads in {epoch}",
                        shard.number,
                        shard.role(),
                        shard.epoch,
                        shard.leader,
                        shard.changing,
                        shard.damaged,
                        leader + 1
                    ));
                }
            }
        }
        None
    }
}

impl LiveCluster {
    /// Queries all nodes of a region concurrently for the leaders of the shards that originate in that region.
    ///
    /// # Errors
    /// Fails if the cluster has shut down.
    pub fn query_shard_leadership(&self, region: u8) -> Result<ShardLeadership, ChaosError> {
        let nodes: Vec<(usize, String)> =
            self.nodes_of(region).into_iter().map(|index| (index, self.endpoint(index))).collect();
        let reports = self.client_runtime.run(async move {
            let mut requests = tokio::task::JoinSet::new();
            for (index, endpoint) in nodes {
                requests.spawn(async move { Some((index, list_shards(endpoint).await?)) });
            }
            requests.join_all().await
        })?;
        let reports: Vec<(usize, Vec<Shard>)> = reports.into_iter().flatten().collect();
        let home_origin_of = |shard: &Shard| shard.origin.filter(|origin| origin.region == u32::from(region));
        // Ignore the shards of past incarnations, which are now mirrors.
        let latest_incarnation = reports
            .iter()
            .flat_map(|(_, shards)| shards)
            .filter_map(home_origin_of)
            .map(|home_origin| home_origin.incarnation)
            .max();
        let reports = reports.into_iter().map(|(index, mut shards)| {
            shards.retain(|shard| {
                home_origin_of(shard).map(|home_origin| home_origin.incarnation) == latest_incarnation
            });
            (index, shards)
        });
        Ok(ShardLeadership { shards_by_node: reports.collect() })
    }

    /// Waits until all nodes of a region agree on each shard's leader and follow it.
    ///
    /// # Errors
    /// Fails on timeout.
    pub fn wait_healthy(&self, region: u8, timeout: Duration) -> Result<ShardLeadership, ChaosError> {
        let (nodes, deadline) = (self.nodes_of(region), Instant::now() + timeout);
        loop {
            let leadership = self.query_shard_leadership(region)?;
            let Some(problem) = leadership.health_problem(&nodes) else { return Ok(leadership) };
            if Instant::now() > deadline {
                return Err(ChaosError::violation(format!(
                    "the region is not well within {timeout:?}: {problem}"
                )));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Returns the node that most recently logged becoming the placement driver.
    ///
    /// # Errors
    /// Fails if no node has logged it.
    pub fn placement_driver_node(&self, region: u8) -> Result<usize, ChaosError> {
        let announcements = self.nodes_of(region).into_iter().filter_map(|index| {
            let log = self.node(index).read_log();
            let line = log.lines().rfind(|line| line.contains(BECAME_DRIVER_LOG_MESSAGE))?;
            Some((line.split_whitespace().next()?.to_owned(), index))
        });
        announcements
            .max()
            .map(|(_, index)| index)
            .ok_or_else(|| ChaosError::harness_failure("no node says that it drives placement"))
    }
}

async fn list_shards(endpoint: String) -> Option<Vec<Shard>> {
    let request = async {
        let channel = Endpoint::from_shared(endpoint).context("an endpoint")?.connect().await;
        let mut client = ClusterServiceClient::new(channel.context("connecting")?);
        let response = client.list_shards(ListShardsRequest::default()).await.context("list shards")?;
        Ok::<_, ChaosError>(response.into_inner().shards)
    };
    tokio::time::timeout(REQUEST_TIMEOUT, request).await.ok()?.ok()
}
