//! Handles the requests sent to a shard's task, by turning them into inputs for the replica state machine. The replica
//! does no I/O, so this module adds the data that it needs from placement, the index and the log.

use std::time::Duration;

use meridian_batch::{BatchView, is_forwarded_batch};
use meridian_storage::Frame;
use meridian_types::home::ORDER_PARTITION;
use meridian_types::mutant::NodeMutant;
use meridian_types::{Hlc, Lane, NodeId, Offset, Seq, TenantId};

use super::ShardTaskState;
use crate::checkpoint_queue::FrameSource;
use crate::handle::ShardRequest;
use crate::message::LogPoint;
use crate::past_producers::ProducerLoad;
use crate::pending_requests::{PublishReply, ReplyChannel};
use crate::placement::StreamWriteState;
use crate::producer_lookups::{LaneProducerState, LaneQuery, LookupContext};
use crate::producers::ProducerKey;
use crate::retry_rows::is_probe_outdated;
use crate::{
    AppendContext, PublishRejection, ReplicaInput, ReplicaMessage, ShardKind, ShardPublishRequest,
    ShardTotals, StoreStateRowsRequest,
};

/// Delay before a follower's log-matching probe is handled again, if the leader could not read the frame to compare.
const LOG_MATCH_PROBE_RETRY_DELAY: Duration = Duration::from_secs(1);

impl ShardTaskState {
    pub(super) fn on_request(&mut self, request: ShardRequest) {
        match request {
            ShardRequest::Fence(..)
            | ShardRequest::Elected(_)
            | ShardRequest::PeerMessage(..)
            | ShardRequest::AppendMirrored(..)
            | ShardRequest::Refill(..)
            | ShardRequest::BeginLogDeletion(..)
                if self.is_deleting_log => {}
            ShardRequest::BeginLogDeletion(epoch, end_seq, reply) => {
                self.is_deleting_log =
                    self.unsubmitted_entries.is_empty() && self.task.replica.clear_former_log(epoch, end_seq);
                if self.is_deleting_log {
                    self.checkpoint_queue.clear();
                    self.task.tail.clear_applied_frames();
                    (self.task.totals, self.applied_hlc) = (ShardTotals::default(), Hlc::ZERO);
                    (self.submitted_applied_seq, self.applied_seq_write_deadline) = (Seq::ZERO, None);
                }
                reply.send(self.is_deleting_log).ok();
            }
            // The sync reports of the old log have all arrived by now.
            ShardRequest::EndLogDeletion => {
                (self.is_deleting_log, self.synced_applied_seq) = (false, Seq::ZERO)
            }
            ShardRequest::Publish(publish, reply) => self.on_publish(publish, reply, None),
            ShardRequest::ProducerLookedUp(key, context, states) => {
                // The result is out of date once a batch has been appended.
                let log_end = self.task.replica.log_end();
                for (publish, reply) in self.waiting_publishes.remove(&key).unwrap_or_default() {
                    let is_current = self.task.replica.log_end() == log_end;
                    match &states {
                        Some(states) => self.on_publish(
                            publish,
                            reply,
                            is_current.then_some((context, states.as_slice())),
                        ),
                        None => reply.complete(Err(PublishRejection::NotLeader)),
                    }
                    self.apply_pending_frames();
                }
            }
            ShardRequest::AppendCopy(.., reply)
                if !self.task.placement.accepts_internal_writes(self.task.shard) =>
            {
                reply.complete(Err(PublishRejection::RegionLeaving));
            }
            ShardRequest::AppendCopy(target, frames, reply) if !self.accepts_copy(target, &frames) => {
                reply.complete(Err(PublishRejection::InvalidPosition));
            }
            ShardRequest::AppendCopy(target, frames, reply) => {
                let (request_id, mut effects) =
                    (self.pending_requests.add(ReplyChannel::Publish(reply)), Vec::new());
                self.task.replica.append_copy(
                    request_id,
                    target,
                    frames,
                    self.task.clock.now(),
                    &mut effects,
                );
                effects.into_iter().for_each(|effect| self.execute(effect));
            }
            ShardRequest::StoreCopiedRows(tenant, stream, revision, payload, reply) => {
                if self.task.placement.write_state(stream).revision == revision
                    && self.fenced_copy_revision(stream) <= revision
                {
                    self.on_request(ShardRequest::StoreStateRows(tenant, payload, reply));
                } else {
                    reply.complete(Err(PublishRejection::NotLeader));
                }
            }
            ShardRequest::FenceEra(stream, era) => self.append_era_fence(stream, era, true),
            ShardRequest::SealLanes(stream, partition_count) => self.append_seal(stream, partition_count),
            ShardRequest::BarrierCollected(stream, barrier) => {
                if let Some(barrier) = &barrier {
                    self.append_barrier(stream, barrier);
                }
                for (publish, reply) in self.publishes_awaiting_barrier.remove(&stream).unwrap_or_default() {
                    self.apply_pending_frames();
                    match barrier {
                        Some(_) => self.on_publish(publish, reply, None),
                        None => reply.complete(Err(PublishRejection::NotLeader)),
                    }
                }
            }
            ShardRequest::StoreStateRows(.., reply)
                if !self.task.placement.accepts_internal_writes(self.task.shard) =>
            {
                reply.complete(Err(PublishRejection::RegionLeaving));
            }
            ShardRequest::StoreStateRows(tenant, payload, reply) => {
                let request = self.pending_requests.add(ReplyChannel::Publish(reply));
                self.step(ReplicaInput::StoreStateRows(StoreStateRowsRequest {
                    request_id: request,
                    tenant,
                    payload,
                }));
            }
            ShardRequest::ReadCommittedSeq(reply) => {
                let request = self.pending_requests.add(ReplyChannel::Read(reply));
                self.step(ReplicaInput::ReadCommittedSeq { request_id: request });
            }
            ShardRequest::AppendMirrored(epoch, frames)
                if self.checkpoint_queue.must_queue_frames(&frames) =>
            {
                self.checkpoint_queue.enqueue(epoch, FrameSource::Link, frames);
            }
            ShardRequest::AppendMirrored(epoch, frames) => {
                for frame in frames {
                    self.step(ReplicaInput::AppendMirrored { epoch, frame });
                }
            }
            ShardRequest::Fence(epoch, reply) => {
                // Forget fence requests whose callers gave up. Otherwise retries would accumulate while a full disk
                // prevents any response.
                self.pending_fences.retain(|(_, reply)| !reply.is_closed());
                self.pending_fences.push((epoch, reply));
                self.step(ReplicaInput::Fence { epoch });
            }
            ShardRequest::LatestEpoch(epoch, never_had_leader) => {
                self.step(ReplicaInput::LatestEpoch { epoch, never_had_leader })
            }
            ShardRequest::Elected(election) => self.step(ReplicaInput::Elected(election)),
            ShardRequest::CatalogSynced(epoch) => {
                self.catalog_synced_epoch = self.catalog_synced_epoch.max(Some(epoch))
            }
            ShardRequest::RemovedFromReplicaSet(epoch) => {
                let previous_log_end = self.task.replica.log_end();
                self.step(ReplicaInput::RemovedFromReplicaSet { epoch });
                if self.task.replica.log_end() != previous_log_end {
                    self.rewrite_last_frame();
                }
            }
            ShardRequest::PeerMessage(node, ReplicaMessage::Frames { epoch, frames, committed_seq })
                if self.checkpoint_queue.must_queue_frames(&frames) =>
            {
                // Deliver the leader's commit position now, because earlier frames must be committed and applied
                // before a checkpoint is installed.
                let message = ReplicaMessage::Committed { epoch, seq: committed_seq };
                self.step(ReplicaInput::PeerMessage { node, message, applied_point: None });
                self.checkpoint_queue.enqueue(epoch, FrameSource::Leader(node, committed_seq), frames);
            }
            ShardRequest::PeerMessage(node, message) => {
                if let Some(applied_point) = self.look_up_probed_point(node, &message) {
                    self.step(ReplicaInput::PeerMessage { node, message, applied_point });
                }
            }
            ShardRequest::PeerConnected(node) => {
                if self.task.replica.followed_leader().is_some_and(|(leader, _)| leader == node) {
                    self.step(ReplicaInput::ReconnectedToLeader);
                }
            }
            ShardRequest::GetSeqFlushedBy(node, reply) => {
                reply.send(self.task.replica.flushed_seq_of(node)).ok();
            }
            ShardRequest::DescribeLog(reply) => {
                let has_queued_frames = self.checkpoint_queue.must_queue_frames(&[]);
                reply.send(self.task.replica.describe_log(has_queued_frames)).ok();
            }
            ShardRequest::SealLog(reply) => {
                let mut effects = Vec::new();
                let outline =
                    self.task.replica.seal(self.checkpoint_queue.must_queue_frames(&[]), &mut effects);
                effects.into_iter().for_each(|effect| self.execute(effect));
                reply.send(outline).ok();
            }
            ShardRequest::Refill(epoch, mut step, reply) => {
                let after_checkpoint = step.split_off_after_checkpoint();
                let mut effects = Vec::new();
                let result = self.task.replica.refill(epoch, step, &mut effects).map(|checkpoint| {
                    if let Some(checkpoint) = checkpoint {
                        let frames = std::iter::once(checkpoint).chain(after_checkpoint).collect();
                        self.checkpoint_queue.enqueue(epoch, FrameSource::Link, frames);
                    }
                });
                effects.into_iter().for_each(|effect| self.execute(effect));
                reply.send(result).ok();
            }
            ShardRequest::GetLogEnd(reply) => drop(reply.send(self.task.replica.log_end().seq)),
        }
    }

    /// `lookup` is the context and the result of the producer lookup for which the batch has waited, if any.
    fn on_publish(
        &mut self,
        mut publish: ShardPublishRequest,
        reply: Box<dyn PublishReply>,
        lookup: Option<(LookupContext, &[LaneProducerState])>,
    ) {
        if !reply.is_awaited() {
            return;
        }
        let era = match self.enter_era(&publish) {
            Ok(era) => era,
            Err(rejection) => return reply.complete(Err(rejection)),
        };
        let origin = self.task.shard.origin;
        let StreamWriteState { home, former_home, revision, is_converting } =
            self.task.placement.write_state(publish.stream);
        let lane = Lane { stream: publish.stream, partition: publish.partition, origin };
        // This reads the catalog after `revision` was read, so it knows every fence that the revision passes.
        let generation = self.task.placement.writable_generation(self.task.shard, lane);
        let Some(generation) = generation.filter(|_| revision >= self.fenced_copy_revision(lane.stream))
        else {
            return reply.complete(Err(PublishRejection::Switching));
        };
        if self.task.replica.accepts_writes() && self.awaits_loss_markers(generation.stored_lane(lane)) {
            return reply.complete(Err(PublishRejection::Switching));
        }
        let stored_partition = generation.stored_lane(lane).partition;
        // A conversion writes order records: the voters' promises, or a home stream's segments as cuts.
        let is_order_record = publish.partition == ORDER_PARTITION && (home.is_none() || is_converting);
        let home_revision =
            if is_order_record { 0 } else { revision.max(self.fenced_home_revision(publish.stream)) };
        // A restore fills the lanes of all origins, whichever is the home.
        let home = home.filter(|_| !is_order_record && (!era.is_restoring || publish.position.is_none()));
        if (revision < home_revision
            || (is_converting && !is_order_record)
            || (former_home.is_some() && is_forwarded_batch(&publish.batch))
            || home.as_ref().is_some_and(|home| !home.accepts_events_from(origin)))
            && !is_marker(&publish.batch)
            && !(NodeMutant::NoWriteFence.is_enabled()
                && home.as_ref().is_some_and(|home| home.origin == origin))
        {
            let rejection =
                if is_converting { PublishRejection::Switching } else { PublishRejection::NotLeader };
            return reply.complete(Err(rejection));
        }
        // A new leader with a stale catalog may have missed that the home left and returned.
        if publish.keys.as_ref().is_some_and(|keys| {
            keys.write_revision != revision
                || (self.task.placement.domain_term(publish.stream).is_some()
                    && self.task.replica.leader_epoch() > self.catalog_synced_epoch)
        }) {
            return reply.complete(Err(PublishRejection::NotLeader));
        }
        // Most markers have no sequence number, but must not overtake their producer's batches either.
        if !self.waiting_publishes.is_empty()
            && let Ok(id) = BatchView::new(&publish.batch).map(|batch| batch.producer_id())
            && let Some(waiting) = self.waiting_publishes.get_mut(&(publish.stream, publish.partition, id))
        {
            waiting.push((publish, reply));
            return;
        }
        if publish.partition != ORDER_PARTITION && !era.is_restoring {
            if let Some(waiting) = self.publishes_awaiting_barrier.get_mut(&publish.stream) {
                waiting.push((publish, reply));
                return;
            }
            match self.missing_barrier(&mut publish) {
                Ok(None) => {}
                _ if is_marker(&publish.batch) => {}
                Ok(Some(partition_count)) => {
                    self.request_barrier(publish.stream, partition_count);
                    self.publishes_awaiting_barrier.insert(publish.stream, vec![(publish, reply)]);
                    return;
                }
                Err(rejection) => return reply.complete(Err(rejection)),
            }
        }
        let mut last_applied_hlc = Hlc::ZERO;
        if let Some(position) = publish.position.filter(|position| position.original_hlc.is_some()) {
            match self.task.reader.header_at_offset(lane, Offset(position.previous_end.0.saturating_sub(1))) {
                Ok(header) => last_applied_hlc = header.map_or(Hlc::ZERO, |header| header.event_hlc()),
                // The frame may be repaired before the retry.
                Err(_) => return reply.complete(Err(PublishRejection::NotLeader)),
            }
        }
        let mut possible_retry = None;
        if let Some(producer) = publish.producer {
            let is_transactional = BatchView::new(&publish.batch)
                .is_ok_and(|batch| batch.is_transactional() || batch.is_control());
            let domain_term = home.as_ref().and_then(|_| self.task.placement.domain_term(publish.stream));
            // An ordered stream's producer can retry a batch that this region has forwarded to the former home.
            let last_home =
                home.as_deref().or(former_home.as_deref().filter(|former| former.voters.contains(&origin)));
            let context = LookupContext {
                home_term: last_home.map_or(0, |home| home.term),
                is_in_domain: domain_term.is_some(),
                leader_epoch: self.task.replica.leader_epoch(),
                producer_epoch: producer.epoch,
            };
            // A new leader with a stale catalog may have missed that the home left and returned.
            if context.is_in_domain && context.leader_epoch > self.catalog_synced_epoch {
                return reply.complete(Err(PublishRejection::NotLeader));
            }
            let load = ProducerLoad {
                index: &self.task.index,
                placement: &*self.task.placement,
                generation: &generation,
                lane,
                producer,
                is_transactional,
                domain_term,
                fetched: lookup.filter(|(started_in, _)| *started_in == context).map(|(_, states)| states),
            };
            match load.run(&mut self.task.replica, last_home) {
                Ok(queries) if queries.is_empty() => {}
                Ok(queries) => {
                    let key = (publish.stream, publish.partition, producer.id);
                    self.waiting_publishes.insert(key, vec![(publish, reply)]);
                    return self.start_producer_lookup(key, context, queries);
                }
                Err(error) => self.fail_fatally(format!("the index cannot be read: {error}")),
            }
            if let Some(home) = home.as_deref().filter(|_| domain_term.is_none() && !is_transactional) {
                if publish.partitioning.is_some_and(|choice| is_probe_outdated(home, choice.probed_home_term))
                {
                    return reply.complete(Err(PublishRejection::NotLeader));
                }
                possible_retry = self.possible_retry(&publish, stored_partition, home, era);
            }
        }
        publish.request_id = self.pending_requests.add(ReplyChannel::Publish(reply));
        if let Some(partitioning) = &mut publish.partitioning {
            // Use the current partition count, because partitions may have been added while the batch was in
            // transit or queued.
            partitioning.current_partitions =
                partitioning.current_partitions.max((self.task.partition_count_lookup)(publish.stream));
        }
        publish.partition = stored_partition;
        let (placement, shard) = (&self.task.placement, self.task.shard);
        let is_internal = || {
            publish.tenant == TenantId::SYSTEM
                || lane.partition == ORDER_PARTITION
                || is_marker(&publish.batch)
        };
        let accepts_events =
            placement.accepts_events(shard) && !placement.is_leaving_stream(shard, lane.stream);
        if accepts_events || (is_internal() && placement.accepts_internal_writes(shard)) {
            let home_revision = (home_revision > 0).then_some(home_revision);
            let context = AppendContext { home_revision, era, last_applied_hlc };
            let now = self.barriers.publish_time(self.task.clock.now());
            match publish.keys.take() {
                Some(keys) => self.publish_with_keys(publish, &keys, context, now),
                None => self.step_at(ReplicaInput::PublishInContext(publish, context), now),
            }
            if let Some(retry) = possible_retry {
                self.append_retry_row(retry);
            }
        } else {
            self.step(ReplicaInput::AcknowledgeIfDuplicate(publish));
        }
    }

    fn start_producer_lookup(&self, key: ProducerKey, context: LookupContext, queries: Vec<LaneQuery>) {
        let (lookups, weak_sender) = (self.task.producer_lookups.clone(), self.weak_inbox_sender.clone());
        tokio::spawn(async move {
            let (_, _, producer) = key;
            let states = lookups.look_up(producer, queries).await;
            if let Some(requests) = weak_sender.upgrade() {
                let _ = requests.send(ShardRequest::ProducerLookedUp(key, context, states)).await;
            }
        });
    }

    /// Looks up the applied frame that the replica needs to handle `message`. Returns `Some(None)` if no frame is
    /// needed.
    ///
    /// If the frame is unreadable, returns `None` and retries the message later, since the frame may be repaired by
    /// then.
    fn look_up_probed_point(&self, node: NodeId, message: &ReplicaMessage) -> Option<Option<LogPoint>> {
        let Some((seq, epoch)) = self.task.replica.index_lookup_bound(message) else { return Some(None) };
        if let ReplicaMessage::ProbeLogMatch { probed_point, is_known_to_match, .. } = message
            && self.task.reader.is_frame_dropped(self.task.shard, seq).unwrap_or(false)
        {
            // This replica has deleted the probed frame, so the frame cannot be compared. Treat the probe as a match
            // if the frame is known to be committed, as every frame in a mirror is.
            let is_probe_match = *is_known_to_match || self.task.kind == ShardKind::Mirror;
            return Some(Some(if is_probe_match { *probed_point } else { LogPoint::START }));
        }
        let error = match self.task.reader.newest_log_point_up_to(self.task.shard, seq, epoch) {
            Ok(point) => return Some(Some(point)),
            Err(error) => error,
        };
        tracing::error!(shard = %self.task.shard, %seq, %error, "cannot read a frame that a follower requested");
        let (weak_sender, message) = (self.weak_inbox_sender.clone(), message.clone());
        tokio::spawn(async move {
            tokio::time::sleep(LOG_MATCH_PROBE_RETRY_DELAY).await;
            if let Some(requests) = weak_sender.upgrade() {
                let _ = requests.send(ShardRequest::PeerMessage(node, message)).await;
            }
        });
        None
    }

    /// A delayed step must not extend a copy that takes publishes, or whose purge may have begun. The active copy
    /// accepts only the markers for its lost events.
    fn accepts_copy(&mut self, target: Lane, frames: &[Frame]) -> bool {
        if target.partition.generation() > self.task.placement.active_generation(target.stream).number {
            return !self.task.reader.is_discarded(target);
        }
        let lane = Lane { partition: target.partition.logical(), ..target };
        let revision = self.task.placement.write_state(lane.stream).revision;
        let generation = self.task.placement.writable_generation(self.task.shard, lane);
        generation.is_some_and(|generation| generation.stored_lane(lane) == target)
            && revision >= self.fenced_copy_revision(lane.stream)
            && self.awaits_loss_markers(target)
            && frames.iter().all(|frame| is_marker(&frame.payload))
    }

    fn awaits_loss_markers(&self, stored: Lane) -> bool {
        let lane = Lane { partition: stored.partition.logical(), ..stored };
        self.task.replica.next_offset(stored.stream, stored.partition)
            < self.task.placement.required_lane_end(lane)
    }
}

fn is_marker(batch: &[u8]) -> bool {
    BatchView::new(batch).is_ok_and(|batch| batch.is_control())
}
