//! The events that the scheduler can run.

use std::collections::VecDeque;

use bytes::Bytes;
use meridian_driver as driver;
use meridian_mirror::{FeedEffect, FeedInput, LinkEffect, RejectReason};
use meridian_shard::{Ack, DamagedRange, Message, Publish, PublishRejection, RequestId};
use meridian_types::{Boot, LeaderEpoch, NodeId, Seq, ShardId};

use crate::write_queue::WriteCompletion;

/// Identifies one run of a node's process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProcessId {
    pub node: NodeId,
    pub generation: u64,
}

/// A message between nodes of one region.
#[derive(Clone, Debug)]
pub enum Packet {
    Replica(ShardId, Message),
    Heartbeat(driver::Heartbeat),
    Fence(Vec<(ShardId, LeaderEpoch)>),
    Fenced(Boot, Vec<driver::FenceResponse>),
    Elections(Vec<driver::ElectionResult>),
}

/// A cross-region message from the node that serves a shard to the node that mirrors it.
#[derive(Clone, Debug)]
pub enum SourceMessage {
    Feed(FeedEffect),
    Rejected {
        shard: ShardId,
        reason: RejectReason,
        last_seq: Seq,
        message: String,
        replica_nodes: Vec<NodeId>,
    },
    Pong,
}

/// A scheduled simulation event.
#[derive(Clone, Debug)]
pub enum Event {
    StartWriteRound(ProcessId),
    FinishWriteRound(ProcessId),
    WriteSynced(ProcessId, ShardId, WriteCompletion),
    FlushIndex(ProcessId),
    RunRetention(ProcessId),
    SettleFiles(ProcessId),
    ReleaseFiles(ProcessId),
    RemoveFiles(ProcessId, Vec<u64>),
    SkipToCheckpoint(ProcessId, ShardId),
    StartNode(NodeId),
    Packet { from: NodeId, to: ProcessId, connection: u64, packet: Box<Packet> },
    Connected { node: ProcessId, peer: NodeId, connection: u64 },
    FeedFollower { pid: ProcessId, shard: ShardId, to: NodeId },
    Heartbeat(ProcessId),
    ConfirmTimeout(ProcessId, ShardId, RequestId),
    GroupTick(usize),
    LeadershipTick(usize, u64),
    EndLeadership(usize, u64),
    ProposalCommitted { group: usize, command: Bytes },
    ProposalLost { group: usize, leadership: u64 },
    ApplyPlacement(NodeId),
    ApplyCatalog(NodeId),
    LoseDisks(usize),
    RestoreRegion(usize),
    LinkTick(ProcessId),
    LinkConnect(ProcessId, usize),
    LinkOpened(ProcessId, usize, NodeId, u64),
    LinkConnected(u64),
    CloseConnection(u64),
    LinkRequest(u64, Box<LinkEffect>),
    LinkReply(u64, Box<SourceMessage>),
    SessionTick(u64, u64),
    SessionInput(u64, Box<FeedInput>),
    ReportMirror(ProcessId, ShardId),
    WriteAppliedMark(ProcessId, ShardId),
    PlacementResponse { pid: ProcessId, shard: ShardId, read_index: Option<usize> },
    StartRepairs(ProcessId),
    RepairFrom(ProcessId, VecDeque<NodeId>, Box<DamagedRange>),
    ReplicaMessage { from: NodeId, to: ProcessId, shard: ShardId, message: Box<Message> },
    ClientOperation,
    Publish { node: NodeId, client: usize, batch_id: u64, publish: Box<Publish> },
    PublishResponse { client: usize, batch_id: u64, response: Result<Ack, PublishRejection> },
    PublishTimedOut { client: usize, attempt_id: u64 },
    SendPending(usize),
    InjectFault,
    StopNodes,
    BeginStop(ProcessId),
    PollHandover { pid: ProcessId, deadline_us: u64 },
    Exit(ProcessId),
    ChangeTopology,
    AdvanceTopology,
    DiskFreed(NodeId),
    HealNetworkCuts(Vec<(NodeId, NodeId)>),
}

impl Event {
    /// Returns the node on which the event runs. The event is delayed while that node is paused.
    pub fn node(&self) -> Option<NodeId> {
        match self {
            Self::StartWriteRound(pid)
            | Self::FinishWriteRound(pid)
            | Self::WriteSynced(pid, ..)
            | Self::FlushIndex(pid)
            | Self::RunRetention(pid)
            | Self::SettleFiles(pid)
            | Self::ReleaseFiles(pid)
            | Self::RemoveFiles(pid, _)
            | Self::SkipToCheckpoint(pid, _)
            | Self::FeedFollower { pid, .. }
            | Self::Heartbeat(pid)
            | Self::ConfirmTimeout(pid, ..)
            | Self::LinkTick(pid)
            | Self::LinkConnect(pid, _)
            | Self::LinkOpened(pid, ..)
            | Self::ReportMirror(pid, _)
            | Self::WriteAppliedMark(pid, _)
            | Self::PlacementResponse { pid, .. }
            | Self::StartRepairs(pid)
            | Self::RepairFrom(pid, ..)
            | Self::BeginStop(pid)
            | Self::PollHandover { pid, .. }
            | Self::Exit(pid)
            | Self::ReplicaMessage { to: pid, .. }
            | Self::Packet { to: pid, .. }
            | Self::Connected { node: pid, .. } => Some(pid.node),
            Self::ApplyPlacement(node) | Self::ApplyCatalog(node) | Self::Publish { node, .. } => Some(*node),
            _ => None,
        }
    }
}
