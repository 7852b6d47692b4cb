//! Simulated clients: producers that retry, consumers that resume from their cursors on any node, and linearizable
//! readers.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use meridian_batch::{BatchBuilder, Codec, Event as BatchEvent, IdempotentProducer, ProducerSequence};
use meridian_metadata::catalog::{ShardWriteKind, has_applied_recovery_targets};
use meridian_shard::{
    PublishAck, PublishRejection, ReplicaInput, RequestId, ShardPublishRequest,
    find_producer_in_past_incarnations,
};
use meridian_types::mutant::{self, Mutant};
use meridian_types::{
    Incarnation, Lane, NodeId, Origin, Partition, ProducerEpoch, ProducerId, ShardId, StreamId, TenantId,
};
use rand::RngExt as _;
use rand::rngs::Xoshiro256PlusPlus as Rng;

use super::{ProcessId, SimCluster, SimEvent, observe, rows};
use crate::check::{Invariant, committed_visible, incarnations};
use crate::host::PendingRequest;
use crate::swarm::SwarmTestConfig;

const STREAM: StreamId = StreamId(1);
/// Time for which a client waits for a response.
const REQUEST_TIMEOUT_US: u64 = 400_000;

/// A batch that has not been acknowledged yet.
#[derive(Clone)]
struct PendingBatch {
    batch_id: u64,
    /// Number of batches that the client created before this batch.
    client_batch_index: u64,
    publish: ShardPublishRequest,
    /// ID of the attempt in flight, if any.
    attempt_id: Option<u64>,
    padding_bytes: usize,
}

/// A client that publishes to one partition.
struct ProducerClient {
    id: ProducerId,
    epoch: ProducerEpoch,
    region: usize,
    partition: Partition,
    next_sequence: i32,
    created_batch_count: u64,
    pending_batches: VecDeque<PendingBatch>,
    /// Arrival time of the client's last request. Later requests never arrive earlier, so they stay in order.
    last_request_arrival_us: u64,
    is_retry_scheduled: bool,
    /// Number of consecutive out-of-sequence or expired-producer rejections.
    consecutive_sequence_errors: u32,
}

/// The state of all simulated clients.
pub struct Clients {
    producers: Vec<ProducerClient>,
    consumer_count: usize,
    /// Batches of old producer epochs that may still arrive.
    retries_from_old_epochs: Vec<(usize, ShardPublishRequest)>,
    last_batch_id: u64,
    /// First acknowledgement of each batch.
    first_acks: BTreeMap<u64, PublishAck>,
}

impl Clients {
    pub fn new(swarm: &SwarmTestConfig, rng: &mut Rng) -> Self {
        let producers = (0..swarm.producer_count)
            .map(|n| {
                let id = if rng.random_bool(0.8) { ProducerId(n as i64 + 1) } else { ProducerId::NONE };
                ProducerClient {
                    id,
                    epoch: ProducerEpoch(0),
                    region: rng.random_range(0..swarm.region_count),
                    partition: Partition(rng.random_range(0..swarm.partition_count)),
                    next_sequence: 0,
                    created_batch_count: 0,
                    pending_batches: VecDeque::new(),
                    last_request_arrival_us: 0,
                    is_retry_scheduled: false,
                    consecutive_sequence_errors: 0,
                }
            })
            .collect();
        Self {
            producers,
            consumer_count: swarm.consumer_count,
            retries_from_old_epochs: Vec::new(),
            last_batch_id: 0,
            first_acks: BTreeMap::new(),
        }
    }

    /// Returns the region to which a client publishes.
    pub fn region_of(&self, client: usize) -> usize {
        self.producers[client].region
    }

    pub fn pending_count(&self) -> usize {
        self.producers.iter().map(|client| client.pending_batches.len()).sum()
    }
}

impl SimCluster {
    pub(super) fn run_random_client_operation(&mut self) {
        if !self.faults_stopped {
            let delay_us = 1 + self.random_up_to(2 * self.randomised_config.operation_interval_us);
            self.schedule_after(delay_us, SimEvent::ClientOperation);
        }
        let outcome = match self.rng.random_range(0..22) {
            0..=11 => self.produce_random_batch(),
            12..=16 => self.consume(),
            17 | 18 => self.start_linearizable_read(),
            19 | 20 => rows::write_random_state_rows(self),
            _ if self.percent_chance(30) => self.bump_producer_epoch(),
            _ => self.send_retry_from_old_epoch(),
        };
        self.client_operation_count += u64::from(outcome.is_some());
    }

    fn current_shard_of_partition(&self, region: usize, partition: Partition) -> ShardId {
        self.origin_shard(self.current_origin(region), partition)
    }

    fn origin_shard(&self, origin: Origin, partition: Partition) -> ShardId {
        ShardId { origin, no: self.client_stream_shards.shard_of(STREAM, partition) }
    }

    fn produce_random_batch(&mut self) -> Option<()> {
        let client_index = self.rng.random_range(0..self.clients.producers.len());
        let (event_count, padding_bytes) = (self.rng.random_range(1..4u32), self.rng.random_range(0..300));
        self.clients.last_batch_id += 1;
        let batch_id = self.clients.last_batch_id;
        let client = &mut self.clients.producers[client_index];
        // Like a Kafka client, send no new batch if it would be `max_in_flight_batches` or more batches after the
        // oldest unacknowledged one.
        let oldest_pending_index = client
            .pending_batches
            .front()
            .map_or(client.created_batch_count, |batch| batch.client_batch_index);
        if client.created_batch_count - oldest_pending_index
            >= self.randomised_config.max_in_flight_batches as u64
        {
            return None;
        }
        let client_batch_index = client.created_batch_count;
        client.created_batch_count += 1;
        let sequence = client.next_sequence;
        let producer = client.id.is_some().then(|| IdempotentProducer {
            id: client.id,
            epoch: client.epoch,
            base_sequence: ProducerSequence::new(sequence).expect("the sequence is in range"),
        });
        client.next_sequence += event_count as i32;
        let publish = ShardPublishRequest {
            request_id: RequestId(0),
            tenant: TenantId::DEFAULT,
            stream: STREAM,
            partition: client.partition,
            batch: build_batch(batch_id, producer, event_count, padding_bytes),
            event_count,
            producer,
            partitioning: None,
            position: None,
            keys: None,
        };
        client.pending_batches.push_back(PendingBatch {
            batch_id,
            client_batch_index,
            publish,
            attempt_id: None,
            padding_bytes,
        });
        self.coverage.record_hit("operation: publish");
        self.send_pending_batches(client_index);
        Some(())
    }

    /// Starts a new epoch of a random producer. Retries from the old epoch may still arrive.
    fn bump_producer_epoch(&mut self) -> Option<()> {
        let client_index = self.rng.random_range(0..self.clients.producers.len());
        let client = &mut self.clients.producers[client_index];
        if !client.id.is_some() || client.epoch.0 > 20 {
            return None;
        }
        client.epoch = ProducerEpoch(client.epoch.0 + 1);
        client.next_sequence = 0;
        let stale_retries: Vec<(usize, ShardPublishRequest)> =
            client.pending_batches.drain(..).map(|batch| (client_index, batch.publish)).collect();
        self.clients.retries_from_old_epochs.extend(stale_retries);
        self.coverage.record_hit("operation: producer renewed");
        Some(())
    }

    /// Sends a delayed retry from an old producer epoch.
    fn send_retry_from_old_epoch(&mut self) -> Option<()> {
        let stale_retries = self.clients.retries_from_old_epochs.clone();
        let (client, publish) = self.pick_random(&stale_retries)?;
        let node = self.guess_leader(self.clients.producers[client].region, publish.partition)?;
        self.coverage.record_hit("operation: retry of an old producer epoch");
        let delay_us = self.random_up_to(self.randomised_config.max_lan_delay_us);
        let publish = Box::new(publish);
        self.schedule_after(delay_us, SimEvent::Publish { node, client, batch_id: 0, publish });
        Some(())
    }

    /// Returns the leader according to a random node. Sometimes returns any node, to simulate stale client metadata.
    fn guess_leader(&mut self, region: usize, partition: Partition) -> Option<NodeId> {
        let node_ids: Vec<NodeId> =
            self.nodes.values().filter(|node| node.region == region).map(|node| node.id).collect();
        let queried_node = self.pick_random(&node_ids)?;
        let shard = self.origin_shard(self.node_origin(queried_node), partition);
        let leader = self
            .nodes
            .get(&queried_node)?
            .placement
            .shard(shard)?
            .last_elected_leader
            .map(|elected| elected.node);
        if self.percent_chance(15) { self.pick_random(&node_ids) } else { leader.or(Some(queried_node)) }
    }

    /// Sends, in order, the client's batches that are not in flight.
    pub(super) fn send_pending_batches(&mut self, client_index: usize) {
        let (region, partition) =
            (self.clients.producers[client_index].region, self.clients.producers[client_index].partition);
        self.clients.producers[client_index].is_retry_scheduled = false;
        let Some(node) = self.guess_leader(region, partition) else { return self.retry_later(client_index) };
        let mut attempts = Vec::new();
        for batch in self.clients.producers[client_index]
            .pending_batches
            .iter_mut()
            .filter(|batch| batch.attempt_id.is_none())
        {
            self.last_allocated_id += 1;
            batch.attempt_id = Some(self.last_allocated_id);
            attempts.push((self.last_allocated_id, batch.batch_id, batch.publish.clone()));
        }
        for (attempt_id, batch_id, publish) in attempts {
            let delay_us = 100 + self.random_up_to(self.randomised_config.max_lan_delay_us);
            let arrival_us =
                self.clients.producers[client_index].last_request_arrival_us.max(self.now_us + delay_us);
            self.clients.producers[client_index].last_request_arrival_us = arrival_us;
            let publish = Box::new(ShardPublishRequest { request_id: RequestId(batch_id), ..publish });
            self.schedule_at(arrival_us, SimEvent::Publish { node, client: client_index, batch_id, publish });
            self.schedule_after(
                REQUEST_TIMEOUT_US,
                SimEvent::PublishTimedOut { client: client_index, attempt_id },
            );
        }
    }

    fn retry_later(&mut self, client_index: usize) {
        if !std::mem::replace(&mut self.clients.producers[client_index].is_retry_scheduled, true) {
            let retry_delay_us = 10_000 + self.random_up_to(100_000);
            self.schedule_after(retry_delay_us, SimEvent::SendPendingBatches(client_index));
        }
    }

    pub(super) fn on_publish(
        &mut self,
        node: NodeId,
        client: usize,
        batch_id: u64,
        publish: ShardPublishRequest,
    ) {
        let shard = self.origin_shard(self.node_origin(node), publish.partition);
        let Some(pid) = self.running_process(node) else { return };
        let is_recovered = self.has_recovered_past_incarnations(pid, shard);
        if !is_recovered {
            self.coverage.record_hit("operation: held back, for the past is not recovered");
        }
        let Some(process) = self.process(pid) else { return };
        let is_disk_full = process.volume.is_disk_full();
        if is_disk_full {
            // Like the gateway, reject the publish before assigning an offset, so that the client retries.
            self.coverage.record_hit("operation: refused, the disk is full");
        }
        if is_disk_full
            || !is_recovered
            || !self.process(pid).is_some_and(|process| process.shard_hosts.contains_key(&shard))
        {
            let delay_us = self.random_up_to(self.randomised_config.max_lan_delay_us);
            return self.schedule_after(
                delay_us,
                SimEvent::PublishResponse { client, batch_id, response: Err(PublishRejection::NotLeader) },
            );
        }
        let Some(process) = self.process(pid) else { return };
        process.last_request_id += 1;
        let request_id = RequestId(process.last_request_id);
        let index = process.index.clone();
        let Some(host) = process.shard_hosts.get_mut(&shard) else { return };
        let publish = ShardPublishRequest { request_id, ..publish };
        if let Some(producer) = publish.producer
            && host.replica.must_load_producer(publish.stream, publish.partition, producer.id)
        {
            let lane = Lane { stream: publish.stream, partition: publish.partition, origin: shard.origin };
            let producer_states = index
                .producer_state(lane, producer.id)
                .and_then(|state| Ok((state, find_producer_in_past_incarnations(&index, lane, producer.id)?)))
                .map(|(state, past_state)| {
                    (state, past_state.filter(|_| !mutant::is(Mutant::PastForgotten)))
                });
            match producer_states {
                Ok((state, past_state)) => {
                    host.replica.load_producer(
                        publish.stream,
                        publish.partition,
                        producer.id,
                        state,
                        past_state,
                    );
                }
                Err(error) => return self.record_result(Invariant::NoAssertionFails, Err(error.to_string())),
            }
            self.coverage.record_hit("replica: producer loaded from the index");
        }
        if let Some(host) = self.process(pid).and_then(|process| process.shard_hosts.get_mut(&shard)) {
            let pending = PendingRequest::Publish { client, batch_id, publish: Box::new(publish.clone()) };
            host.pending_requests.insert(request_id, pending);
        }
        let is_open = self.accepts_write(node, shard, ShardWriteKind::UserEvents);
        let input = if is_open {
            ReplicaInput::Publish(publish)
        } else {
            ReplicaInput::AcknowledgeIfDuplicate(publish)
        };
        self.step_replica(node, shard, input);
    }

    pub(super) fn on_publish_response(
        &mut self,
        client_index: usize,
        batch_id: u64,
        response: Result<PublishAck, PublishRejection>,
    ) {
        self.trace.write_line(
            self.now_us,
            format_args!("client {client_index} hears of batch {batch_id}: {response:?}"),
        );
        let client = &mut self.clients.producers[client_index];
        let Some(position) = client.pending_batches.iter().position(|batch| batch.batch_id == batch_id)
        else {
            return;
        };
        match response {
            Ok(ack) => {
                client.pending_batches.remove(position);
                client.consecutive_sequence_errors = 0;
                let is_idempotent = client.id.is_some();
                self.coverage.record_hit("operation: acknowledged");
                let first_ack = *self.clients.first_acks.entry(batch_id).or_insert(ack);
                if is_idempotent
                    && (first_ack.lane, first_ack.base_offset, first_ack.seq)
                        != (ack.lane, ack.base_offset, ack.seq)
                {
                    let message = format!("batch {batch_id} is acknowledged as {first_ack:?} and as {ack:?}");
                    self.record_result(Invariant::NoGapOrDuplicate, Err(message));
                }
            }
            Err(rejection) => {
                if matches!(rejection, PublishRejection::ProducerFenced { .. }) {
                    let message = format!("batch {batch_id} of the newest producer is refused: {rejection}");
                    return self.record_result(Invariant::NoGapOrDuplicate, Err(message));
                }
                for batch in &mut client.pending_batches {
                    batch.attempt_id = None;
                }
                // A restored region may have lost the producer's state, so pending batches restart in a new epoch.
                let is_sequence_error = matches!(
                    rejection,
                    PublishRejection::OutOfSequence { .. } | PublishRejection::ProducerExpired
                );
                client.consecutive_sequence_errors += u32::from(is_sequence_error && position == 0);
                if client.consecutive_sequence_errors > 3
                    && self.placement_groups
                        [self.placement_group_index_by_region[self.clients.producers[client_index].region]]
                        .origin
                        .incarnation
                        .0
                        > 1
                {
                    self.check_unknown_producer_rejection(client_index);
                    self.coverage
                        .record_hit("operation: a producer restarts after its region lost its writes");
                    self.restart_producer_sequence(client_index);
                }
                self.retry_later(client_index);
            }
        }
    }

    fn check_unknown_producer_rejection(&mut self, client_index: usize) {
        let client = &self.clients.producers[client_index];
        let Some(producer) = client.pending_batches.front().and_then(|batch| batch.publish.producer) else {
            return;
        };
        let current_origin = self.current_origin(client.region);
        let previous_incarnation = Incarnation(current_origin.incarnation.0.saturating_sub(1));
        let shard = self
            .origin_shard(Origin { incarnation: previous_incarnation, ..current_origin }, client.partition);
        let reported_seq =
            self.past_incarnations.seqs_reported_to_operator.get(&shard).copied().unwrap_or_default();
        let result = incarnations::check_unknown_producer_response(
            &self.checkers.reference_log,
            shard,
            reported_seq,
            producer,
        );
        self.record_result(Invariant::NoGapOrDuplicate, result);
    }

    /// Makes a producer publish to another region, under a new epoch.
    pub(super) fn move_producer(&mut self, client_index: usize, region: usize) {
        self.coverage.record_hit("operation: a producer moves to another region");
        self.clients.producers[client_index].region = region;
        self.restart_producer_sequence(client_index);
        self.retry_later(client_index);
    }

    /// Starts a new producer epoch and rebuilds the pending batches for it.
    fn restart_producer_sequence(&mut self, client_index: usize) {
        let clients = &mut self.clients;
        let client = &mut clients.producers[client_index];
        client.consecutive_sequence_errors = 0;
        client.epoch = ProducerEpoch(client.epoch.0 + 1);
        client.next_sequence = 0;
        for pending in &mut client.pending_batches {
            clients.last_batch_id += 1;
            let base_sequence =
                ProducerSequence::new(client.next_sequence).expect("the sequence is in range");
            let producer = client.id.is_some().then_some(IdempotentProducer {
                id: client.id,
                epoch: client.epoch,
                base_sequence,
            });
            let events = pending.publish.event_count;
            client.next_sequence += events as i32;
            let rebuilt_batch = build_batch(clients.last_batch_id, producer, events, pending.padding_bytes);
            clients.retries_from_old_epochs.push((client_index, pending.publish.clone()));
            (pending.publish.batch, pending.publish.producer) = (rebuilt_batch, producer);
            (pending.batch_id, pending.attempt_id) = (clients.last_batch_id, None);
        }
    }

    /// Returns whether the node has applied enough of the shard's past incarnations to accept publishes. Uses the same
    /// check as a production node.
    fn has_recovered_past_incarnations(&mut self, pid: ProcessId, shard: ShardId) -> bool {
        let region = self.nodes.get(&pid.node).and_then(|node| node.catalog.region(shard.origin.region));
        let recovery_targets = region.map(|region| region.recovery_targets(shard)).unwrap_or_default();
        let Some(process) = self.process(pid) else { return false };
        let applied_seq_of =
            |shard| Some(process.shard_hosts.get(&shard)?.replica.log_positions().applied_seq);
        has_applied_recovery_targets(&recovery_targets, applied_seq_of)
            || mutant::is(Mutant::PublishesTooEarly)
    }

    pub(super) fn on_publish_timeout(&mut self, client_index: usize, attempt_id: u64) {
        let client = &mut self.clients.producers[client_index];
        if client.pending_batches.iter().any(|batch| batch.attempt_id == Some(attempt_id)) {
            for batch in &mut client.pending_batches {
                batch.attempt_id = None;
            }
            self.coverage.record_hit("operation: timed out");
            self.retry_later(client_index);
        }
    }

    /// Reads from a random consumer's cursor on any node of any region.
    fn consume(&mut self) -> Option<()> {
        let consumer = self.rng.random_range(0..self.clients.consumer_count);
        let region = self.rng.random_range(0..self.randomised_config.region_count);
        let partition = Partition(self.rng.random_range(0..self.randomised_config.partition_count));
        let Origin { region: id, incarnation } = self.current_origin(region);
        let incarnation = Incarnation(self.rng.random_range(1..=incarnation.0));
        let origin = Origin { region: id, incarnation };
        let lane = Lane { stream: STREAM, partition, origin };
        let running_nodes: Vec<NodeId> =
            self.nodes.values().filter(|node| node.is_up()).map(|node| node.id).collect();
        let pid = self.pick_random(&running_nodes).and_then(|id| self.running_process(id))?;
        let (cursor, shard) =
            (self.checkers.cursors.next_offset(consumer, lane), self.origin_shard(origin, partition));
        let process = self.process(pid)?;
        let lane_read = match process.frame_reader.lane_frames(lane, cursor, 3_000) {
            Ok(lane_read) => lane_read,
            Err(_) if process.frame_reader.quarantine().damaged_and_repaired_counts(shard).0 > 0 => {
                self.coverage.record_hit("operation: a damaged frame is not served");
                return Some(());
            }
            Err(error) => {
                let message = format!("node {} cannot read {lane} from {cursor}: {error}", pid.node);
                self.record_result(Invariant::RecoveryMatchesDisk, Err(message));
                return None;
            }
        };
        let (mut frames, mut end) = (lane_read.frames, lane_read.lane_end_offset);
        if mutant::is(Mutant::UncommittedLeaves)
            && let Some(host) = process.shard_hosts.get(&shard)
        {
            let next_offset = frames.last().map_or(cursor, |frame| frame.header.next_offset());
            let lane_frames =
                host.log.iter().filter(|frame| frame.header.event_count > 0 && frame.header.lane() == lane);
            frames.extend(lane_frames.filter(|frame| frame.header.base_offset >= next_offset).cloned());
            end = frames.last().map_or(end, |frame| frame.header.next_offset());
        }
        // Like a production read, stop at a gap left by deleted events. The next read reports the gap.
        let gap_index =
            frames.windows(2).position(|pair| pair[0].header.next_offset() != pair[1].header.previous_end());
        frames.truncate(gap_index.map_or(frames.len(), |pid| pid + 1));
        let lane_start =
            process.frame_reader.lane_state(lane).ok().flatten().map_or(cursor, |state| state.start_offset);
        let first_offset = frames.first().map_or(lane_start, |frame| frame.header.previous_end());
        if first_offset > cursor && !mutant::is(Mutant::GapNotTold) {
            self.coverage.record_hit("operation: a consumer is notified of a gap");
            self.checkers.cursors.skip_gap(consumer, lane, first_offset);
            let result = self.checkers.retention.check_gap_allowed("a consumer", lane, cursor, first_offset);
            self.record_result(Invariant::RetainedEventsStayReadable, result);
        }
        self.coverage.record_hit("operation: consume");
        let result = committed_visible::check_sent_frames_committed(
            &self.checkers.reference_log,
            pid.node,
            "a consumer",
            &frames,
        );
        self.record_result(Invariant::OnlyCommittedVisible, result);
        let result = self.checkers.cursors.check_delivery(consumer, lane, &frames, end);
        self.record_result(Invariant::ConsumedOnceInOrder, result);
        Some(())
    }

    /// Picks a random origin shard and a process that believes it leads that shard.
    pub(super) fn random_leader(&mut self) -> Option<(ProcessId, ShardId)> {
        let region = self.rng.random_range(0..self.randomised_config.region_count);
        let partition = Partition(self.rng.random_range(0..self.randomised_config.partition_count));
        let shard = self.current_shard_of_partition(region, partition);
        let node_ids: Vec<NodeId> =
            self.nodes.values().filter(|node| node.region == region).map(|node| node.id).collect();
        let is_leader = |id: &&NodeId| {
            let process = self.nodes.get(id).and_then(|node| node.process.as_ref());
            process
                .and_then(|process| process.shard_hosts.get(&shard))
                .is_some_and(|host| host.replica.leader_epoch().is_some())
        };
        let leaders: Vec<NodeId> = node_ids.iter().filter(is_leader).copied().collect();
        let pid = self.pick_random(&leaders).and_then(|id| self.running_process(id))?;
        Some((pid, shard))
    }

    fn start_linearizable_read(&mut self) -> Option<()> {
        let (pid, shard) = self.random_leader()?;
        let acked_seq = self.checkers.durable_ack.highest_acked_seq(shard);
        let process = self.process(pid)?;
        process.last_request_id += 1;
        let request_id = RequestId(process.last_request_id);
        if let Some(shard_host) = process.shard_hosts.get_mut(&shard) {
            shard_host.pending_requests.insert(request_id, PendingRequest::Read { acked_seq });
        }
        self.coverage.record_hit("operation: linearizable read");
        let shard_host = self.process(pid).and_then(|process| process.shard_hosts.get(&shard));
        if let Some(shard_host) = shard_host
            .filter(|shard_host| mutant::is(Mutant::StaleRead) && shard_host.replica.accepts_writes())
        {
            let committed_seq = shard_host.replica.log_positions().committed_seq;
            observe::on_read_confirmed(self, pid, shard, request_id, committed_seq);
            return Some(());
        }
        self.step_replica(pid.node, shard, ReplicaInput::ReadCommittedSeq { request_id });
        Some(())
    }
}

/// Builds a batch whose contents derive from `batch_id`.
fn build_batch(
    batch_id: u64,
    producer: Option<IdempotentProducer>,
    event_count: u32,
    padding_bytes: usize,
) -> Bytes {
    let mut builder = BatchBuilder::new(Codec::None);
    if let Some(producer) = producer {
        builder = builder.with_producer(producer);
    }
    for i in 0..event_count {
        let mut value = format!("{batch_id} {i} ").into_bytes();
        value.resize(value.len() + padding_bytes, b'.');
        builder
            .push(&BatchEvent { value: Some(Bytes::from(value)), ..BatchEvent::default() })
            .expect("the event fits in a batch");
    }
    builder.build().expect("the batch is valid")
}
