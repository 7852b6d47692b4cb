//! Runs a node: starts its components in order, waits for a stop request or a failure, and stops them in order.
//!
//! Each submodule documents when its component starts and stops, and how it handles errors.

mod admin;
mod console;
mod error;
mod gaps;
mod gateway;
mod groups;
mod kafka;
mod listeners;
mod mirror;
mod peers;
mod routes;
mod runtime;
mod storage;
mod surroundings;
mod usage_reports;
mod waiting;

use std::sync::{Arc, OnceLock};

use meridian_admin::admin::Admin;
use meridian_batch::MaybeTraces;
use meridian_gateway::browser_calls::BrowserCalls;
use meridian_metadata::CatalogHandle;
use meridian_mirror::{DurableBoard, NodeIdentity, Vetting};
use meridian_region::{Agent, FoundingError, Region, until_restored};
use meridian_shard::ShardHost;
use meridian_storage::DiskIdentity;
use meridian_storage::disk::Disk;
use meridian_transport::connections::REFUSED_AT_ONCE;
use meridian_transport::metrics::Metrics;
use meridian_types::{Clock, Incarnation, Origin, SystemClock, Timestamp};
use parking_lot::RwLock;
use tokio::task::{JoinError, JoinSet};
use tokio_util::sync::CancellationToken;

pub use self::error::ServeError;

use self::admin::show_memory_bound;
use self::gateway::{Clients, services};
use self::groups::{Groups, excluded};
use self::listeners::{ForClients, Listeners, ended};
use self::mirror::Mirror;
use self::storage::Storage;
use self::waiting::WaitReason;
use crate::config::NodeConfig;
use crate::descriptors;
use crate::disk_syncs::DiskSyncs;
use crate::folder::Folder;
use crate::peer_dialer::PeerDialer;
use crate::telemetry::{self, Telemetry};
use crate::tls::NodeTls;

/// State shared by all components of a node.
struct Node {
    config: NodeConfig,
    me: NodeIdentity,
    /// The origin under which this process writes.
    home: Origin,
    clock: Arc<dyn Clock>,
    started: Timestamp,
    catalog: CatalogHandle,
    region: Region,
    /// Checks peers against the catalog.
    vetting: Vetting,
    /// Tracks which of this region's events other regions have stored.
    board: Arc<DurableBoard>,
    /// Connections for links, and for repairs.
    links: Arc<PeerDialer>,
    /// Connections for requests that clients wait for.
    reads: Arc<PeerDialer>,
    tls: NodeTls,
    metrics: Arc<Metrics>,
    /// Recent sync latencies of the volume's disk.
    disk_syncs: Arc<DiskSyncs>,
    /// The sink for traced batches, or `None` if tracing is disabled.
    traces: MaybeTraces,
}

/// The gateway and the services for browsers. `None` until the node has opened its shards.
type Serving = Arc<RwLock<Option<(Admin, BrowserCalls)>>>;

/// Services that the peer and admin listeners use, and that become available only after those have started.
#[derive(Default)]
struct Opened {
    host: Arc<OnceLock<Arc<ShardHost>>>,
    admin: Arc<OnceLock<Admin>>,
    serving: Serving,
    waiting: WaitReason,
}

/// Runs a node until `stop` is cancelled, then drains it.
///
/// The node runs on its own runtime of `runtime.workers` threads. When this returns, its tasks have ended and its files and sockets are
/// closed. Dropping the future stops the node in the background.
///
/// # Errors
/// [`ServeError`] says what to do.
pub async fn serve(config: NodeConfig, stop: CancellationToken) -> Result<(), ServeError> {
    serve_on(config, stop, Arc::new(SystemClock), |disk| disk).await
}

/// Like [`serve`], for tests: `clock` replaces the wall clock (except for TLS), and `wrap_disk` wraps the volume's
/// disk.
///
/// # Errors
/// See [`serve`].
pub async fn serve_on(
    config: NodeConfig,
    stop: CancellationToken,
    clock: Arc<dyn Clock>,
    over: impl FnOnce(Arc<dyn Disk>) -> Arc<dyn Disk>,
) -> Result<(), ServeError> {
    let config = telemetry::with_environment(config);
    descriptors::reserve(config.limits.connections + REFUSED_AT_ONCE)?;
    let tls = NodeTls::read(&config).map_err(|(listener, source)| ServeError::Tls { listener, source })?;
    let mut folder = Folder::take(&config)?;
    folder.check_not_superseded()?;
    folder.disk = over(folder.disk);
    let stop = stop.child_token();
    let _stop_on_drop = stop.clone().drop_guard();
    let served = tokio::task::spawn_blocking(move || {
        let workers = config.runtime.workers;
        runtime::run(workers, folder, async move |folder: &Folder| {
            Box::pin(run_roles(config, tls, clock, folder, stop)).await
        })
    });
    match served.await.map_err(JoinError::try_into_panic) {
        Ok(outcome) => outcome,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // The caller's runtime shut down before the node started.
        Err(Err(_)) => Ok(()),
    }
}

/// Starts the node's components in order, and stops them in order.
async fn run_roles(
    config: NodeConfig,
    tls: NodeTls,
    clock: Arc<dyn Clock>,
    folder: &Folder,
    stop: CancellationToken,
) -> Result<(), ServeError> {
    tokio::spawn(tls.clone().keep_fresh());
    let listeners = Listeners::bind(&config).await?;
    let me = NodeIdentity {
        cluster: config.cluster.uuid,
        region: config.node.region.clone(),
        node: config.node.id,
        disk: folder.identity.disk,
        boot: DiskIdentity::next_boot(&*folder.disk)?,
        incarnation: Incarnation(1),
    };
    tracing::info!(node = %me.node, region = %me.region, disk = %me.disk, boot = %me.boot, "starting");
    let (mut groups, mut node, agent) = Groups::start(config, me, folder, tls, clock).await?;
    let telemetry = Telemetry::start(&node.config, &node.me, &node.catalog, &node.metrics);
    node.traces = telemetry.traces();

    let opened = Opened::default();
    // This token closes the peer and admin listeners after the node has drained.
    let close = CancellationToken::new();
    let mut peers = peers::serve(listeners.peer, &node, groups.servers(), &opened, close.clone());
    let mut admin = admin::serve(listeners.admin, &node, &opened, close.clone());
    let (tls, metrics) = (node.tls.client.clone(), node.metrics.clone());
    let joined = tokio::select! {
        joined = groups.join(&node, &opened.waiting) => Some(joined.map_err(ServeError::from)),
        never = Box::pin(opened.waiting.refuse_clients(&listeners.clients.client, &node.config, tls, metrics)) => match never {},
        why = restored(&node) => Some(Err(why)),
        () = stop.cancelled() => None,
    };
    let outcome = match joined {
        Some(Ok(())) => {
            let fault = async {
                tokio::select! {
                    why = ended("peer", &mut peers) => why,
                    why = ended("admin", &mut admin) => why,
                    why = excluded(&node) => why.into(),
                    why = restored(&node) => why,
                }
            };
            run(&node, folder, agent, &opened, listeners.clients, fault, &stop).await
        }
        Some(Err(error)) => Err(error),
        None => Ok(()),
    };
    telemetry.stop().await;
    groups.leave_members().await;
    close.cancel();
    peers.abort();
    admin.abort();
    groups.close().await;
    let noted = match &outcome {
        Err(ServeError::Founding(FoundingError::Superseded(_))) => folder.note_superseded(),
        Err(ServeError::Founding(error)) if error.is_removal() => folder.note_removed(),
        _ => Ok(()),
    };
    if let Err(error) = noted {
        tracing::warn!(%error, "cannot write the file that prevents this node from restarting");
    }
    outcome
}

/// Waits until the region is restored under a new incarnation, after which this process must not write.
async fn restored(node: &Node) -> ServeError {
    ServeError::Restored { now: until_restored(&node.catalog, &node.me.region, node.home).await }
}

/// Opens the storage, serves until the node stops or fails, and closes the storage.
async fn run(
    node: &Node,
    folder: &Folder,
    agent: Agent,
    opened: &Opened,
    listeners: ForClients,
    fault: impl Future<Output = ServeError>,
    stop: &CancellationToken,
) -> Result<(), ServeError> {
    gaps::open(node.region.gaps(), &folder.layout.root);
    let storage = Storage::open(node, folder)?;
    let outcome = serve_shards(node, &storage.host, agent, opened, listeners, fault, stop).await;
    // Always close in order. RocksDB aborts a process that exits with its files open. Also, a node keeps only the
    // applied frames of a past incarnation, so those must reach the disk.
    node.region.close();
    storage.close().await;
    *opened.serving.write() = None;
    tracing::info!("stopped");
    outcome
}

/// Serves clients, links and the region's other nodes from the open shards, until `stop` is cancelled or something
/// fails.
async fn serve_shards(
    node: &Node,
    host: &Arc<ShardHost>,
    agent: Agent,
    opened: &Opened,
    listeners: ForClients,
    fault: impl Future<Output = ServeError>,
    stop: &CancellationToken,
) -> Result<(), ServeError> {
    let _ = opened.host.set(host.clone());
    node.region.set_host(host.clone());
    let mut beside = JoinSet::new();
    beside.spawn(agent.run());
    let mirror = Mirror::start(node, host)?;
    let admin = services(node, host, &mirror.links, &opened.serving);
    let _ = opened.admin.set(admin.clone());
    let (config, metrics) = (node.config.clone(), node.metrics.clone());
    beside.spawn(show_memory_bound(config, node.region.clone(), node.catalog.clone(), metrics));
    let mut clients = Clients::start(node, admin.clone(), listeners).await?;
    *opened.serving.write() = Some((admin, clients.browsers()));
    let fault = tokio::select! {
        why = clients.serve(node, host) => Some(why),
        Err(why) = mirror.follow_catalog(node, host) => Some(why),
        why = fault => Some(why),
        () = stop.cancelled() => None,
    };
    tracing::info!("draining");
    clients.drain().await;
    mirror.stop();
    fault.map_or(Ok(()), Err)
}
