//! The `Region` handle: state shared by this crate's tasks, and the interface that the rest of the node uses.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use meridian_metadata::catalog::has_recovered;
use meridian_metadata::placement::{Placement, ShardRow, majority};
use meridian_metadata::{GroupHandle, Standing, Status};
use meridian_mirror::{
    Dialer, DurableBoard, DurableMark, Links, Neighbours, NodeIdentity, PeerHello, Vetting,
};
use meridian_shard::{Ack, Message, Peers, Publish, PublishError, Reject, ShardHandle, ShardHost};
use meridian_types::{LeaderEpoch, NodeId, Origin, RegionName, Seq, ShardId};
use meridian_wire::{ApiError, v1};
use parking_lot::{Mutex, RwLock};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Extensions;

use crate::arrivals::Arrivals;
use crate::convert::{choice_to_wire, replica_to_wire};
use crate::feeds::{Feed, Feeds};
use crate::forward::Forwards;
use crate::gaps::{self, GapBoard};
use crate::inputs::{Event, Shards};
use crate::peer_connection::{Connector, PeerConnection, PeerEvent};

/// Publishes are not forwarded to a node that has missed this many heartbeats, since it may be stalled.
const MISSED_BEATS: u32 = 4;
const GAPS_AT_ONCE: usize = 1000;

/// Settings for communication among a region's nodes.
#[derive(Clone, Debug)]
pub struct RegionConfig {
    pub heartbeat: Duration,
    /// A node without a heartbeat for this long counts as dead.
    pub dead_after: Duration,
    /// The replicas of a node that is dead for longer than this are recreated elsewhere.
    pub grace: Duration,
    /// Bytes of frames that other nodes may push ahead of what is stored here.
    pub replication_bytes: u64,
    /// The `host:port` at which Kafka clients reach this node, or `None` if it does not serve them.
    pub kafka: Option<String>,
}

/// The destination of a shard's publishes.
#[derive(Clone)]
pub enum Route {
    /// This node leads the shard.
    Here(ShardHandle),
    /// Another node is believed to lead the shard.
    There(NodeId),
    /// No usable leader is known, typically during an election.
    Nowhere,
}

/// A handle to this node's view of its region. Cheap to clone.
#[derive(Clone)]
pub struct Region(pub(crate) Arc<Inner>);

pub(crate) struct Inner {
    pub me: NodeIdentity,
    pub config: RegionConfig,
    /// When this process began to listen for heartbeats.
    pub started: Instant,
    pub placement: GroupHandle<Placement>,
    pub vetting: Vetting,
    pub board: Arc<DurableBoard>,
    pub gaps: GapBoard,
    pub shards: Arc<dyn Shards>,
    pub host: OnceLock<Arc<ShardHost>>,
    /// Weak, because the links hold this region to look up shard placement.
    pub links: OnceLock<Weak<Links>>,
    pub forwards: Forwards,
    pub events: mpsc::UnboundedSender<Event>,
    pub closed: CancellationToken,
    connector: OnceLock<Connector>,
    connections: RwLock<BTreeMap<NodeId, Arc<PeerConnection>>>,
    feeds: Feeds,
    heard: RwLock<BTreeMap<NodeId, Heard>>,
    pub heard_over: OpenStreams,
    pub arrivals: Mutex<Arrivals>,
    /// Damaged shards for which a task is already querying placement.
    pub asking: Mutex<BTreeSet<ShardId>>,
}

/// Counts the open inbound streams of each peer.
#[derive(Default)]
pub(crate) struct OpenStreams(Mutex<BTreeMap<NodeId, usize>>);

impl OpenStreams {
    pub fn begin(&self, node: NodeId) {
        *self.0.lock().entry(node).or_default() += 1;
    }

    /// Records a closed stream and returns how many remain.
    pub fn end(&self, node: NodeId) -> usize {
        let mut open = self.0.lock();
        let count = open.entry(node).or_default();
        *count = count.saturating_sub(1);
        *count
    }
}

/// A peer's status from its last heartbeat.
pub(crate) struct Heard {
    pub at: Instant,
    pub full: bool,
    /// The number of catalog changes that the peer has applied. `None` from older versions.
    pub catalog: Option<u64>,
    /// The regions that the peer's links mirror without a backlog.
    pub abreast: BTreeSet<RegionName>,
    /// See [`RegionConfig::kafka_address`].
    pub kafka: Option<String>,
}

impl Region {
    /// Creates the region handle and the agent's event receiver. Nothing is dialled before the agent runs, and nothing
    /// is served before [`Region::set_host`].
    pub(crate) fn new(
        me: NodeIdentity,
        config: RegionConfig,
        placement: GroupHandle<Placement>,
        dialer: Arc<dyn Dialer>,
        vetting: Vetting,
        board: Arc<DurableBoard>,
        shards: Arc<dyn Shards>,
    ) -> (Self, mpsc::UnboundedReceiver<Event>) {
        let (events, heard) = mpsc::unbounded_channel();
        let region = Self(Arc::new(Inner {
            me: me.clone(),
            config,
            started: Instant::now(),
            placement,
            vetting: vetting.clone(),
            board,
            gaps: GapBoard::default(),
            shards,
            host: OnceLock::new(),
            links: OnceLock::new(),
            forwards: Forwards::of(me.boot),
            events,
            closed: CancellationToken::new(),
            connector: OnceLock::new(),
            connections: RwLock::default(),
            feeds: Feeds::default(),
            heard: RwLock::default(),
            heard_over: OpenStreams::default(),
            arrivals: Mutex::default(),
            asking: Mutex::default(),
        }));
        let weak = Arc::downgrade(&region.0);
        let events = Arc::new(move |node, event| {
            if let Some(inner) = weak.upgrade() {
                inner.on_peer(node, event);
            }
        });
        let _ = region.0.connector.set(Connector { me, dialer, vetting, events });
        (region, heard)
    }

    /// Returns the transport that shards use to reach their other replicas.
    pub fn peers(&self) -> Arc<dyn Peers> {
        Arc::new(ReplicaSender(Arc::downgrade(&self.0)))
    }

    /// Closes all connections and stops all feeds.
    pub fn close(&self) {
        self.0.closed.cancel();
        self.0.connections.write().clear();
        self.0.feeds.stop_all();
    }

    /// Registers the opened shards, which enables serving peers.
    pub fn set_host(&self, host: Arc<ShardHost>) {
        let _ = self.0.host.set(host);
    }

    /// Returns the ranges of events that this region has skipped.
    pub fn gaps(&self) -> &GapBoard {
        &self.0.gaps
    }

    /// Registers the inbound links, so that this node can report as a relay whether it is up to date.
    pub fn set_links(&self, links: &Arc<Links>) {
        let _ = self.0.links.set(Arc::downgrade(links));
    }

    /// Opens a connection to each node in placement and closes all others.
    pub(crate) fn reach_all(&self) {
        let Some(connector) = self.0.connector.get() else { return };
        let state = self.placement();
        self.0.arrivals.lock().look(state.nodes().map(|(node, _)| node));
        let mut connections = self.0.connections.write();
        let mut old = std::mem::take(&mut *connections);
        for (node, _) in state.nodes().filter(|(node, _)| *node != self.0.me.node) {
            let connection =
                old.remove(&node).unwrap_or_else(|| Arc::new(PeerConnection::new(connector, node)));
            connections.insert(node, connection);
        }
    }

    /// Returns where to send a shard's publishes.
    pub fn route(&self, shard: ShardId) -> Route {
        let handle = self.0.host.get().and_then(|host| host.get(shard));
        let progress = handle.as_ref().map(ShardHandle::progress);
        let placed = self.0.placement.state().shard(shard).and_then(|row| row.leader());
        let placed_in = placed.map_or(LeaderEpoch(0), |elected| elected.epoch);
        if let (Some(handle), Some(progress)) = (handle, &progress) {
            if progress.leads.is_some_and(|epoch| epoch >= placed_in) {
                // While the leader is not ready, the caller waits as for an election.
                let takes = progress.ready && self.has_recovered(shard);
                return if takes { Route::Here(handle) } else { Route::Nowhere };
            }
            if let Some((leader, epoch)) = progress.follows
                && epoch >= placed_in
            {
                return self.there(leader);
            }
            if progress.promised > placed_in {
                return Route::Nowhere;
            }
        }
        match placed {
            Some(elected) if elected.node != self.0.me.node => self.there(elected.node),
            _ => Route::Nowhere,
        }
    }

    /// Whether this region has recovered everything that its earlier incarnations are known to have had of a shard.
    pub(crate) fn has_recovered(&self, shard: ShardId) -> bool {
        let held = |before| Some(self.0.host.get()?.get(before)?.progress().applied);
        has_recovered(&self.0.shards.held_before(shard), held)
    }

    /// Routes to a remote leader. If it is unresponsive, the caller waits as for an election.
    fn there(&self, node: NodeId) -> Route {
        if self.is_heard(node) { Route::There(node) } else { Route::Nowhere }
    }

    /// Returns the number of shards without a known, responsive leader.
    pub fn leaderless(&self) -> usize {
        let progress = |shard| Some(self.0.host.get()?.get(shard)?.progress());
        let is_led = |shard, row: &ShardRow| {
            let known = progress(shard);
            let placed = row.leader().map(|elected| elected.node);
            let follows = known.as_ref().and_then(|known| known.follows).map(|(node, _)| node);
            known.is_some_and(|known| known.leads.is_some())
                || follows.or(placed).is_some_and(|node| self.is_heard(node))
        };
        self.placement().shards().filter(|(shard, row)| !is_led(*shard, row)).count()
    }

    /// Whether a node has missed fewer than [`MAX_MISSED_HEARTBEATS`] heartbeats.
    fn is_heard(&self, node: NodeId) -> bool {
        self.silent_for(node).is_some_and(|silent| silent < MISSED_BEATS * self.0.config.heartbeat)
    }

    /// Fails the publishes that were forwarded to nodes that no longer lead.
    pub(crate) fn leave_deposed(&self) {
        let state = self.placement();
        let leader = |shard| state.shard(shard).and_then(|row| row.leader()).map(|elected| elected.node);
        self.0.forwards.leave(Instant::now(), leader, |node| self.is_heard(node));
    }

    /// Forwards a batch to a shard's leader on another node, preserving the order of one caller's batches per node. The
    /// receiver gets the result, or closes if it may be lost.
    ///
    /// # Errors
    /// The node is unreachable, and nothing was sent.
    pub async fn forward(
        &self,
        to: NodeId,
        shard: ShardId,
        publish: Publish,
    ) -> Result<oneshot::Receiver<Result<Ack, Reject>>, PublishError> {
        let connection = self.0.connection(to).filter(|connection| connection.is_connected());
        let connection = connection.ok_or(PublishError::Rejected(Reject::NotLeader))?;
        let (id, answer) = self.0.forwards.begin(to, shard);
        let word = v1::Word {
            word: Some(v1::word::Word::Publish(v1::ForwardPublish {
                id,
                tenant: publish.tenant.0,
                stream_id: publish.stream.0,
                partition: publish.partition.0,
                batch: publish.batch,
                choice: publish.choice.map(choice_to_wire),
            })),
        };
        // A stalled node eventually stops reading and may have been replaced, so time out and let the caller route
        // again.
        let said =
            tokio::time::timeout(MISSED_BEATS * self.0.config.heartbeat, connection.say_bulk(word, None))
                .await;
        if !matches!(said, Ok(Some(_))) {
            self.0.forwards.answered(to, id, None);
            return Err(PublishError::Rejected(Reject::NotLeader));
        }
        Ok(answer)
    }

    /// Whether a node's disk is down to its reserve, as measured locally or as last reported.
    pub fn is_full(&self, node: NodeId) -> bool {
        if node == self.0.me.node {
            return self.0.host.get().is_some_and(|host| host.is_full());
        }
        self.0.heard.read().get(&node).is_some_and(|heard| heard.full)
    }

    /// Whether a shard's leader has a full disk, or too few members have space to form a majority.
    pub fn is_out_of_room(&self, shard: ShardId) -> bool {
        let state = self.placement();
        let Some(row) = state.shard(shard) else { return false };
        let has_room = |node: &&NodeId| !self.is_full(**node);
        row.leader().is_some_and(|elected| self.is_full(elected.node))
            || row.members.iter().filter(has_room).count() < majority(&row.members)
    }

    /// Validates the `Hello` of another node of this region against the connection's `extensions`.
    ///
    /// # Errors
    /// The peer is from another cluster, region or incarnation, has another node's certificate, or is rejected by the
    /// catalog.
    pub fn meet(&self, hello: &v1::Hello, extensions: &Extensions) -> Result<NodeId, ApiError> {
        let peer = self.greeted(hello, extensions)?;
        peer.check_neighbour(&self.0.me)?;
        Ok(peer.identity.node)
    }

    /// Validates the `Hello` of a node of any region.
    ///
    /// # Errors
    /// As for [`Region::validate_region_peer`], without the region checks.
    pub fn meet_anyone(&self, hello: &v1::Hello, extensions: &Extensions) -> Result<NodeId, ApiError> {
        Ok(self.greeted(hello, extensions)?.identity.node)
    }

    fn greeted(&self, hello: &v1::Hello, extensions: &Extensions) -> Result<PeerHello, ApiError> {
        let peer = PeerHello::received(hello, extensions)?;
        peer.check(&self.0.me)?;
        (self.0.vetting)(&peer)?;
        Ok(peer)
    }

    /// Whether a node is this one or has sent a heartbeat within `dead_after`.
    pub fn is_live(&self, node: NodeId) -> bool {
        node == self.0.me.node
            || self.silent_for(node).is_some_and(|silent| silent < self.0.config.dead_after)
    }

    /// Returns the time since a node's last heartbeat, or `None` if there has been none.
    pub(crate) fn silent_for(&self, node: NodeId) -> Option<Duration> {
        self.0.heard.read().get(&node).map(|heard| heard.at.elapsed())
    }

    /// Returns the `host:port` of each live node of the region that serves Kafka clients.
    pub fn kafka_addresses(&self) -> BTreeMap<NodeId, String> {
        let heard = self.0.heard.read();
        let live = heard.iter().filter(|(_, heard)| heard.at.elapsed() < self.0.config.dead_after);
        let others = live.filter_map(|(node, heard)| Some((*node, heard.kafka.clone()?)));
        others.chain(self.0.config.kafka.clone().map(|own| (self.0.me.node, own))).collect()
    }

    /// Returns the regions that a peer last reported to mirror without a backlog.
    pub(crate) fn abreast_of(&self, node: NodeId) -> BTreeSet<RegionName> {
        self.0.heard.read().get(&node).map(|heard| heard.abreast.clone()).unwrap_or_default()
    }

    /// Whether all live peers that report a catalog revision have reached `revision`.
    pub fn have_applied(&self, revision: u64) -> bool {
        let dead_after = self.0.config.dead_after;
        let heard = self.0.heard.read();
        let mut live = heard.values().filter(|heard| heard.at.elapsed() < dead_after);
        live.all(|heard| heard.catalog.is_none_or(|applied| applied >= revision))
    }

    /// Whether a shard's leader can look up a batch without storing it.
    pub fn looks_up(&self, shard: ShardId) -> bool {
        looks_up(&self.route(shard), &self.0.heard.read())
    }

    /// Whether a node is neither a voter nor a learner in the placement group, as known locally.
    pub fn has_let_go_of(&self, node: NodeId) -> bool {
        let status = self.0.placement.status();
        !status.voters.contains(&node) && !status.learners.contains(&node)
    }

    /// Returns a receiver that is notified of every change in the placement group.
    pub fn changed(&self) -> watch::Receiver<u64> {
        self.0.placement.changed()
    }

    /// Returns the placement group's voters and leader from the local Raft state, committed or not. `None` if the group
    /// has stopped.
    pub async fn standing(&self) -> Option<Standing> {
        self.0.placement.standing_of(self.0.me.node, Duration::ZERO).await
    }

    /// Returns the placement group's local status and its recently observed leader, without waiting.
    pub fn group(&self) -> (Status, Option<NodeId>) {
        (self.0.placement.status(), self.0.placement.leader())
    }

    /// The placement group's state, as this node knows it.
    pub fn placement(&self) -> Arc<Placement> {
        self.0.placement.state()
    }
}

impl Inner {
    pub fn connection(&self, node: NodeId) -> Option<Arc<PeerConnection>> {
        self.connections.read().get(&node).cloned()
    }

    /// Sends a control message to another node.
    pub fn say(&self, to: NodeId, word: v1::word::Word) {
        if let Some(connection) = self.connection(to) {
            connection.say(word);
        }
    }

    /// Sends a control message to all other nodes.
    pub fn say_all(&self, word: &v1::word::Word) {
        for connection in self.connections.read().values() {
            connection.say(word.clone());
        }
    }

    /// Returns the origin that this region writes as, or `None` before its shards are open.
    pub fn home(&self) -> Option<Origin> {
        Some(self.host.get()?.home())
    }

    /// Stores the status from a peer's heartbeat.
    pub fn heard(&self, node: NodeId, heard: Heard) {
        self.heard.write().insert(node, heard);
    }

    fn on_peer(&self, node: NodeId, event: PeerEvent) {
        match event {
            PeerEvent::Connected => {
                self.lead_again(node);
                self.ask_again(node);
                self.share_board(node);
            }
            PeerEvent::Broken => {
                self.forwards.lost(node);
                let _ = self.events.send(Event::Suspect(node));
            }
        }
    }

    /// Announces the local leaderships to a newly connected node, so that waiting followers ask again. The peer sees
    /// the connection open first, and replies to its early requests may have been lost.
    fn lead_again(&self, node: NodeId) {
        let Some(host) = self.host.get() else { return };
        for shard in host.all() {
            if let Some(epoch) = shard.progress().leads
                && let Some(word) = replica_to_wire(shard.id, &Message::Leads { epoch }).word
            {
                self.say(node, word);
            }
        }
    }

    /// Sends all durable marks and gaps to a node. One that has just started knows neither, and each link reports to
    /// only one node.
    fn share_board(&self, node: NodeId) {
        for (shard, region, mark) in self.board.all() {
            self.say(node, durable_to_wire(shard, &region, mark));
        }
        for gaps in self.gaps.all().chunks(GAPS_AT_ONCE) {
            self.say(node, v1::word::Word::Gaps(gaps::to_wire(gaps)));
        }
    }

    /// Makes the shards that follow `node` find their match point again, since messages may have been lost.
    pub fn ask_again(&self, node: NodeId) {
        let Some(host) = self.host.get() else { return };
        let shards = host.all();
        tokio::spawn(async move {
            for shard in shards {
                if shard.progress().follows.is_some_and(|(leader, _)| leader == node) {
                    shard.connected(node).await;
                }
            }
        });
    }
}

fn durable_to_wire(shard: ShardId, region: &RegionName, mark: DurableMark) -> v1::word::Word {
    let mark = v1::DurableMark {
        shard: Some(shard.into()),
        seq: mark.seq.0,
        events: mark.totals.events,
        bytes: mark.totals.bytes,
        hosting_incarnation: mark.hosting.0,
        leader_epoch: mark.hosting.1.0,
    };
    v1::word::Word::Durable(v1::RegionDurable { region: region.to_string(), mark: Some(mark) })
}

impl Neighbours for Region {
    fn share_durable(&self, shard: ShardId, region: &RegionName, mark: DurableMark) {
        self.0.say_all(&durable_to_wire(shard, region, mark));
    }

    fn is_placed_elsewhere(&self, shard: ShardId) -> bool {
        let (state, me) = (self.0.placement.state(), self.0.me.node);
        state.shard(shard).is_some_and(|row| !row.is_voter(me) && row.learner != Some(me))
    }

    fn holders(&self, shard: ShardId) -> Vec<NodeId> {
        let (state, me) = (self.0.placement.state(), self.0.me.node);
        let mut holders = state.shard(shard).map(|row| row.voters()).unwrap_or_default();
        holders.retain(|node| *node != me);
        // Do not refer remote regions to an unresponsive node unless there is no other.
        if holders.iter().any(|node| self.is_heard(*node)) {
            holders.retain(|node| self.is_heard(*node));
        }
        holders
    }

    fn has_all(&self, shard: ShardId) -> bool {
        self.is_whole(shard)
    }
}

/// The transport for replica messages. The reference is weak, because the region owns the shards that own this.
struct ReplicaSender(Weak<Inner>);

impl Peers for ReplicaSender {
    fn send(&self, shard: ShardId, to: NodeId, message: Message) {
        if let Some(inner) = self.0.upgrade()
            && let Some(word) = replica_to_wire(shard, &message).word
        {
            inner.say(to, word);
        }
    }

    fn feed(&self, shard: ShardId, to: NodeId, epoch: LeaderEpoch, after: Seq) {
        let Some(inner) = self.0.upgrade() else { return };
        let Some(host) = inner.host.get() else { return };
        if let (Some(connection), Some(handle)) = (inner.connection(to), host.get(shard)) {
            inner.feeds.start(to, Feed { shard: handle, reader: host.reader(), connection, epoch, after });
        }
    }

    fn stop_feeding(&self, shard: ShardId) {
        if let Some(inner) = self.0.upgrade() {
            inner.feeds.stop(shard);
        }
    }
}

/// Nodes of 0.1.0, recognised by not reporting a catalog revision, store every batch that they are asked about.
fn looks_up(route: &Route, heard: &BTreeMap<NodeId, Heard>) -> bool {
    let is_later = |heard: &Heard| heard.catalog.is_some();
    match route {
        Route::Here(_) => true,
        Route::There(leader) => heard.get(leader).is_none_or(is_later),
        // Any node may be elected.
        Route::Nowhere => heard.values().all(is_later),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_of_the_first_release_is_asked_for_no_batch_that_it_must_not_store() {
        let heard = |catalog| {
            let (at, abreast) = (Instant::now(), BTreeSet::new());
            Heard { at, full: false, catalog, abreast, kafka: None }
        };
        let mut region = BTreeMap::from([(NodeId(1), heard(Some(7))), (NodeId(2), heard(None))]);
        assert!(looks_up(&Route::There(NodeId(1)), &region));
        assert!(!looks_up(&Route::There(NodeId(2)), &region));
        assert!(!looks_up(&Route::Nowhere, &region), "the election may be the old one's");
        region.insert(NodeId(2), heard(Some(7)));
        assert!(looks_up(&Route::There(NodeId(2)), &region) && looks_up(&Route::Nowhere, &region));
    }
}
