//! Fits a node's default limits to the available memory at startup, and reports the node's worst-case memory use while
//! it runs.
//!
//! The limits are fitted twice: to the cluster that `node.toml` describes, before the node connects to its peers, and to
//! the cluster's current size, once the node has the catalog. They do not change after that.

use std::sync::Arc;

use meridian_metadata::CatalogHandle;
use meridian_metadata::catalog::Catalog;
use meridian_transport::metrics::Metrics;

use crate::config::{ByteSize, ClusterSize, LimitsSection, MIN_NODE_MEMORY, NodeConfig};
use crate::machine_memory;

/// The memory that the node may use, or `None` if only the machine limits it.
fn memory_limit(config: &NodeConfig) -> Option<ByteSize> {
    config.limits.memory.or_else(|| machine_memory::container_memory_limit_bytes().map(ByteSize))
}

/// Lowers the default limits to fit the node's memory, for the cluster size that `node.toml` describes.
pub(super) fn fit_memory_limits_to_configured_cluster(mut config: NodeConfig) -> NodeConfig {
    if let Some(memory) = memory_limit(&config) {
        if memory < MIN_NODE_MEMORY {
            tracing::warn!(
                "the container's memory limit of {memory} is too small, and the node is likely to be killed; raise \
                 the limit to at least {MIN_NODE_MEMORY}"
            );
        }
        config.fit_limits_to_memory(memory, config.configured_cluster_size());
    }
    config
}

/// Lowers the default limits to fit the node's memory, for the cluster's current size. Call this before the node opens
/// its shards.
pub(super) fn fit_memory_limits_to_current_cluster(config: &mut NodeConfig, catalog: &Catalog) {
    let Some(memory) = memory_limit(config) else { return };
    let scalable = config.limits.scalable.clone();
    config.limits.scalable.exclude_link_credit();
    config.fit_limits_to_memory(memory, cluster_size(config, catalog));
    let lowered = LimitsSection { scalable, ..config.limits.clone() }
        .describe_lowered_defaults(&config.tiering)
        .join(", ");
    if !lowered.is_empty() {
        tracing::info!(%memory, "lowered the default limits to suit the memory limit: {lowered}");
    }
}

fn cluster_size(config: &NodeConfig, catalog: &Catalog) -> ClusterSize {
    let local_region = catalog.region_by_name(&config.node.region);
    let local_region_id = local_region.map(|region| region.id);
    let local_nodes = catalog.nodes().filter(|node| Some(node.region) == local_region_id).count();
    ClusterSize {
        region_peer_count: local_nodes.saturating_sub(1),
        remote_region_count: catalog.event_storing_regions().count().saturating_sub(1),
        remote_node_count: catalog.nodes().count() - local_nodes,
        shard_count: local_region.map_or(0, |region| catalog.servable_shards(region.origin()).len()),
    }
}

/// Updates the metric for the node's worst-case memory use whenever nodes join or leave. Metering adds the billing
/// ledger's memory to the same gauge.
pub(super) async fn run_memory_bound_metric_loop(
    config: NodeConfig,
    catalog: CatalogHandle,
    metrics: Arc<Metrics>,
) {
    let mut catalog_changes = catalog.watch_applied_entry_count();
    let (mut reported_size, mut reported_bytes) = (None, 0);
    loop {
        let size = cluster_size(&config, &catalog.state());
        if reported_size.replace(size) != Some(size) {
            let memory_bound = config.memory_upper_bound_for(size);
            let bytes = i64::try_from(memory_bound.0).unwrap_or(i64::MAX).min(i64::MAX / 2);
            metrics.memory_bound_bytes.inc_by(bytes - std::mem::replace(&mut reported_bytes, bytes));
            let (region_peers, remote_node_count) = (size.region_peer_count, size.remote_node_count);
            tracing::info!(%memory_bound, region_peers, remote_node_count, "memory is bounded by the configured limits");
            if let Some(memory) = memory_limit(&config).filter(|memory| *memory < memory_bound) {
                warn_memory_bound_exceeds_limit(&config, memory, size);
            }
        }
        if catalog_changes.changed().await.is_err() {
            return;
        }
    }
}

/// Warns that the node's worst-case memory use exceeds `memory`, and suggests a remedy.
fn warn_memory_bound_exceeds_limit(config: &NodeConfig, memory: ByteSize, size: ClusterSize) {
    let bound_of =
        |config: &NodeConfig| ByteSize::from_mib(config.memory_upper_bound_for(size).0.div_ceil(1 << 20));
    let mut refitted = config.clone();
    refitted.fit_limits_to_memory(memory, size);
    let remedy = if refitted.memory_upper_bound_for(size) <= memory {
        "the cluster has grown, so restart the node to lower its default limits".to_owned()
    } else {
        format!("raise the memory limit to {}, or lower any limits that node.toml sets", bound_of(&refitted))
    };
    tracing::warn!(
        "under full load this node may use {} of memory, which exceeds its limit of {memory}; {remedy}",
        bound_of(config)
    );
}
