//! Runs the links that mirror other regions' events, and the repair of damaged local data.
//!
//! There is one link per other live region, including regions added later. Links and repairs stop after the client
//! listeners and before the shards.
//!
//! The node stops if a mirror shard cannot be opened. A link that breaks, stalls or finds a divergent history is only
//! reported, and resumes as soon as it can.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;

use meridian_files::{FileReadAccess, replace_file_atomically};
use meridian_mirror::{FrameRepairer, LinkConfig, Links, RegionPeers as _};
use meridian_region::{CatalogLinkPolicy, GapRecorder, MirroredSchemas, remote_nodes_lookup, repair_sources};
use meridian_shard::{ShardHost, ShardOpenError};
use meridian_types::{RegionName, ShardId, SteadyClock};
use tokio::task::JoinSet;

use super::Node;
use super::error::ServeError;

/// The file in the data directory for schemas that arrived over a link before the local catalog had them.
const MIRRORED_SCHEMAS_FILE: &str = "mirrored-schemas";

/// The links that mirror other regions' events into this one, and the task that repairs damaged frames.
pub(super) struct MirrorTasks {
    pub links: Arc<Links>,
    repair_task: JoinSet<()>,
}

impl MirrorTasks {
    /// Starts the links and the repair task.
    ///
    /// # Errors
    /// A mirror shard cannot be opened.
    pub fn start(node: &Node, host: &Arc<ShardHost>) -> Result<Self, ServeError> {
        node.region.set_mirrored_schemas(open_mirrored_schemas(node));
        let link_config = LinkConfig {
            credit_bytes: node.config.limits.link_credit_bytes.0,
            stall_timeout_ms: 10_000,
            fetch_retry_delay_ms: 200,
            local_incarnation: u32::from(host.local_origin().incarnation.0),
        };
        let (local_region, region) = (&node.local_node.region, node.region.clone());
        let gap_recorder = GapRecorder::new(region.clone(), node.catalog.clone(), node.clock.clone());
        let policy = CatalogLinkPolicy::new(region.clone(), node.catalog.clone(), node.clock.clone());
        let links = Links::new(
            node.local_node.clone(),
            link_config,
            node.catalog_and_link_dialer.clone(),
            Arc::new(SteadyClock::default()),
            node.peer_validator.clone(),
            remote_nodes_lookup(local_region.clone(), node.catalog.clone()),
            Arc::new(move |shard| region.is_placed_elsewhere(shard)),
            Arc::new(policy),
        );
        let links = Arc::new(links.with_dropped_frames_handler(Arc::new(gap_recorder)));
        assign_shards_to_links(node, host, &links)?;
        node.region.set_links(&links);
        let repairer = FrameRepairer::new(
            host.clone(),
            node.local_node.clone(),
            node.catalog_and_link_dialer.clone(),
            node.peer_validator.clone(),
            repair_sources(local_region.clone(), node.region.clone(), node.catalog.clone()),
            links.clone(),
        );
        let mut repair_task = JoinSet::new();
        repair_task.spawn(repairer.run());
        Ok(Self { links, repair_task })
    }

    /// Starts and stops mirroring regions and shards as the catalog changes. Returns only on error.
    ///
    /// # Errors
    /// A mirror shard cannot be opened.
    pub async fn sync_links_with_catalog(
        &self,
        node: &Node,
        host: &ShardHost,
    ) -> Result<Infallible, ServeError> {
        let mut catalog_changes = node.catalog.watch_applied_entry_count();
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

/// Loads the mirrored schemas. I/O errors are only logged, because the catalog and other nodes also have these schemas.
fn open_mirrored_schemas(node: &Node) -> MirroredSchemas {
    let (path, catalog) = (node.config.data_dir().join(MIRRORED_SCHEMAS_FILE), node.catalog.clone());
    let saved_bytes = std::fs::read(&path).unwrap_or_else(|error| {
        if error.kind() != std::io::ErrorKind::NotFound {
            tracing::warn!(path = %path.display(), %error, "failed to read the mirrored schemas");
        }
        Vec::new()
    });
    let save = move |bytes: &[u8]| {
        if let Err(error) = replace_file_atomically(&path, bytes, FileReadAccess::SystemDefault) {
            tracing::warn!(path = %path.display(), %error, "failed to save the mirrored schemas");
        }
    };
    MirroredSchemas::open(Box::new(move || catalog.state().schemas().clone()), &saved_bytes, Box::new(save))
}

/// Assigns each link the shards that both this region and the link's source region may store. Every link also gets the
/// shards whose logs have ended, because the longest copy of those shards may be in any region.
fn assign_shards_to_links(node: &Node, host: &ShardHost, links: &Links) -> Result<(), ServeError> {
    let catalog_state = node.catalog.state();
    let Some(local_region) = catalog_state.region_by_name(&node.local_node.region) else { return Ok(()) };
    let mut assigned_shards: BTreeMap<RegionName, BTreeSet<ShardId>> = BTreeMap::new();
    for region in catalog_state.event_storing_regions().filter(|region| region.id != local_region.id) {
        links.start(&region.name);
        let link_shards = assigned_shards.entry(region.name.clone()).or_default();
        for (shard, has_ended) in catalog_state.shards_mirrorable_from(region.id) {
            if !catalog_state.may_store_shard(local_region.id, shard.no) {
                continue;
            }
            let mirror = match host.get_or_open(shard) {
                // The shard was erased after `catalog_state` was read.
                Err(ShardOpenError::ShardErased) => continue,
                result => result?,
            };
            links.add_shard(&region.name, &mirror, has_ended);
            link_shards.insert(shard);
        }
    }
    links.retain_mirrored_shards(&assigned_shards);
    Ok(())
}
