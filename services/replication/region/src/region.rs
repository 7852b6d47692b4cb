//! What the parts of a region's shell share, and what the rest of the node uses of it.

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

/// A node is sent no publishes once it has missed so many heartbeats: it may stand still, and so would they.
const MISSED_BEATS: u32 = 4;
/// In one word.
const GAPS_AT_ONCE: usize = 1000;

/// How a region's nodes treat each other.
#[derive(Clone, Debug)]
pub struct RegionConfig {
    /// How often a node says that it is there.
    pub heartbeat: Duration,
    /// A node that was not heard for so long is dead.
    pub dead_after: Duration,
    /// A replica on a node that is dead for longer is made elsewhere.
    pub grace: Duration,
    /// Bytes of frames that other nodes may push ahead of what is stored here.
    pub replication_bytes: u64,
    /// Where Kafka's clients reach this node, as `host:port`; none: nowhere.
    pub kafka: Option<String>,
}

/// Where a shard's publishes go.
#[derive(Clone)]
pub enum Route {
    /// This node leads it.
    Here(ShardHandle),
    /// That node leads it, as far as is known here.
    There(NodeId),
    /// Nobody leads it, as far as is known here: an election is under way.
    Nowhere,
}

/// The nodes of this region. Cheap to clone.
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
    /// They ask this region where shards are, and so would keep each other.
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
    /// Damaged shards for which placement is being asked.
    pub asking: Mutex<BTreeSet<ShardId>>,
}

/// Over how many streams each other node speaks.
#[derive(Default)]
pub(crate) struct OpenStreams(Mutex<BTreeMap<NodeId, usize>>);

impl OpenStreams {
    pub fn begin(&self, node: NodeId) {
        *self.0.lock().entry(node).or_default() += 1;
    }

    /// How many others there are.
    pub fn end(&self, node: NodeId) -> usize {
        let mut open = self.0.lock();
        let count = open.entry(node).or_default();
        *count = count.saturating_sub(1);
        *count
    }
}

/// What a node last said of itself.
pub(crate) struct Heard {
    pub at: Instant,
    pub full: bool,
    /// How many changes of the catalog it has applied; none: an older version does not say.
    pub catalog: Option<u64>,
    /// The regions whose events its links bring as they come.
    pub abreast: BTreeSet<RegionName>,
    /// As in [`RegionConfig::kafka`].
    pub kafka: Option<String>,
}

impl Region {
    /// The region of `me`, and what its agent is to hear. Nothing is dialled before that runs, and nothing is answered before
    /// [`Region::set_host`].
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

    /// What the shards talk through.
    pub fn peers(&self) -> Arc<dyn Peers> {
        Arc::new(ReplicaSender(Arc::downgrade(&self.0)))
    }

    /// Says nothing and hears nothing any more.
    pub fn close(&self) {
        self.0.closed.cancel();
        self.0.connections.write().clear();
        self.0.feeds.stop_all();
    }

    /// The shards are open: from now on they are spoken for.
    pub fn set_host(&self, host: Arc<ShardHost>) {
        let _ = self.0.host.set(host);
    }

    /// What this region went on without.
    pub fn gaps(&self) -> &GapBoard {
        &self.0.gaps
    }

    /// The links into this region: whoever relays says whether they bring all.
    pub fn set_links(&self, links: &Arc<Links>) {
        let _ = self.0.links.set(Arc::downgrade(links));
    }

    /// Keeps a connection open to each node that placement knows, and to no other.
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

    /// Who leads a shard.
    pub fn route(&self, shard: ShardId) -> Route {
        let handle = self.0.host.get().and_then(|host| host.get(shard));
        let progress = handle.as_ref().map(ShardHandle::progress);
        let placed = self.0.placement.state().shard(shard).and_then(|row| row.leader());
        let placed_in = placed.map_or(LeaderEpoch(0), |elected| elected.epoch);
        if let (Some(handle), Some(progress)) = (handle, &progress) {
            if progress.leads.is_some_and(|epoch| epoch >= placed_in) {
                // Not yet ready: the caller waits for it, as for an election.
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

    /// Whether this region holds again what its incarnations before are known to have had of a shard.
    pub(crate) fn has_recovered(&self, shard: ShardId) -> bool {
        let held = |before| Some(self.0.host.get()?.get(before)?.progress().applied);
        has_recovered(&self.0.shards.held_before(shard), held)
    }

    /// A leader on another node; while that is not heard nobody knows, and the caller waits as for an election.
    fn there(&self, node: NodeId) -> Route {
        if self.is_heard(node) { Route::There(node) } else { Route::Nowhere }
    }

    /// How many shards have no leader that this node knows and hears.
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

    /// Whether a node's last heartbeats came.
    fn is_heard(&self, node: NodeId) -> bool {
        self.silent_for(node).is_some_and(|silent| silent < MISSED_BEATS * self.0.config.heartbeat)
    }

    /// Waits no longer for publishes that were handed to nodes which lead no more.
    pub(crate) fn leave_deposed(&self) {
        let state = self.placement();
        let leader = |shard| state.shard(shard).and_then(|row| row.leader()).map(|elected| elected.node);
        self.0.forwards.leave(Instant::now(), leader, |node| self.is_heard(node));
    }

    /// Hands a batch to a shard's leader on another node. Batches of one caller for one node keep the order of these
    /// calls. What it comes to arrives at the receiver, which ends without an answer where that may be lost.
    ///
    /// # Errors
    /// The node is not reached: nothing was sent.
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
        // A node that stands still takes nothing more at some point, and another may lead by now: whoever waits looks again.
        let said =
            tokio::time::timeout(MISSED_BEATS * self.0.config.heartbeat, connection.say_bulk(word, None))
                .await;
        if !matches!(said, Ok(Some(_))) {
            self.0.forwards.answered(to, id, None);
            return Err(PublishError::Rejected(Reject::NotLeader));
        }
        Ok(answer)
    }

    /// Whether the disk of a node of the region is at its reserve: this one's, or as another has said.
    pub fn is_full(&self, node: NodeId) -> bool {
        if node == self.0.me.node {
            return self.0.host.get().is_some_and(|host| host.is_full());
        }
        self.0.heard.read().get(&node).is_some_and(|heard| heard.full)
    }

    /// Whether what is published to a shard would be kept by no majority for want of room, or not by its leader, as far as is known here.
    pub fn is_out_of_room(&self, shard: ShardId) -> bool {
        let state = self.placement();
        let Some(row) = state.shard(shard) else { return false };
        let has_room = |node: &&NodeId| !self.is_full(**node);
        row.leader().is_some_and(|elected| self.is_full(elected.node))
            || row.members.iter().filter(has_room).count() < majority(&row.members)
    }

    /// Reads the Hello of another node of this region, which came over a connection with these extensions.
    ///
    /// # Errors
    /// It is none: another cluster, another region or incarnation of it, another node's certificate, or what the catalog knows against it.
    pub fn meet(&self, hello: &v1::Hello, extensions: &Extensions) -> Result<NodeId, ApiError> {
        let peer = self.greeted(hello, extensions)?;
        peer.check_neighbour(&self.0.me)?;
        Ok(peer.identity.node)
    }

    /// The same of any node of the cluster.
    ///
    /// # Errors
    /// As [`Region::meet`], but for the region.
    pub fn meet_anyone(&self, hello: &v1::Hello, extensions: &Extensions) -> Result<NodeId, ApiError> {
        Ok(self.greeted(hello, extensions)?.identity.node)
    }

    fn greeted(&self, hello: &v1::Hello, extensions: &Extensions) -> Result<PeerHello, ApiError> {
        let peer = PeerHello::received(hello, extensions)?;
        peer.check(&self.0.me)?;
        (self.0.vetting)(&peer)?;
        Ok(peer)
    }

    /// Whether a node of the region has said lately that it is there.
    pub fn is_live(&self, node: NodeId) -> bool {
        node == self.0.me.node
            || self.silent_for(node).is_some_and(|silent| silent < self.0.config.dead_after)
    }

    /// For how long another node of the region has said nothing; none: it was never heard.
    pub(crate) fn silent_for(&self, node: NodeId) -> Option<Duration> {
        self.0.heard.read().get(&node).map(|heard| heard.at.elapsed())
    }

    /// The nodes of the region that are there and take clients of Kafka, by number, with the `host:port` at which these reach them.
    pub fn kafka_addresses(&self) -> BTreeMap<NodeId, String> {
        let heard = self.0.heard.read();
        let live = heard.iter().filter(|(_, heard)| heard.at.elapsed() < self.0.config.dead_after);
        let others = live.filter_map(|(node, heard)| Some((*node, heard.kafka.clone()?)));
        others.chain(self.0.config.kafka.clone().map(|own| (self.0.me.node, own))).collect()
    }

    /// The regions whose events another node's links bring as they come, as it last said.
    pub(crate) fn abreast_of(&self, node: NodeId) -> BTreeSet<RegionName> {
        self.0.heard.read().get(&node).map(|heard| heard.abreast.clone()).unwrap_or_default()
    }

    /// Whether every other node of the region that is there has applied so many changes of the catalog, as far as each says that.
    pub fn have_applied(&self, revision: u64) -> bool {
        let dead_after = self.0.config.dead_after;
        let heard = self.0.heard.read();
        let mut live = heard.values().filter(|heard| heard.at.elapsed() < dead_after);
        live.all(|heard| heard.catalog.is_none_or(|applied| applied >= revision))
    }

    /// Whether a shard's leader says that it has a batch, and stores it only if it is to.
    pub fn looks_up(&self, shard: ShardId) -> bool {
        looks_up(&self.route(shard), &self.0.heard.read())
    }

    /// Whether the placement group's log and votes are done with a node, as this one knows it.
    pub fn has_let_go_of(&self, node: NodeId) -> bool {
        let status = self.0.placement.status();
        !status.voters.contains(&node) && !status.learners.contains(&node)
    }

    /// Changes whenever the placement group has done something.
    pub fn changed(&self) -> watch::Receiver<u64> {
        self.0.placement.changed()
    }

    /// Who votes in the placement group and who leads it, as this node's Raft knows it, committed or not; none: it is stopped.
    pub async fn standing(&self) -> Option<Standing> {
        self.0.placement.standing_of(self.0.me.node, Duration::ZERO).await
    }

    /// How the placement group stands, as this node sees it, and who leads it, as this node has heard lately. At once.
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

    /// Says something short to another node.
    pub fn say(&self, to: NodeId, word: v1::word::Word) {
        if let Some(connection) = self.connection(to) {
            connection.say(word);
        }
    }

    /// Says something short to every other node.
    pub fn say_all(&self, word: &v1::word::Word) {
        for connection in self.connections.read().values() {
            connection.say(word.clone());
        }
    }

    /// What this region writes as; none before its shards are open.
    pub fn home(&self) -> Option<Origin> {
        Some(self.host.get()?.home())
    }

    /// A node says that it is there.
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

    /// What was said to a node may be lost, answers with it: a connection is open at its other end before it is here, and who follows
    /// asks as soon as it is there. Those that still wait ask again.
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

    /// Whoever has just started knows of nothing that other regions have stored, and their links lead to one node each. Nor of what this region
    /// missed meanwhile.
    fn share_board(&self, node: NodeId) {
        for (shard, region, mark) in self.board.all() {
            self.say(node, durable_to_wire(shard, &region, mark));
        }
        for gaps in self.gaps.all().chunks(GAPS_AT_ONCE) {
            self.say(node, v1::word::Word::Gaps(gaps::to_wire(gaps)));
        }
    }

    /// What was said to or by a node may be lost: the shards that follow it ask again where they agree.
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
        // One that does not answer here is not worth a try from afar, unless it is all there is.
        if holders.iter().any(|node| self.is_heard(*node)) {
            holders.retain(|node| self.is_heard(*node));
        }
        holders
    }

    fn has_all(&self, shard: ShardId) -> bool {
        self.is_whole(shard)
    }
}

/// What the shards say goes through this. It keeps no region alive: the region's host keeps the shards, and they this.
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

/// Nodes of 0.1.0, which do not say how far their catalog is, store whatever they are asked about.
fn looks_up(route: &Route, heard: &BTreeMap<NodeId, Heard>) -> bool {
    let is_later = |heard: &Heard| heard.catalog.is_some();
    match route {
        Route::Here(_) => true,
        Route::There(leader) => heard.get(leader).is_none_or(is_later),
        // Anybody may be elected.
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
