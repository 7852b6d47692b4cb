//! Serves `RaftService` on the peer listener. Each request is routed to its group, then validated and handled on that
//! group's runtime. Only the connection runs on the listener's runtime.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use meridian_types::NodeId;
use meridian_types::feature_level::MAX_FEATURE_LEVEL;
use meridian_wire::v1;
use meridian_wire::v1::raft_append_response::Result as AppendResult;
use meridian_wire::v1::raft_barrier_response::Result as BarrierResult;
use meridian_wire::v1::raft_propose_response::Result as ProposeResult;
use meridian_wire::v1::raft_service_server::{RaftService, RaftServiceServer};
use meridian_wire::v1::raft_snapshot_chunk::Chunk;
use meridian_wire::{ApiError, ConnectedNode, Reason};
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::raft::{AppendEntriesRequest, AppendError, TransferLeaderRequest, VoteRequest};
use tokio::time::Instant;
use tonic::{Extensions, Request, Response, Status, Streaming};

use super::handle::RaftGroupHandle;
use super::peers::MAX_MESSAGE_BYTES;
use super::propose::LeaderRequestOutcome;
use super::quorum_status::REACHABILITY_PROBE_TIMEOUT;
use super::session::{GroupRaft, SharedGroupState};
use crate::catalog::Catalog;
use crate::machine::StateMachine;
use crate::placement::Placement;
use crate::raft::{
    InvalidMessageError, Snapshot, TypeConfig, entry_from_wire, log_id_from_wire, log_id_to_wire,
    snapshot_meta_from_wire, vote_from_wire, vote_to_wire,
};

/// Size limit of an incoming snapshot, which is buffered in memory until it is complete.
const MAX_SNAPSHOT_BYTES: u64 = 1024 * 1024 * 1024;
/// Upper bound on the timeout that a caller can request.
const MAX_REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Handles the Raft RPCs of one group.
pub struct RaftServer<M: StateMachine>(RaftGroupHandle<M>);

impl<M: StateMachine> Clone for RaftServer<M> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<M: StateMachine> RaftServer<M> {
    pub(super) fn new(handle: RaftGroupHandle<M>) -> Self {
        Self(handle)
    }

    async fn run_on_runtime<T, F>(
        &self,
        work: impl FnOnce(Arc<SharedGroupState<M>>) -> F,
    ) -> Result<Response<T>, Status>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Status>> + Send + 'static,
    {
        match self.0.run_on_runtime(work).await {
            Ok(response) => response.map(Response::new),
            Err(_) => Err(group_stopped_error::<M>()),
        }
    }
}

fn group_stopped_error<M: StateMachine>() -> Status {
    ApiError::new(Reason::NotReady, format!("the {} Raft group is stopped on this node", M::RAFT_GROUP_NAME))
        .into()
}

fn invalid_argument_status(error: InvalidMessageError) -> Status {
    ApiError::new(Reason::InvalidArgument, error.0).into()
}

fn raft_error_status(error: impl std::fmt::Display) -> Status {
    ApiError::new(Reason::NotReady, format!("Raft on this node: {error}")).into()
}

/// Validates the caller's header and returns the running Raft instance.
fn validate_request<M: StateMachine>(
    shared: &SharedGroupState<M>,
    header: Option<&v1::RaftHeader>,
) -> Result<GroupRaft<M>, Status> {
    let raft = shared.running_raft().ok_or_else(group_stopped_error::<M>)?;
    shared.peers.check_header(header)?;
    shared.peers.check_progress(header)?;
    Ok(raft)
}

fn capped_deadline(timeout_ms: u64) -> Instant {
    Instant::now() + Duration::from_millis(timeout_ms).min(MAX_REQUEST_TIMEOUT)
}

impl<M: StateMachine> RaftServer<M> {
    async fn append(
        &self,
        request: v1::RaftAppendRequest,
    ) -> Result<Response<v1::RaftAppendResponse>, Status> {
        self.run_on_runtime(|shared| async move {
            let raft = validate_request(&shared, request.header.as_ref())?;
            let from = NodeId(request.header.as_ref().map_or(0, |header| header.from_node));
            let append_request = AppendEntriesRequest {
                vote: vote_from_wire(request.vote.as_ref()).map_err(invalid_argument_status)?,
                prev_log_id: request.prev_log_id.as_ref().map(log_id_from_wire),
                entries: request
                    .entries
                    .into_iter()
                    .map(entry_from_wire)
                    .collect::<Result<_, _>>()
                    .map_err(invalid_argument_status)?,
                leader_commit: request.leader_commit.as_ref().map(log_id_from_wire),
            };
            let last_log_id = append_request.last_log_id();
            let response = raft.append_entries(append_request).await.map_err(raft_error_status)?;
            if !matches!(response, Err(AppendError::HigherVote(_))) {
                *shared.last_leader_contact.lock() = Some((from, std::time::Instant::now()));
            }
            let result = match response {
                Ok(matched) if matched == last_log_id => AppendResult::Success(v1::RaftEmpty {}),
                Ok(matched) => {
                    AppendResult::Partial(v1::RaftMatched { log_id: matched.as_ref().map(log_id_to_wire) })
                }
                Err(AppendError::Conflict { .. }) => AppendResult::Conflict(v1::RaftEmpty {}),
                Err(AppendError::HigherVote(vote)) => AppendResult::HigherVote(vote_to_wire(&vote)),
            };
            Ok(v1::RaftAppendResponse { result: Some(result) })
        })
        .await
    }

    async fn vote(&self, request: v1::RaftVoteRequest) -> Result<Response<v1::RaftVoteResponse>, Status> {
        self.run_on_runtime(|shared| async move {
            let raft = validate_request(&shared, request.header.as_ref())?;
            let mut vote_request = VoteRequest::<TypeConfig>::new(
                vote_from_wire(request.vote.as_ref()).map_err(invalid_argument_status)?,
                request.last_log_id.as_ref().map(log_id_from_wire),
            );
            shared.peers.check_for_lost_entry(vote_request.last_log_id).await.map_err(raft_error_status)?;
            if !shared.peers.may_vote_for(vote_request.last_log_id) {
                return Err(raft_error_status(
                    "the candidate lacks entries that this node lost in a disk rollback",
                ));
            }
            // The leader of the term before the candidate's has ordered the transfer.
            let vote = raft.metrics().borrow_watched().vote;
            let is_authorized = request.leadership_transfer
                && vote.leader_id.term.checked_add(1) == Some(vote_request.vote.leader_id.term);
            vote_request.leadership_transfer_from = is_authorized.then_some(vote);
            let response = match request.pre_vote {
                true => raft.pre_vote(vote_request).await,
                false => raft.vote(vote_request).await,
            }
            .map_err(raft_error_status)?;
            Ok(v1::RaftVoteResponse {
                vote: Some(vote_to_wire(&response.vote)),
                granted: response.vote_granted,
                last_log_id: response.last_log_id.as_ref().map(log_id_to_wire),
            })
        })
        .await
    }

    async fn install_snapshot(
        &self,
        snapshot_header: v1::RaftSnapshotBegin,
        mut chunks: Streaming<v1::RaftSnapshotChunk>,
    ) -> Result<Response<v1::RaftSnapshotResponse>, Status> {
        self.run_on_runtime(|shared| async move {
            let raft = validate_request(&shared, snapshot_header.header.as_ref())?;
            let _permit = shared.snapshot_install_permit.try_acquire().map_err(|_| {
                Status::from(
                    ApiError::new(Reason::Overloaded, "another snapshot is being received")
                        .retry_after(Duration::from_secs(1)),
                )
            })?;
            let snapshot = receive_snapshot(&mut chunks, &snapshot_header).await?;
            let meta = snapshot_meta_from_wire(
                snapshot_header
                    .meta
                    .ok_or(InvalidMessageError("the snapshot has no position"))
                    .map_err(invalid_argument_status)?,
            )
            .map_err(invalid_argument_status)?;
            let vote = vote_from_wire(snapshot_header.vote.as_ref()).map_err(invalid_argument_status)?;
            let snapshot = Snapshot { meta, snapshot: snapshot.into() };
            let response = raft.install_full_snapshot(vote, snapshot).await.map_err(raft_error_status)?;
            Ok(v1::RaftSnapshotResponse { vote: Some(vote_to_wire(&response.vote)) })
        })
        .await
    }

    async fn propose(
        &self,
        request: v1::RaftProposeRequest,
    ) -> Result<Response<v1::RaftProposeResponse>, Status> {
        self.run_on_runtime(|shared| async move {
            let raft = validate_request(&shared, request.header.as_ref())?;
            M::check_supported(&request.command)
                .map_err(|error| Status::from(ApiError::new(Reason::VersionUnsupported, error.0)))?;
            let propose_result =
                shared.propose_locally(&raft, request.command, capped_deadline(request.timeout_ms)).await;
            let result = match propose_result {
                LeaderRequestOutcome::Done((index, reply)) => {
                    ProposeResult::Proposed(v1::RaftProposed { index, reply })
                }
                LeaderRequestOutcome::NotLeader(leader) => {
                    ProposeResult::NotLeader(v1::RaftNotLeader { leader: leader.map(|node| node.0) })
                }
                LeaderRequestOutcome::Failed(reason) | LeaderRequestOutcome::OutcomeUnknown(reason) => {
                    return Err(raft_error_status(reason));
                }
            };
            Ok(v1::RaftProposeResponse { result: Some(result) })
        })
        .await
    }

    async fn read_barrier(
        &self,
        request: v1::RaftBarrierRequest,
    ) -> Result<Response<v1::RaftBarrierResponse>, Status> {
        self.run_on_runtime(|shared| async move {
            let raft = validate_request(&shared, request.header.as_ref())?;
            let result = match shared.local_read_index(&raft, capped_deadline(request.timeout_ms)).await {
                LeaderRequestOutcome::Done(index) => BarrierResult::ReadIndex(index),
                LeaderRequestOutcome::NotLeader(leader) => {
                    BarrierResult::NotLeader(v1::RaftNotLeader { leader: leader.map(|node| node.0) })
                }
                LeaderRequestOutcome::Failed(reason) | LeaderRequestOutcome::OutcomeUnknown(reason) => {
                    return Err(raft_error_status(reason));
                }
            };
            Ok(v1::RaftBarrierResponse { result: Some(result) })
        })
        .await
    }

    async fn report_quorum_status(
        &self,
        request: v1::RaftStandingRequest,
    ) -> Result<Response<v1::RaftStandingResponse>, Status> {
        self.run_on_runtime(|shared| async move {
            let raft = shared.running_raft().ok_or_else(group_stopped_error::<M>)?;
            let sender = shared.peers.check_header(request.header.as_ref())?;
            // Recovery from a rollback uses this call, so a rollback rules out only the home lease.
            let is_rolled_back = shared.peers.check_progress(request.header.as_ref()).is_err()
                || shared.peers.rollback_phase().is_some();
            if is_rolled_back && request.applied_entries.is_some() {
                return Err(raft_error_status(
                    "no home lease is granted during recovery from a disk rollback",
                ));
            }
            let sender_progress = shared.config.disk_progress.of_peer(sender);
            if request.include_stored_state {
                let responses =
                    shared.request_stored_states(&request.probe, &[], REACHABILITY_PROBE_TIMEOUT).await;
                let stored_state = shared.stored_state().await;
                return Ok(v1::RaftStandingResponse {
                    sender_progress,
                    stored_state,
                    probe_responses: responses.into_iter().collect(),
                    ..shared.quorum_status(&raft).to_wire()
                });
            }
            let nodes_to_probe: BTreeSet<NodeId> = request.probe.into_iter().map(NodeId).collect();
            let reachable_node_ids =
                shared.find_reachable_nodes(&nodes_to_probe, REACHABILITY_PROBE_TIMEOUT).await;
            let reachable_node_ids = reachable_node_ids.into_iter().map(|node| node.0).collect();
            Ok(v1::RaftStandingResponse {
                heard: reachable_node_ids,
                max_feature_level: MAX_FEATURE_LEVEL,
                accepts_leadership: shared.accepts_leadership.load(Ordering::Relaxed) && !is_rolled_back,
                sender_progress,
                ..shared.quorum_status(&raft).to_wire()
            })
        })
        .await
    }

    async fn transfer_leader(
        &self,
        request: v1::RaftTransferLeaderRequest,
    ) -> Result<Response<v1::RaftEmpty>, Status> {
        self.run_on_runtime(|shared| async move {
            let raft = validate_request(&shared, request.header.as_ref())?;
            let vote = vote_from_wire(request.vote.as_ref()).map_err(invalid_argument_status)?;
            let last_log_id = request.last_log_id.as_ref().map(log_id_from_wire);
            let transfer = TransferLeaderRequest::new(vote, request.target, last_log_id);
            raft.handle_transfer_leader(transfer)
                .await
                .map_err(raft_error_status)?
                .map_err(raft_error_status)?;
            Ok(v1::RaftEmpty {})
        })
        .await
    }

    async fn wait_for_applied(
        &self,
        request: v1::RaftCatchUpRequest,
    ) -> Result<Response<v1::RaftCatchUpResponse>, Status> {
        self.run_on_runtime(|shared| async move {
            validate_request(&shared, request.header.as_ref())?;
            let applied_entries = shared
                .wait_for_applied_entry_count(request.entries, capped_deadline(request.timeout_ms))
                .await;
            Ok(v1::RaftCatchUpResponse { entries: applied_entries })
        })
        .await
    }
}

/// Routes each Raft RPC to the group named in its header.
#[derive(Clone)]
pub struct RaftRouter {
    catalog: RaftServer<Catalog>,
    placement: Option<RaftServer<Placement>>,
}

impl RaftRouter {
    pub fn new(catalog: RaftServer<Catalog>, placement: Option<RaftServer<Placement>>) -> Self {
        Self { catalog, placement }
    }

    /// Returns the placement group's server if the message is addressed to it. Other messages go to the catalog's
    /// server, which rejects those for a group that this node lacks.
    ///
    /// # Errors
    /// Fails if the header names a different sender than the connection.
    fn route_to_placement(
        &self,
        header: Option<&v1::RaftHeader>,
        extensions: &Extensions,
    ) -> Result<Option<&RaftServer<Placement>>, ApiError> {
        let Some(header) = header else { return Ok(None) };
        ConnectedNode::verify_claimed_node(extensions, NodeId(header.from_node))?;
        Ok(self.placement.as_ref().filter(|_| header.group == Placement::RAFT_GROUP_NAME))
    }

    /// Returns the tonic service, with size limits raised for Raft messages.
    pub fn into_service(self) -> RaftServiceServer<Self> {
        RaftServiceServer::new(self)
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES)
    }
}

/// Passes a unary request to the given method of its group's server.
macro_rules! dispatch {
    ($router:ident, $method:ident, $request:ident) => {
        match $router.route_to_placement($request.get_ref().header.as_ref(), $request.extensions())? {
            Some(placement) => placement.$method($request.into_inner()).await,
            None => $router.catalog.$method($request.into_inner()).await,
        }
    };
}

#[tonic::async_trait]
impl RaftService for RaftRouter {
    async fn append(
        &self,
        request: Request<v1::RaftAppendRequest>,
    ) -> Result<Response<v1::RaftAppendResponse>, Status> {
        dispatch!(self, append, request)
    }

    async fn vote(
        &self,
        request: Request<v1::RaftVoteRequest>,
    ) -> Result<Response<v1::RaftVoteResponse>, Status> {
        dispatch!(self, vote, request)
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<v1::RaftSnapshotChunk>>,
    ) -> Result<Response<v1::RaftSnapshotResponse>, Status> {
        let (_, extensions, mut chunks) = request.into_parts();
        let Some(Chunk::Begin(snapshot_header)) = chunks.message().await?.and_then(|message| message.chunk)
        else {
            return Err(invalid_argument_status(InvalidMessageError(
                "the received Raft snapshot is invalid: it does not start with a header",
            )));
        };
        match self.route_to_placement(snapshot_header.header.as_ref(), &extensions)? {
            Some(placement) => placement.install_snapshot(snapshot_header, chunks).await,
            None => self.catalog.install_snapshot(snapshot_header, chunks).await,
        }
    }

    async fn propose(
        &self,
        request: Request<v1::RaftProposeRequest>,
    ) -> Result<Response<v1::RaftProposeResponse>, Status> {
        dispatch!(self, propose, request)
    }

    async fn barrier(
        &self,
        request: Request<v1::RaftBarrierRequest>,
    ) -> Result<Response<v1::RaftBarrierResponse>, Status> {
        dispatch!(self, read_barrier, request)
    }

    async fn standing(
        &self,
        request: Request<v1::RaftStandingRequest>,
    ) -> Result<Response<v1::RaftStandingResponse>, Status> {
        let caller = request.get_ref().header.as_ref().map(|header| NodeId(header.from_node));
        let lease_request = caller.zip(request.get_ref().applied_entries);
        let mut response = dispatch!(self, report_quorum_status, request)?;
        if let Some((node, applied_entries)) = lease_request {
            response.get_mut().moved_streams = self.catalog.0.streams_moved_from(node, applied_entries);
        }
        Ok(response)
    }

    async fn catch_up(
        &self,
        request: Request<v1::RaftCatchUpRequest>,
    ) -> Result<Response<v1::RaftCatchUpResponse>, Status> {
        dispatch!(self, wait_for_applied, request)
    }

    async fn transfer_leader(
        &self,
        request: Request<v1::RaftTransferLeaderRequest>,
    ) -> Result<Response<v1::RaftEmpty>, Status> {
        dispatch!(self, transfer_leader, request)
    }
}

/// Receives a snapshot and verifies its length and checksum against `snapshot_header`.
async fn receive_snapshot(
    chunks: &mut Streaming<v1::RaftSnapshotChunk>,
    snapshot_header: &v1::RaftSnapshotBegin,
) -> Result<Vec<u8>, Status> {
    if snapshot_header.length > MAX_SNAPSHOT_BYTES {
        return Err(invalid_argument_status(InvalidMessageError("the snapshot exceeds 1 GiB")));
    }
    let mut snapshot_bytes = Vec::new();
    while let Some(message) = chunks.message().await? {
        let Some(Chunk::Data(data)) = message.chunk else {
            return Err(invalid_argument_status(InvalidMessageError(
                "the received Raft snapshot is invalid: one of its chunks has no data",
            )));
        };
        if (snapshot_bytes.len() + data.len()) as u64 > snapshot_header.length {
            return Err(invalid_argument_status(InvalidMessageError(
                "the received Raft snapshot is longer than its declared size",
            )));
        }
        snapshot_bytes.extend_from_slice(&data);
    }
    if snapshot_bytes.len() as u64 != snapshot_header.length
        || crc32c::crc32c(&snapshot_bytes) != snapshot_header.crc32c
    {
        return Err(invalid_argument_status(InvalidMessageError(
            "the snapshot was truncated or corrupted in transit",
        )));
    }
    Ok(snapshot_bytes)
}
