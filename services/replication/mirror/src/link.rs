//! The mirror's end of a link (sans-IO): fetches and appends frames, grants credit and detects stalls.
//!
//! Each frame is passed to the shard's replica, which appends the frame if it directly follows the previous one, and
//! otherwise reports a fault. A fault permanently stops the mirroring of that shard, but not of other shards.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use meridian_shard::ShardTotals;
use meridian_storage::{ChainHash, Frame};
use meridian_types::{Hlc, LeaderEpoch, Seq, ShardId, Timestamp};

use crate::DurableMark;
use crate::credit::{CreditLimit, FlowControlCredit};
use crate::frame_ages::FrameAgeEstimator;
use crate::protocol::{FetchRejectReason, SourcePosition};
use crate::status::{FaultReason, LinkState, LinkStatus, ShardFault};

#[path = "link_receive.rs"]
mod receive;

/// Settings of a link.
#[derive(Clone, Copy, Debug)]
pub struct LinkConfig {
    /// Maximum bytes in flight or waiting to be stored.
    pub credit_bytes: u64,
    /// A link with frames to read reconnects after this long without progress.
    pub stall_timeout_ms: u64,
    /// Delay before a shard is fetched again from a source that is behind.
    pub fetch_retry_delay_ms: u64,
    /// This region's incarnation, which is included in the durability reports sent to the source.
    pub local_incarnation: u32,
}

/// The reason why a link fetches a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkRole {
    /// The link comes from the shard's origin, or the shard's log has ended.
    Regular,
    /// The link's source is a third region, which may have frames that the origin does not deliver. The shard does not
    /// count towards this link's lag.
    Supplementary,
    /// Like `Supplementary`, but a forced move waits for the frames, so the link's pause and limit do not apply.
    Takeover,
}

/// The state of a mirrored shard in this region.
#[derive(Clone, Debug)]
pub struct MirrorState {
    /// The last appended frame.
    pub appended_seq: Seq,
    /// The chain hash at `appended_seq`.
    pub chain_hash: ChainHash,
    /// Equals `applied_seq` if a majority of this region's replicas have that frame on stable storage, and is zero
    /// otherwise.
    pub durable_seq: Seq,
    /// The seq of the mirror's last applied frame.
    pub applied_seq: Seq,
    /// Event and byte totals up to `applied_seq`.
    pub totals: ShardTotals,
    /// The HLC of the last applied frame.
    pub last_applied_hlc: Hlc,
    /// The epoch in which this node leads the mirror. If `None`, the mirror accepts no frames here.
    pub leader_epoch: Option<LeaderEpoch>,
    /// Whether another node of this region leads the mirror and fetches the shard.
    pub is_follower: bool,
    /// Whether the shard belongs to an incarnation that a region restore has ended. Each region fetches such a shard
    /// from every other region, and a source that is behind is not an error.
    pub is_past_incarnation: bool,
    pub link_role: LinkRole,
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
    MirrorChanged(ShardId, MirrorState),
    /// Frames arrived and passed their CRC checks.
    Frames { shard: ShardId, frames: Vec<Frame> },
    /// The source reports its position in a shard.
    PositionReported(ShardId, SourcePosition),
    /// The source rejected the fetch of a shard.
    Rejected {
        shard: ShardId,
        reason: FetchRejectReason,
        /// The last seq that the source has.
        source_last_seq: Seq,
        /// Human-readable explanation.
        message: String,
    },
    /// Sets the connection's share of the link's credit, in bytes.
    SetCreditShare(u64),
    /// The source gave back this many bytes of unused credit, in reply to [`LinkEffect::WithdrawCredit`].
    CreditReturned(u64),
    /// A ping was answered after this round-trip time.
    Pong(Duration),
    /// Timer tick, about ten times per second.
    Tick,
}

/// An action that a [`LinkCore`] asks its caller to perform.
#[derive(Clone, Debug)]
pub enum LinkEffect {
    /// Request a shard from the source.
    Fetch {
        shard: ShardId,
        /// The first requested seq.
        from_seq: Seq,
        /// The chain hash of the frame before `from_seq`.
        prev_chain_hash: ChainHash,
    },
    /// Grant the source this many more bytes.
    GrantCredit(u64),
    /// Ask the source to return up to this much unused credit.
    WithdrawCredit(u64),
    /// Cancel the fetch of a shard.
    CancelFetch(ShardId),
    /// Append frames to the mirror, under the leader epoch in which they were fetched.
    Append(ShardId, LeaderEpoch, Vec<Frame>),
    /// Tell the source up to which frame the shard is durable in this region.
    ReportDurable(ShardId, DurableMark),
    /// Send a ping to measure the round-trip time.
    Ping,
    /// Drop the connection and reconnect, because it makes no progress.
    Reconnect,
}

#[derive(Debug)]
enum FetchState {
    /// Fetching of the shard is paused until the given time.
    PausedUntil(Timestamp),
    /// A fetch has been sent.
    Requested {
        /// The next frame expected.
        next_seq: Seq,
        /// When the fetch was sent. `None` once the source has confirmed that its log matches the mirror's.
        unconfirmed_since: Option<Timestamp>,
    },
    /// The shard has a fault and is not fetched again until an operator intervenes.
    Faulted,
    /// The shard moves to another connection once its buffered frames are stored.
    Reassigning,
}

/// A shard's state while it moves between connections.
#[derive(Debug)]
pub(crate) struct DetachedShard {
    mirrored_shard: MirroredShard,
    fault: Option<ShardFault>,
}

/// The state of a mirrored shard's wait for frames.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ShardWaitState {
    /// No frames are known to be missing, this node does not mirror the shard, or a pause or the bandwidth limit holds
    /// the frames back.
    Idle,
    /// Waiting for frames from a source that has accepted the fetch.
    AwaitingFrames,
    /// The mirror lacks frames, or may lack them, and no source is sending frames.
    AwaitingSource,
}

#[derive(Debug)]
struct MirroredShard {
    mirror_state: MirrorState,
    fetch_state: FetchState,
    source_position: Option<SourcePosition>,
    /// Whether the source has reported its position on this connection. Until then the lag is unknown.
    has_source_responded: bool,
    /// Since when the source has rejected every fetch of this shard.
    fetches_rejected_since: Option<Timestamp>,
    /// When the source last accepted a fetch. The stall timeout starts no earlier than this time.
    last_fetch_accepted_at: Timestamp,
    /// The HLC of the source's last frame when this mirror was first observed to lag.
    behind_since_hlc: Option<Hlc>,
    /// Records when the source's log was seen to grow, to estimate the age of missing frames.
    frame_age_estimator: FrameAgeEstimator,
    /// Last seq and byte size of each batch that was passed to the shard but is not durable yet. A batch's credit is
    /// released when it becomes durable.
    buffered_seqs_and_sizes: VecDeque<(Seq, u64)>,
    /// The durable seq last reported on this connection, and when.
    last_durability_report: Option<(Seq, Timestamp)>,
    /// Whether the shard must not be fetched. Set while the link is paused and grants credit only to recover other
    /// shards after a restore.
    is_fetch_suspended: bool,
}

impl MirroredShard {
    /// Whether another link is responsible for the shard, and reports its lag and durable position.
    fn is_supplementary(&self) -> bool {
        self.mirror_state.link_role != LinkRole::Regular
    }

    /// Whether the wait for the source's position is over: the source has responded, or this node is a follower, which
    /// needs no position because another node mirrors the shard.
    fn is_position_wait_over(&self) -> bool {
        self.has_source_responded || self.mirror_state.is_follower || self.is_supplementary()
    }

    /// Whether the source has reported frames that are not durable here.
    fn is_behind(&self) -> bool {
        self.source_position.is_some_and(|mark| mark.last_readable_seq > self.mirror_state.durable_seq)
    }

    /// Whether the source has reported frames that have not arrived yet.
    fn has_unreceived_frames(&self) -> bool {
        matches!(self.fetch_state, FetchState::Requested { next_seq, .. }
            if self.source_position.is_some_and(|mark| mark.last_readable_seq >= next_seq))
    }

    /// Whether the mirror's lag behind the origin can be computed from the source's reported position. This normally
    /// requires a source that is still reporting and has itself caught up with the origin.
    fn is_lag_known(&self) -> bool {
        let is_streaming = matches!(self.fetch_state, FetchState::Requested { unconfirmed_since: None, .. });
        // The source must normally have caught up with the origin. This is not required for a past incarnation, whose
        // origin has stopped writing and so has no current position to catch up with.
        let is_complete = self.source_position.is_some_and(|mark| mark.is_up_to_date);
        self.mirror_state.is_follower
            || self.is_supplementary()
            || (self.has_source_responded
                && (self.mirror_state.is_past_incarnation || (is_streaming && is_complete)))
    }

    /// Returns the number of events and bytes by which this mirror trails the source's reported position.
    fn lag(&self) -> ShardTotals {
        let (source_totals, local_totals) =
            (self.source_position.unwrap_or_default().totals, self.mirror_state.totals);
        if source_totals.event_count <= local_totals.event_count {
            // No events are missing, so report no lag. The byte totals may still differ, because the size of skipped
            // events is an estimate.
            return ShardTotals::default();
        }
        ShardTotals {
            event_count: source_totals.event_count - local_totals.event_count,
            payload_bytes: source_totals.payload_bytes.saturating_sub(local_totals.payload_bytes),
        }
    }

    /// Returns the age of the oldest frame that the mirror lacks, if known. That frame was written after the mirror's
    /// last frame, and no later than the first position report from the source that included the frame.
    fn oldest_unmirrored_frame_age(&self, now: Timestamp) -> Option<Duration> {
        let mark_hlc = self
            .behind_since_hlc
            .or(self.source_position.map(|mark| mark.last_frame_hlc))
            .unwrap_or_default();
        self.frame_age_estimator.frame_age(
            self.mirror_state.applied_seq.next(),
            mark_hlc.max(self.mirror_state.last_applied_hlc).time(),
            now,
        )
    }
}

/// The mirror's end of one connection of a link.
#[derive(Debug)]
pub struct LinkCore {
    config: LinkConfig,
    is_connected: bool,
    shards: BTreeMap<ShardId, MirroredShard>,
    credit: FlowControlCredit,
    faults: BTreeMap<ShardId, ShardFault>,
    last_progress_at: Timestamp,
    /// When the peer last sent anything. A healthy peer answers pings and repeats its shard positions, so silence means
    /// a broken link.
    last_received_at: Timestamp,
    last_ping_at: Timestamp,
    /// The latest time observed, to detect the clock jumping back.
    latest_seen_time: Timestamp,
    is_stalled: bool,
    /// Number of reconnects caused by stalls in quick succession. Receiving frames does not reset the count, because on
    /// a slow link one shard may receive frames on every new connection while another shard stays stalled.
    consecutive_stalls: u32,
    /// The start of the current period without stalls: when the link last connected, stalled or had its stall count
    /// reset.
    stall_free_since: Timestamp,
    status: LinkStatus,
}

const PING_INTERVAL_MS: u64 = 1000;
/// The source's reported positions count as stale after this long without a message. A healthy source sends something
/// every ping interval.
const SOURCE_POSITION_STALE_AFTER_MS: u64 = 3 * PING_INTERVAL_MS;
/// Minimum interval between a mirror's reports of how much of a shard is durable. A report that would come sooner is
/// sent on the next tick.
const MIN_DURABILITY_REPORT_INTERVAL_MS: u64 = 10;

impl LinkCore {
    /// Creates a disconnected link.
    pub fn new(config: LinkConfig) -> Self {
        Self {
            config,
            is_connected: false,
            shards: BTreeMap::new(),
            credit: FlowControlCredit::new(config.credit_bytes),
            faults: BTreeMap::new(),
            last_progress_at: Timestamp(0),
            last_received_at: Timestamp(0),
            last_ping_at: Timestamp(0),
            latest_seen_time: Timestamp(0),
            is_stalled: false,
            consecutive_stalls: 0,
            stall_free_since: Timestamp(0),
            status: LinkStatus::default(),
        }
    }

    /// Handles one input and appends the resulting effects to `effects`.
    pub fn step(&mut self, input: LinkInput, now: Timestamp, effects: &mut Vec<LinkEffect>) {
        self.handle_clock_regression(now);
        let is_local_input = matches!(
            input,
            LinkInput::Disconnected
                | LinkInput::MirrorChanged(..)
                | LinkInput::SetCreditShare(_)
                | LinkInput::Tick
        );
        if !is_local_input {
            self.last_received_at = now;
        }
        match input {
            LinkInput::Connected => self.on_connected(now, effects),
            LinkInput::Disconnected => self.on_disconnected(now),
            LinkInput::MirrorChanged(shard, state) => self.on_mirror_state(shard, state, now, effects),
            LinkInput::Frames { shard, frames } => self.on_frames(shard, frames, now, effects),
            LinkInput::PositionReported(shard, mark) => self.on_source_position(shard, mark, now),
            LinkInput::Rejected { shard, reason, source_last_seq, message } => {
                self.on_rejected(shard, reason, source_last_seq, message, now);
            }
            LinkInput::SetCreditShare(bytes) => {
                self.credit.set_target_share(bytes);
                self.grant_or_withdraw_credit(1, now, effects);
            }
            LinkInput::CreditReturned(bytes) => {
                self.credit.on_withdrawn(bytes);
                self.grant_or_withdraw_credit(1, now, effects);
            }
            LinkInput::Pong(round_trip) => self.status.round_trip = Some(round_trip),
            LinkInput::Tick => self.tick(now, effects),
        }
    }

    /// Clamps all timers to `now` after the clock has jumped back. They would otherwise be delayed by the length of the
    /// jump.
    fn handle_clock_regression(&mut self, now: Timestamp) {
        if now < self.latest_seen_time {
            self.last_progress_at = self.last_progress_at.min(now);
            self.last_received_at = self.last_received_at.min(now);
            self.stall_free_since = self.stall_free_since.min(now);
            self.credit.handle_clock_regression(now);
            for mirrored_shard in self.shards.values_mut() {
                mirrored_shard.last_fetch_accepted_at = mirrored_shard.last_fetch_accepted_at.min(now);
                mirrored_shard.fetches_rejected_since =
                    mirrored_shard.fetches_rejected_since.map(|since| since.min(now));
                if let FetchState::PausedUntil(time)
                | FetchState::Requested { unconfirmed_since: Some(time), .. } =
                    &mut mirrored_shard.fetch_state
                {
                    *time = (*time).min(now);
                }
            }
        }
        self.latest_seen_time = now;
    }

    fn on_connected(&mut self, now: Timestamp, effects: &mut Vec<LinkEffect>) {
        self.is_connected = true;
        self.is_stalled = false;
        self.last_progress_at = now;
        self.stall_free_since = now;
        self.credit.reset(self.buffered_bytes());
        self.grant_or_withdraw_credit(1, now, effects);
        for (&shard, mirrored_shard) in &mut self.shards {
            // Report every shard's durable seq again, even for an idle shard, because the source does not persist
            // these reports.
            mirrored_shard.last_durability_report = None;
            mirrored_shard.has_source_responded = false;
            mirrored_shard.fetches_rejected_since = None;
            Self::report_durable_seq(self.config.local_incarnation, shard, mirrored_shard, now, effects);
            if !matches!(mirrored_shard.fetch_state, FetchState::Faulted | FetchState::Reassigning) {
                Self::send_fetch(shard, mirrored_shard, now, effects);
            }
        }
    }

    fn on_disconnected(&mut self, now: Timestamp) {
        self.status.reconnect_count += 1;
        self.close(now);
    }

    /// Marks the connection as closed on purpose, which does not count as a reconnect.
    pub(crate) fn close(&mut self, now: Timestamp) {
        self.is_connected = false;
        self.credit.reset(self.buffered_bytes());
        for mirrored_shard in self.shards.values_mut() {
            if !matches!(mirrored_shard.fetch_state, FetchState::Faulted | FetchState::Reassigning) {
                mirrored_shard.fetch_state = FetchState::PausedUntil(now);
            }
        }
    }

    /// Returns the bytes received but not yet durable.
    fn buffered_bytes(&self) -> u64 {
        self.shards
            .values()
            .flat_map(|shard| shard.buffered_seqs_and_sizes.iter().map(|&(_, bytes)| bytes))
            .sum()
    }

    /// Requests the frames after the mirror's last appended frame, so that frames that were sent but not appended are
    /// sent again.
    fn send_fetch(
        shard: ShardId,
        mirrored_shard: &mut MirroredShard,
        now: Timestamp,
        effects: &mut Vec<LinkEffect>,
    ) {
        let MirroredShard { mirror_state, buffered_seqs_and_sizes, is_fetch_suspended, .. } =
            &*mirrored_shard;
        if *is_fetch_suspended || mirror_state.leader_epoch.is_none() || !buffered_seqs_and_sizes.is_empty() {
            // Postpone the fetch while the mirror's end is unknown: either this node does not lead the mirror, or
            // frames are still being appended.
            mirrored_shard.fetch_state = FetchState::PausedUntil(now);
            return;
        }
        let next_seq = mirrored_shard.mirror_state.appended_seq.next();
        mirrored_shard.fetch_state = FetchState::Requested { next_seq, unconfirmed_since: Some(now) };
        effects.push(LinkEffect::Fetch {
            shard,
            from_seq: next_seq,
            prev_chain_hash: mirrored_shard.mirror_state.chain_hash,
        });
    }

    fn on_mirror_state(
        &mut self,
        shard: ShardId,
        state: MirrorState,
        now: Timestamp,
        effects: &mut Vec<LinkEffect>,
    ) {
        if let Some(fault) = &state.fault {
            self.faults.insert(shard, fault.clone());
        }
        let is_faulted = state.fault.is_some();
        let is_repaired = !is_faulted
            && self.faults.get(&shard).is_some_and(|fault| fault.reason == FaultReason::MirrorDamaged);
        if is_repaired {
            self.faults.remove(&shard);
        }
        let mirrored_shard = self.shards.entry(shard).or_insert_with(|| MirroredShard {
            mirror_state: state.clone(),
            fetch_state: FetchState::PausedUntil(now),
            source_position: None,
            has_source_responded: false,
            fetches_rejected_since: None,
            last_fetch_accepted_at: now,
            behind_since_hlc: None,
            frame_age_estimator: FrameAgeEstimator::default(),
            buffered_seqs_and_sizes: VecDeque::new(),
            last_durability_report: None,
            is_fetch_suspended: false,
        });
        if state.durable_seq > mirrored_shard.mirror_state.durable_seq {
            self.last_progress_at = now;
        }
        let epoch_changed = state.leader_epoch != mirrored_shard.mirror_state.leader_epoch;
        mirrored_shard.mirror_state = state;
        if epoch_changed && !is_faulted {
            // Release the credit of frames buffered under the previous leader epoch, because they may never be
            // appended. The new epoch fetches from the log's end and sends its own durable reports.
            self.credit.release_buffered_bytes(
                mirrored_shard.buffered_seqs_and_sizes.drain(..).map(|(_, bytes)| bytes).sum(),
            );
            mirrored_shard.last_durability_report = None;
            if mirrored_shard.mirror_state.leader_epoch.is_none() {
                // Forget the source's position, which would go stale now that another node mirrors this shard.
                mirrored_shard.source_position = None;
                mirrored_shard.behind_since_hlc = None;
                mirrored_shard.has_source_responded = false;
            }
            if matches!(mirrored_shard.fetch_state, FetchState::Requested { .. }) {
                if self.is_connected {
                    effects.push(LinkEffect::CancelFetch(shard));
                }
                mirrored_shard.fetch_state = FetchState::PausedUntil(now);
            }
        }
        if is_repaired && matches!(mirrored_shard.fetch_state, FetchState::Faulted) {
            mirrored_shard.fetch_state = FetchState::PausedUntil(now);
        }
        if is_faulted {
            if self.is_connected && matches!(mirrored_shard.fetch_state, FetchState::Requested { .. }) {
                effects.push(LinkEffect::CancelFetch(shard));
            }
            mirrored_shard.fetch_state = FetchState::Faulted;
            // Release the credit of the buffered frames, because the faulted mirror has discarded them.
            self.credit.release_buffered_bytes(
                mirrored_shard.buffered_seqs_and_sizes.drain(..).map(|(_, bytes)| bytes).sum(),
            );
        }
        while let Some(&(seq, bytes)) = mirrored_shard.buffered_seqs_and_sizes.front()
            && seq <= mirrored_shard.mirror_state.durable_seq
        {
            mirrored_shard.buffered_seqs_and_sizes.pop_front();
            self.credit.release_buffered_bytes(bytes);
        }
        if mirrored_shard
            .source_position
            .is_none_or(|mark| mark.last_readable_seq <= mirrored_shard.mirror_state.durable_seq)
        {
            mirrored_shard.behind_since_hlc = None;
        }
        if self.is_connected {
            let has_recent_durable_report =
                mirrored_shard.last_durability_report.is_some_and(|(_, reported_at)| {
                    reported_at <= now && now.0 < reported_at.0 + MIN_DURABILITY_REPORT_INTERVAL_MS
                });
            if !has_recent_durable_report {
                Self::report_durable_seq(self.config.local_incarnation, shard, mirrored_shard, now, effects);
            }
            if matches!(mirrored_shard.fetch_state, FetchState::PausedUntil(since) if since <= now) {
                Self::send_fetch(shard, mirrored_shard, now, effects);
            }
        }
        self.grant_or_withdraw_credit(self.credit.target_share_bytes() / 8, now, effects);
    }

    fn report_durable_seq(
        incarnation: u32,
        shard: ShardId,
        mirrored_shard: &mut MirroredShard,
        now: Timestamp,
        effects: &mut Vec<LinkEffect>,
    ) {
        let state = &mirrored_shard.mirror_state;
        let should_report = match mirrored_shard.last_durability_report {
            Some((reported_seq, _)) => state.durable_seq > reported_seq,
            // Even an empty mirror sends an initial report. Without that report, the origin could not tell which of
            // its frames exist in no other region.
            None => state.durable_seq > Seq::ZERO || state.appended_seq == Seq::ZERO,
        };
        if should_report
            && !mirrored_shard.is_supplementary()
            && let Some(epoch) = state.leader_epoch
        {
            mirrored_shard.last_durability_report = Some((mirrored_shard.mirror_state.durable_seq, now));
            let (seq, totals) = (mirrored_shard.mirror_state.durable_seq, mirrored_shard.mirror_state.totals);
            effects.push(LinkEffect::ReportDurable(
                shard,
                DurableMark { seq, totals, incarnation_and_epoch: (incarnation, epoch) },
            ));
        }
    }

    /// Sends the source the credit that it is owed, if that is at least `min_bytes`. Withdraws any credit beyond this
    /// connection's target share.
    fn grant_or_withdraw_credit(&mut self, min_bytes: u64, now: Timestamp, effects: &mut Vec<LinkEffect>) {
        if !self.is_connected {
            return;
        }
        if let Some(bytes) = self.credit.take_grantable_bytes(min_bytes) {
            effects.push(LinkEffect::GrantCredit(bytes));
        }
        if let Some(bytes) = self.credit.take_withdrawal_request(now) {
            effects.push(LinkEffect::WithdrawCredit(bytes));
        }
    }

    /// This connection's current share of the link's credit.
    pub(crate) fn allotted_credit_bytes(&self) -> u64 {
        self.credit.allotted_bytes()
    }

    /// The bytes received but not yet durable, computed in constant time.
    pub(crate) fn buffered_credit_bytes(&self) -> usize {
        usize::try_from(self.credit.buffered_bytes()).unwrap_or(0)
    }

    /// The share of the link's credit that this connection should have.
    pub(crate) fn target_credit_bytes(&self) -> u64 {
        self.credit.target_share_bytes()
    }

    /// Restricts the credit, from the next input on.
    pub(crate) fn limit_credit(&mut self, limit: CreditLimit) {
        self.credit.limit = limit;
    }

    /// Whether this node mirrors `shard`, the mirror's log ends before `seq`, and the source has more frames.
    pub(crate) fn can_advance_towards_seq(&self, shard: ShardId, seq: Seq) -> bool {
        self.shards.get(&shard).is_some_and(|MirroredShard { mirror_state, source_position, .. }| {
            mirror_state.leader_epoch.is_some()
                && mirror_state.appended_seq < seq
                && source_position.is_some_and(|mark| mark.last_readable_seq > mirror_state.appended_seq)
        })
    }

    /// Stops fetching the shards that `is_held` selects, and lets the next tick fetch the others.
    pub(crate) fn suspend_fetches(
        &mut self,
        is_held: impl Fn(ShardId) -> bool,
        now: Timestamp,
        effects: &mut Vec<LinkEffect>,
    ) {
        for (&shard, mirrored_shard) in &mut self.shards {
            mirrored_shard.is_fetch_suspended = is_held(shard);
            if !mirrored_shard.is_fetch_suspended {
                continue;
            }
            mirrored_shard.fetches_rejected_since = None;
            if matches!(mirrored_shard.fetch_state, FetchState::Requested { .. }) {
                mirrored_shard.fetch_state = FetchState::PausedUntil(now);
                effects.push(LinkEffect::CancelFetch(shard));
            }
        }
    }

    /// Returns the shards for which the source has frames waiting.
    pub(crate) fn backlogged_shards(&self) -> impl Iterator<Item = ShardId> {
        self.shards.iter().filter(|(_, shard)| shard.has_unreceived_frames()).map(|(shard, _)| *shard)
    }

    /// Stops mirroring a shard, and releases the credit of its buffered frames.
    pub(crate) fn remove_shard(&mut self, shard: ShardId, effects: &mut Vec<LinkEffect>) {
        self.begin_reassignment(shard, effects);
        self.faults.remove(&shard);
        if let Some(removed) = self.shards.remove(&shard) {
            self.credit.release_buffered_bytes(
                removed.buffered_seqs_and_sizes.iter().map(|&(_, bytes)| bytes).sum(),
            );
        }
    }

    /// Stops fetching a shard that is moving to another connection.
    pub(crate) fn begin_reassignment(&mut self, shard: ShardId, effects: &mut Vec<LinkEffect>) {
        let Some(mirrored_shard) = self.shards.get_mut(&shard) else { return };
        if self.is_connected && matches!(mirrored_shard.fetch_state, FetchState::Requested { .. }) {
            effects.push(LinkEffect::CancelFetch(shard));
        }
        mirrored_shard.fetches_rejected_since = None;
        if !matches!(mirrored_shard.fetch_state, FetchState::Faulted) {
            mirrored_shard.fetch_state = FetchState::Reassigning;
        }
    }

    /// Removes a shard from this connection. Returns `None` while the shard has buffered frames, because they use this
    /// connection's credit, and the mirror's last seq is unknown until they are stored.
    pub(crate) fn detach_shard(&mut self, shard: ShardId) -> Option<DetachedShard> {
        let mirrored_shard = self
            .shards
            .get(&shard)
            .filter(|mirrored_shard| mirrored_shard.buffered_seqs_and_sizes.is_empty())
            .is_some();
        let mirrored_shard = mirrored_shard.then(|| self.shards.remove(&shard)).flatten()?;
        Some(DetachedShard { mirrored_shard, fault: self.faults.remove(&shard) })
    }

    /// Takes over a shard from another connection and fetches it no earlier than `fetch_at`.
    pub(crate) fn attach_shard(
        &mut self,
        shard: ShardId,
        detached: DetachedShard,
        fetch_at: Timestamp,
        now: Timestamp,
        effects: &mut Vec<LinkEffect>,
    ) {
        let DetachedShard { mut mirrored_shard, fault } = detached;
        if let Some(fault) = fault {
            self.faults.insert(shard, fault);
        }
        mirrored_shard.has_source_responded = false;
        // Forget the last report of this mirror's durable position, so that the new source is sent one too.
        mirrored_shard.last_durability_report = None;
        mirrored_shard.last_fetch_accepted_at = now;
        if !matches!(mirrored_shard.fetch_state, FetchState::Faulted) {
            mirrored_shard.fetch_state = FetchState::PausedUntil(fetch_at);
        }
        if self.is_connected {
            Self::report_durable_seq(self.config.local_incarnation, shard, &mut mirrored_shard, now, effects);
            if matches!(mirrored_shard.fetch_state, FetchState::PausedUntil(fetch_at) if fetch_at <= now) {
                Self::send_fetch(shard, &mut mirrored_shard, now, effects);
            }
        }
        self.shards.insert(shard, mirrored_shard);
    }

    /// Delays the next fetch of a shard until `fetch_at`, after the source rejected a fetch. The rejection then does
    /// not trigger a reconnect.
    pub(crate) fn defer_fetch(&mut self, shard: ShardId, fetch_at: Timestamp) {
        if let Some(mirrored_shard) = self.shards.get_mut(&shard)
            && !matches!(mirrored_shard.fetch_state, FetchState::Faulted | FetchState::Reassigning)
        {
            mirrored_shard.fetches_rejected_since = None;
            mirrored_shard.fetch_state = FetchState::PausedUntil(fetch_at);
        }
    }

    /// Returns a shard's durable seq, or `None` if the shard is not on this connection.
    pub(crate) fn durable_seq(&self, shard: ShardId) -> Option<Seq> {
        self.shards.get(&shard).map(|mirrored_shard| mirrored_shard.mirror_state.durable_seq)
    }

    /// Whether the connection is up and every shard is durable up to the position that the source reported.
    pub(crate) fn is_caught_up(&self) -> bool {
        self.is_connected
            && self.shards.values().all(|shard| shard.is_position_wait_over() && !shard.is_behind())
    }

    /// Returns each shard's wait state. `is_reachable` tells whether the link's source can be reached at all.
    pub(crate) fn wait_states(&self, is_reachable: bool) -> impl Iterator<Item = (ShardId, ShardWaitState)> {
        self.shards.iter().map(move |(&shard, mirrored_shard)| {
            let is_streaming = self.is_connected
                && matches!(
                    mirrored_shard.fetch_state,
                    FetchState::Requested { unconfirmed_since: None, .. }
                );
            let is_faulted = matches!(mirrored_shard.fetch_state, FetchState::Faulted);
            let is_held_back = mirrored_shard.is_fetch_suspended
                || self.credit.limit.is_paused
                || (is_streaming && self.credit.is_withheld());
            let wait_state =
                if mirrored_shard.mirror_state.leader_epoch.is_none() || is_faulted || is_held_back {
                    ShardWaitState::Idle
                } else if mirrored_shard.is_behind() {
                    if is_streaming { ShardWaitState::AwaitingFrames } else { ShardWaitState::AwaitingSource }
                } else if is_reachable && !mirrored_shard.has_source_responded {
                    ShardWaitState::AwaitingSource
                } else {
                    ShardWaitState::Idle
                };
            (shard, wait_state)
        })
    }

    /// Returns the state, lag and faults of this connection.
    pub fn status(&self, now: Timestamp) -> LinkStatus {
        let mut status = self.status.clone();
        status.oldest_missing_event_age = Some(Duration::ZERO);
        for mirrored_shard in self.shards.values().filter(|shard| !shard.is_supplementary()) {
            let lag = mirrored_shard.lag();
            status.lag_events += lag.event_count;
            status.lag_bytes += lag.payload_bytes;
            if lag.event_count > 0 {
                status.oldest_missing_event_age = status
                    .oldest_missing_event_age
                    .zip(mirrored_shard.oldest_unmirrored_frame_age(now))
                    .map(|(oldest_age, shard_age)| oldest_age.max(shard_age));
            }
        }
        let is_stale = now.0 >= self.last_received_at.0 + SOURCE_POSITION_STALE_AFTER_MS;
        status.is_lag_known =
            self.is_connected && !is_stale && self.shards.values().all(MirroredShard::is_lag_known);
        status.faults = self.faults.values().cloned().collect();
        status.state = if !self.faults.is_empty() {
            LinkState::Faulted
        } else if self.is_stalled && !self.credit.limit.is_paused {
            LinkState::Stalled
        } else if self.is_connected && self.shards.values().all(MirroredShard::is_position_wait_over) {
            LinkState::Live
        } else {
            LinkState::Connecting
        };
        status
    }
}

#[cfg(test)]
#[path = "link_tests.rs"]
mod tests;
