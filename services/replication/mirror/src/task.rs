//! The task that drives a link. It executes the effects of [`Connections`] and chooses the node for the main
//! connection.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, FuturesUnordered};
use futures::{FutureExt as _, StreamExt as _};
use meridian_shard::{ShardHandle, Totals};
use meridian_types::{Clock, Hlc, NodeId, RegionName, Seq, ShardId, Timestamp};
use meridian_wire::v1;
use rand::RngExt as _;
use tokio::sync::{mpsc, watch};
use tokio_stream::StreamMap;
use tonic::Status;
use v1::link_request::Request as Out;
use v1::link_response::Response as In;

use crate::connections::{ConnectionId, Connections, ConnectionsEffect, ConnectionsInput};
use crate::detour::{Detours, Others};
use crate::direct_line::DirectLine;
use crate::hello::{NodeIdentity, Vetting};
use crate::link::{CopyState, LinkEffect, LinkInput};
use crate::protocol::{RefusedReason, SourceMark};
use crate::session::{Dialer, Session, describe, open};
use crate::sources::{Source, Sources};
use crate::split_frames;
use crate::status::LinkStatus;

const TICK: Duration = Duration::from_millis(100);
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(3);
/// Frame payloads smaller than this are copied out of the receive buffer.
const COPIED: usize = 64 * 1024;
const CONNECT_WITHIN: Duration = Duration::from_secs(10);
/// Shorter than [`CONNECT_TIMEOUT`], because shards are waiting and other nodes may hold them too.
const ANOTHER_WITHIN: Duration = Duration::from_secs(5);
/// Caps the holder list from a peer. No shard has this many replicas.
const HOLDERS_MAX: usize = 64;

/// A connection's responses, followed by `Ok(None)` when it ends.
type Responses = BoxStream<'static, Result<Option<v1::LinkResponse>, Status>>;
type Connecting = BoxFuture<'static, Result<Session, String>>;
/// A pending dial of an extra connection, tagged with its node and attempt number.
type Opening = BoxFuture<'static, (NodeId, u64, Result<Session, String>)>;

/// The sending half of a connection.
struct Outbound {
    source: Source,
    requests: mpsc::UnboundedSender<v1::LinkRequest>,
}

/// Drives the connections of one link.
pub(crate) struct LinkTask {
    parts: LinkParts,
    copies: HashMap<ShardId, ShardHandle>,
    detours: Detours,
    outbound: HashMap<ConnectionId, Outbound>,
    responses: StreamMap<ConnectionId, Responses>,
    /// The current attempt number and target of each extra connection being dialled.
    opening: HashMap<NodeId, (u64, Source)>,
    attempts: u64,
    direct_line: DirectLine,
    /// Pings carry the time elapsed since this instant, which is immune to wall-clock steps.
    opened: Instant,
}

/// The dependencies and state from which a [`LinkTask`] is built.
pub(crate) struct LinkParts {
    pub me: NodeIdentity,
    /// The region whose frames the link mirrors.
    pub region: RegionName,
    pub dialer: Arc<dyn Dialer>,
    pub clock: Arc<dyn Clock>,
    pub vetting: Vetting,
    pub sources: Sources,
    pub connections: Connections,
    pub status: watch::Sender<LinkStatus>,
    /// Fetches frames that the source has dropped from other nodes.
    pub others: Option<Arc<Others>>,
}

impl LinkTask {
    /// Creates the task of a disconnected link.
    pub fn new(parts: LinkParts) -> Self {
        Self {
            detours: Detours::new(parts.others.clone()),
            parts,
            copies: HashMap::new(),
            outbound: HashMap::new(),
            responses: StreamMap::new(),
            opening: HashMap::new(),
            attempts: 0,
            direct_line: DirectLine::new(),
            opened: Instant::now(),
        }
    }

    /// Runs the link until aborted. `events` delivers the state of the mirrored shards.
    pub async fn run(mut self, mut events: mpsc::Receiver<(ShardHandle, CopyState)>) {
        let mut ticks = tokio::time::interval(TICK);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let first = self.parts.sources.next();
        let mut connecting: Option<Connecting> = Some(self.connect(first, Duration::ZERO, CONNECT_WITHIN));
        // While frames come through a relay, their origin is tried again.
        let mut returning: Option<Connecting> = None;
        // Replaces a healthy main connection when it reaches its maximum age.
        let mut renewing: Option<Connecting> = None;
        let mut opening: FuturesUnordered<Opening> = FuturesUnordered::new();
        loop {
            let mut effects = Vec::new();
            let mut lost = None;
            let clock = self.parts.clock.clone();
            tokio::select! {
                Some((copy, state)) = events.recv() => {
                    let shard = copy.id;
                    self.copies.entry(shard).or_insert(copy);
                    self.parts.connections.step(ConnectionsInput::Copy(shard, state), clock.now(), &mut effects);
                }
                _ = ticks.tick() => {
                    let now = clock.now();
                    self.parts.connections.step(ConnectionsInput::Tick, now, &mut effects);
                    self.show(now);
                }
                connected = async { connecting.as_mut().expect("checked by the guard").await }, if connecting.is_some() => {
                    connecting = None;
                    match connected {
                        Ok(session) => {
                            tracing::info!(region = %self.parts.region, node = %session.source.node, through = %session.source.region, "the link is connected");
                            if !self.parts.sources.is_direct(&session.source) {
                                returning = Some(self.connect_directly());
                            }
                            renewing = self.connect_anew(&session.source);
                            self.connected(ConnectionId::Main, session, &mut effects);
                        }
                        Err(why) => {
                            // Skip the first failure, which is common at startup. Log the second and every tenth after
                            // it, so that a long outage does not flood the log.
                            if self.parts.sources.failures() % 10 == 1 {
                                tracing::warn!(region = %self.parts.region, why, "the link failed to connect; retrying");
                            }
                            self.parts.sources.failed();
                            connecting = Some(self.connect_next());
                        }
                    }
                }
                connected = async { returning.as_mut().expect("checked by the guard").await }, if returning.is_some() => {
                    returning = None;
                    match connected {
                        Ok(session) => {
                            tracing::info!(region = %self.parts.region, node = %session.source.node, "the origin is reachable again: no longer using a relay");
                            self.leave_relay(&mut effects);
                            renewing = self.connect_anew(&session.source);
                            self.connected(ConnectionId::Main, session, &mut effects);
                        }
                        Err(_) => returning = Some(self.connect_directly()),
                    }
                }
                connected = async { renewing.as_mut().expect("checked by the guard").await }, if renewing.is_some() => {
                    let source = self.outbound.get(&ConnectionId::Main).map(|outbound| outbound.source.clone());
                    renewing = source.and_then(|source| self.connect_anew(&source));
                    if let Ok(session) = connected {
                        tracing::debug!(region = %self.parts.region, "replaced an old connection of the link with a new one");
                        self.end(ConnectionId::Main);
                        let lost = ConnectionsInput::Lost(ConnectionId::Main);
                        self.parts.connections.step(lost, clock.now(), &mut effects);
                        self.connected(ConnectionId::Main, session, &mut effects);
                    }
                }
                Some((node, attempt, result)) = opening.next(), if !opening.is_empty() => {
                    if self.opening.get(&node).is_some_and(|(counts, _)| *counts == attempt) {
                        self.opening.remove(&node);
                        match result {
                            Ok(session) => {
                                tracing::info!(region = %self.parts.region, %node, "added a connection to the link");
                                self.connected(ConnectionId::To(node), session, &mut effects);
                            }
                            Err(why) => {
                                tracing::debug!(region = %self.parts.region, %node, why, "an additional connection of the link failed to connect");
                                self.parts.connections.step(ConnectionsInput::Lost(ConnectionId::To(node)), clock.now(), &mut effects);
                            }
                        }
                    }
                }
                Some((id, message)) = self.responses.next(), if !self.responses.is_empty() => {
                    let why = match message {
                        Ok(Some(v1::LinkResponse { response: Some(response) })) => {
                            self.response(id, response, clock.now(), &mut effects).err()
                        }
                        Ok(Some(_)) => None,
                        Ok(None) => Some("the peer closed the connection".to_owned()),
                        Err(status) => Some(describe(&status)),
                    };
                    match (id, why) {
                        (_, None) => {}
                        (ConnectionId::Main, why) => lost = why,
                        (ConnectionId::To(node), Some(why)) => {
                            tracing::info!(region = %self.parts.region, %node, why, "lost one of the link's connections");
                            self.end(id);
                            self.parts.connections.step(ConnectionsInput::Lost(id), clock.now(), &mut effects);
                        }
                    }
                }
            }
            if let Some(why) = self.execute(effects, &mut opening).await {
                lost = Some(why);
            }
            if let Some(why) = lost {
                tracing::warn!(region = %self.parts.region, why, "the link is lost; reconnecting");
                self.end(ConnectionId::Main);
                let now = clock.now();
                let mut effects = Vec::new();
                self.parts.connections.step(ConnectionsInput::Lost(ConnectionId::Main), now, &mut effects);
                self.parts.sources.failed();
                if self.direct_line.lost() {
                    self.parts.sources.relapse();
                }
                self.show(now);
                (returning, renewing) = (None, None);
                connecting = Some(self.connect_next());
                // The main connection is already closed, so the result can be ignored.
                let _ = self.execute(effects, &mut opening).await;
            }
        }
    }

    fn connected(&mut self, id: ConnectionId, session: Session, effects: &mut Vec<ConnectionsEffect>) {
        let Session { source, requests, responses } = session;
        // `StreamMap` silently removes finished streams, so append an explicit end marker.
        let end = stream::once(async { Ok(None) });
        let responses = responses.map(|response| response.map(Some)).chain(end);
        self.responses.insert(id, responses.boxed());
        self.outbound.insert(id, Outbound { source, requests });
        self.parts.connections.step(ConnectionsInput::Connected(id), self.parts.clock.now(), effects);
    }

    fn end(&mut self, id: ConnectionId) {
        self.outbound.remove(&id);
        self.responses.remove(&id);
    }

    /// Closes the main connection and all others through a relay, now that the origin is reachable.
    fn leave_relay(&mut self, effects: &mut Vec<ConnectionsEffect>) {
        let now = self.parts.clock.now();
        self.direct_line.tried();
        self.end(ConnectionId::Main);
        self.parts.connections.step(ConnectionsInput::Lost(ConnectionId::Main), now, effects);
        let open = self.outbound.iter().filter_map(|(id, outbound)| match id {
            ConnectionId::To(node) => Some((*node, &outbound.source)),
            ConnectionId::Main => None,
        });
        let all = open.chain(self.opening.iter().map(|(node, (_, source))| (*node, source)));
        let relayed: Vec<NodeId> =
            all.filter(|(_, source)| !self.parts.sources.is_direct(source)).map(|(node, _)| node).collect();
        for node in relayed {
            self.parts.connections.step(ConnectionsInput::Retire(node), now, effects);
        }
    }

    /// Returns an exponential backoff with full jitter, so that a recovering region is not dialled by all nodes at
    /// once.
    fn backoff(&self) -> Duration {
        let ceiling =
            BACKOFF_MAX.min(BACKOFF_MIN * 2u32.saturating_pow(self.parts.sources.failures().min(10)));
        rand::rng().random_range(BACKOFF_MIN / 2..=ceiling)
    }

    fn connect_next(&mut self) -> Connecting {
        let (source, wait) = (self.parts.sources.next(), self.backoff());
        self.connect(source, wait, CONNECT_WITHIN)
    }

    fn connect_directly(&mut self) -> Connecting {
        let source = self.parts.sources.next_direct();
        self.connect(source, self.direct_line.wait(), CONNECT_WITHIN)
    }

    /// Schedules a replacement connection to the same node. Returns `None` if connections have no maximum age.
    fn connect_anew(&self, source: &Source) -> Option<Connecting> {
        let age = self.parts.dialer.renew_after()?;
        Some(self.connect(Some(source.clone()), age, CONNECT_WITHIN))
    }

    /// Dials an extra connection to a node in the main connection's region.
    fn open_another(&mut self, node: NodeId, within: Duration) -> Option<Opening> {
        let source = self.parts.sources.node_beside(&self.outbound.get(&ConnectionId::Main)?.source, node)?;
        self.attempts += 1;
        let attempt = self.attempts;
        self.opening.insert(node, (attempt, source.clone()));
        let wait = rand::rng().random_range(Duration::ZERO..=within);
        let connecting = self.connect(Some(source), wait, ANOTHER_WITHIN);
        Some(connecting.map(move |result| (node, attempt, result)).boxed())
    }

    fn show(&mut self, now: Timestamp) {
        if self.direct_line.is_on_trial() && self.parts.connections.is_level() {
            self.direct_line.delivered();
        }
        let through = self.outbound.get(&ConnectionId::Main).map(|outbound| outbound.source.region.clone());
        let relay = through.filter(|region| *region != self.parts.region);
        self.parts.status.send_replace(LinkStatus { relay, ..self.parts.connections.status(now) });
    }

    fn connect(&self, source: Option<Source>, wait: Duration, within: Duration) -> Connecting {
        let (dialer, me, vetting) =
            (self.parts.dialer.clone(), self.parts.me.clone(), self.parts.vetting.clone());
        Box::pin(async move {
            tokio::time::sleep(wait).await;
            let source = source.ok_or("the remote region has no known nodes")?;
            tokio::time::timeout(within, open(dialer, me, vetting, source))
                .await
                .unwrap_or_else(|_| Err(format!("no response within {} s", within.as_secs())))
        })
    }

    fn response(
        &mut self,
        id: ConnectionId,
        response: In,
        now: Timestamp,
        effects: &mut Vec<ConnectionsEffect>,
    ) -> Result<(), String> {
        let shard_of = |shard: Option<&v1::ShardRef>| {
            let shard = shard.ok_or("a message does not specify a shard")?;
            ShardId::try_from(shard).map_err(|error| error.to_string())
        };
        let input = match response {
            In::Hello(_) => return Err("received a second Hello".to_owned()),
            In::Frames(message) => {
                let shard = shard_of(message.shard.as_ref())?;
                // Small frames share a receive buffer with other data, which they would keep alive while cached in the
                // log's tail.
                let bytes = message.frames;
                let bytes = if bytes.len() < COPIED { Bytes::copy_from_slice(&bytes) } else { bytes };
                // A message corrupted in transit is discarded, and fetched again on a new connection.
                let frames = split_frames(bytes, message.count).map_err(|error| error.to_string())?;
                if id == ConnectionId::Main {
                    // Reset the backoff only after a valid message, so that a peer sending only bad ones is not
                    // redialled ten times per second.
                    self.parts.sources.progressed();
                }
                LinkInput::Frames { shard, frames }
            }
            In::Mark(mark) => {
                let shard = shard_of(mark.shard.as_ref())?;
                let totals = Totals { events: mark.events, bytes: mark.bytes };
                let (seq, hlc) = (Seq(mark.committed_seq), Hlc(mark.hlc));
                // Version 0.1.0 omits the flag. A node of the origin usually has everything.
                let is_all = mark.is_all.unwrap_or_else(|| self.is_direct(id));
                LinkInput::Mark(shard, SourceMark { seq, totals, hlc, is_origin_leader: false, is_all })
            }
            In::Refused(refused) => {
                let shard = shard_of(refused.shard.as_ref())?;
                let reason = match refused.reason() {
                    v1::shard_refused::Reason::ChainDiffers => RefusedReason::ChainDiffers,
                    v1::shard_refused::Reason::OriginShorter => RefusedReason::OriginShorter,
                    v1::shard_refused::Reason::Damaged => RefusedReason::Damaged,
                    v1::shard_refused::Reason::UnknownShard => RefusedReason::UnknownShard,
                    v1::shard_refused::Reason::Behind | v1::shard_refused::Reason::Unspecified => {
                        RefusedReason::Behind
                    }
                };
                let (last, message) = (Seq(refused.last_seq), refused.message);
                let holders = self.known(id, &refused.holders);
                let refused = ConnectionsInput::Refused { on: id, shard, reason, last, message, holders };
                self.parts.connections.step(refused, now, effects);
                return Ok(());
            }
            In::Withdrawn(credit) => LinkInput::Withdrawn(credit.bytes),
            In::Pong(pong) => {
                let sent = Duration::from_micros(pong.nonce);
                let round_trip = self.opened.elapsed().checked_sub(sent);
                LinkInput::Pong(round_trip.ok_or("received a reply to a ping that was never sent")?)
            }
        };
        self.parts.connections.step(ConnectionsInput::Heard(id, input), now, effects);
        Ok(())
    }

    /// Filters the holders that a source reports to the other known nodes of its region.
    fn known(&self, id: ConnectionId, named: &[u32]) -> Vec<NodeId> {
        let Some(outbound) = self.outbound.get(&id) else { return Vec::new() };
        let named = named.iter().take(HOLDERS_MAX).map(|node| NodeId(*node));
        let others = named.filter(|node| *node != outbound.source.node);
        let mut known: Vec<NodeId> =
            others.filter(|node| self.parts.sources.node_beside(&outbound.source, *node).is_some()).collect();
        known.sort_unstable();
        known.dedup();
        known
    }

    fn is_direct(&self, id: ConnectionId) -> bool {
        self.outbound.get(&id).is_some_and(|outbound| self.parts.sources.is_direct(&outbound.source))
    }

    /// Executes the link's effects. Returns the reason if the main connection must be dropped.
    async fn execute(
        &mut self,
        effects: Vec<ConnectionsEffect>,
        opening: &mut FuturesUnordered<Opening>,
    ) -> Option<String> {
        let mut lost = None;
        let mut effects = VecDeque::from(effects);
        while let Some(effect) = effects.pop_front() {
            let (id, effect) = match effect {
                ConnectionsEffect::On(id, effect) => (id, effect),
                ConnectionsEffect::Open(node, within) => {
                    if let Some(attempt) = self.open_another(node, within) {
                        opening.push(attempt);
                    } else {
                        let mut more = Vec::new();
                        let lost = ConnectionsInput::Lost(ConnectionId::To(node));
                        self.parts.connections.step(lost, self.parts.clock.now(), &mut more);
                        effects.extend(more);
                    }
                    continue;
                }
                ConnectionsEffect::Close(node) => {
                    self.opening.remove(&node);
                    self.end(ConnectionId::To(node));
                    continue;
                }
            };
            let request = match effect {
                LinkEffect::Append(shard, epoch, frames) => {
                    if id == ConnectionId::Main && self.is_direct(id) {
                        self.direct_line.delivered();
                    }
                    if let Some(copy) = self.copies.get(&shard)
                        && !self.detours.copy(copy, epoch, frames).await
                    {
                        lost = Some("the node is stopping".to_owned());
                    }
                    continue;
                }
                LinkEffect::Reconnect => {
                    // The effects for the other connections are still executed.
                    lost = Some("the link made no progress although events are waiting".to_owned());
                    continue;
                }
                LinkEffect::Fetch { shard, from, chain_before } => Out::Fetch(v1::FetchShard {
                    shard: Some(shard.into()),
                    from_seq: from.0,
                    chain_before: chain_before.0.to_vec().into(),
                    through_seq: 0,
                }),
                LinkEffect::Credit(bytes) => Out::Credit(v1::LinkCredit { bytes }),
                LinkEffect::Withdraw(bytes) => Out::Withdraw(v1::LinkCredit { bytes }),
                // Only the origin tracks durable marks, so relays are not told.
                LinkEffect::Durable(..) if !self.is_direct(id) => continue,
                LinkEffect::Durable(shard, mark) => Out::Durable(v1::DurableMark {
                    shard: Some(shard.into()),
                    seq: mark.seq.0,
                    events: mark.totals.events,
                    bytes: mark.totals.bytes,
                    hosting_incarnation: mark.hosting.0,
                    leader_epoch: mark.hosting.1.0,
                }),
                LinkEffect::Stop(shard) => Out::Stop(v1::StopShard { shard: Some(shard.into()) }),
                LinkEffect::Ping => Out::Ping(v1::Ping { nonce: self.opened.elapsed().as_micros() as u64 }),
            };
            if let Some(outbound) = self.outbound.get(&id) {
                // A closed connection is detected on the response stream instead.
                let _ = outbound.requests.send(v1::LinkRequest { request: Some(request) });
            }
        }
        lost
    }
}
