//! Parses the fields of `meridian shard list --json` and `meridian node list --json` that tests use.

use std::process::Command;
use std::time::Duration;

use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::{RunningCommand, TestCluster, meridian_binary_path, wait_until};

const STABLE_SHARDS_TIMEOUT: Duration = Duration::from_secs(60);
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(120);

/// A shard as listed by a node of the region that hosts it.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq)]
pub struct ShardRow {
    /// Region that writes the shard.
    pub origin: String,
    #[serde(rename = "number")]
    pub shard_number: u32,
    /// Region that hosts these replicas.
    pub region: String,
    /// ID of the leader node, if any.
    pub leader: Option<u32>,
    /// Current leader epoch.
    pub epoch: u32,
    /// IDs of the nodes with a replica.
    pub members: Vec<u32>,
    /// Node that is catching up to become a member.
    pub learner: Option<u32>,
    /// Version of the replica set, incremented on each change.
    #[serde(rename = "version")]
    pub replica_set_version: u32,
    /// Whether a membership change is in progress.
    #[serde(rename = "changing")]
    pub is_membership_changing: bool,
}

impl ShardRow {
    /// Returns whether `node` holds a replica of the shard, as a member or as the learner that is catching up.
    pub fn involves_node(&self, node: u32) -> bool {
        self.members.contains(&node) || self.learner == Some(node)
    }

    /// Returns the shard's name on the command line, such as `us/3`.
    pub fn name(&self) -> String {
        format!("{}/{}", self.origin, self.shard_number)
    }
}

/// A row of `meridian node list`.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq)]
pub struct NodeRow {
    /// Node ID.
    pub node: u32,
    pub region: String,
    /// Whether the node is alive, judging by the heartbeats that its region receives.
    #[serde(rename = "live")]
    pub is_live: Option<bool>,
    /// Whether replicas are being moved off the node.
    #[serde(rename = "draining")]
    pub is_draining: Option<bool>,
    /// Whether the node has joined its region.
    #[serde(rename = "joined")]
    pub has_joined: Option<bool>,
    /// Address for client connections.
    pub endpoint: String,
}

impl TestCluster {
    /// Lists a region's own shards and its mirrors of other regions' shards.
    pub fn shards(&self, region: &str) -> Vec<ShardRow> {
        self.run_list_command("shard", region)
    }

    /// Lists a region's nodes.
    pub fn list_nodes(&self, region: &str) -> Vec<NodeRow> {
        let mut rows: Vec<NodeRow> = self.run_list_command("node", region);
        rows.retain(|row| row.region == region);
        rows
    }

    /// Runs `meridian RESOURCE list` against running nodes only, so that a listing does not depend on client failover.
    fn run_list_command<T: DeserializeOwned>(&self, resource: &str, region: &str) -> T {
        let nodes = self.nodes_of(region);
        let running_nodes = nodes.iter().filter(|node| self.is_running(node));
        let endpoints: Vec<&str> = running_nodes.map(|node| self.endpoint(node)).collect();
        let mut command = Command::new(meridian_binary_path());
        command.args([resource, "list", "--json", "--endpoint", &endpoints.join(",")]);
        RunningCommand::start(command).finish(STABLE_SHARDS_TIMEOUT).assert_success().json()
    }

    /// Waits until every shard of a region has a live leader and no membership change, and returns the shards.
    ///
    /// # Panics
    /// The shards do not settle in time.
    pub fn wait_for_stable_shards(&self, region: &str) -> Vec<ShardRow> {
        wait_until(&format!("the shards of {region} are settled"), STABLE_SHARDS_TIMEOUT, || {
            let rows = self.shards(region);
            let nodes = self.list_nodes(region);
            let is_live = |id: u32| nodes.iter().any(|node| node.node == id && node.is_live == Some(true));
            let unsettled_shard =
                rows.iter().find(|row| row.is_membership_changing || !row.leader.is_some_and(is_live));
            match unsettled_shard {
                Some(row) => Err(format!("{row:?}")),
                // Require two equal listings, because the first node queried may have been out of date.
                None if self.shards(region) == rows => Ok(rows),
                None => Err("they differ from one look to the next".to_owned()),
            }
        })
    }

    /// Sets a region's replication factor and waits until every shard has that many replicas.
    ///
    /// # Panics
    /// The change does not complete in time.
    pub fn set_replication_factor(&self, region: &str, replicas: usize) {
        let _ = self
            .run_cli(&["region", "set-replication", &replicas.to_string(), "--region", region])
            .assert_success();
        wait_until(&format!("the shards of {region} have {replicas} replicas"), REPLICATION_TIMEOUT, || {
            let rows = self.wait_for_stable_shards(region);
            match rows.iter().find(|row| row.members.len() != replicas) {
                Some(row) => Err(format!("{row:?}")),
                None => Ok(()),
            }
        });
    }
}
