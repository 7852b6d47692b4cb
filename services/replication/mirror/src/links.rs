//! Manages the inbound links of this region, with one task per source region.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use meridian_shard::{ReplicaProgress, ShardHandle};
use meridian_types::{Clock, RegionName, Seq, ShardId};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;

use crate::connections::LinkConnections;
use crate::gap_fill::{DroppedFramesHandler, GapFiller};
use crate::hello::{NodeIdentity, PeerValidator};
use crate::link::{LinkConfig, LinkRole, MirrorState};
use crate::memory::LinkMemory;
use crate::policy::{BandwidthMeter, LinkPolicy};
use crate::schemas::fetch_schemas;
use crate::session::{Dialer, open_link_session};
use crate::sources::{KnownNodes, SourceNode, SourceSelector};
use crate::status::{FaultReason, LinkStatus, ShardFault};
use crate::task::{LinkContext, LinkTask, MirrorUpdate};
use crate::throttle::BandwidthDemand;

/// How often to check whether a shard's replica has moved to or from this node.
const PLACEMENT_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Returns whether all of this region's replicas of a shard are on other nodes.
pub type IsShardOnOtherNodesFn = Arc<dyn Fn(ShardId) -> bool + Send + Sync>;

/// This node's links for mirroring other regions' events, one per origin region.
pub struct Links {
    identity: NodeIdentity,
    config: LinkConfig,
    memory: Arc<LinkMemory>,
    dialer: Arc<dyn Dialer>,
    clock: Arc<dyn Clock>,
    peer_validator: PeerValidator,
    nodes: KnownNodes,
    is_placed_elsewhere: IsShardOnOtherNodesFn,
    policy: Arc<dyn LinkPolicy>,
    dropped_frames_handler: Option<Arc<dyn DroppedFramesHandler>>,
    links: Mutex<BTreeMap<RegionName, LinkHandle>>,
}

/// A handle to a link's task. Dropping it stops the link.
struct LinkHandle {
    status: watch::Receiver<LinkStatus>,
    demand: watch::Receiver<BandwidthDemand>,
    meter: BandwidthMeter,
    mirror_updates: mpsc::Sender<MirrorUpdate>,
    task: JoinHandle<()>,
    shard_watchers: BTreeMap<ShardId, ShardWatcher>,
    /// The tasks that tell the link of removed shards.
    removals: BTreeMap<ShardId, JoinHandle<()>>,
}

/// The task that reports a shard's state to a link.
struct ShardWatcher {
    is_past_incarnation: bool,
    role: LinkRole,
    task: JoinHandle<()>,
}

impl ShardWatcher {
    /// Aborts the task, which may still send one update before the returned handle completes.
    fn stop(self) -> JoinHandle<()> {
        self.task.abort();
        self.task
    }
}

impl Drop for LinkHandle {
    fn drop(&mut self) {
        self.task.abort();
        for watcher in self.shard_watchers.values() {
            watcher.task.abort();
        }
    }
}

impl Links {
    /// Creates an empty set of links. A link tries the nodes of its source region one at a time, and uses other regions
    /// as relays while that region is unreachable.
    #[allow(clippy::too_many_arguments)]
    pub fn new(
        identity: NodeIdentity,
        config: LinkConfig,
        memory: Arc<LinkMemory>,
        dialer: Arc<dyn Dialer>,
        clock: Arc<dyn Clock>,
        peer_validator: PeerValidator,
        nodes: KnownNodes,
        is_placed_elsewhere: IsShardOnOtherNodesFn,
        policy: Arc<dyn LinkPolicy>,
    ) -> Self {
        Self {
            identity,
            config,
            memory,
            dialer,
            clock,
            peer_validator,
            nodes,
            is_placed_elsewhere,
            policy,
            dropped_frames_handler: None,
            links: Mutex::default(),
        }
    }

    /// Makes the links ask all other nodes for frames that a source has dropped. `handler` is told of frames that no
    /// node has.
    #[must_use]
    pub fn with_dropped_frames_handler(self, handler: Arc<dyn DroppedFramesHandler>) -> Self {
        Self { dropped_frames_handler: Some(handler), ..self }
    }

    /// Asks `sources` in parallel for the schema versions that this node lacks. Returns once one of them has supplied
    /// some, or all have responded or failed.
    pub async fn fetch_schemas(&self, sources: Vec<SourceNode>) {
        let Some(schemas) = self.policy.schemas() else { return };
        let initial_revision = schemas.revision();
        let fetch = |source| {
            let session = open_link_session(
                self.dialer.clone(),
                self.identity.clone(),
                self.peer_validator.clone(),
                source,
            );
            let schemas = schemas.clone();
            async move { fetch_schemas(session.await.ok()?, schemas).await }
        };
        let mut fetches: FuturesUnordered<_> = sources.into_iter().map(fetch).collect();
        while fetches.next().await.is_some() && schemas.revision() == initial_revision {}
    }

    /// Starts a link to `region` if there is none. It mirrors nothing until [`Links::add_shard`] is called.
    pub fn start(&self, region: &RegionName) {
        let mut links = self.links.lock();
        if links.contains_key(region) {
            return;
        }
        let (status, status_rx) = watch::channel(LinkStatus::default());
        let (demand, demand_rx) = watch::channel(BandwidthDemand::default());
        let (mirror_updates, inbox) = mpsc::channel(1024);
        let (charges, charges_rx) = mpsc::unbounded_channel();
        let meter = BandwidthMeter { origin: region.clone(), policy: self.policy.clone(), charges };
        // Spread this region's nodes over the source region's nodes.
        let start_index = self.identity.node.0 as usize;
        let gap_filler = self.dropped_frames_handler.as_ref().map(|handler| {
            Arc::new(GapFiller {
                identity: self.identity.clone(),
                dialer: self.dialer.clone(),
                peer_validator: self.peer_validator.clone(),
                known_nodes: self.nodes.clone(),
                dropped_frames_handler: handler.clone(),
                bandwidth_meter: meter.clone(),
                session_pool: Default::default(),
            })
        });
        let context = LinkContext {
            identity: self.identity.clone(),
            origin_region: region.clone(),
            dialer: self.dialer.clone(),
            clock: self.clock.clone(),
            peer_validator: self.peer_validator.clone(),
            remote_nodes: self.nodes.clone(),
            memory: self.memory.clone(),
            sources: SourceSelector::new(region.clone(), self.nodes.clone(), start_index),
            connections: LinkConnections::new(self.config, self.identity.node),
            policy: self.policy.clone(),
            status,
            demand,
            gap_filler,
        };
        let link = LinkTask::new(context);
        let task = tokio::spawn(link.run(inbox, charges_rx));
        links.insert(
            region.clone(),
            LinkHandle {
                status: status_rx,
                demand: demand_rx,
                meter,
                mirror_updates,
                task,
                shard_watchers: BTreeMap::new(),
                removals: BTreeMap::new(),
            },
        );
    }

    /// Starts mirroring a shard from `region`. `is_past_incarnation` means that the origin no longer writes under the
    /// shard's incarnation. Idempotent.
    pub fn add_shard(
        &self,
        region: &RegionName,
        mirror: &ShardHandle,
        is_past_incarnation: bool,
        role: LinkRole,
    ) {
        let mut links = self.links.lock();
        let Some(link) = links.get_mut(region) else { return };
        let is_unchanged = |watcher: &ShardWatcher| {
            watcher.is_past_incarnation == is_past_incarnation && watcher.role == role
        };
        if link.shard_watchers.get(&mirror.id).is_some_and(is_unchanged) {
            return;
        }
        let previous_watcher = link.shard_watchers.remove(&mirror.id).map(ShardWatcher::stop);
        let predecessor = previous_watcher.or_else(|| link.removals.remove(&mirror.id));
        let task = spawn_mirror_state_watcher(
            mirror.clone(),
            is_past_incarnation,
            role,
            predecessor,
            self.is_placed_elsewhere.clone(),
            link.mirror_updates.clone(),
        );
        link.shard_watchers.insert(mirror.id, ShardWatcher { is_past_incarnation, role, task });
    }

    /// Stops the links to regions that are not in `wanted`. Each remaining link stops mirroring the shards that
    /// `wanted` does not list for its region.
    pub fn retain_mirrored_shards(&self, wanted: &BTreeMap<RegionName, BTreeSet<ShardId>>) {
        self.links.lock().retain(|region, link| {
            let Some(shards) = wanted.get(region) else { return false };
            let (kept, removed): (BTreeMap<_, _>, BTreeMap<_, _>) = std::mem::take(&mut link.shard_watchers)
                .into_iter()
                .partition(|(shard, _)| shards.contains(shard));
            link.shard_watchers = kept;
            link.removals.retain(|_, removal| !removal.is_finished());
            for (shard, watcher) in removed {
                let (watcher, mirror_updates) = (watcher.stop(), link.mirror_updates.clone());
                let removal = tokio::spawn(async move {
                    // Wait for the watcher to stop, because a later update from it would add the shard again.
                    let _ = watcher.await;
                    let _ = mirror_updates.send(MirrorUpdate::Removed(shard)).await;
                });
                link.removals.insert(shard, removal);
            }
            true
        });
    }

    /// Returns this node's demand for the bandwidth of each link that has a limit and is in use.
    pub fn bandwidth_demands(&self) -> BTreeMap<RegionName, BandwidthDemand> {
        let links = self.links.lock();
        let demands = links.iter().map(|(region, link)| (region.clone(), *link.demand.borrow()));
        demands.filter(|(_, demand)| *demand != BandwidthDemand::default()).collect()
    }

    /// Returns the meter of the link from `region`, or `None` if there is no such link.
    pub(crate) fn bandwidth_meter(&self, region: &RegionName) -> Option<BandwidthMeter> {
        self.links.lock().get(region).map(|link| link.meter.clone())
    }

    /// Waits until each link has handled its current message. Returns the shards that have not yet been given all the
    /// frames that a link has accepted for them.
    pub async fn shards_with_queued_frames(&self) -> BTreeSet<ShardId> {
        let links: Vec<_> = self.links.lock().values().map(|link| link.mirror_updates.clone()).collect();
        let mut shards = BTreeSet::new();
        for link in links {
            let (reply, response) = tokio::sync::oneshot::channel();
            let _ = link.send(MirrorUpdate::ListQueued(reply)).await;
            shards.extend(response.await.unwrap_or_default());
        }
        shards
    }

    pub fn memory(&self) -> &LinkMemory {
        &self.memory
    }

    /// Returns the status of each link.
    pub fn statuses(&self) -> Vec<LinkStatus> {
        self.links
            .lock()
            .iter()
            .map(|(region, link)| LinkStatus {
                origin_region: Some(region.clone()),
                ..link.status.borrow().clone()
            })
            .collect()
    }

    /// Returns the region that a shard is mirrored from, or `None` if no link has it.
    pub fn origin_of(&self, shard: ShardId) -> Option<RegionName> {
        let links = self.links.lock();
        links
            .iter()
            .find(|(_, link)| {
                link.shard_watchers.get(&shard).is_some_and(|watcher| watcher.role == LinkRole::Regular)
            })
            .map(|(region, _)| region.clone())
    }

    /// Returns the regions whose events arrive directly and without a backlog.
    pub fn up_to_date_regions(&self) -> BTreeSet<RegionName> {
        let links = self.links.lock();
        links
            .iter()
            .filter(|(_, link)| link.status.borrow().is_up_to_date())
            .map(|(region, _)| region.clone())
            .collect()
    }

    /// Stops all links.
    pub fn stop(&self) {
        self.links.lock().clear();
    }
}

/// Spawns a task that sends a mirror's state now and after every change. It first waits for `predecessor`, so that
/// the link receives the shard's updates in order.
fn spawn_mirror_state_watcher(
    mirror_shard: ShardHandle,
    is_past_incarnation: bool,
    role: LinkRole,
    predecessor: Option<JoinHandle<()>>,
    is_placed_elsewhere: IsShardOnOtherNodesFn,
    mirror_updates: mpsc::Sender<MirrorUpdate>,
) -> JoinHandle<()> {
    let mut progress_rx = mirror_shard.watch_progress();
    tokio::spawn(async move {
        if let Some(predecessor) = predecessor {
            let _ = predecessor.await;
        }
        loop {
            let was_placed_elsewhere = is_placed_elsewhere(mirror_shard.id);
            let mut state =
                mirror_state(mirror_shard.id, &progress_rx.borrow_and_update().clone(), is_past_incarnation);
            state.link_role = role;
            // If the shard is placed on other nodes, one of those nodes mirrors it, so report this node as a follower
            // unless it still leads the shard.
            state.is_follower |= was_placed_elsewhere && state.leader_epoch.is_none();
            if mirror_updates.send(MirrorUpdate::Changed(mirror_shard.clone(), state)).await.is_err() {
                return;
            }
            let placement_changed = async {
                while is_placed_elsewhere(mirror_shard.id) == was_placed_elsewhere {
                    tokio::time::sleep(PLACEMENT_POLL_INTERVAL).await;
                }
            };
            tokio::select! {
                changed = progress_rx.changed() => if changed.is_err() { return },
                () = placement_changed => {}
            }
        }
    })
}

/// Converts a shard's progress into the `MirrorState` that a link uses. `is_past_incarnation` means that the origin no
/// longer writes under the shard's incarnation.
pub fn mirror_state(shard: ShardId, progress: &ReplicaProgress, is_past_incarnation: bool) -> MirrorState {
    let fault = progress.fault.as_ref().map(|fault| ShardFault {
        shard,
        seq: progress.appended_seq.next(),
        reason: FaultReason::ChainHashMismatch,
        message: fault.to_string(),
    });
    // Report damage only if it cannot be repaired. A follower is repaired by its leader, and a node without frames may
    // not be a replica at all.
    let is_unrepairable =
        progress.is_in_doubt && progress.followed_leader.is_none() && progress.appended_seq > Seq::ZERO;
    let damage_fault = is_unrepairable.then(|| ShardFault {
        shard,
        seq: progress.applied_seq.next(),
        reason: FaultReason::MirrorDamaged,
        message:
            "cannot repair this node's damaged mirror: the shard has no known leader to fetch the data from"
                .into(),
    });
    MirrorState {
        appended_seq: progress.appended_seq,
        chain_hash: progress.chain_hash,
        // Report a durable seq of zero until all applied frames are durable. `totals` covers all applied frames, so it
        // would be inconsistent with a lower durable seq.
        durable_seq: if progress.majority_durable_seq == progress.applied_seq {
            progress.majority_durable_seq
        } else {
            Seq::ZERO
        },
        applied_seq: progress.applied_seq,
        totals: progress.totals,
        last_applied_hlc: progress.applied_hlc,
        leader_epoch: progress.leader_epoch,
        is_follower: progress.followed_leader.is_some(),
        is_past_incarnation,
        link_role: LinkRole::Regular,
        fault: fault.or(damage_fault),
    }
}
