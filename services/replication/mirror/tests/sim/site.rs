//! A simulated node, reduced to replicas over an in-memory volume and index.
//!
//! A crash preserves the flushed writes and any prefix of the queued ones. The index reverts to its last checkpoint.

use std::collections::{BTreeMap, VecDeque};

use meridian_mirror::{FaultReason, MirrorState, ShardFault, SourcePosition};
use meridian_shard::{
    PublishAck, RecoveredReplicaState, Replica, ReplicaEffect, ReplicaInput, ReplicationError,
    ShardElectionResult, ShardKind, ShardPlacementView, ShardPublishRequest, ShardTotals,
    SingleNodePlacement,
};
use meridian_storage::{ChainHash, Frame, FrameKind, LastAppliedFrame};
use meridian_types::{Boot, Hlc, LeaderEpoch, NodeId, Offset, Partition, Seq, ShardId, StreamId, Timestamp};

const NODE: NodeId = NodeId(1);

/// An output of a replica that the invariant checks inspect.
pub enum ReplicaOutput {
    /// A frame was appended to the log.
    Appended(Frame),
    /// A publish was acknowledged.
    Acked(PublishAck),
}

enum QueuedWrite {
    Frame(Frame),
    Promise(LeaderEpoch),
}

#[derive(Clone, Default)]
struct Index {
    applied_mark: Option<LastAppliedFrame>,
    lane_end_offsets: BTreeMap<(StreamId, Partition), Offset>,
    totals: ShardTotals,
}

impl Index {
    fn apply(&mut self, frame: &Frame) {
        let header = &frame.header;
        assert_eq!(header.seq, self.seq().next(), "the index takes frame after frame");
        if header.kind == FrameKind::Events {
            self.lane_end_offsets.insert((header.stream, header.partition), header.next_offset());
            self.totals.event_count += u64::from(header.event_count);
            self.totals.payload_bytes += u64::from(header.payload_len);
        }
        self.applied_mark = Some(LastAppliedFrame {
            seq: header.seq,
            log_epoch: header.log_epoch,
            hlc: header.hlc,
            chain_hash: header.chain_hash,
        });
    }

    fn seq(&self) -> Seq {
        self.applied_mark.map_or(Seq::ZERO, |mark| mark.seq)
    }

    fn hlc(&self) -> Hlc {
        self.applied_mark.map_or(Hlc::ZERO, |mark| mark.hlc)
    }
}

/// A shard's volatile state, which is lost in a crash.
struct VolatileState {
    replica: Replica,
    queued_writes: VecDeque<QueuedWrite>,
    index: Index,
    election: ShardElectionResult,
    fault: Option<ReplicationError>,
}

/// One shard on one node.
pub struct SimShard {
    pub id: ShardId,
    kind: ShardKind,
    /// The frames on disk. Frame n is at index n − 1.
    pub durable_frames: Vec<Frame>,
    promised_epoch: LeaderEpoch,
    checkpointed_index: Index,
    volatile_state: Option<VolatileState>,
}

impl SimShard {
    pub fn new(id: ShardId, kind: ShardKind) -> Self {
        let (durable_frames, promised_epoch, checkpointed_index) =
            (Vec::new(), LeaderEpoch(0), Index::default());
        Self { id, kind, durable_frames, promised_epoch, checkpointed_index, volatile_state: None }
    }

    /// Opens the shard, replays the frames missing from its index and starts an election.
    pub fn start(&mut self, boot: u64, now_ms: u64, observations: &mut Vec<ReplicaOutput>) {
        let index = self.checkpointed_index.clone();
        let recovery = RecoveredReplicaState {
            last_applied_frame: index.applied_mark,
            next_offsets: index.lane_end_offsets.clone(),
            promised_epoch: self.promised_epoch,
        };
        let mut replica = Replica::recover(self.id, NODE, Boot(boot), self.kind, recovery, 64);
        for frame in &self.durable_frames[index.seq().0 as usize..] {
            replica.replay(frame).expect("the frames on disk are in order");
        }
        let election = SingleNodePlacement { node: NODE, boot_count: Boot(boot) }
            .try_self_election(self.id, replica.promised_epoch(), replica.log_end().to_log_end())
            .expect("the only node elects itself");
        let epoch = election.epoch;
        self.volatile_state =
            Some(VolatileState { replica, queued_writes: VecDeque::new(), index, election, fault: None });
        self.step(ReplicaInput::Fence { epoch }, now_ms, observations);
    }

    /// Crashes the process. The first `retained_count` queued writes reach the disk without being confirmed.
    pub fn crash(&mut self, retained_count: usize) {
        let Some(process) = self.volatile_state.take() else { return };
        for write in process.queued_writes.into_iter().take(retained_count) {
            match write {
                QueuedWrite::Frame(frame) => self.durable_frames.push(frame),
                QueuedWrite::Promise(epoch) => self.promised_epoch = epoch,
            }
        }
    }

    pub fn step(&mut self, input: ReplicaInput, now_ms: u64, observations: &mut Vec<ReplicaOutput>) {
        let Some(process) = &mut self.volatile_state else { return };
        let mut effects = Vec::new();
        process.replica.step(input, Timestamp(now_ms), &mut effects);
        for effect in effects {
            let Some(process) = &mut self.volatile_state else { return };
            match effect {
                ReplicaEffect::Append(frame) => {
                    observations.push(ReplicaOutput::Appended(frame.clone()));
                    process.queued_writes.push_back(QueuedWrite::Frame(frame));
                }
                ReplicaEffect::WriteEpochPromise(promise) => {
                    process.queued_writes.push_back(QueuedWrite::Promise(promise.epoch))
                }
                ReplicaEffect::Apply { through_seq } => {
                    for frame in &self.durable_frames[process.index.seq().0 as usize..through_seq.0 as usize]
                    {
                        process.index.apply(frame);
                    }
                    self.step(ReplicaInput::Applied(through_seq), now_ms, observations);
                }
                ReplicaEffect::Ack { ack, .. } => observations.push(ReplicaOutput::Acked(ack)),
                ReplicaEffect::RespondToFence(_) => {
                    let election = process.election.clone();
                    self.step(ReplicaInput::Elected(election), now_ms, observations);
                }
                ReplicaEffect::Reject { .. } | ReplicaEffect::ReadConfirmed { .. } => {}
                ReplicaEffect::WriteDoubtRecord { .. }
                | ReplicaEffect::Truncate { .. }
                | ReplicaEffect::Send { .. }
                | ReplicaEffect::StartFeeding { .. }
                | ReplicaEffect::StopFeeding => {
                    panic!("a single-node region has no followers")
                }
                ReplicaEffect::Fault(fault) => process.fault = Some(fault),
            }
        }
    }

    pub fn publish(
        &mut self,
        publish: ShardPublishRequest,
        now_ms: u64,
        observations: &mut Vec<ReplicaOutput>,
    ) {
        self.step(ReplicaInput::Publish(publish), now_ms, observations);
    }

    /// Simulates syncing the oldest queued write to disk. Returns `false` if no write was queued.
    pub fn confirm_oldest_write(&mut self, now_ms: u64, observations: &mut Vec<ReplicaOutput>) -> bool {
        let Some(process) = &mut self.volatile_state else { return false };
        match process.queued_writes.pop_front() {
            Some(QueuedWrite::Frame(frame)) => {
                let (seq, chain_hash) = (frame.header.seq, frame.header.chain_hash);
                self.durable_frames.push(frame);
                assert_eq!(self.durable_frames.len() as u64, seq.0, "no gaps or duplicates");
                self.step(ReplicaInput::Flushed { seq, chain_hash }, now_ms, observations);
                true
            }
            Some(QueuedWrite::Promise(epoch)) => {
                self.promised_epoch = epoch;
                self.step(ReplicaInput::PromiseSynced { epoch }, now_ms, observations);
                true
            }
            None => false,
        }
    }

    pub fn queued_writes(&self) -> usize {
        self.volatile_state.as_ref().map_or(0, |process| process.queued_writes.len())
    }

    /// Makes the current index durable.
    pub fn checkpoint_index(&mut self) {
        if let Some(process) = &self.volatile_state {
            self.checkpointed_index = process.index.clone();
        }
    }

    pub fn committed_seq(&self) -> u64 {
        self.volatile_state.as_ref().map_or(0, |process| process.replica.log_positions().committed_seq.0)
    }

    pub fn applied_seq(&self) -> u64 {
        self.volatile_state.as_ref().map_or(0, |process| process.index.seq().0)
    }

    /// Returns the seq of the last appended frame. While the process is down, returns the seq of the last frame on
    /// disk.
    pub fn appended_seq(&self) -> u64 {
        self.volatile_state.as_ref().map_or(self.durable_frames.len() as u64, |process| {
            process.replica.log_positions().appended_seq.0
        })
    }

    pub fn is_ready(&self) -> bool {
        self.volatile_state.as_ref().is_some_and(|process| process.replica.accepts_writes())
    }

    pub fn has_faulted(&self) -> bool {
        self.volatile_state.as_ref().is_some_and(|process| process.fault.is_some())
    }

    /// Returns the position that this shard reports when it is a link's source.
    pub fn source_mark(&self) -> SourcePosition {
        let index = self.volatile_state.as_ref().map(|process| &process.index);
        SourcePosition {
            last_readable_seq: Seq(self.applied_seq()),
            totals: index.map(|index| index.totals).unwrap_or_default(),
            last_frame_hlc: index.map(Index::hlc).unwrap_or_default(),
            is_origin_leader: self.is_ready(),
            is_up_to_date: self.is_ready(),
        }
    }

    /// Returns the shard's state as a mirror, or `None` while the process is down.
    pub fn mirror_state(&self) -> Option<MirrorState> {
        let process = self.volatile_state.as_ref()?;
        let log_positions = process.replica.log_positions();
        Some(MirrorState {
            appended_seq: log_positions.appended_seq,
            chain_hash: process.replica.chain_hash(),
            durable_seq: log_positions.applied_seq,
            applied_seq: log_positions.applied_seq,
            is_past_incarnation: false,
            link_role: meridian_mirror::LinkRole::Regular,
            totals: process.index.totals,
            last_applied_hlc: process.index.hlc(),
            leader_epoch: process.replica.leader_epoch(),
            is_follower: false,
            fault: process.fault.as_ref().map(|fault| ShardFault {
                shard: self.id,
                seq: log_positions.appended_seq.next(),
                reason: FaultReason::ChainHashMismatch,
                message: fault.to_string(),
            }),
        })
    }

    /// Returns the chain hash at an applied frame.
    pub fn chain_hash_at(&self, seq: Seq) -> Option<ChainHash> {
        match seq.0 {
            0 => Some(ChainHash::GENESIS),
            n if n <= self.applied_seq() => Some(self.durable_frames[n as usize - 1].header.chain_hash),
            _ => None,
        }
    }

    /// Returns applied frames starting at `from_seq`, up to `max_bytes` but at least one if available.
    pub fn read(&self, from_seq: Seq, max_bytes: u64) -> Vec<Frame> {
        let mut total_bytes = 0;
        let applied_frames = &self.durable_frames[..self.applied_seq() as usize];
        let frames = applied_frames.iter().skip(from_seq.0 as usize - 1).take_while(|frame| {
            let fits_in_limit = total_bytes == 0 || total_bytes + frame.encoded_len() as u64 <= max_bytes;
            total_bytes += frame.encoded_len() as u64;
            fits_in_limit
        });
        frames.cloned().collect()
    }

    /// Simulates restoring an old disk: only the first `retained_count` frames remain, and the promised epoch is
    /// optionally reset.
    pub fn rewind_durable_log(&mut self, retained_count: usize, reset_promise: bool) {
        assert!(self.volatile_state.is_none());
        self.durable_frames.truncate(retained_count);
        self.checkpointed_index = Index::default();
        if reset_promise {
            self.promised_epoch = LeaderEpoch(0);
        }
    }
}
