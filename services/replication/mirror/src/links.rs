//! Manages the inbound links of this region, with one task per source region.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use meridian_shard::{Progress, ShardHandle};
use meridian_types::{Clock, RegionName, Seq, ShardId};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;

use crate::connections::Connections;
use crate::detour::{DroppedFrames, Others};
use crate::hello::{NodeIdentity, Vetting};
use crate::link::{CopyState, LinkConfig};
use crate::session::Dialer;
use crate::sources::{KnownNodes, Sources};
use crate::status::{FaultReason, LinkStatus, ShardFault};
use crate::task::{LinkParts, LinkTask};

/// How often to check whether a shard's replica has moved to or from this node.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Returns whether all of this region's replicas of a shard are on other nodes.
pub type Elsewhere = Arc<dyn Fn(ShardId) -> bool + Send + Sync>;

/// The links into this region.
pub struct Links {
    me: NodeIdentity,
    config: LinkConfig,
    dialer: Arc<dyn Dialer>,
    clock: Arc<dyn Clock>,
    vetting: Vetting,
    nodes: KnownNodes,
    elsewhere: Elsewhere,
    dropped: Option<Arc<dyn DroppedFrames>>,
    links: Mutex<BTreeMap<RegionName, LinkHandle>>,
}

/// A handle to a link's task. Dropping it stops the link.
struct LinkHandle {
    status: watch::Receiver<LinkStatus>,
    events: mpsc::Sender<(ShardHandle, CopyState)>,
    task: JoinHandle<()>,
    /// For each shard, whether it belongs to a past incarnation, and the task that reports its state to the link.
    followers: BTreeMap<ShardId, (bool, JoinHandle<()>)>,
}

impl Drop for LinkHandle {
    fn drop(&mut self) {
        self.task.abort();
        for (_, follower) in self.followers.values() {
            follower.abort();
        }
    }
}

impl Links {
    /// Creates an empty set of links. A link tries the nodes of its source region one at a time, and uses other regions
    /// as relays while that region is unreachable.
    pub fn new(
        me: NodeIdentity,
        config: LinkConfig,
        dialer: Arc<dyn Dialer>,
        clock: Arc<dyn Clock>,
        vetting: Vetting,
        nodes: KnownNodes,
        elsewhere: Elsewhere,
    ) -> Self {
        Self { me, config, dialer, clock, vetting, nodes, elsewhere, dropped: None, links: Mutex::default() }
    }

    /// Makes the links ask all other nodes for frames that a source has dropped. `handler` is told of frames that no
    /// node has.
    #[must_use]
    pub fn asking_others(self, dropped: Arc<dyn DroppedFrames>) -> Self {
        Self { dropped: Some(dropped), ..self }
    }

    /// Starts a link to `region` if there is none. It mirrors nothing until [`Links::add_shard`] is called.
    pub fn start(&self, region: &RegionName) {
        let mut links = self.links.lock();
        if links.contains_key(region) {
            return;
        }
        let (status, watcher) = watch::channel(LinkStatus::default());
        let (events, inbox) = mpsc::channel(1024);
        // Spread this region's nodes over the source region's nodes.
        let first = self.me.node.0 as usize;
        let others = self.dropped.as_ref().map(|dropped| {
            Arc::new(Others {
                me: self.me.clone(),
                dialer: self.dialer.clone(),
                vetting: self.vetting.clone(),
                nodes: self.nodes.clone(),
                dropped: dropped.clone(),
                contacts: Default::default(),
            })
        });
        let parts = LinkParts {
            me: self.me.clone(),
            region: region.clone(),
            dialer: self.dialer.clone(),
            clock: self.clock.clone(),
            vetting: self.vetting.clone(),
            sources: Sources::new(region.clone(), self.nodes.clone(), first),
            connections: Connections::new(self.config, self.me.node),
            status,
            others,
        };
        let link = LinkTask::new(parts);
        let task = tokio::spawn(link.run(inbox));
        links
            .insert(region.clone(), LinkHandle { status: watcher, events, task, followers: BTreeMap::new() });
    }

    /// Starts mirroring a shard from `region`. `is_past` means that its origin no longer writes under this incarnation.
    /// Idempotent.
    pub fn carry(&self, region: &RegionName, copy: &ShardHandle, is_past: bool) {
        let mut links = self.links.lock();
        let Some(link) = links.get_mut(region) else { return };
        if link.followers.get(&copy.id).is_some_and(|(known, _)| *known == is_past) {
            return;
        }
        let follower = follow(copy.clone(), is_past, self.elsewhere.clone(), link.events.clone());
        if let Some((_, old)) = link.followers.insert(copy.id, (is_past, follower)) {
            old.abort();
        }
    }

    /// Returns the status of each link.
    pub fn statuses(&self) -> Vec<LinkStatus> {
        self.links
            .lock()
            .iter()
            .map(|(region, link)| LinkStatus { source: Some(region.clone()), ..link.status.borrow().clone() })
            .collect()
    }

    /// Returns the region that a shard is mirrored from, or `None` if no link has it.
    pub fn origin_of(&self, shard: ShardId) -> Option<RegionName> {
        let links = self.links.lock();
        links.iter().find(|(_, link)| link.followers.contains_key(&shard)).map(|(region, _)| region.clone())
    }

    /// Returns the regions whose events arrive directly and without a backlog.
    pub fn abreast(&self) -> BTreeSet<RegionName> {
        let links = self.links.lock();
        links
            .iter()
            .filter(|(_, link)| link.status.borrow().is_abreast())
            .map(|(region, _)| region.clone())
            .collect()
    }

    /// Stops all links.
    pub fn stop(&self) {
        self.links.lock().clear();
    }
}

/// Spawns a task that sends a mirror's state now and after every change.
fn follow(
    copy: ShardHandle,
    is_past: bool,
    elsewhere: Elsewhere,
    events: mpsc::Sender<(ShardHandle, CopyState)>,
) -> JoinHandle<()> {
    let mut watch = copy.watch();
    tokio::spawn(async move {
        loop {
            let is_elsewhere = elsewhere(copy.id);
            let mut state = copy_state(copy.id, &watch.borrow_and_update().clone(), is_past);
            // A node without a replica follows no leader, but another node still mirrors the shard.
            state.follows |= is_elsewhere && state.leads.is_none();
            if events.send((copy.clone(), state)).await.is_err() {
                return;
            }
            let moved = async {
                while elsewhere(copy.id) == is_elsewhere {
                    tokio::time::sleep(LOOK_EVERY).await;
                }
            };
            tokio::select! {
                changed = watch.changed() => if changed.is_err() { return },
                () = moved => {}
            }
        }
    })
}

/// Converts a shard's progress into a link's view of it. `is_past` means that its origin no longer writes under this
/// incarnation.
pub fn copy_state(shard: ShardId, progress: &Progress, is_past: bool) -> CopyState {
    let fault = progress.fault.as_ref().map(|fault| ShardFault {
        shard,
        seq: progress.appended.next(),
        reason: FaultReason::ChainDiffers,
        message: fault.to_string(),
    });
    // A replica that leads or follows recovers by itself, and an empty one may not be a replica at all.
    let stands = progress.damaged && progress.follows.is_none() && progress.appended > Seq::ZERO;
    let damaged = stands.then(|| ShardFault {
        shard,
        seq: progress.applied.next(),
        reason: FaultReason::CopyDamaged,
        message: "cannot repair this node's damaged mirror: the repair needs data from a leader, and no leader is known".into(),
    });
    CopyState {
        appended: progress.appended,
        chain: progress.chain,
        // `totals` covers all applied frames, so no lower seq can be reported with it.
        durable: if progress.durable == progress.applied { progress.durable } else { Seq::ZERO },
        applied: progress.applied,
        totals: progress.totals,
        hlc: progress.hlc,
        leads: progress.leads,
        follows: progress.follows.is_some(),
        is_past,
        fault: fault.or(damaged),
    }
}
