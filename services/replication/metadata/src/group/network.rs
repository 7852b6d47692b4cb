//! Implements openraft's network traits with a `RaftService` client.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use meridian_types::NodeId;
use meridian_wire::v1;
use meridian_wire::v1::raft_append_response::Result as AppendResult;
use meridian_wire::v1::raft_snapshot_chunk::Chunk;
use openraft::BasicNode;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{RPCOption, RPCTypes, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendError, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use tonic::{Code, Response, Status};

use super::peers::RaftPeers;
use crate::machine::StateMachine;
use crate::raft::{
    InvalidMessageError, Snapshot, TypeConfig, Vote, entry_to_wire, log_id_from_wire, log_id_to_wire,
    snapshot_meta_to_wire, vote_from_wire, vote_to_wire,
};

const SNAPSHOT_CHUNK_BYTES: usize = 512 * 1024;

/// Creates a [`RaftPeerClient`] for each node that Raft talks to.
pub(super) struct RaftPeerFactory<M> {
    peers: Arc<RaftPeers<M>>,
    append_timeout: Duration,
}

impl<M> RaftPeerFactory<M> {
    /// Creates the factory of Raft clients. `append_timeout` limits each AppendEntries request. It replaces openraft's
    /// default of one heartbeat interval, which is too short for a remote region.
    pub(super) fn new(peers: Arc<RaftPeers<M>>, append_timeout: Duration) -> Self {
        Self { peers, append_timeout }
    }
}

impl<M: StateMachine> RaftNetworkFactory<TypeConfig> for RaftPeerFactory<M> {
    type Network = RaftPeerClient<M>;

    async fn new_client(&mut self, target_node_id: u64, _node: &BasicNode) -> RaftPeerClient<M> {
        RaftPeerClient { peers: Arc::clone(&self.peers), target_node_id, append_timeout: self.append_timeout }
    }
}

/// The Raft client for one other node.
pub(super) struct RaftPeerClient<M> {
    peers: Arc<RaftPeers<M>>,
    target_node_id: u64,
    append_timeout: Duration,
}

impl<M: StateMachine> RaftPeerClient<M> {
    fn target_node(&self) -> Result<NodeId, RPCError<TypeConfig>> {
        if self.peers.is_surveying() {
            return Err(unreachable_error("this node's disk was rolled back"));
        }
        u32::try_from(self.target_node_id)
            .map(NodeId)
            .map_err(|_| unreachable_error("the node id exceeds 32 bits"))
    }

    async fn call_with_timeout<T>(
        &self,
        action: RPCTypes,
        timeout: Duration,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, RPCError<TypeConfig>> {
        match tokio::time::timeout(timeout, call).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => Err(status_to_rpc_error(&status)),
            Err(_) => Err(RPCError::Timeout(Timeout {
                action,
                id: u64::from(self.peers.local_node().0),
                target: self.target_node_id,
                timeout,
            })),
        }
    }

    async fn request_vote(
        &self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
        pre_vote: bool,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        if !self.peers.may_vote_for(rpc.last_log_id) {
            return Err(unreachable_error("this node is catching up after a disk rollback"));
        }
        let node = self.target_node()?;
        let mut client = self.peers.client(node).map_err(unreachable_error)?;
        let request = v1::RaftVoteRequest {
            header: Some(self.peers.build_header(node)),
            vote: Some(vote_to_wire(&rpc.vote)),
            last_log_id: rpc.last_log_id.as_ref().map(log_id_to_wire),
            leadership_transfer: rpc.leadership_transfer_from.is_some(),
            pre_vote,
        };
        let response =
            self.call_with_timeout(RPCTypes::Vote, option.soft_ttl(), client.vote(request)).await?;
        let vote = vote_from_wire(response.vote.as_ref()).map_err(invalid_response_error)?;
        let last_log_id = response.last_log_id.as_ref().map(log_id_from_wire);
        Ok(VoteResponse::new(vote, last_log_id, response.granted))
    }
}

impl<M: StateMachine> RaftNetworkV2<TypeConfig> for RaftPeerClient<M> {
    type SnapshotData = Bytes;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<openraft::raft::AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        let node = self.target_node()?;
        let mut client = self.peers.client(node).map_err(unreachable_error)?;
        let request = v1::RaftAppendRequest {
            header: Some(self.peers.build_header(node)),
            vote: Some(vote_to_wire(&rpc.vote)),
            prev_log_id: rpc.prev_log_id.as_ref().map(log_id_to_wire),
            entries: rpc.entries.iter().map(entry_to_wire).collect(),
            leader_commit: rpc.leader_commit.as_ref().map(log_id_to_wire),
        };
        let timeout = option.soft_ttl().max(self.append_timeout);
        let response =
            self.call_with_timeout(RPCTypes::AppendEntries, timeout, client.append(request)).await?;
        match response
            .result
            .ok_or_else(|| invalid_response_error(InvalidMessageError("the response is empty")))?
        {
            AppendResult::Success(_) => Ok(Ok(rpc.last_log_id())),
            AppendResult::Partial(matched) => Ok(Ok(matched.log_id.as_ref().map(log_id_from_wire))),
            AppendResult::Conflict(_) => match rpc.prev_log_id {
                Some(log_id) => Ok(Err(AppendError::Conflict { log_id, hint: None })),
                None => Err(unreachable_error("the peer reports a conflict before the first entry")),
            },
            AppendResult::HigherVote(vote) => {
                Ok(Err(AppendError::HigherVote(vote_from_wire(Some(&vote)).map_err(invalid_response_error)?)))
            }
        }
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.request_vote(rpc, option, false).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.request_vote(rpc, option, true).await
    }

    async fn transfer_leader(
        &mut self,
        rpc: TransferLeaderRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        let node = self.target_node()?;
        let mut client = self.peers.client(node).map_err(unreachable_error)?;
        let request = v1::RaftTransferLeaderRequest {
            header: Some(self.peers.build_header(node)),
            vote: Some(vote_to_wire(rpc.from_leader())),
            target: *rpc.to_node_id(),
            last_log_id: rpc.last_log_id().map(log_id_to_wire),
        };
        client.transfer_leader(request).await.map(|_| Ok(())).map_err(unreachable_error)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let node = self.target_node()?;
        let mut client = self.peers.client(node).map_err(unreachable_error)?;
        let snapshot_bytes = snapshot.snapshot;
        let snapshot_header = v1::RaftSnapshotBegin {
            header: Some(self.peers.build_header(node)),
            vote: Some(vote_to_wire(&vote)),
            meta: Some(snapshot_meta_to_wire(&snapshot.meta)),
            length: snapshot_bytes.len() as u64,
            crc32c: crc32c::crc32c(&snapshot_bytes),
        };
        let data_chunks = (0..snapshot_bytes.len()).step_by(SNAPSHOT_CHUNK_BYTES).map(move |byte_offset| {
            Chunk::Data(
                snapshot_bytes
                    .slice(byte_offset..snapshot_bytes.len().min(byte_offset + SNAPSHOT_CHUNK_BYTES)),
            )
        });
        let chunks = std::iter::once(Chunk::Begin(snapshot_header))
            .chain(data_chunks)
            .map(|chunk| v1::RaftSnapshotChunk { chunk: Some(chunk) });
        let install_call = self.call_with_timeout(
            RPCTypes::InstallSnapshot,
            option.soft_ttl(),
            client.install_snapshot(futures::stream::iter(chunks)),
        );
        let response = tokio::select! {
            response = install_call => response?,
            closed = cancel => return Err(StreamingError::Closed(closed)),
        };
        let vote = vote_from_wire(response.vote.as_ref())
            .map_err(|error| StreamingError::from(invalid_response_error(error)))?;
        Ok(SnapshotResponse::new(vote))
    }
}

/// Creates an error that makes openraft back off before retrying.
fn unreachable_error(error: impl ToString) -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::from_string(error))
}

fn invalid_response_error(error: InvalidMessageError) -> RPCError<TypeConfig> {
    unreachable_error(error)
}

fn status_to_rpc_error(status: &Status) -> RPCError<TypeConfig> {
    match status.code() {
        Code::Cancelled | Code::DeadlineExceeded => RPCError::Network(NetworkError::from_string(status)),
        _ => unreachable_error(status),
    }
}
