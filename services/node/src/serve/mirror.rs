//! Runs the links that mirror other regions' events, and the repair of damaged local data.
//!
//! There is one link per other region, including regions added later. Links and repairs stop after the client listeners
//! and before the shards.
//!
//! The node stops if a mirror shard cannot be opened. A link that breaks, stalls or finds a divergent history is only
//! reported, and resumes as soon as it can.

use std::convert::Infallible;
use std::sync::Arc;

use meridian_mirror::{LinkConfig, Links, Neighbours as _, Repairs};
use meridian_region::{MissedEvents, nodes_elsewhere, repair_sources};
use meridian_shard::ShardHost;
use meridian_types::SteadyClock;
use tokio::task::JoinSet;

use super::Node;
use super::error::ServeError;

/// The links into this region, and its repairs.
pub(super) struct Mirror {
    pub links: Arc<Links>,
    repairing: JoinSet<()>,
}

impl Mirror {
    /// Starts the links and the repair task.
    ///
    /// # Errors
    /// A mirror shard cannot be opened.
    pub fn start(node: &Node, host: &Arc<ShardHost>) -> Result<Self, ServeError> {
        let link_config = LinkConfig {
            credit_bytes: node.config.limits.link_credit_bytes.0,
            stall_ms: 10_000,
            retry_ms: 200,
            hosting_incarnation: u32::from(host.home().incarnation.0),
        };
        let (home, region) = (&node.me.region, node.region.clone());
        let missed = MissedEvents::new(region.clone(), node.catalog.clone(), node.clock.clone());
        let links = Links::new(
            node.me.clone(),
            link_config,
            node.links.clone(),
            Arc::new(SteadyClock::default()),
            node.vetting.clone(),
            nodes_elsewhere(home.clone(), node.catalog.clone()),
            Arc::new(move |shard| region.is_placed_elsewhere(shard)),
        );
        let links = Arc::new(links.asking_others(Arc::new(missed)));
        carry_all(node, host, &links)?;
        node.region.set_links(&links);
        let repairs = Repairs::new(
            host.clone(),
            node.me.clone(),
            node.links.clone(),
            node.vetting.clone(),
            repair_sources(home.clone(), node.region.clone(), node.catalog.clone()),
        );
        let mut repairing = JoinSet::new();
        repairing.spawn(repairs.run());
        Ok(Self { links, repairing })
    }

    /// Starts mirroring new regions and shards as they appear in the catalog. Returns only on error.
    ///
    /// # Errors
    /// See [`Mirror::start`].
    pub async fn follow_catalog(&self, node: &Node, host: &ShardHost) -> Result<Infallible, ServeError> {
        let mut changed = node.catalog.changed();
        while changed.changed().await.is_ok() {
            carry_all(node, host, &self.links)?;
        }
        std::future::pending().await
    }

    /// Stops the links and the repair task.
    pub fn stop(mut self) {
        self.links.stop();
        self.repairing.abort_all();
    }
}

/// Assigns each link its region's current shards, and the shards of all past incarnations, because any region may have
/// the longest copy of those.
fn carry_all(node: &Node, host: &ShardHost, links: &Links) -> Result<(), ServeError> {
    let state = node.catalog.state();
    for region in state.regions().filter(|region| region.name != node.me.region) {
        links.start(&region.name);
        for (shard, is_past) in state.carried_from(region.id) {
            links.carry(&region.name, &host.ensure(shard)?, is_past);
        }
    }
    Ok(())
}
