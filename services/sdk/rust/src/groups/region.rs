//! Ensures that a member of a regional consumer group calls only nodes in the group's region.
//!
//! In another region, the member would join or create a separate group and reprocess the stream. For queue workers, the
//! nodes enforce this rule. For groups, the client must enforce it, because heartbeats do not name a region.

use std::collections::BTreeMap;
use std::sync::Arc;

use meridian_wire::{ApiError, Reason, v1};
use parking_lot::Mutex;
use tonic::Status;

use crate::client::{Channel, Client, NodeIndex, cluster_client, group_client};

/// Remembers the region that a group member belongs to.
#[derive(Default)]
pub(super) struct MemberRegionTracker {
    /// The region that last answered a heartbeat.
    member_region: Mutex<Option<String>>,
    /// The cached topology that each node has reported.
    topologies: Mutex<BTreeMap<NodeIndex, Arc<v1::GetTopologyResponse>>>,
}

impl MemberRegionTracker {
    /// Pins the member to the region of `node`, which has responded to a heartbeat.
    pub(super) fn record_response(&self, node: NodeIndex) {
        let region = self.topologies.lock().get(&node).map(|topology| topology.region.clone());
        *self.member_region.lock() = region;
    }

    /// Checks that the member may send its calls to this node.
    ///
    /// # Errors
    /// NOT_LEADER if the group belongs to another region, so that the client tries its other endpoints.
    pub(super) async fn check_node_allowed(
        &self,
        client: &Client,
        node: NodeIndex,
        channel: Channel,
        member: &v1::HeartbeatRequest,
    ) -> Result<(), Status> {
        // With a single endpoint, the client knows the nodes of only one region, so the node's region needs no check.
        let Some((first_endpoint, _)) = client.endpoints().split_once(',') else { return Ok(()) };
        if member.scope() == v1::GroupScope::Global {
            return Ok(());
        }
        let topology = self.topology(node, channel.clone()).await?;
        let pinned_region = self.member_region.lock().clone();
        let first_node =
            topology.nodes.iter().find(|row| strip_scheme(&row.endpoint) == strip_scheme(first_endpoint));
        let first_region = first_node.map(|row| &row.region);
        let is_member_region = match &pinned_region {
            Some(pinned_region) => *pinned_region == topology.region,
            None => node == NodeIndex(0) || first_region == Some(&topology.region),
        };
        if is_member_region {
            return Ok(());
        }
        match (fetch_group_scope(channel.clone(), member, "").await?, pinned_region) {
            (Some(v1::GroupScope::Global), _) => Ok(()),
            (_, Some(pinned_region)) => Err(wrong_region_error(&member.group, &pinned_region)),
            // The member is starting and its first endpoint is down, so this node may be in the wrong region. Look for
            // the member's group in the other regions, to avoid creating a duplicate group in this region.
            (local_scope, None) => {
                for other_region in &topology.regions {
                    // Only the group of the first endpoint's region takes precedence over an existing group here.
                    if local_scope.is_some() && first_region != Some(&other_region.name) {
                        continue;
                    }
                    let scope = fetch_group_scope(channel.clone(), member, &other_region.name).await?;
                    if other_region.name != topology.region
                        && scope.is_some_and(|scope| scope != v1::GroupScope::Global)
                    {
                        return Err(wrong_region_error(&member.group, &other_region.name));
                    }
                }
                Ok(())
            }
        }
    }

    async fn topology(
        &self,
        node: NodeIndex,
        channel: Channel,
    ) -> Result<Arc<v1::GetTopologyResponse>, Status> {
        let cached_topology = self.topologies.lock().get(&node).cloned();
        if let Some(topology) = cached_topology {
            return Ok(topology);
        }
        let topology =
            Arc::new(cluster_client(channel).get_topology(v1::GetTopologyRequest {}).await?.into_inner());
        self.topologies.lock().insert(node, Arc::clone(&topology));
        Ok(topology)
    }
}

/// Returns the group's scope in `region`, or `None` if that region has no such group. An empty `region` means the
/// node's own. The node answers from its mirrors, so this works even while `region` is down.
async fn fetch_group_scope(
    channel: Channel,
    member: &v1::HeartbeatRequest,
    region: &str,
) -> Result<Option<v1::GroupScope>, Status> {
    let request = v1::ListGroupsRequest {
        stream: member.stream.clone(),
        group: member.group.clone(),
        region: region.to_owned(),
        ..v1::ListGroupsRequest::default()
    };
    let listed_groups = group_client(channel).list_groups(request).await?.into_inner().groups;
    Ok(listed_groups
        .iter()
        .find(|row| row.group == member.group && !row.is_queue)
        .map(v1::GroupSummary::scope))
}

fn strip_scheme(endpoint: &str) -> &str {
    endpoint.split_once("://").map_or(endpoint, |(_, authority)| authority).trim_end_matches('/')
}

fn wrong_region_error(group: &str, region: &str) -> Status {
    let message = format!(
        "group {group} belongs to region {region}, and its members do not fail over. To enable failover, \
         make the group global with `meridian group update --scope global`"
    );
    Status::from(ApiError::new(Reason::NotLeader, message))
}
