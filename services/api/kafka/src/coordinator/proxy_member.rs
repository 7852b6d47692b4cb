//! The proxy member, which represents a whole Kafka group in the native consumer group of one stream. The proxy member
//! owns all partitions, and commits the Kafka group's offsets.
//!
//! Only one node runs the proxy member at a time: joining with the same instance ID fences the previous node.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kafka_protocol::ResponseError;
use meridian_coordination::kafka::stored::PROXY_MEMBER_INSTANCE_ID;
use meridian_coordination::subscription::OriginFilter;
use meridian_types::{StreamId, StreamName};
use meridian_wire::{ApiError, Reason, v1};
use tokio::sync::{Notify, watch};
use uuid::Uuid;

use crate::backend::Caller;

/// Session timeout of the proxy member. If its node fails and no other node takes over, the Meridian consumer group
/// removes the member after this time.
const SESSION_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the backend may delay a heartbeat response while nothing changes.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(10);

/// The status of a proxy member, which represents a Kafka consumer group in the corresponding native Meridian group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ProxyMemberStatus {
    /// The proxy member is joining or leaving the native group.
    JoiningOrLeaving,
    /// A member of the group. `partition_epochs` has the ownership epoch of each assigned partition.
    Joined { partition_epochs: BTreeMap<u32, u64>, partition_count: u32 },
    /// The group is active in another region.
    Standby,
    /// The last attempt to join failed.
    Rejected(ResponseError),
    /// The proxy member is no longer needed, because no Kafka member reads the stream.
    NoLongerNeeded,
}

/// The proxy member's state in the native (Meridian) consumer group, from when it joins until it leaves.
#[derive(Debug)]
pub(super) struct MemberSession {
    member_id: String,
    generation: u64,
    held_partitions: Vec<v1::HeldPartition>,
    /// Whether native (non-Kafka) members of the group have asked for partitions. Ensures that the warning about mixing
    /// Kafka and Meridian clients is logged only once.
    has_native_members: bool,
}

impl MemberSession {
    /// Creates a session with a random member id.
    pub fn new() -> Self {
        Self {
            member_id: Uuid::new_v4().to_string(),
            generation: 0,
            held_partitions: Vec::new(),
            has_native_members: false,
        }
    }
}

/// Returns the scope to put in a request that may create a native group: global if that is the tenant's default and the
/// group is new, otherwise unspecified. An existing group keeps its scope.
///
/// # Errors
/// The backend call fails.
pub(crate) async fn default_group_scope<C: Caller>(
    caller: &C,
    stream: &StreamName,
    group: &str,
) -> Result<v1::GroupScope, ApiError> {
    if !caller.tenant_defaults().global_groups {
        return Ok(v1::GroupScope::Unspecified);
    }
    let stream = Some(v1::StreamRef { tenant: String::new(), stream: stream.to_string() });
    match caller.call_rpc(v1::GetGroupRequest { stream, group: group.to_owned() }).await {
        Ok(_) => Ok(v1::GroupScope::Unspecified),
        Err(error) if error.reason == Reason::GroupNotFound => Ok(v1::GroupScope::Global),
        Err(error) => Err(error),
    }
}

/// The native group member that stands in for all members of a Kafka group.
pub(crate) struct ProxyMember {
    pub stream: StreamId,
    pub stream_name: StreamName,
    group_name: String,
    /// The native member id and the current status.
    member_id_and_status: watch::Sender<(String, ProxyMemberStatus)>,
    /// Notified when the proxy member may no longer be needed.
    pub(super) maybe_unneeded_signal: Notify,
}

impl ProxyMember {
    /// Creates a proxy member in the `JoiningOrLeaving` state.
    pub(super) fn new(stream: StreamId, stream_name: StreamName, group_name: String) -> Self {
        Self {
            stream,
            stream_name,
            group_name,
            member_id_and_status: watch::Sender::new((String::new(), ProxyMemberStatus::JoiningOrLeaving)),
            maybe_unneeded_signal: Notify::new(),
        }
    }

    pub fn status(&self) -> ProxyMemberStatus {
        self.member_id_and_status.borrow().1.clone()
    }

    pub(super) fn set_status(&self, session: &MemberSession, status: ProxyMemberStatus) {
        self.member_id_and_status.send_replace((session.member_id.clone(), status));
    }

    /// Waits up to `timeout` for a status that satisfies `predicate`. Returns the member id and the latest status.
    pub async fn wait_for(
        &self,
        predicate: impl Fn(&ProxyMemberStatus) -> bool,
        timeout: Duration,
    ) -> (String, ProxyMemberStatus) {
        let mut status = self.member_id_and_status.subscribe();
        let result = tokio::time::timeout(timeout, status.wait_for(|(_, status)| predicate(status))).await;
        match result {
            Ok(Ok(result)) => result.clone(),
            _ => self.member_id_and_status.borrow().clone(),
        }
    }

    /// Sends a heartbeat. The first one joins the native group.
    ///
    /// # Errors
    /// The backend call fails.
    pub(super) async fn heartbeat<C: Caller>(
        &self,
        caller: &C,
        host: String,
        origins: &OriginFilter,
        session: &mut MemberSession,
    ) -> Result<(), ApiError> {
        let scope = match session.generation {
            0 => default_group_scope(caller, &self.stream_name, &self.group_name).await?,
            _ => v1::GroupScope::Unspecified,
        };
        let request = v1::HeartbeatRequest {
            host,
            scope: scope.into(),
            subscribed_origins: origins.to_wire(),
            session_timeout_ms: SESSION_TIMEOUT.as_millis() as u64,
            wait_ms: LONG_POLL_TIMEOUT.as_millis() as u64,
            ..self.heartbeat_request(session)
        };
        let response = caller.call_rpc(request).await?;
        let assigned_partitions = &response.partitions;
        if !session.has_native_members && assigned_partitions.iter().any(|assignment| assignment.give_up) {
            session.has_native_members = true;
            let (group, stream) = (&self.group_name, &self.stream_name);
            tracing::warn!(%group, %stream, "a consumer group has both Kafka clients and Meridian clients: the Meridian clients get no \
             partitions until all Kafka clients have left the group");
        }
        // Keep every assigned partition, even one that a member using Meridian's own protocol wants, because the Kafka
        // members read all partitions.
        let partition_epochs: BTreeMap<u32, u64> =
            assigned_partitions.iter().map(|assignment| (assignment.partition, assignment.epoch)).collect();
        session.generation = response.generation;
        session.held_partitions = partition_epochs
            .iter()
            .map(|(&partition, &epoch)| v1::HeldPartition { partition, epoch })
            .collect();
        let status = if response.active_region.is_empty() {
            ProxyMemberStatus::Joined { partition_epochs, partition_count: response.stream_partitions }
        } else {
            ProxyMemberStatus::Standby
        };
        self.set_status(session, status);
        Ok(())
    }

    /// Leaves the native group. If the request fails, the session times out instead.
    pub(super) async fn leave<C: Caller>(&self, caller: &C, session: &MemberSession) {
        let request = v1::HeartbeatRequest { leaves: true, ..self.heartbeat_request(session) };
        let result = caller.call_rpc(request).await;
        if let Err(error) = result {
            tracing::debug!(group = %self.group_name, stream = %self.stream_name, %error, "failed to report that a Kafka consumer group is empty");
        }
    }

    fn heartbeat_request(&self, session: &MemberSession) -> v1::HeartbeatRequest {
        v1::HeartbeatRequest {
            stream: Some(v1::StreamRef { tenant: String::new(), stream: self.stream_name.to_string() }),
            group: self.group_name.clone(),
            member: session.member_id.clone(),
            instance: PROXY_MEMBER_INSTANCE_ID.to_owned(),
            holds: session.held_partitions.clone(),
            generation: session.generation,
            ..v1::HeartbeatRequest::default()
        }
    }
}

impl ProxyMemberStatus {
    /// Whether offsets of these partitions can be committed now: either the proxy member owns all the partitions, or
    /// the proxy member is no longer needed (`NoLongerNeeded`).
    pub fn allows_commit(&self, partitions: &BTreeSet<u32>) -> bool {
        match self {
            Self::NoLongerNeeded => true,
            Self::Joined { partition_epochs, .. } => {
                partitions.iter().all(|partition| partition_epochs.contains_key(partition))
            }
            Self::JoiningOrLeaving | Self::Standby | Self::Rejected(_) => false,
        }
    }
}
