//! Connects to the other nodes, and builds and validates the headers of Raft messages.

use std::io;
use std::sync::Arc;

use futures::future::BoxFuture;
use meridian_types::{ClusterUuid, DiskUuid, NodeId, Timestamp};
use meridian_wire::v1::RaftHeader;
use meridian_wire::v1::raft_service_client::RaftServiceClient;
use meridian_wire::{ApiError, Reason};
use openraft::storage::{RaftLogReader as _, RaftLogStorage as _};
use parking_lot::Mutex;
use tokio::sync::watch;
use tonic::transport::Channel;
use uuid::Uuid;

use super::disk_progress::DiskProgress;
use super::misaddressed::MisaddressedMessage;
use crate::machine::StateMachine;
use crate::raft::LogId;
use crate::store::{NodeIdentity, RaftStore};

/// Size limit of a Raft RPC message. It is larger than any snapshot chunk. It is also larger than any batch of entries,
/// because the size of a command is limited.
pub(super) const MAX_MESSAGE_BYTES: usize = 16 * 1024 * 1024;

/// Provides channels to the peer listeners of other nodes.
///
/// Each Raft group needs its own instance, because each group has its own runtime, and a connection runs on the runtime
/// that created its channel.
pub trait PeerChannels: Send + Sync + 'static {
    /// Returns a new or cached channel to a node, without waiting for it to connect.
    ///
    /// # Errors
    /// [`ConnectError`] if the node's address is unknown.
    fn channel(&self, node: NodeId) -> Result<Channel, ConnectError>;

    /// Opens a dedicated connection to exactly `address`, to check that it reaches `node`. The default implementation
    /// fails.
    fn connect_at(&self, node: NodeId, address: &str) -> BoxFuture<'static, Result<Channel, ConnectError>> {
        let reason = format!(
            "cannot check address {address}: this type of peer connection cannot connect to a specific address"
        );
        Box::pin(std::future::ready(Err(ConnectError { node, reason })))
    }
}

/// An error from getting a channel to a node.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot connect to node {node}: {reason}")]
pub struct ConnectError {
    pub node: NodeId,
    pub reason: String,
}

/// A step in a member's recovery from a disk rollback.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RollbackPhase {
    /// The member does not know what it has forgotten, so it takes no part in Raft.
    Surveying,
    /// The member may have acknowledged entries up to this one.
    CatchingUp(Option<LogId>),
}

/// The local node's identity and its channels to the other members.
pub(super) struct RaftPeers<M> {
    local_identity: NodeIdentity,
    group_generation: u16,
    channels: Arc<dyn PeerChannels>,
    store: RaftStore<M>,
    disk_progress: Arc<DiskProgress>,
    rollback_phase: Mutex<Option<RollbackPhase>>,
    /// The latest Raft message that reached this node but was addressed to another disk UUID.
    pub(super) last_misaddressed_message: watch::Sender<Option<MisaddressedMessage>>,
}

impl<M: StateMachine> RaftPeers<M> {
    pub(super) fn new(
        local_identity: NodeIdentity,
        group_generation: u16,
        channels: Arc<dyn PeerChannels>,
        store: RaftStore<M>,
        disk_progress: Arc<DiskProgress>,
    ) -> Self {
        Self {
            local_identity,
            group_generation,
            channels,
            store,
            disk_progress,
            rollback_phase: Mutex::new(None),
            last_misaddressed_message: watch::Sender::new(None),
        }
    }

    /// Returns `None` unless this node is recovering from a disk rollback.
    pub(super) fn rollback_phase(&self) -> Option<RollbackPhase> {
        match self.disk_progress.count_after_rollback() {
            Some(_) => Some(RollbackPhase::Surveying),
            None => *self.rollback_phase.lock(),
        }
    }

    /// Returns the phase that was set before.
    pub(super) fn set_rollback_phase(&self, phase: Option<RollbackPhase>) -> Option<RollbackPhase> {
        std::mem::replace(&mut *self.rollback_phase.lock(), phase)
    }

    pub(super) fn is_surveying(&self) -> bool {
        self.rollback_phase() == Some(RollbackPhase::Surveying)
    }

    /// Whether a candidate, which may be this node, has every entry that this node may have lost in a rollback.
    pub(super) fn may_vote_for(&self, last_log_id: Option<LogId>) -> bool {
        match self.rollback_phase() {
            None => true,
            Some(RollbackPhase::Surveying) => false,
            Some(RollbackPhase::CatchingUp(target)) => last_log_id >= target,
        }
    }

    /// Records the progress in a validated header. Fails if a rollback excludes the sender or this node from Raft.
    pub(super) fn check_progress(&self, header: Option<&RaftHeader>) -> Result<(), ApiError> {
        let Some(header) = header else { return Ok(()) };
        let sender = NodeId(header.from_node);
        self.disk_progress.check_local(header.recipient_progress);
        let node = if header
            .sender_progress
            .is_some_and(|progress| !self.disk_progress.record_peer(sender, progress))
        {
            sender
        } else if self.is_surveying() {
            self.local_node()
        } else {
            return Ok(());
        };
        let message =
            format!("the disk of node {node} was rolled back; it recovers once the other voters respond");
        Err(ApiError::new(Reason::NotReady, message))
    }

    /// Records a rollback if a peer's log ends with an entry that this node lacks, but wrote as the leader of its stored
    /// vote or a later one. A leader syncs each entry before it sends it, and truncates nothing until its vote changes.
    pub(super) async fn check_for_lost_entry(&self, peer_log_end: Option<LogId>) -> io::Result<()> {
        // The count is zero below feature level 14, where the peers may not support a recovery. During a recovery, the
        // lost entries are expected.
        if self.disk_progress.count() == 0 || self.rollback_phase().is_some() {
            return Ok(());
        }
        let mut log = self.store.log_store();
        let log_end = log.get_log_state().await?.last_log_id;
        let is_own_entry = log.read_vote().await?.zip(peer_log_end).is_some_and(|(vote, end)| {
            end.leader_id.node_id == u64::from(self.local_node().0) && end.leader_id >= vote.leader_id
        });
        if is_own_entry && peer_log_end > log_end {
            self.disk_progress.record_lost_writes();
        }
        Ok(())
    }

    pub(super) fn local_node(&self) -> NodeId {
        self.local_identity.node
    }

    /// Returns the cluster UUID from the state machine or, before bootstrap, from the store.
    pub(super) fn cluster(&self) -> Option<ClusterUuid> {
        self.store.published_state.latest_state().state_machine.cluster().or_else(|| self.store.cluster())
    }

    pub(super) fn client(&self, to: NodeId) -> Result<RaftServiceClient<Channel>, ConnectError> {
        let channel = self.channels.channel(to)?;
        Ok(RaftServiceClient::new(channel)
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES))
    }

    pub(super) fn build_header(&self, to: NodeId) -> RaftHeader {
        let machine = Arc::clone(&self.store.published_state.latest_state().state_machine);
        let target_disk = machine.disk_of(to);
        RaftHeader {
            group: M::RAFT_GROUP_NAME.to_owned(),
            cluster_uuid: self.cluster().map_or_else(String::new, |cluster| cluster.to_string()),
            from_node: self.local_identity.node.0,
            from_disk: self.local_identity.disk.to_string(),
            to_node: to.0,
            to_disk: target_disk.map_or_else(String::new, |disk| disk.to_string()),
            // Send generation 1 as 0, because older builds lack this field and so send 0.
            generation: if self.group_generation == 1 { 0 } else { u32::from(self.group_generation) },
            founded_at_ms: machine.bootstrapped_at().map_or(0, |bootstrapped_at| bootstrapped_at.0),
            sender_progress: Some(self.disk_progress.local()),
            recipient_progress: self.disk_progress.of_peer(to),
        }
    }

    /// Records a Raft message that was addressed to another disk than the one this node now has. Ignores messages from
    /// removed nodes.
    fn record_misaddressed_message(&self, header: &RaftHeader) {
        let from_node = NodeId(header.from_node);
        if let Some(cluster) = parse_uuid(&header.cluster_uuid).map(ClusterUuid)
            && !self.store.published_state.latest_state().state_machine.is_node_removed(from_node)
        {
            let bootstrapped_at = (header.founded_at_ms > 0).then_some(Timestamp(header.founded_at_ms));
            let message =
                MisaddressedMessage { cluster, bootstrapped_at, from_node, to_node: NodeId(header.to_node) };
            self.last_misaddressed_message.send_replace(Some(message));
        }
    }

    /// Validates a Raft message header and returns the sender. A node with no cluster yet permanently joins the first
    /// cluster that contacts it.
    pub(super) fn check_header(&self, header: Option<&RaftHeader>) -> Result<NodeId, ApiError> {
        let reject = |message: String| Err(ApiError::new(Reason::PeerRefused, message));
        let Some(header) = header else { return reject("the Raft message has no header".into()) };
        if header.group != M::RAFT_GROUP_NAME {
            return reject(format!(
                "Raft group {} rejected a message that is addressed to Raft group {:?}",
                M::RAFT_GROUP_NAME,
                header.group
            ));
        }
        let generation = header.generation.max(1);
        if generation != u32::from(self.group_generation) {
            return reject(format!(
                "rejected a Raft message from before or after a region restore: this node runs \
                 generation {} of the {} Raft group, but the sender runs generation {generation}",
                self.group_generation,
                M::RAFT_GROUP_NAME
            ));
        }
        let is_for_other_disk =
            !header.to_disk.is_empty() && header.to_disk != self.local_identity.disk.to_string();
        if is_for_other_disk {
            self.record_misaddressed_message(header);
        }
        if header.to_node != self.local_identity.node.0 {
            return reject(format!(
                "node {} received a Raft message that is addressed to node {}; an address points to the \
                 wrong node",
                self.local_identity.node, header.to_node
            ));
        }
        if is_for_other_disk {
            return reject(format!(
                "node {} is registered with disk {}, but this node has disk {}: a node that lost its \
                 disk must rejoin as a new node",
                self.local_identity.node, header.to_disk, self.local_identity.disk
            ));
        }
        let from = NodeId(header.from_node);
        // Reject messages from a removed node, whatever its Raft term. Make an exception while the node is still a
        // Raft member, because committing its removal may need its vote.
        let applied_version = self.store.published_state.latest_state();
        let is_member = applied_version.membership.nodes().any(|(id, _)| *id == u64::from(from.0));
        if applied_version.state_machine.is_node_removed(from) && !is_member {
            let message = format!("node {from} was permanently removed");
            return Err(ApiError::new(Reason::NodeRemoved, message));
        }
        let disk = parse_uuid(&header.from_disk).map(DiskUuid);
        let registered_disk = self.store.published_state.latest_state().state_machine.disk_of(from);
        if disk.is_none() || registered_disk.is_some() && registered_disk != disk {
            return reject(format!(
                "node {from} has disk {:?}, which is not its registered disk: a node that lost its disk \
                 must rejoin as a new node",
                header.from_disk
            ));
        }
        let Some(cluster) = parse_uuid(&header.cluster_uuid).map(ClusterUuid) else {
            return reject(format!("node {from} sent no cluster UUID"));
        };
        match self.cluster() {
            Some(local_cluster) if local_cluster == cluster => Ok(from),
            Some(local_cluster) => reject(format!(
                "node {from} belongs to cluster {cluster}, but this is cluster {local_cluster}"
            )),
            None => match self.store.bind_to_cluster(cluster) {
                Ok(()) => Ok(from),
                Err(error) => reject(error.to_string()),
            },
        }
    }
}

fn parse_uuid(uuid_text: &str) -> Option<Uuid> {
    Uuid::parse_str(uuid_text).ok().filter(|uuid| !uuid.is_nil())
}
