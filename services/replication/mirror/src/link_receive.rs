//! Handles the messages that a link receives from its source (frames, position reports and rejected fetches), and
//! detects when the link stalls.

use meridian_storage::Frame;
use meridian_types::{Seq, ShardId, Timestamp};

use super::{FetchState, LinkCore, LinkEffect, MirroredShard, PING_INTERVAL_MS};
use crate::credit::CreditLimit;
use crate::frames::are_frames_contiguous;
use crate::protocol::{FetchRejectReason, SourcePosition};
use crate::status::{FaultReason, ShardFault};

/// How many times the stall timeout may double. Doubling lets a link that needs longer than `stall_timeout_ms` for one
/// message eventually deliver it.
const MAX_STALL_TIMEOUT_DOUBLINGS: u32 = 4;

impl LinkCore {
    pub(super) fn on_frames(
        &mut self,
        shard: ShardId,
        mut frames: Vec<Frame>,
        now: Timestamp,
        effects: &mut Vec<LinkEffect>,
    ) {
        self.credit.on_received(total_bytes(&frames));
        let Some(mirrored_shard) = self.shards.get_mut(&shard) else {
            self.credit.release_buffered_bytes(total_bytes(&frames));
            return;
        };
        if self.credit.limit.is_paused && matches!(mirrored_shard.fetch_state, FetchState::Requested { .. }) {
            // The link is paused, but these frames were already in flight. Discard them, so that the pause takes effect
            // at once. A later fetch requests them again.
            mirrored_shard.fetch_state = FetchState::PausedUntil(now);
        }
        if let FetchState::Requested { next_seq, .. } = mirrored_shard.fetch_state {
            // Drop frames that were already received. They come from an earlier fetch that was still in flight when
            // the current fetch was sent.
            let duplicate_count =
                frames.iter().take_while(|frame| frame.header.last_seq() < next_seq).count();
            self.credit.release_buffered_bytes(total_bytes(&frames[..duplicate_count]));
            frames.drain(..duplicate_count);
        }
        let received_bytes = total_bytes(&frames);
        let Some(last_seq) = frames.last().map(|frame| frame.header.last_seq()) else {
            return self.grant_or_withdraw_credit(self.credit.target_share_bytes() / 8, now, effects);
        };
        match (&mut mirrored_shard.fetch_state, mirrored_shard.mirror_state.leader_epoch) {
            // Accept only contiguous frames, because the peer is not trusted. Other frames are discarded and fetched
            // again later.
            (FetchState::Requested { next_seq, unconfirmed_since }, Some(epoch))
                if are_frames_contiguous(&frames, shard, *next_seq) =>
            {
                *next_seq = last_seq.next();
                *unconfirmed_since = None;
                mirrored_shard.fetches_rejected_since = None;
                mirrored_shard.has_source_responded = true;
                if self.faults.get(&shard).is_some_and(|fault| fault.reason == FaultReason::SourceDamaged) {
                    // Valid frames show that the damaged source has been repaired, so clear the fault.
                    self.faults.remove(&shard);
                }
                if last_seq > mirrored_shard.mirror_state.durable_seq {
                    mirrored_shard.buffered_seqs_and_sizes.push_back((last_seq, received_bytes));
                } else {
                    // Another link delivered these frames first, so no change of the mirror will release their credit.
                    self.credit.release_buffered_bytes(received_bytes);
                }
                self.last_progress_at = now;
                effects.push(LinkEffect::Append(shard, epoch, frames));
            }
            // Discard the frames and release their credit. Either the frames belong to an earlier fetch, or the mirror
            // is not currently accepting frames.
            _ => self.credit.release_buffered_bytes(received_bytes),
        }
        self.grant_or_withdraw_credit(self.credit.target_share_bytes() / 8, now, effects);
    }

    pub(super) fn on_source_position(&mut self, shard: ShardId, mark: SourcePosition, now: Timestamp) {
        let Some(mirrored_shard) = self.shards.get_mut(&shard) else { return };
        mirrored_shard.has_source_responded = true;
        if let FetchState::Requested { unconfirmed_since, .. } = &mut mirrored_shard.fetch_state
            && unconfirmed_since.take().is_some()
        {
            mirrored_shard.last_fetch_accepted_at = now;
            mirrored_shard.fetches_rejected_since = None;
        }
        if mark.last_readable_seq <= mirrored_shard.mirror_state.appended_seq
            && self.faults.get(&shard).is_some_and(|fault| fault.reason == FaultReason::SourceDamaged)
        {
            // Clear the fault: the chain hashes match and no frames are left to read, so the source has been repaired.
            self.faults.remove(&shard);
        }
        let was_idle = mirrored_shard
            .source_position
            .is_none_or(|previous| previous.last_readable_seq <= mirrored_shard.mirror_state.durable_seq);
        mirrored_shard.source_position = Some(mark);
        if mark.is_up_to_date {
            mirrored_shard.frame_age_estimator.record_log_end(mark.last_readable_seq, now);
        }
        if mark.last_readable_seq > mirrored_shard.mirror_state.durable_seq {
            mirrored_shard.behind_since_hlc.get_or_insert(mark.last_frame_hlc);
            if was_idle {
                // Start the stall timer now, because there was nothing to read before the source reported this
                // position.
                self.last_progress_at = self.last_progress_at.max(now);
            }
        }
    }

    pub(super) fn on_rejected(
        &mut self,
        shard: ShardId,
        reason: FetchRejectReason,
        last: Seq,
        message: String,
        now: Timestamp,
    ) {
        let Some(mirrored_shard) = self.shards.get_mut(&shard) else { return };
        if matches!(mirrored_shard.fetch_state, FetchState::Faulted | FetchState::Reassigning) {
            // Ignore the rejection of a fetch that has since been stopped, because a retry would send frames to a
            // mirror that accepts none.
            return;
        }
        match reason.implied_fault() {
            None if (mirrored_shard.mirror_state.is_past_incarnation
                || mirrored_shard.is_supplementary())
                && reason == FetchRejectReason::SourceBehindMirror =>
            {
                // Every link fetches this shard, so the source may never catch up with this mirror. The source's
                // rejection therefore does not count towards a stall.
                mirrored_shard.has_source_responded = true;
                mirrored_shard.fetches_rejected_since = None;
                let delay_ms = if mirrored_shard.is_supplementary() {
                    self.config.fetch_retry_delay_ms
                } else {
                    self.config.stall_timeout_ms
                };
                mirrored_shard.fetch_state = FetchState::PausedUntil(Timestamp(now.0 + delay_ms));
            }
            None => {
                mirrored_shard.fetches_rejected_since.get_or_insert(now);
                mirrored_shard.fetch_state =
                    FetchState::PausedUntil(Timestamp(now.0 + self.config.fetch_retry_delay_ms));
            }
            Some(reason) => {
                tracing::error!(%shard, reason = reason.name(), %last, message, "mirroring has stopped for this shard because of a fault");
                let seq = mirrored_shard.mirror_state.appended_seq;
                self.faults.insert(shard, ShardFault { shard, seq, reason, message });
                // A damaged source gets repaired and can be retried, but diverged histories never converge.
                mirrored_shard.fetch_state = if reason == FaultReason::SourceDamaged {
                    FetchState::PausedUntil(Timestamp(now.0 + self.config.stall_timeout_ms))
                } else {
                    FetchState::Faulted
                };
            }
        }
    }

    pub(super) fn tick(&mut self, now: Timestamp, effects: &mut Vec<LinkEffect>) {
        if !self.is_connected {
            return;
        }
        if now.0 >= self.last_ping_at.0 + PING_INTERVAL_MS || now < self.last_ping_at {
            self.last_ping_at = now;
            effects.push(LinkEffect::Ping);
        }
        for (&shard, mirrored_shard) in &mut self.shards {
            Self::report_durable_seq(self.config.local_incarnation, shard, mirrored_shard, now, effects);
            if matches!(mirrored_shard.fetch_state, FetchState::PausedUntil(until) if until <= now) {
                Self::send_fetch(shard, mirrored_shard, now, effects);
            }
        }
        // Send any pending credit to the source, however small. Otherwise the source could lack the credit to send the
        // last bytes of a backlog.
        self.grant_or_withdraw_credit(1, now, effects);
        if self.credit.is_withheld() {
            // The source is not expected to send frames without credit.
            self.last_progress_at = now;
        }
        // Find the longest wait for frames, counting only shards whose fetch the source has accepted.
        let longest_wait_start = self
            .shards
            .values()
            .filter(|mirrored_shard| {
                matches!(mirrored_shard.fetch_state, FetchState::Requested { unconfirmed_since: None, .. })
                    && mirrored_shard.is_behind()
            })
            .map(|mirrored_shard| mirrored_shard.last_fetch_accepted_at.max(self.last_progress_at))
            .min();
        let timeout_ms =
            self.config.stall_timeout_ms << self.consecutive_stalls.min(MAX_STALL_TIMEOUT_DOUBLINGS);
        let has_timed_out = |since: Timestamp| now.0 >= since.0 + timeout_ms;
        // Under a credit limit, the reply to a credit withdrawal may be queued behind frames that were sent before the
        // limit was set. The withdrawal therefore does not time out while the link makes progress.
        let is_draining =
            self.credit.limit != CreditLimit::UNLIMITED && !has_timed_out(self.last_progress_at);
        let has_request_timed_out = (!is_draining && self.credit.withdrawal_pending_since().is_some_and(has_timed_out))
            || self.shards.values().any(|mirrored_shard| {
                matches!(mirrored_shard.fetch_state, FetchState::Requested { unconfirmed_since: Some(since), .. } if has_timed_out(since))
            });
        let progress_timed_out = longest_wait_start.is_some_and(has_timed_out);
        let peer_timed_out = now.0 >= self.last_received_at.0 + timeout_ms;
        // Reconnect if the source has rejected fetches of a shard for too long, because another node of the source's
        // region may have the shard.
        let rejection_timed_out = self.shards.values().any(|mirrored_shard| {
            mirrored_shard.mirror_state.leader_epoch.is_some()
                && mirrored_shard.fetches_rejected_since.is_some_and(|since| now.0 >= since.0 + timeout_ms)
        });
        if progress_timed_out || peer_timed_out || has_request_timed_out || rejection_timed_out {
            self.status.stall_count += u64::from(!self.credit.limit.is_paused);
            self.is_stalled = true;
            self.consecutive_stalls += 1;
            self.last_progress_at = now;
            self.last_received_at = now;
            self.stall_free_since = now;
            for mirrored_shard in self.shards.values_mut() {
                if let FetchState::Requested { unconfirmed_since: Some(since), .. } =
                    &mut mirrored_shard.fetch_state
                {
                    *since = now;
                }
            }
            effects.push(LinkEffect::Reconnect);
        } else if !self.shards.values().any(MirroredShard::is_behind)
            || now.0 >= self.stall_free_since.0 + 2 * timeout_ms
        {
            self.consecutive_stalls = 0;
            self.stall_free_since = now;
        }
    }
}

fn total_bytes(frames: &[Frame]) -> u64 {
    frames.iter().map(|frame| frame.encoded_len() as u64).sum()
}
