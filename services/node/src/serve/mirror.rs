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
use std::time::Duration;

use meridian_files::{FileReadAccess, replace_file_atomically};
use meridian_metadata::catalog::Catalog;
use meridian_mirror::{
    FrameRepairer, LinkConfig, LinkRestriction, LinkRole, LinkState, Links, RegionPeers as _,
};
use meridian_region::{CatalogLinkPolicy, GapRecorder, MirroredSchemas, remote_nodes_lookup, repair_sources};
use meridian_shard::{ShardHost, ShardOpenError};
use meridian_types::home::SegmentKind;
use meridian_types::{Origin, RegionId, RegionName, ShardId, SteadyClock};
use tokio::task::JoinSet;

use super::Node;
use super::error::ServeError;

/// The file in the data directory for schemas that arrived over a link before the local catalog had them.
const MIRRORED_SCHEMAS_FILE: &str = "mirrored-schemas";
/// A link counts as interrupted once two consecutive checks find it so, which an ordinary reconnect does not cause.
const LINK_CHECK_INTERVAL: Duration = Duration::from_secs(1);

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
            node.link_memory.clone(),
            node.catalog_and_link_dialer.clone(),
            Arc::new(SteadyClock::default()),
            node.peer_validator.clone(),
            remote_nodes_lookup(local_region.clone(), node.catalog.clone()),
            Arc::new(move |shard| region.is_placed_elsewhere(shard)),
            Arc::new(policy),
        );
        let links = Arc::new(links.with_dropped_frames_handler(Arc::new(gap_recorder)));
        assign_shards_to_links(node, host, &links, &BTreeSet::new())?;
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

    /// Starts and stops mirroring regions and shards as the catalog and the links change. Returns only on error.
    ///
    /// # Errors
    /// A mirror shard cannot be opened.
    pub async fn sync_links_with_catalog(
        &self,
        node: &Node,
        host: &ShardHost,
    ) -> Result<Infallible, ServeError> {
        let mut catalog_changes = node.catalog.watch_applied_entry_count();
        let mut link_checks = tokio::time::interval(LINK_CHECK_INTERVAL);
        link_checks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut suspected: BTreeSet<RegionName> = BTreeSet::new();
        let mut interrupted = BTreeSet::new();
        loop {
            tokio::select! {
                Ok(()) = catalog_changes.changed() => {}
                _ = link_checks.tick() => {
                    let previous = std::mem::replace(&mut suspected, interrupted_links(&self.links));
                    let confirmed = &previous & &suspected;
                    if confirmed == interrupted {
                        continue;
                    }
                    interrupted = confirmed;
                }
            }
            assign_shards_to_links(node, host, &self.links, &interrupted)?;
        }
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

/// Returns the regions whose links should be running, but have no source that is known to have all frames.
fn interrupted_links(links: &Links) -> BTreeSet<RegionName> {
    let interrupted = links.statuses().into_iter().filter(|link| {
        !link.is_lag_known && link.state != LinkState::Faulted && link.restriction != LinkRestriction::Paused
    });
    interrupted.filter_map(|link| link.origin_region).collect()
}

/// Returns the old homes whose shards this region also fetches from all third regions:
/// - During a forced move to this region, because the cut must include whatever any of them has.
/// - During and after any forced move, while the old home's link is interrupted. The cut can wait for a majority to have
///   its frames, readers need them, and the link's one relay may lack them.
fn old_homes_to_fetch(
    catalog: &Catalog,
    local_region: RegionId,
    interrupted: &BTreeSet<RegionName>,
) -> BTreeMap<Origin, LinkRole> {
    let mut roles = BTreeMap::new();
    // A joining region copies its history from one source.
    if !catalog.active_regions().any(|region| region.id == local_region) {
        return roles;
    }
    let interrupted: BTreeSet<Origin> =
        interrupted.iter().filter_map(|name| Some(catalog.region_by_name(name)?.origin())).collect();
    // This runs after every catalog command, so it must not scan all homes without a reason.
    let needs_scan = catalog.homes().has_moving_streams() || !interrupted.is_empty();
    for (_, home) in catalog.homes().iter().take_while(|_| needs_scan).filter(|(_, home)| !home.is_ordered())
    {
        if home.origin.region != local_region
            && home.pending_move.is_some_and(|pending| pending.is_forced && pending.to == local_region)
        {
            roles.insert(home.origin, LinkRole::Takeover);
        } else if interrupted.contains(&home.origin)
            && home.pending_move.is_some_and(|pending| pending.is_forced)
        {
            roles.entry(home.origin).or_insert(LinkRole::Supplementary);
        }
        for &origin in interrupted.iter().filter(|origin| **origin != home.origin) {
            if home
                .segments
                .iter()
                .any(|segment| segment.origin == origin && segment.kind == SegmentKind::Forced)
            {
                roles.entry(origin).or_insert(LinkRole::Supplementary);
            }
        }
    }
    // A failover domain has state even if it has no home stream.
    for domain in catalog.homes().domains() {
        if domain.home.region != local_region
            && domain.pending_move.is_some_and(|pending| pending.is_forced && pending.to == local_region)
        {
            roles.insert(domain.home, LinkRole::Takeover);
        }
        for &origin in interrupted.iter().filter(|origin| **origin != domain.home) {
            if domain.log_ends.keys().any(|shard| shard.origin == origin) {
                roles.entry(origin).or_insert(LinkRole::Supplementary);
            }
        }
    }
    roles
}

/// Assigns each link the shards that both this region and the link's source region may store. Every link also gets the
/// shards whose logs have ended and those of [`old_homes_to_fetch`], because their longest copy may be in any region.
fn assign_shards_to_links(
    node: &Node,
    host: &ShardHost,
    links: &Links,
    interrupted: &BTreeSet<RegionName>,
) -> Result<(), ServeError> {
    let catalog_state = node.catalog.state();
    let Some(local_region) = catalog_state.region_by_name(&node.local_node.region) else { return Ok(()) };
    let old_homes = old_homes_to_fetch(&catalog_state, local_region.id, interrupted);
    let mut assigned_shards: BTreeMap<RegionName, BTreeSet<ShardId>> = BTreeMap::new();
    for region in catalog_state.event_storing_regions().filter(|region| region.id != local_region.id) {
        links.start(&region.name);
        let link_shards = assigned_shards.entry(region.name.clone()).or_default();
        let regular_shards = catalog_state.shards_mirrorable_from(region.id).into_iter();
        let mut roles: BTreeMap<ShardId, LinkRole> =
            regular_shards.map(|(shard, _)| (shard, LinkRole::Regular)).collect();
        for (&origin, &role) in old_homes.iter().filter(|(origin, _)| origin.region != region.id) {
            let shards = catalog_state
                .shards_of(origin)
                .filter(|shard| catalog_state.may_store_shard(region.id, shard.no));
            roles.extend(shards.map(|shard| (shard, role)));
        }
        for (shard, role) in roles {
            if !catalog_state.may_store_shard(local_region.id, shard.no) {
                continue;
            }
            let mirror = match host.get_or_open(shard) {
                // The shard was erased after `catalog_state` was read.
                Err(ShardOpenError::ShardErased) => continue,
                result => result?,
            };
            links.add_shard(&region.name, &mirror, catalog_state.shard_has_ended(shard), role);
            link_shards.insert(shard);
        }
    }
    links.retain_mirrored_shards(&assigned_shards);
    Ok(())
}
