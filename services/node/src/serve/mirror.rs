//! Runs the links that mirror other regions' events, and the repair of damaged local data.
//!
//! There is one link per other region, including regions added later. Links and repairs stop after the client listeners
//! and before the shards.
//!
//! The node stops if a mirror shard cannot be opened. A link that breaks, stalls or finds a divergent history is only
//! reported, and resumes as soon as it can.

use std::convert::Infallible;
use std::sync::Arc;

use meridian_mirror::{LinkConfig, Links, RegionPeers as _, Repairer};
use meridian_region::{GapRecorder, remote_nodes_lookup, repair_sources};
use meridian_shard::ShardHost;
use meridian_types::SteadyClock;
use tokio::task::JoinSet;

use super::Node;
use super::error::ServeError;

/// The links that mirror other regions' events into this one, and the task that repairs damaged frames.
pub(super) struct Mirror {
    pub links: Arc<Links>,
    repair_task: JoinSet<()>,
}

impl Mirror {
    /// Starts the links and the repair task.
    ///
    /// # Errors
    /// A mirror shard cannot be opened.
    pub fn start(node: &Node, host: &Arc<ShardHost>) -> Result<Self, ServeError> {
        let link_config = LinkConfig {
            credit_bytes: node.config.limits.link_credit_bytes.0,
            stall_timeout_ms: 10_000,
            retry_delay_ms: 200,
            local_incarnation: u32::from(host.local_origin().incarnation.0),
        };
        let (local_region, region) = (&node.local_node.region, node.region.clone());
        let gap_recorder = GapRecorder::new(region.clone(), node.catalog.clone(), node.clock.clone());
        let links = Links::new(
            node.local_node.clone(),
            link_config,
            node.link_dialer.clone(),
            Arc::new(SteadyClock::default()),
            node.peer_validator.clone(),
            remote_nodes_lookup(local_region.clone(), node.catalog.clone()),
            Arc::new(move |shard| region.is_placed_elsewhere(shard)),
        );
        let links = Arc::new(links.with_dropped_frames_handler(Arc::new(gap_recorder)));
        assign_shards_to_links(node, host, &links)?;
        node.region.set_links(&links);
        let repairer = Repairer::new(
            host.clone(),
            node.local_node.clone(),
            node.link_dialer.clone(),
            node.peer_validator.clone(),
            repair_sources(local_region.clone(), node.region.clone(), node.catalog.clone()),
        );
        let mut repair_task = JoinSet::new();
        repair_task.spawn(repairer.run());
        Ok(Self { links, repair_task })
    }

    /// Starts mirroring new regions and shards as they appear in the catalog. Returns only on error.
    ///
    /// # Errors
    /// A mirror shard cannot be opened.
    pub async fn follow_catalog(&self, node: &Node, host: &ShardHost) -> Result<Infallible, ServeError> {
        let mut catalog_changes = node.catalog.watch_applied();
        while catalog_changes.changed().await.is_ok() {
            assign_shards_to_links(node, host, &self.links)?;
        }
        std::future::pending().await
    }

    /// Stops the links and the repair task.
    pub fn stop(mut self) {
        self.links.stop();
        self.repair_task.abort_all();
    }
}

/// Assigns each mirror link the current shards of its source region. Every link also gets the shards that any region
/// wrote before it was restored, because the longest copy of those shards may be in any region.
fn assign_shards_to_links(node: &Node, host: &ShardHost, links: &Links) -> Result<(), ServeError> {
    let catalog_state = node.catalog.state();
    for region in catalog_state.regions().filter(|region| region.name != node.local_node.region) {
        links.start(&region.name);
        for (shard, is_past_incarnation) in catalog_state.mirrored_shards(region.id) {
            links.add_shard(&region.name, &host.get_or_open(shard)?, is_past_incarnation);
        }
    }
    Ok(())
}
