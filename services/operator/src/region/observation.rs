//! Defines what the operator observes about a region: a snapshot of its Kubernetes objects and its Meridian cluster.
//! The region planner decides from this snapshot, and never queries them itself.

use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Debug, Default)]
pub struct RegionObservation {
    pub pods: BTreeMap<u32, PodView>,
    pub volume_claims: BTreeMap<u32, VolumeClaimView>,
    /// The cluster's catalog. `None` if no node of any region responded.
    pub catalog: Option<CatalogView>,
    /// The region's shard placement. `None` unless a majority of the region's voters responded.
    /// For a witness, it has no shards, and comes from another region.
    pub placement: Option<PlacementView>,
    /// The region's nodes that responded.
    pub responding_nodes: BTreeSet<u32>,
    /// Why a node did not respond.
    pub connect_error: Option<String>,
    /// Why the spec cannot be applied to pods. If set, the other fields describe the proven spec (the last one with
    /// which a node was healthy).
    pub spec_error: Option<ConditionProblem>,
    /// Whether the spec results in the same pods as the proven spec (the last one with which a node was healthy).
    pub matches_proven_spec: bool,
    /// The pattern of the peer addresses in the spec, if it differs from the saved one.
    pub new_peer_address_template: Option<String>,
    /// The lost nodes for which the user has accepted data loss.
    pub nodes_with_accepted_data_loss: BTreeSet<u32>,
    /// Set if the resource is being deleted.
    pub deletion: Option<DeletionProgress>,
}

/// The reason and message of a condition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConditionProblem {
    pub reason: &'static str,
    pub message: String,
}

#[derive(Clone, Debug, Default)]
pub struct DeletionProgress {
    /// The reason why the cluster has not finished removing the region.
    pub wait_reason: Option<String>,
    /// Another region that the cluster has removed, and whose resource still needs to query this region to confirm
    /// that.
    pub region_awaiting_removal_confirmation: Option<String>,
    /// Whether a resource of another region has the same cluster. That region may have joined since the last query.
    pub has_other_region_resource: bool,
}

#[derive(Clone, Debug, Default)]
pub struct PodView {
    /// Whether the pod was created from the spec as it is now.
    pub has_current_spec: bool,
    pub has_external_listener: bool,
    pub is_running: bool,
    pub is_ready: bool,
    pub is_terminating: bool,
    /// Whether the kubelet will not start the pod again, for example after an eviction.
    pub has_terminated_permanently: bool,
    /// The disk that `meridian format` reported.
    pub disk_uuid: Option<String>,
    /// The zone that the pod is pinned to.
    pub zone: Option<String>,
    /// The zone of the pod's Kubernetes node, if it is known.
    pub scheduled_zone: Option<String>,
    /// Whether the node was started without `scheduled_zone`.
    pub has_outdated_zone: bool,
    /// Whether the kubelet was asked to refresh the pod's `node.toml` in the last few seconds.
    pub is_refreshing_config: bool,
    /// Why the pod cannot be scheduled or started.
    pub startup_problem: Option<String>,
    /// The step that the pod has not completed within the progress deadline. If the node is running, it may merely be slow.
    pub progress_deadline_problem: Option<String>,
}

#[derive(Clone, Debug, Default)]
pub struct VolumeClaimView {
    pub is_bound: bool,
    pub is_terminating: bool,
    /// Whether the claim's volume no longer exists.
    pub is_lost: bool,
    pub storage_class: Option<String>,
    pub requested_bytes: u64,
    pub capacity_bytes: u64,
    /// Why the claim cannot be bound.
    pub binding_problem: Option<String>,
}

#[derive(Clone, Debug, Default)]
pub struct CatalogView {
    pub nodes: BTreeMap<u32, CatalogNode>,
    /// All regions by name, including removed ones.
    pub regions: BTreeMap<String, CatalogRegion>,
}

#[derive(Clone, Debug, Default)]
pub struct CatalogNode {
    pub region: String,
    pub disk_uuid: String,
    /// `None` for a witness, which serves no clients.
    pub endpoint: Option<String>,
    /// Whether the node's address is one that the operator assigns for this `MeridianRegion`.
    pub is_operator_managed: bool,
}

#[derive(Clone, Debug)]
pub struct CatalogRegion {
    pub lifecycle: RegionLifecycle,
    pub founders: Vec<u32>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RegionLifecycle {
    Joining,
    Active,
    /// A witness that has not been removed. Only the witness's own observation lists it.
    Witness,
    Draining,
    Removed,
}

#[derive(Clone, Debug, Default)]
pub struct PlacementView {
    pub replication_factor: u32,
    /// The nodes that have joined the region.
    pub joined_nodes: BTreeSet<u32>,
    pub draining_nodes: BTreeSet<u32>,
    /// The nodes of all regions that send heartbeats.
    pub live_nodes: BTreeSet<u32>,
    /// Voters of the placement group. There are several sets while the membership changes.
    pub voter_sets: Vec<BTreeSet<u32>>,
    pub catalog_voters: BTreeSet<u32>,
    pub shards: Vec<ShardView>,
    /// Whether automatic balancing has neither finished nor been paused.
    pub is_balancing: bool,
    pub feature_level: u32,
    /// The highest feature level that all nodes of all regions support.
    pub supported_feature_level: u32,
    /// The releases that the region's nodes run.
    pub release_versions: BTreeSet<String>,
    /// The reason why a joining region is not active yet.
    pub join_wait_reason: Option<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ShardKey {
    pub region: u32,
    pub incarnation: u32,
    pub shard_number: u32,
}

#[derive(Clone, Debug, Default)]
pub struct ShardView {
    pub key: ShardKey,
    pub leader: Option<u32>,
    pub members: BTreeSet<u32>,
    /// The members that replicate the shard and have everything that was committed when the observation began.
    pub in_sync_members: BTreeSet<u32>,
    /// Whether a replica is being added, moved or removed.
    pub is_changing_replicas: bool,
}

impl PodView {
    /// Whether the node is not expected to start. The progress deadline never makes a running node count as failed,
    /// because a restart would discard its work.
    pub fn has_failed(&self) -> bool {
        self.startup_problem.is_some() || (self.progress_deadline_problem.is_some() && !self.is_running)
    }
}

impl CatalogView {
    /// Returns the IDs that are known to be taken. The catalog does not list the IDs of removed nodes.
    pub fn used_node_ids(&self) -> BTreeSet<u32> {
        let founders = self.regions.values().flat_map(|region| &region.founders);
        self.nodes.keys().chain(founders).copied().collect()
    }
}

impl PlacementView {
    pub fn replica_count_on(&self, node: u32) -> usize {
        self.shards.iter().filter(|shard| shard.members.contains(&node)).count()
    }

    pub fn changing_shard_count(&self) -> usize {
        self.shards.iter().filter(|shard| shard.is_changing_replicas).count()
    }
}

impl RegionObservation {
    /// Whether there is any sign that the node serves requests.
    pub fn is_node_serving(&self, node: u32) -> bool {
        self.pods.get(&node).is_some_and(|pod| pod.is_ready)
            || self.placement.as_ref().is_some_and(|placement| placement.live_nodes.contains(&node))
    }

    /// Whether Kubernetes, the node and its peers all agree that the node is up.
    pub fn is_node_up(&self, node: u32) -> bool {
        self.pods.get(&node).is_some_and(|pod| pod.is_ready && !pod.is_terminating)
            && self.responding_nodes.contains(&node)
            && self.placement.as_ref().is_some_and(|placement| placement.live_nodes.contains(&node))
    }

    /// Whether the node is up and all its replicas have caught up.
    pub fn is_node_healthy(&self, node: u32) -> bool {
        let mut shards = self.placement.iter().flat_map(|placement| &placement.shards);
        self.is_node_up(node)
            && shards.all(|shard| !shard.members.contains(&node) || shard.in_sync_members.contains(&node))
    }
}
