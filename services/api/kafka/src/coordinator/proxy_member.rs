//! Represents a Kafka group in the native group of one stream, as a single member that owns all partitions. Offsets are
//! committed as this member.
//!
//! Only one node runs it at a time: joining with the same instance id fences the previous node.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kafka_protocol::ResponseError;
use meridian_types::{StreamId, StreamName};
use meridian_wire::{ApiError, v1};
use tokio::sync::{Notify, watch};
use uuid::Uuid;

use crate::backend::Caller;

/// All nodes use this instance id, so a new coordinator takes over from the old one.
pub(crate) const PROXY_INSTANCE_ID: &str = "kafka";
/// How long the native group waits for a failed node if no other node takes over.
const SESSION_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the backend may delay a heartbeat response while nothing changes.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(10);

/// Status of a proxy member in its native group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ProxyStatus {
    /// Joining or leaving.
    Pending,
    /// A member of the group. `epochs` has the ownership epoch of each assigned partition.
    Joined { epochs: BTreeMap<u32, u64>, partitions: u32 },
    /// The group is active in another region.
    Standby,
    /// The last attempt to join failed.
    Rejected(ResponseError),
    /// No longer needed, because no Kafka member reads the stream.
    Released,
}

/// One membership in the native group, from joining to leaving.
#[derive(Debug)]
pub(super) struct MemberSession {
    member_id: String,
    generation: u64,
    held_partitions: Vec<v1::HeldPartition>,
    /// Set once native members have asked for partitions, so that the warning is logged once.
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

/// The native group member that stands in for all members of a Kafka group.
pub(crate) struct ProxyMember {
    pub stream: StreamId,
    pub stream_name: StreamName,
    group: String,
    /// The native member id and the current status.
    status: watch::Sender<(String, ProxyStatus)>,
    /// Notified when the proxy member may no longer be needed.
    pub(super) wakeup: Notify,
}

impl ProxyMember {
    /// Creates a proxy member in the `Pending` state.
    pub(super) fn new(stream: StreamId, stream_name: StreamName, group: String) -> Self {
        Self {
            stream,
            stream_name,
            group,
            status: watch::Sender::new((String::new(), ProxyStatus::Pending)),
            wakeup: Notify::new(),
        }
    }

    pub fn status(&self) -> ProxyStatus {
        self.status.borrow().1.clone()
    }

    pub(super) fn set_status(&self, session: &MemberSession, status: ProxyStatus) {
        self.status.send_replace((session.member_id.clone(), status));
    }

    /// Waits up to `timeout` for a status that satisfies `predicate`. Returns the member id and the latest status.
    pub async fn wait_for(
        &self,
        predicate: impl Fn(&ProxyStatus) -> bool,
        timeout: Duration,
    ) -> (String, ProxyStatus) {
        let mut status = self.status.subscribe();
        let result = tokio::time::timeout(timeout, status.wait_for(|(_, status)| predicate(status))).await;
        match result {
            Ok(Ok(result)) => result.clone(),
            _ => self.status.borrow().clone(),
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
        session: &mut MemberSession,
    ) -> Result<(), ApiError> {
        let request = v1::HeartbeatRequest {
            host,
            session_timeout_ms: SESSION_TIMEOUT.as_millis() as u64,
            wait_ms: LONG_POLL_TIMEOUT.as_millis() as u64,
            ..self.heartbeat_request(session)
        };
        let response = caller.call(request).await?;
        let assigned = &response.partitions;
        if !session.has_native_members && assigned.iter().any(|assigned| assigned.give_up) {
            session.has_native_members = true;
            let (group, stream) = (&self.group, &self.stream_name);
            tracing::warn!(%group, %stream, "a consumer group has both Kafka clients and Meridian clients: the Meridian clients get no \
             partitions until all Kafka clients have left the group");
        }
        // Keep even the partitions that native members want, because the Kafka members read all partitions.
        let partition_epochs: BTreeMap<u32, u64> =
            assigned.iter().map(|assigned| (assigned.partition, assigned.epoch)).collect();
        session.generation = response.generation;
        session.held_partitions = partition_epochs
            .iter()
            .map(|(&partition, &epoch)| v1::HeldPartition { partition, epoch })
            .collect();
        let status = if response.active_region.is_empty() {
            ProxyStatus::Joined { epochs: partition_epochs, partitions: response.stream_partitions }
        } else {
            ProxyStatus::Standby
        };
        self.set_status(session, status);
        Ok(())
    }

    /// Leaves the native group. If the request fails, the session times out instead.
    pub(super) async fn leave<C: Caller>(&self, caller: &C, session: &MemberSession) {
        let request = v1::HeartbeatRequest { leaves: true, ..self.heartbeat_request(session) };
        let result = caller.call(request).await;
        if let Err(error) = result {
            tracing::debug!(group = %self.group, stream = %self.stream_name, %error, "failed to report that a Kafka consumer group is empty");
        }
    }

    fn heartbeat_request(&self, session: &MemberSession) -> v1::HeartbeatRequest {
        v1::HeartbeatRequest {
            stream: Some(v1::StreamRef { tenant: String::new(), stream: self.stream_name.to_string() }),
            group: self.group.clone(),
            member: session.member_id.clone(),
            instance: PROXY_INSTANCE_ID.to_owned(),
            holds: session.held_partitions.clone(),
            generation: session.generation,
            ..v1::HeartbeatRequest::default()
        }
    }
}

impl ProxyStatus {
    /// Whether these partitions can be committed now: the proxy member owns them all, or has been released.
    pub fn allows_commit(&self, partitions: &BTreeSet<u32>) -> bool {
        match self {
            Self::Released => true,
            Self::Joined { epochs: partition_epochs, .. } => {
                partitions.iter().all(|partition| partition_epochs.contains_key(partition))
            }
            Self::Pending | Self::Standby | Self::Rejected(_) => false,
        }
    }
}
