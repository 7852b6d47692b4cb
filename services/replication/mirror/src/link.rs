//! The mirror's end of a link (sans-IO): fetches and appends frames, grants credit and detects stalls.
//!
//! Frames go to the shard's replica, which either appends frame n+1 after frame n or faults. A fault permanently stops
//! only that shard.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use meridian_shard::Totals;
use meridian_storage::{Chain, Frame};
use meridian_types::{Hlc, LeaderEpoch, Seq, ShardId, Timestamp};

use crate::DurableMark;
use crate::credit::Credit;
use crate::frame_ages::FrameAges;
use crate::frames::is_run;
use crate::protocol::{RefusedReason, SourceMark};
use crate::status::{FaultReason, LinkState, LinkStatus, ShardFault};

/// Settings of a link.
#[derive(Clone, Copy, Debug)]
pub struct LinkConfig {
    /// Maximum bytes in flight or waiting to be stored.
    pub credit_bytes: u64,
    /// A link with frames to read reconnects after this long without progress.
    pub stall_ms: u64,
    /// Delay before a shard is fetched again from a source that is behind.
    pub retry_ms: u64,
    /// This region's incarnation, for durable marks.
    pub hosting_incarnation: u32,
}

/// The state of a mirrored shard in this region.
#[derive(Clone, Debug)]
pub struct CopyState {
    /// The last appended frame.
    pub appended: Seq,
    /// The chain hash at `appended`.
    pub chain: Chain,
    /// The last frame that is applied and on stable storage at a majority of this region's replicas. Zero while some
    /// applied frames are not yet stored that way.
    pub durable: Seq,
    /// The last applied frame.
    pub applied: Seq,
    /// Totals up to `applied`.
    pub totals: Totals,
    /// The HLC of the last applied frame.
    pub hlc: Hlc,
    /// The epoch in which this node leads the mirror. If `None`, the mirror accepts no frames here.
    pub leads: Option<LeaderEpoch>,
    /// Whether another node of this region leads the mirror and fetches the shard.
    pub follows: bool,
    /// Whether the origin has stopped writing under this incarnation. No source then owes more than it has, and each
    /// region fetches from every other.
    pub is_past: bool,
    /// The reason why the mirror no longer accepts frames.
    pub fault: Option<ShardFault>,
}

/// An input to [`LinkCore::step`].
#[derive(Clone, Debug)]
pub enum LinkInput {
    /// The peer's Hello was accepted.
    Connected,
    /// The connection was lost.
    Disconnected,
    /// A mirrored shard is ready, has stored more frames, or has faulted.
    Copy(ShardId, CopyState),
    /// Frames arrived and passed their CRC checks.
    Frames {
        shard: ShardId,
        frames: Vec<Frame>,
    },
    /// The source reports its position in a shard.
    Mark(ShardId, SourceMark),
    /// The source rejected the fetch of a shard.
    Refused {
        shard: ShardId,
        reason: RefusedReason,
        /// The last seq that the source has.
        last: Seq,
        /// Human-readable explanation.
        message: String,
    },
    /// Sets the connection's share of the link's credit, in bytes.
    Allot(u64),
    /// The source returned this much credit in reply to a withdrawal.
    Withdrawn(u64),
    /// A ping was answered after this round-trip time.
    Pong(Duration),
    /// Timer tick, about ten times per second.
    Tick,
}

/// An action that a [`LinkCore`] asks its driver to perform.
#[derive(Clone, Debug)]
pub enum LinkEffect {
    /// Request a shard from the source.
    Fetch {
        shard: ShardId,
        /// The first requested seq.
        from: Seq,
        /// The chain hash of the frame before `from`.
        chain_before: Chain,
    },
    /// Grant the source this many more bytes.
    Credit(u64),
    /// Ask the source to return up to this much unused credit.
    Withdraw(u64),
    /// Cancel the fetch of a shard.
    Stop(ShardId),
    /// Append frames to the mirror, under the leader epoch in which they were fetched.
    Append(ShardId, LeaderEpoch, Vec<Frame>),
    /// Tell the source what is durable here.
    Durable(ShardId, DurableMark),
    /// Send a ping to measure the round-trip time.
    Ping,
    /// Drop the connection and reconnect, because it makes no progress.
    Reconnect,
}

#[derive(Debug)]
enum Fetching {
    /// Not to be fetched before this time.
    Paused(Timestamp),
    /// A fetch has been sent.
    Asked {
        /// The next frame expected.
        next: Seq,
        /// When the fetch was sent, until the source confirms that the chains match.
        unanswered: Option<Timestamp>,
    },
    /// Not fetched again until an operator intervenes.
    Faulted,
    /// Moving to another connection once the buffered frames are stored.
    Parting,
}

/// A shard's state while it moves between connections.
#[derive(Debug)]
pub(crate) struct DetachedShard {
    mirrored: Mirrored,
    fault: Option<ShardFault>,
}

/// What a shard waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Waits {
    /// No frames are known to be missing, or this node does not mirror the shard.
    ForNothing,
    /// Waiting for frames from a source that has accepted the fetch.
    Fed,
    /// Frames are or may be missing, and no source is sending them.
    Unfed,
}

#[derive(Debug)]
struct Mirrored {
    copy: CopyState,
    fetching: Fetching,
    mark: Option<SourceMark>,
    /// Whether the source has reported its position on this connection. Until then the lag is unknown.
    heard: bool,
    /// Since when the source has rejected every fetch of this shard.
    refused_since: Option<Timestamp>,
    /// When the source last accepted a fetch. It owes frames only from then on.
    agreed_at: Timestamp,
    /// The HLC of the source's mark when this mirror was first observed to lag.
    behind_since: Option<Hlc>,
    /// When the source's log was seen to grow.
    ages: FrameAges,
    /// Last seq and size of each batch that is handed to the shard but not yet durable. Its credit is released once it
    /// is.
    in_hand: VecDeque<(Seq, u64)>,
    /// The durable seq last reported on this connection, and when.
    told: Option<(Seq, Timestamp)>,
}

impl Mirrored {
    /// Whether the source has reported its position, or another node mirrors this shard.
    fn is_told(&self) -> bool {
        self.heard || self.copy.follows
    }

    /// Whether the source has reported frames that are not durable here.
    fn is_behind(&self) -> bool {
        self.mark.is_some_and(|mark| mark.seq > self.copy.durable)
    }

    /// Whether the source's mark gives the full lag: the source is still reporting and is level with the origin.
    fn is_known(&self) -> bool {
        let goes_on = matches!(self.fetching, Fetching::Asked { unanswered: None, .. });
        // No source can vouch for an origin that has stopped writing.
        let is_all = self.mark.is_some_and(|mark| mark.is_all);
        self.copy.follows || (self.heard && (self.copy.is_past || (goes_on && is_all)))
    }

    /// Returns the events and bytes that the source has reported and that are missing here.
    fn lacks(&self) -> Totals {
        let (told, has) = (self.mark.unwrap_or_default().totals, self.copy.totals);
        Totals { events: told.events.saturating_sub(has.events), bytes: told.bytes.saturating_sub(has.bytes) }
    }

    /// Returns the age of the oldest missing frame, if known. It was written after the mirror's last frame and no later
    /// than the mark that first reported it.
    fn age(&self, now: Timestamp) -> Option<Duration> {
        let told = self.behind_since.or(self.mark.map(|mark| mark.hlc)).unwrap_or_default();
        self.ages.age(self.copy.applied.next(), told.max(self.copy.hlc).time(), now)
    }
}

/// The mirror's end of one connection of a link.
#[derive(Debug)]
pub struct LinkCore {
    config: LinkConfig,
    connected: bool,
    shards: BTreeMap<ShardId, Mirrored>,
    credit: Credit,
    faults: BTreeMap<ShardId, ShardFault>,
    last_progress: Timestamp,
    /// When the peer last sent anything. It answers pings and repeats its marks, so silence means a broken link.
    last_heard: Timestamp,
    last_ping: Timestamp,
    /// The latest time observed, to detect the clock jumping back.
    latest: Timestamp,
    stalled: bool,
    /// Number of stall reconnects in quick succession. Frames of one shard do not reset it: on a slow link they arrive
    /// first on each new connection, while another shard's message is stuck behind them.
    stalls_in_a_row: u32,
    /// When the link last connected, stalled or had its stall count reset.
    quiet_since: Timestamp,
    status: LinkStatus,
}

const PING_EVERY_MS: u64 = 1000;
/// After this long without a message the source's marks count as stale, since it answers pings and repeats its marks at
/// the ping interval.
const SILENT_MS: u64 = 3 * PING_EVERY_MS;
/// Minimum interval between durable reports for a shard. A suppressed report is sent on the next tick.
const DURABLE_EVERY_MS: u64 = 10;
/// How often the stall timeout may double, so that a link too slow for one message per `stall_ms` eventually delivers
/// it.
const DOUBLINGS: u32 = 4;

impl LinkCore {
    /// Creates a disconnected link.
    pub fn new(config: LinkConfig) -> Self {
        Self {
            config,
            connected: false,
            shards: BTreeMap::new(),
            credit: Credit::new(config.credit_bytes),
            faults: BTreeMap::new(),
            last_progress: Timestamp(0),
            last_heard: Timestamp(0),
            last_ping: Timestamp(0),
            latest: Timestamp(0),
            stalled: false,
            stalls_in_a_row: 0,
            quiet_since: Timestamp(0),
            status: LinkStatus::default(),
        }
    }

    /// Handles one input and appends the resulting effects to `out`.
    pub fn step(&mut self, input: LinkInput, now: Timestamp, out: &mut Vec<LinkEffect>) {
        self.notice_a_jump_back(now);
        let is_ours = matches!(
            input,
            LinkInput::Disconnected | LinkInput::Copy(..) | LinkInput::Allot(_) | LinkInput::Tick
        );
        if !is_ours {
            self.last_heard = now;
        }
        match input {
            LinkInput::Connected => self.connected(now, out),
            LinkInput::Disconnected => self.disconnected(now),
            LinkInput::Copy(shard, copy) => self.copy(shard, copy, now, out),
            LinkInput::Frames { shard, frames } => self.frames(shard, frames, now, out),
            LinkInput::Mark(shard, mark) => self.mark(shard, mark, now),
            LinkInput::Refused { shard, reason, last, message } => {
                self.refused(shard, reason, last, message, now);
            }
            LinkInput::Allot(bytes) => {
                self.credit.allot(bytes);
                self.settle_credit(1, now, out);
            }
            LinkInput::Withdrawn(bytes) => {
                self.credit.withdrawn(bytes);
                self.settle_credit(1, now, out);
            }
            LinkInput::Pong(round_trip) => self.status.round_trip = Some(round_trip),
            LinkInput::Tick => self.tick(now, out),
        }
    }

    /// Clamps all timers to `now` after the clock has jumped back. They would otherwise be delayed by the length of the
    /// jump.
    fn notice_a_jump_back(&mut self, now: Timestamp) {
        if now < self.latest {
            self.last_progress = self.last_progress.min(now);
            self.last_heard = self.last_heard.min(now);
            self.quiet_since = self.quiet_since.min(now);
            self.credit.forgive(now);
            for mirrored in self.shards.values_mut() {
                mirrored.agreed_at = mirrored.agreed_at.min(now);
                mirrored.refused_since = mirrored.refused_since.map(|since| since.min(now));
                if let Fetching::Paused(time) | Fetching::Asked { unanswered: Some(time), .. } =
                    &mut mirrored.fetching
                {
                    *time = (*time).min(now);
                }
            }
        }
        self.latest = now;
    }

    fn connected(&mut self, now: Timestamp, out: &mut Vec<LinkEffect>) {
        self.connected = true;
        self.stalled = false;
        self.last_progress = now;
        self.quiet_since = now;
        self.credit.anew(self.in_hand());
        self.settle_credit(1, now, out);
        for (&shard, mirrored) in &mut self.shards {
            // The source does not persist marks, so an idle shard must be reported again.
            mirrored.told = None;
            mirrored.heard = false;
            mirrored.refused_since = None;
            Self::tell_durable(self.config.hosting_incarnation, shard, mirrored, now, out);
            if !matches!(mirrored.fetching, Fetching::Faulted | Fetching::Parting) {
                Self::ask(shard, mirrored, now, out);
            }
        }
    }

    fn disconnected(&mut self, now: Timestamp) {
        self.status.reconnects += 1;
        self.close(now);
    }

    /// Marks the connection as closed on purpose, which does not count as a reconnect.
    pub(crate) fn close(&mut self, now: Timestamp) {
        self.connected = false;
        self.credit.anew(self.in_hand());
        for mirrored in self.shards.values_mut() {
            if !matches!(mirrored.fetching, Fetching::Faulted | Fetching::Parting) {
                mirrored.fetching = Fetching::Paused(now);
            }
        }
    }

    /// Returns the bytes received but not yet durable.
    fn in_hand(&self) -> u64 {
        self.shards.values().flat_map(|shard| shard.in_hand.iter().map(|&(_, bytes)| bytes)).sum()
    }

    /// Fetches from the mirror's end, so frames that were sent but not appended are sent again.
    fn ask(shard: ShardId, mirrored: &mut Mirrored, now: Timestamp, out: &mut Vec<LinkEffect>) {
        if mirrored.copy.leads.is_none() || !mirrored.in_hand.is_empty() {
            // The mirror's end is not known while frames are still being appended.
            mirrored.fetching = Fetching::Paused(now);
            return;
        }
        let next = mirrored.copy.appended.next();
        mirrored.fetching = Fetching::Asked { next, unanswered: Some(now) };
        out.push(LinkEffect::Fetch { shard, from: next, chain_before: mirrored.copy.chain });
    }

    fn copy(&mut self, shard: ShardId, copy: CopyState, now: Timestamp, out: &mut Vec<LinkEffect>) {
        if let Some(fault) = &copy.fault {
            self.faults.insert(shard, fault.clone());
        }
        let faulted = copy.fault.is_some();
        let is_mended =
            !faulted && self.faults.get(&shard).is_some_and(|fault| fault.reason == FaultReason::CopyDamaged);
        if is_mended {
            self.faults.remove(&shard);
        }
        let mirrored = self.shards.entry(shard).or_insert_with(|| Mirrored {
            copy: copy.clone(),
            fetching: Fetching::Paused(now),
            mark: None,
            heard: false,
            refused_since: None,
            agreed_at: now,
            behind_since: None,
            ages: FrameAges::default(),
            in_hand: VecDeque::new(),
            told: None,
        });
        if copy.durable > mirrored.copy.durable {
            self.last_progress = now;
        }
        let another_leadership = copy.leads != mirrored.copy.leads;
        mirrored.copy = copy;
        if another_leadership && !faulted {
            // Frames handed to the previous leadership may not have been appended, and no longer count against this
            // link. The new leadership fetches from the log's end and reports durability under its own epoch.
            self.credit.freed(mirrored.in_hand.drain(..).map(|(_, bytes)| bytes).sum());
            mirrored.told = None;
            if mirrored.copy.leads.is_none() {
                // Another node mirrors this shard now, so the mark stored here would go stale.
                mirrored.mark = None;
                mirrored.behind_since = None;
                mirrored.heard = false;
            }
            if matches!(mirrored.fetching, Fetching::Asked { .. }) {
                if self.connected {
                    out.push(LinkEffect::Stop(shard));
                }
                mirrored.fetching = Fetching::Paused(now);
            }
        }
        if is_mended && matches!(mirrored.fetching, Fetching::Faulted) {
            mirrored.fetching = Fetching::Paused(now);
        }
        if faulted {
            if self.connected && matches!(mirrored.fetching, Fetching::Asked { .. }) {
                out.push(LinkEffect::Stop(shard));
            }
            mirrored.fetching = Fetching::Faulted;
            // The rejected frames no longer occupy memory.
            self.credit.freed(mirrored.in_hand.drain(..).map(|(_, bytes)| bytes).sum());
        }
        while let Some(&(seq, bytes)) = mirrored.in_hand.front()
            && seq <= mirrored.copy.durable
        {
            mirrored.in_hand.pop_front();
            self.credit.freed(bytes);
        }
        if mirrored.mark.is_none_or(|mark| mark.seq <= mirrored.copy.durable) {
            mirrored.behind_since = None;
        }
        if self.connected {
            let just_told = mirrored.told.is_some_and(|(_, at)| at <= now && now.0 < at.0 + DURABLE_EVERY_MS);
            if !just_told {
                Self::tell_durable(self.config.hosting_incarnation, shard, mirrored, now, out);
            }
            if matches!(mirrored.fetching, Fetching::Paused(since) if since <= now) {
                Self::ask(shard, mirrored, now, out);
            }
        }
        self.settle_credit(self.credit.wanted() / 8, now, out);
    }

    fn tell_durable(
        incarnation: u32,
        shard: ShardId,
        mirrored: &mut Mirrored,
        now: Timestamp,
        out: &mut Vec<LinkEffect>,
    ) {
        let copy = &mirrored.copy;
        let is_news = match mirrored.told {
            Some((told, _)) => copy.durable > told,
            // An empty mirror reports too. Until it does, the origin cannot tell which frames only it holds.
            None => copy.durable > Seq::ZERO || copy.appended == Seq::ZERO,
        };
        if is_news && let Some(epoch) = copy.leads {
            mirrored.told = Some((mirrored.copy.durable, now));
            let (seq, totals) = (mirrored.copy.durable, mirrored.copy.totals);
            out.push(LinkEffect::Durable(shard, DurableMark { seq, totals, hosting: (incarnation, epoch) }));
        }
    }

    /// Grants the owed credit if it is at least `min_bytes`, and withdraws any excess over the target.
    fn settle_credit(&mut self, at_least: u64, now: Timestamp, out: &mut Vec<LinkEffect>) {
        if !self.connected {
            return;
        }
        if let Some(bytes) = self.credit.take_owed(at_least) {
            out.push(LinkEffect::Credit(bytes));
        }
        if let Some(bytes) = self.credit.take_withdrawal(now) {
            out.push(LinkEffect::Withdraw(bytes));
        }
    }

    /// This connection's current share of the link's credit.
    pub(crate) fn allotted(&self) -> u64 {
        self.credit.allotted()
    }

    /// The share of the link's credit that this connection should have.
    pub(crate) fn wanted(&self) -> u64 {
        self.credit.wanted()
    }

    /// Stops fetching a shard that is moving to another connection.
    pub(crate) fn part(&mut self, shard: ShardId, out: &mut Vec<LinkEffect>) {
        let Some(mirrored) = self.shards.get_mut(&shard) else { return };
        if self.connected && matches!(mirrored.fetching, Fetching::Asked { .. }) {
            out.push(LinkEffect::Stop(shard));
        }
        mirrored.refused_since = None;
        if !matches!(mirrored.fetching, Fetching::Faulted) {
            mirrored.fetching = Fetching::Parting;
        }
    }

    /// Removes a shard, unless it has buffered frames. Until those are stored its end is unknown and they count against
    /// this connection.
    pub(crate) fn take_out(&mut self, shard: ShardId) -> Option<DetachedShard> {
        let mirrored = self.shards.get(&shard).filter(|mirrored| mirrored.in_hand.is_empty()).is_some();
        let mirrored = mirrored.then(|| self.shards.remove(&shard)).flatten()?;
        Some(DetachedShard { mirrored, fault: self.faults.remove(&shard) })
    }

    /// Takes over a shard from another connection and fetches it no earlier than `fetch_at`.
    pub(crate) fn take_in(
        &mut self,
        shard: ShardId,
        carried: DetachedShard,
        from: Timestamp,
        now: Timestamp,
        out: &mut Vec<LinkEffect>,
    ) {
        let DetachedShard { mut mirrored, fault } = carried;
        if let Some(fault) = fault {
            self.faults.insert(shard, fault);
        }
        mirrored.heard = false;
        // The new source has received no durable report yet.
        mirrored.told = None;
        mirrored.agreed_at = now;
        if !matches!(mirrored.fetching, Fetching::Faulted) {
            mirrored.fetching = Fetching::Paused(from);
        }
        if self.connected {
            Self::tell_durable(self.config.hosting_incarnation, shard, &mut mirrored, now, out);
            if matches!(mirrored.fetching, Fetching::Paused(from) if from <= now) {
                Self::ask(shard, &mut mirrored, now, out);
            }
        }
        self.shards.insert(shard, mirrored);
    }

    /// Delays the next fetch of a rejected shard until `fetch_at`, without counting the rejection against the node.
    pub(crate) fn ask_later(&mut self, shard: ShardId, from: Timestamp) {
        if let Some(mirrored) = self.shards.get_mut(&shard)
            && !matches!(mirrored.fetching, Fetching::Faulted | Fetching::Parting)
        {
            mirrored.refused_since = None;
            mirrored.fetching = Fetching::Paused(from);
        }
    }

    /// Returns a shard's durable seq, or `None` if the shard is not on this connection.
    pub(crate) fn durable_of(&self, shard: ShardId) -> Option<Seq> {
        self.shards.get(&shard).map(|mirrored| mirrored.copy.durable)
    }

    /// Whether the connection is up and every shard is durable up to the position that the source reported.
    pub(crate) fn is_level(&self) -> bool {
        self.connected && self.shards.values().all(|shard| shard.is_told() && !shard.is_behind())
    }

    /// Returns each shard's wait state. `is_reachable` tells whether the link's source can be reached at all.
    pub(crate) fn waits(&self, in_reach: bool) -> impl Iterator<Item = (ShardId, Waits)> {
        self.shards.iter().map(move |(&shard, mirrored)| {
            let is_fed =
                self.connected && matches!(mirrored.fetching, Fetching::Asked { unanswered: None, .. });
            let is_faulted = matches!(mirrored.fetching, Fetching::Faulted);
            let waits = if mirrored.copy.leads.is_none() || is_faulted {
                Waits::ForNothing
            } else if mirrored.is_behind() {
                if is_fed { Waits::Fed } else { Waits::Unfed }
            } else if in_reach && !mirrored.heard {
                Waits::Unfed
            } else {
                Waits::ForNothing
            };
            (shard, waits)
        })
    }

    fn frames(&mut self, shard: ShardId, mut frames: Vec<Frame>, now: Timestamp, out: &mut Vec<LinkEffect>) {
        let Some(mirrored) = self.shards.get_mut(&shard) else {
            self.credit.freed(bytes_of(&frames));
            return;
        };
        if let Fetching::Asked { next, .. } = mirrored.fetching {
            // Frames from an earlier fetch may have been in flight when the new one was sent.
            let known = frames.iter().take_while(|frame| frame.header.last_seq() < next).count();
            self.credit.freed(bytes_of(&frames[..known]));
            frames.drain(..known);
        }
        let bytes = bytes_of(&frames);
        let Some(last) = frames.last().map(|last| last.header.last_seq()) else {
            return self.settle_credit(self.credit.wanted() / 8, now, out);
        };
        match (&mut mirrored.fetching, mirrored.copy.leads) {
            // The peer is not trusted: non-contiguous frames are discarded, and fetched again once they are missed.
            (Fetching::Asked { next, unanswered }, Some(epoch)) if is_run(&frames, shard, *next) => {
                *next = last.next();
                *unanswered = None;
                mirrored.refused_since = None;
                mirrored.heard = true;
                if self.faults.get(&shard).is_some_and(|fault| fault.reason == FaultReason::Damaged) {
                    // The source has been repaired.
                    self.faults.remove(&shard);
                }
                mirrored.in_hand.push_back((last, bytes));
                self.last_progress = now;
                out.push(LinkEffect::Append(shard, epoch, frames));
            }
            // Discard frames that predate the newer fetch, or whose mirror accepts none.
            _ => self.credit.freed(bytes),
        }
        self.settle_credit(self.credit.wanted() / 8, now, out);
    }

    fn mark(&mut self, shard: ShardId, mark: SourceMark, now: Timestamp) {
        let Some(mirrored) = self.shards.get_mut(&shard) else { return };
        mirrored.heard = true;
        if let Fetching::Asked { unanswered, .. } = &mut mirrored.fetching
            && unanswered.take().is_some()
        {
            mirrored.agreed_at = now;
            mirrored.refused_since = None;
        }
        if mark.seq <= mirrored.copy.appended
            && self.faults.get(&shard).is_some_and(|fault| fault.reason == FaultReason::Damaged)
        {
            // The chain matches and nothing is left to read, so the source has been repaired.
            self.faults.remove(&shard);
        }
        let idle = mirrored.mark.is_none_or(|known| known.seq <= mirrored.copy.durable);
        mirrored.mark = Some(mark);
        if mark.is_all {
            mirrored.ages.seen(mark.seq, now);
        }
        if mark.seq > mirrored.copy.durable {
            mirrored.behind_since.get_or_insert(mark.hlc);
            if idle {
                // The watchdog counts from when there was something to read.
                self.last_progress = self.last_progress.max(now);
            }
        }
    }

    fn refused(&mut self, shard: ShardId, reason: RefusedReason, last: Seq, message: String, now: Timestamp) {
        let Some(mirrored) = self.shards.get_mut(&shard) else { return };
        if matches!(mirrored.fetching, Fetching::Faulted | Fetching::Parting) {
            // The rejection predates the stop. Fetching again would hand frames to a mirror that accepts none.
            return;
        }
        match reason.fault() {
            None if mirrored.copy.is_past && reason == RefusedReason::Behind => {
                // The source may legitimately stay behind forever.
                mirrored.heard = true;
                mirrored.refused_since = None;
                mirrored.fetching = Fetching::Paused(Timestamp(now.0 + self.config.stall_ms));
            }
            None => {
                mirrored.refused_since.get_or_insert(now);
                mirrored.fetching = Fetching::Paused(Timestamp(now.0 + self.config.retry_ms));
            }
            Some(reason) => {
                tracing::error!(%shard, reason = reason.name(), %last, message, "the link is faulted for this shard: mirroring has stopped");
                let seq = mirrored.copy.appended;
                self.faults.insert(shard, ShardFault { shard, seq, reason, message });
                // A damaged source gets repaired and can be retried, but diverged histories never converge.
                mirrored.fetching = if reason == FaultReason::Damaged {
                    Fetching::Paused(Timestamp(now.0 + self.config.stall_ms))
                } else {
                    Fetching::Faulted
                };
            }
        }
    }

    fn tick(&mut self, now: Timestamp, out: &mut Vec<LinkEffect>) {
        if !self.connected {
            return;
        }
        if now.0 >= self.last_ping.0 + PING_EVERY_MS || now < self.last_ping {
            self.last_ping = now;
            out.push(LinkEffect::Ping);
        }
        for (&shard, mirrored) in &mut self.shards {
            Self::tell_durable(self.config.hosting_incarnation, shard, mirrored, now, out);
            if matches!(mirrored.fetching, Fetching::Paused(until) if until <= now) {
                Self::ask(shard, mirrored, now, out);
            }
        }
        // Flush even small amounts of credit, or the last bytes of a backlog would be held up.
        self.settle_credit(1, now, out);
        // Find the longest wait for frames. A source owes frames only after it has accepted the fetch.
        let owed_since = self
            .shards
            .values()
            .filter(|mirrored| {
                matches!(mirrored.fetching, Fetching::Asked { unanswered: None, .. }) && mirrored.is_behind()
            })
            .map(|mirrored| mirrored.agreed_at.max(self.last_progress))
            .min();
        let patience = self.config.stall_ms << self.stalls_in_a_row.min(DOUBLINGS);
        let is_late = |since: Timestamp| now.0 >= since.0 + patience;
        let unanswered = self.credit.unanswered().is_some_and(is_late)
            || self.shards.values().any(|mirrored| {
                matches!(mirrored.fetching, Fetching::Asked { unanswered: Some(since), .. } if is_late(since))
            });
        let no_progress = owed_since.is_some_and(is_late);
        let silent = now.0 >= self.last_heard.0 + patience;
        // Another node of the source's region may hold a shard that this one lacks.
        let refused = self.shards.values().any(|mirrored| {
            mirrored.copy.leads.is_some()
                && mirrored.refused_since.is_some_and(|since| now.0 >= since.0 + patience)
        });
        if no_progress || silent || unanswered || refused {
            self.status.stalls += 1;
            self.stalled = true;
            self.stalls_in_a_row += 1;
            self.last_progress = now;
            self.last_heard = now;
            self.quiet_since = now;
            for mirrored in self.shards.values_mut() {
                if let Fetching::Asked { unanswered: Some(since), .. } = &mut mirrored.fetching {
                    *since = now;
                }
            }
            out.push(LinkEffect::Reconnect);
        } else if !self.shards.values().any(Mirrored::is_behind) || now.0 >= self.quiet_since.0 + 2 * patience
        {
            self.stalls_in_a_row = 0;
            self.quiet_since = now;
        }
    }

    /// Returns the state, lag and faults of this connection.
    pub fn status(&self, now: Timestamp) -> LinkStatus {
        let mut status = self.status.clone();
        status.oldest = Some(Duration::ZERO);
        for mirrored in self.shards.values() {
            let lacks = mirrored.lacks();
            status.events += lacks.events;
            status.bytes += lacks.bytes;
            if lacks.events > 0 {
                status.oldest = status.oldest.zip(mirrored.age(now)).map(|(one, other)| one.max(other));
            }
        }
        let is_silent = now.0 >= self.last_heard.0 + SILENT_MS;
        status.is_known = self.connected && !is_silent && self.shards.values().all(Mirrored::is_known);
        status.faults = self.faults.values().cloned().collect();
        status.state = if !self.faults.is_empty() {
            LinkState::Faulted
        } else if self.stalled {
            LinkState::Stalled
        } else if self.connected && self.shards.values().all(Mirrored::is_told) {
            LinkState::Live
        } else {
            LinkState::Connecting
        };
        status
    }
}

fn bytes_of(frames: &[Frame]) -> u64 {
    frames.iter().map(|frame| frame.encoded_len() as u64).sum()
}

#[cfg(test)]
#[path = "link_tests.rs"]
mod tests;
