//! Lists the nodes and regions from which missing or damaged frames can be fetched.

use std::sync::Arc;

use meridian_metadata::CatalogHandle;
use meridian_metadata::catalog::{Catalog, NodeRow, RegionRow, RegionState, StreamRow};
use meridian_mirror::{HistoryLimit, KnownNodes, RepairSources, SourceNode};
use meridian_types::RegionName;

use crate::region::Region;

/// Returns a function that lists the catalog's current nodes in all regions except `local_region`.
pub fn remote_nodes_lookup(local_region: RegionName, catalog: CatalogHandle) -> KnownNodes {
    Arc::new(move || {
        let state = catalog.state();
        let to_remote_source = |node: &Arc<NodeRow>| {
            let region = state.region(node.region)?.name.clone();
            (region != local_region).then_some(SourceNode { region, node: node.id })
        };
        state.nodes().filter_map(to_remote_source).collect()
    })
}

/// Returns the limit on the history that `region` copies, if it has one.
pub(crate) fn history_limit(region: &RegionRow) -> Option<HistoryLimit> {
    region.history_start().map(|copy_history_from| HistoryLimit::new(region.id, copy_history_from))
}

/// Whether a stream is exempt from a region's history limit, because only log compaction removes its events.
pub(crate) fn needs_whole_history(catalog: &Catalog, stream: &StreamRow, region: &RegionName) -> bool {
    catalog.compaction_policy(stream.id).is_some()
        && stream.settings.retention_ms_and_bytes_in(region) == (None, None)
}

/// Returns the other regions from which `local_region` may copy the history of `origin`. A region qualifies if it has
/// the whole history, and its link to `local_region` is neither limited nor paused. Returns none once `local_region`
/// has joined.
pub(crate) fn regions_to_copy_history_from(
    state: &Catalog,
    local_region: &RegionName,
    origin: &RegionName,
) -> Vec<RegionName> {
    let local_region =
        state.region_by_name(local_region).filter(|region| region.state == RegionState::Joining);
    let Some((local_region, origin)) = local_region.zip(state.region_by_name(origin)) else {
        return Vec::new();
    };
    let mut shards = state.shards_mirrorable_from(origin.id);
    shards.retain(|(shard, _)| state.may_store_shard(local_region.id, shard.no));
    let is_suitable = |region: &&Arc<RegionRow>| {
        let link = state.link_settings(region.id, local_region.id);
        region.id != origin.id
            && region.history_start() <= local_region.history_start()
            && link.pause.is_none()
            && link.max_bytes_per_second.is_none()
            && shards.iter().all(|(shard, _)| state.may_store_shard(region.id, shard.no))
    };
    state.active_regions().filter(is_suitable).map(|region| region.name.clone()).collect()
}

/// Orders repair sources: the shard's replicas in this region, this region's other nodes, the origin's nodes, and then
/// all others.
pub fn repair_sources(local_region: RegionName, region: Region, catalog: CatalogHandle) -> RepairSources {
    Arc::new(move |shard| {
        let placement = region.placement();
        let members = placement.shard(shard).map(|row| row.voters()).unwrap_or_default();
        // Include the region's other nodes, because a former replica still has the frames it applied and may be the
        // only node that does.
        let non_member_nodes = placement.nodes().map(|(node, _)| node).filter(|node| !members.contains(node));
        let nodes = members.iter().copied().chain(non_member_nodes);
        let mut sources: Vec<SourceNode> =
            nodes.map(|node| SourceNode { region: local_region.clone(), node }).collect();
        let state = catalog.state();
        let mut remote_regions: Vec<_> =
            state.regions().filter(|remote_region| remote_region.name != local_region).collect();
        remote_regions.sort_by_key(|remote_region| remote_region.origin() != shard.origin);
        for remote_region in remote_regions {
            let nodes = state.nodes().filter(|node| node.region == remote_region.id).map(|node| node.id);
            sources.extend(nodes.map(|node| SourceNode { region: remote_region.name.clone(), node }));
        }
        sources
    })
}
