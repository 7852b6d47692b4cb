//! A simulated node, reduced to replicas over an in-memory volume and index.
//!
//! A crash preserves the flushed writes and any prefix of the queued ones. The index reverts to its last checkpoint.

use std::collections::{BTreeMap, VecDeque};

use meridian_mirror::{CopyState, FaultReason, ShardFault, SourceMark};
use meridian_shard::{
    Ack, CopyFault, Effect, Election, Home, Input, Placement, Publish, Recovery, Replica, SoleReplica, Totals,
};
use meridian_storage::{AppliedMark, Chain, Frame, FrameKind};
use meridian_types::{Boot, Hlc, LeaderEpoch, NodeId, Offset, Partition, Seq, ShardId, StreamId, Timestamp};

const NODE: NodeId = NodeId(1);

/// An output of a replica that the invariant checks inspect.
pub enum Seen {
    /// A frame was appended to the log.
    Appended(Frame),
    /// A publish was acknowledged.
    Acked(Ack),
}

enum Queued {
    Frame(Frame),
    Promise(LeaderEpoch),
}

#[derive(Clone, Default)]
struct Index {
    applied: Option<AppliedMark>,
    lanes: BTreeMap<(StreamId, Partition), Offset>,
    totals: Totals,
}

impl Index {
    fn apply(&mut self, frame: &Frame) {
        let header = &frame.header;
        assert_eq!(header.seq, self.seq().next(), "the index takes frame after frame");
        if header.kind == FrameKind::Events {
            self.lanes.insert((header.stream, header.partition), header.next_offset());
            self.totals.events += u64::from(header.events);
            self.totals.bytes += u64::from(header.payload_len);
        }
        self.applied = Some(AppliedMark {
            seq: header.seq,
            log_epoch: header.log_epoch,
            hlc: header.hlc,
            chain: header.chain,
        });
    }

    fn seq(&self) -> Seq {
        self.applied.map_or(Seq::ZERO, |mark| mark.seq)
    }

    fn hlc(&self) -> Hlc {
        self.applied.map_or(Hlc::ZERO, |mark| mark.hlc)
    }
}

/// A shard's volatile state, which is lost in a crash.
struct Life {
    replica: Replica,
    queued: VecDeque<Queued>,
    index: Index,
    election: Election,
    fault: Option<CopyFault>,
}

/// One shard on one node.
pub struct Shard {
    pub id: ShardId,
    home: Home,
    /// The frames on disk. Frame n is at index n − 1.
    pub durable: Vec<Frame>,
    promised: LeaderEpoch,
    checkpoint: Index,
    life: Option<Life>,
}

impl Shard {
    pub fn new(id: ShardId, home: Home) -> Self {
        let (durable, promised, checkpoint) = (Vec::new(), LeaderEpoch(0), Index::default());
        Self { id, home, durable, promised, checkpoint, life: None }
    }

    /// Opens the shard, replays the frames missing from its index and starts an election.
    pub fn start(&mut self, boot: u64, now: u64, seen: &mut Vec<Seen>) {
        let index = self.checkpoint.clone();
        let recovery =
            Recovery { applied: index.applied, lanes: index.lanes.clone(), promised: self.promised };
        let mut replica = Replica::recover(self.id, NODE, Boot(boot), self.home, recovery, 64);
        for frame in &self.durable[index.seq().0 as usize..] {
            replica.replay(frame).expect("the frames on disk are in order");
        }
        let election = SoleReplica { node: NODE, boot: Boot(boot) }
            .begin(self.id, replica.promised(), replica.end().end())
            .expect("the only node elects itself");
        let epoch = election.epoch;
        self.life = Some(Life { replica, queued: VecDeque::new(), index, election, fault: None });
        self.step(Input::Fence { epoch }, now, seen);
    }

    /// Crashes the process. The first `retained` queued writes reach the disk without being confirmed.
    pub fn crash(&mut self, keep: usize) {
        let Some(life) = self.life.take() else { return };
        for queued in life.queued.into_iter().take(keep) {
            match queued {
                Queued::Frame(frame) => self.durable.push(frame),
                Queued::Promise(epoch) => self.promised = epoch,
            }
        }
    }

    pub fn step(&mut self, input: Input, now: u64, seen: &mut Vec<Seen>) {
        let Some(life) = &mut self.life else { return };
        let mut effects = Vec::new();
        life.replica.step(input, Timestamp(now), &mut effects);
        for effect in effects {
            let Some(life) = &mut self.life else { return };
            match effect {
                Effect::Append(frame) => {
                    seen.push(Seen::Appended(frame.clone()));
                    life.queued.push_back(Queued::Frame(frame));
                }
                Effect::Promise(promise) => life.queued.push_back(Queued::Promise(promise.epoch)),
                Effect::Apply { through } => {
                    for frame in &self.durable[life.index.seq().0 as usize..through.0 as usize] {
                        life.index.apply(frame);
                    }
                    self.step(Input::Applied(through), now, seen);
                }
                Effect::Ack { ack, .. } => seen.push(Seen::Acked(ack)),
                Effect::Answer(_) => {
                    let election = life.election.clone();
                    self.step(Input::Elected(election), now, seen);
                }
                Effect::Reject { .. } | Effect::Readable { .. } => {}
                Effect::Doubt { .. }
                | Effect::Truncate { .. }
                | Effect::Send { .. }
                | Effect::Feed { .. }
                | Effect::StopFeeding => {
                    panic!("a single-node region has no followers")
                }
                Effect::Fault(fault) => life.fault = Some(fault),
            }
        }
    }

    pub fn publish(&mut self, publish: Publish, now: u64, seen: &mut Vec<Seen>) {
        self.step(Input::Publish(publish), now, seen);
    }

    /// Confirms the oldest queued write. Returns false if there was none.
    pub fn flush_one(&mut self, now: u64, seen: &mut Vec<Seen>) -> bool {
        let Some(life) = &mut self.life else { return false };
        match life.queued.pop_front() {
            Some(Queued::Frame(frame)) => {
                let (seq, chain) = (frame.header.seq, frame.header.chain);
                self.durable.push(frame);
                assert_eq!(self.durable.len() as u64, seq.0, "a log has no hole and no twin");
                self.step(Input::Flushed { seq, chain }, now, seen);
                true
            }
            Some(Queued::Promise(epoch)) => {
                self.promised = epoch;
                self.step(Input::Promised { epoch }, now, seen);
                true
            }
            None => false,
        }
    }

    pub fn queued(&self) -> usize {
        self.life.as_ref().map_or(0, |life| life.queued.len())
    }

    /// Makes the current index durable.
    pub fn checkpoint(&mut self) {
        if let Some(life) = &self.life {
            self.checkpoint = life.index.clone();
        }
    }

    pub fn committed(&self) -> u64 {
        self.life.as_ref().map_or(0, |life| life.replica.marks().committed.0)
    }

    pub fn applied(&self) -> u64 {
        self.life.as_ref().map_or(0, |life| life.index.seq().0)
    }

    /// Returns the number of appended frames, or of frames on disk while the process is down.
    pub fn appended(&self) -> u64 {
        self.life.as_ref().map_or(self.durable.len() as u64, |life| life.replica.marks().appended.0)
    }

    pub fn is_ready(&self) -> bool {
        self.life.as_ref().is_some_and(|life| life.replica.is_ready())
    }

    pub fn has_faulted(&self) -> bool {
        self.life.as_ref().is_some_and(|life| life.fault.is_some())
    }

    /// Returns the shard's mark as a link's source.
    pub fn source_mark(&self) -> SourceMark {
        let index = self.life.as_ref().map(|life| &life.index);
        SourceMark {
            seq: Seq(self.applied()),
            totals: index.map(|index| index.totals).unwrap_or_default(),
            hlc: index.map(Index::hlc).unwrap_or_default(),
            is_origin_leader: self.is_ready(),
            is_all: self.is_ready(),
        }
    }

    /// Returns the shard's state as a mirror, or `None` while the process is down.
    pub fn copy_state(&self) -> Option<CopyState> {
        let life = self.life.as_ref()?;
        let marks = life.replica.marks();
        Some(CopyState {
            appended: marks.appended,
            chain: life.replica.chain(),
            durable: marks.applied,
            applied: marks.applied,
            is_past: false,
            totals: life.index.totals,
            hlc: life.index.hlc(),
            leads: life.replica.leads(),
            follows: false,
            fault: life.fault.as_ref().map(|fault| ShardFault {
                shard: self.id,
                seq: marks.appended.next(),
                reason: FaultReason::ChainDiffers,
                message: fault.to_string(),
            }),
        })
    }

    /// Returns the chain hash at an applied frame.
    pub fn chain_at(&self, seq: Seq) -> Option<Chain> {
        match seq.0 {
            0 => Some(Chain::GENESIS),
            n if n <= self.applied() => Some(self.durable[n as usize - 1].header.chain),
            _ => None,
        }
    }

    /// Returns applied frames starting at `from`, up to `max_bytes` but at least one if available.
    pub fn read(&self, from: Seq, max_bytes: u64) -> Vec<Frame> {
        let mut bytes = 0;
        let applied = &self.durable[..self.applied() as usize];
        let read = applied.iter().skip(from.0 as usize - 1).take_while(|frame| {
            let fits = bytes == 0 || bytes + frame.encoded_len() as u64 <= max_bytes;
            bytes += frame.encoded_len() as u64;
            fits
        });
        read.cloned().collect()
    }

    /// Simulates restoring an old disk: only the first `retained` frames remain, and the promised epoch is optionally
    /// reset.
    pub fn rewind(&mut self, keep: usize, promises_too: bool) {
        assert!(self.life.is_none());
        self.durable.truncate(keep);
        self.checkpoint = Index::default();
        if promises_too {
            self.promised = LeaderEpoch(0);
        }
    }
}
