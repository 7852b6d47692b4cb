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

use crate::bus::Caller;

/// All nodes use this instance id, so a new coordinator takes over from the old one.
pub(crate) const INSTANCE: &str = "kafka";
/// How long the native group waits for a failed node if no other node takes over.
const SESSION: Duration = Duration::from_secs(30);
/// How long the backend may delay a heartbeat response while nothing changes.
const NEWS: Duration = Duration::from_secs(10);

/// Status of a proxy member in its native group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Place {
    /// Joining or leaving.
    Changing,
    /// A member of the group. `epochs` has the ownership epoch of each assigned partition.
    Taken { epochs: BTreeMap<u32, u64>, partitions: u32 },
    /// The group is active in another region.
    Elsewhere,
    /// The last attempt to join failed.
    Refused(ResponseError),
    /// No longer needed, because no Kafka member reads the stream.
    Free,
}

/// One membership in the native group, from joining to leaving.
#[derive(Debug)]
pub(super) struct Life {
    id: String,
    generation: u64,
    holds: Vec<v1::HeldPartition>,
    /// Set once native members have asked for partitions, so that the warning is logged once.
    is_crowded: bool,
}

impl Life {
    /// Creates a session with a random member id.
    pub fn new() -> Self {
        Self { id: Uuid::new_v4().to_string(), generation: 0, holds: Vec::new(), is_crowded: false }
    }
}

/// The native group member that stands in for all members of a Kafka group.
pub(crate) struct Seat {
    pub stream: StreamId,
    pub name: StreamName,
    group: String,
    /// The native member id and the current status.
    place: watch::Sender<(String, Place)>,
    /// Notified when the proxy member may no longer be needed.
    pub(super) news: Notify,
}

impl Seat {
    /// Creates a proxy member in the `Pending` state.
    pub(super) fn new(stream: StreamId, name: StreamName, group: String) -> Self {
        Self {
            stream,
            name,
            group,
            place: watch::Sender::new((String::new(), Place::Changing)),
            news: Notify::new(),
        }
    }

    pub fn place(&self) -> Place {
        self.place.borrow().1.clone()
    }

    pub(super) fn set(&self, life: &Life, place: Place) {
        self.place.send_replace((life.id.clone(), place));
    }

    /// Waits up to `timeout` for a status that satisfies `predicate`. Returns the member id and the latest status.
    pub async fn until(&self, is_it: impl Fn(&Place) -> bool, within: Duration) -> (String, Place) {
        let mut place = self.place.subscribe();
        let found = tokio::time::timeout(within, place.wait_for(|(_, place)| is_it(place))).await;
        match found {
            Ok(Ok(found)) => found.clone(),
            _ => self.place.borrow().clone(),
        }
    }

    /// Sends a heartbeat. The first one joins the native group.
    ///
    /// # Errors
    /// The backend call fails.
    pub(super) async fn beat<C: Caller>(
        &self,
        caller: &C,
        host: String,
        life: &mut Life,
    ) -> Result<(), ApiError> {
        let request = v1::HeartbeatRequest {
            host,
            session_timeout_ms: SESSION.as_millis() as u64,
            wait_ms: NEWS.as_millis() as u64,
            ..self.sign(life)
        };
        let answer = caller.call(request).await?;
        let held = &answer.partitions;
        if !life.is_crowded && held.iter().any(|held| held.give_up) {
            life.is_crowded = true;
            let (group, stream) = (&self.group, &self.name);
            tracing::warn!(%group, %stream, "a group has both Kafka and native members: the native members wait until the Kafka members have left");
        }
        // Keep even the partitions that native members want, because the Kafka members read all partitions.
        let epochs: BTreeMap<u32, u64> = held.iter().map(|held| (held.partition, held.epoch)).collect();
        life.generation = answer.generation;
        life.holds =
            epochs.iter().map(|(&partition, &epoch)| v1::HeldPartition { partition, epoch }).collect();
        let place = if answer.active_region.is_empty() {
            Place::Taken { epochs, partitions: answer.stream_partitions }
        } else {
            Place::Elsewhere
        };
        self.set(life, place);
        Ok(())
    }

    /// Leaves the native group. If the request fails, the session times out instead.
    pub(super) async fn leave<C: Caller>(&self, caller: &C, life: &Life) {
        let request = v1::HeartbeatRequest { leaves: true, ..self.sign(life) };
        let left = caller.call(request).await;
        if let Err(error) = left {
            tracing::debug!(group = %self.group, stream = %self.name, %error, "failed to report that a Kafka consumer group is empty");
        }
    }

    fn sign(&self, life: &Life) -> v1::HeartbeatRequest {
        v1::HeartbeatRequest {
            stream: Some(v1::StreamRef { tenant: String::new(), stream: self.name.to_string() }),
            group: self.group.clone(),
            member: life.id.clone(),
            instance: INSTANCE.to_owned(),
            holds: life.holds.clone(),
            generation: life.generation,
            ..v1::HeartbeatRequest::default()
        }
    }
}

impl Place {
    /// Whether these partitions can be committed now: the proxy member owns them all, or has been released.
    pub fn lets_commit(&self, wanted: &BTreeSet<u32>) -> bool {
        match self {
            Self::Free => true,
            Self::Taken { epochs, .. } => wanted.iter().all(|partition| epochs.contains_key(partition)),
            Self::Changing | Self::Elsewhere | Self::Refused(_) => false,
        }
    }
}
