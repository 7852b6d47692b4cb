//! Defines the events that the simulation's scheduler runs, and the messages between simulated nodes.

use std::collections::VecDeque;

use bytes::Bytes;
use meridian_driver as driver;
use meridian_mirror::{FeedEffect, FeedInput, FetchRejectReason, LinkEffect};
use meridian_shard::{
    DamagedRange, PublishAck, PublishRejection, ReplicaMessage, RequestId, ShardPublishRequest,
};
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
    ReplicaMessage(ShardId, ReplicaMessage),
    Heartbeat(driver::Heartbeat),
    FenceRequests(Vec<(ShardId, LeaderEpoch)>),
    FenceResponses(Boot, Vec<driver::FenceResponse>),
    ElectionResults(Vec<driver::ElectionResult>),
}

/// A cross-region message from the node that serves a shard to the node that mirrors it.
#[derive(Clone, Debug)]
pub enum LinkSourceMessage {
    FeedEffect(FeedEffect),
    Rejected {
        shard: ShardId,
        reason: FetchRejectReason,
        last_seq: Seq,
        message: String,
        replica_nodes: Vec<NodeId>,
    },
    Pong,
}

/// A scheduled simulation event.
#[derive(Clone, Debug)]
pub enum SimEvent {
    StartWriteRound(ProcessId),
    FinishWriteRound(ProcessId),
    WriteSynced(ProcessId, ShardId, WriteCompletion),
    FlushIndex(ProcessId),
    RunRetention(ProcessId),
    CompactVolumeFiles(ProcessId),
    ReleaseCompactedFiles(ProcessId),
    RemoveReleasedFiles(ProcessId, Vec<u64>),
    SkipToCheckpoint(ProcessId, ShardId),
    StartNode(NodeId),
    Packet { from: NodeId, to: ProcessId, connection_id: u64, packet: Box<Packet> },
    Connected { node: ProcessId, peer: NodeId, connection_id: u64 },
    SendFramesToFollower { pid: ProcessId, shard: ShardId, to: NodeId },
    Heartbeat(ProcessId),
    LeadershipConfirmationTimeout(ProcessId, ShardId, RequestId),
    PlacementGroupTick(usize),
    PlacementLeaderTick(usize, u64),
    EndPlacementLeadership(usize, u64),
    ProposalCommitted { placement_group: usize, command: Bytes },
    ProposalLost { placement_group: usize, leadership_id: u64 },
    ApplyPlacement(NodeId),
    ApplyCatalog(NodeId),
    LoseDisks(usize),
    RestoreRegion(usize),
    LinkTick(ProcessId),
    ConnectLink(ProcessId, usize),
    OpenExtraLinkConnection(ProcessId, usize, NodeId, u64),
    LinkConnected(u64),
    CloseConnection(u64),
    LinkRequest(u64, Box<LinkEffect>),
    LinkReply(u64, Box<LinkSourceMessage>),
    FeedSessionTick(u64, u64),
    FeedSessionInput(u64, Box<FeedInput>),
    ReportMirrorProgress(ProcessId, ShardId),
    WriteAppliedSeq(ProcessId, ShardId),
    LatestEpochResponse { pid: ProcessId, shard: ShardId, read_index: Option<usize> },
    StartRepairs(ProcessId),
    RepairFromNodes(ProcessId, VecDeque<NodeId>, Box<DamagedRange>),
    ReplicaMessage { from: NodeId, to: ProcessId, shard: ShardId, message: Box<ReplicaMessage> },
    ClientOperation,
    Publish { node: NodeId, client: usize, batch_id: u64, publish: Box<ShardPublishRequest> },
    PublishResponse { client: usize, batch_id: u64, response: Result<PublishAck, PublishRejection> },
    PublishTimedOut { client: usize, attempt_id: u64 },
    SendPendingBatches(usize),
    InjectFault,
    StopRandomNodes,
    BeginPlannedStop(ProcessId),
    PollHandover { pid: ProcessId, deadline_us: u64 },
    ExitProcess(ProcessId),
    ChangeTopology,
    AdvanceTopologyChanges,
    DiskFreed(NodeId),
    HealNetworkCuts(Vec<(NodeId, NodeId)>),
}

impl SimEvent {
    /// Returns the node on which the event runs. The event is delayed while that node is paused.
    pub fn node(&self) -> Option<NodeId> {
        match self {
            Self::StartWriteRound(pid)
            | Self::FinishWriteRound(pid)
            | Self::WriteSynced(pid, ..)
            | Self::FlushIndex(pid)
            | Self::RunRetention(pid)
            | Self::CompactVolumeFiles(pid)
            | Self::ReleaseCompactedFiles(pid)
            | Self::RemoveReleasedFiles(pid, _)
            | Self::SkipToCheckpoint(pid, _)
            | Self::SendFramesToFollower { pid, .. }
            | Self::Heartbeat(pid)
            | Self::LeadershipConfirmationTimeout(pid, ..)
            | Self::LinkTick(pid)
            | Self::ConnectLink(pid, _)
            | Self::OpenExtraLinkConnection(pid, ..)
            | Self::ReportMirrorProgress(pid, _)
            | Self::WriteAppliedSeq(pid, _)
            | Self::LatestEpochResponse { pid, .. }
            | Self::StartRepairs(pid)
            | Self::RepairFromNodes(pid, ..)
            | Self::BeginPlannedStop(pid)
            | Self::PollHandover { pid, .. }
            | Self::ExitProcess(pid)
            | Self::ReplicaMessage { to: pid, .. }
            | Self::Packet { to: pid, .. }
            | Self::Connected { node: pid, .. } => Some(pid.node),
            Self::ApplyPlacement(node) | Self::ApplyCatalog(node) | Self::Publish { node, .. } => Some(*node),
            _ => None,
        }
    }
}
