//! A group's place in the bus's group of a stream: there it is one member, on behalf of all that it has here, and has all partitions. Flows in:
//! what the bus says of that. Flows out: as whom positions are committed. Must never be taken by two nodes at a time: whoever takes it by this
//! instance id fences the one before.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kafka_protocol::ResponseError;
use meridian_types::{StreamId, StreamName};
use meridian_wire::{ApiError, v1};
use tokio::sync::{Notify, watch};
use uuid::Uuid;

use crate::bus::Caller;

/// By this name a node takes over from another one.
pub(crate) const INSTANCE: &str = "kafka";
/// So long the bus waits for a node that dies, where no other one takes over.
const SESSION: Duration = Duration::from_secs(30);
/// So long an answer waits for news.
const NEWS: Duration = Duration::from_secs(10);

/// Whether a group has its place.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Place {
    /// It has asked for it, or is giving it up.
    Changing,
    /// It has it. By partition: which time that was given to somebody.
    Taken { epochs: BTreeMap<u32, u64>, partitions: u32 },
    /// Members in another region work for the group.
    Elsewhere,
    /// It does not get it now.
    Refused(ResponseError),
    /// It wants none any more: it has no members.
    Free,
}

/// One life of a member in the bus's group.
#[derive(Debug)]
pub(super) struct Life {
    id: String,
    generation: u64,
    holds: Vec<v1::HeldPartition>,
    /// It was said that others want some.
    is_crowded: bool,
}

impl Life {
    /// A new one.
    pub fn new() -> Self {
        Self { id: Uuid::new_v4().to_string(), generation: 0, holds: Vec::new(), is_crowded: false }
    }
}

/// See the module.
pub(crate) struct Seat {
    pub stream: StreamId,
    pub name: StreamName,
    group: String,
    /// As whom, and what it has.
    place: watch::Sender<(String, Place)>,
    /// It may not be wanted any more.
    pub(super) news: Notify,
}

impl Seat {
    /// One that is asked for.
    pub(super) fn new(stream: StreamId, name: StreamName, group: String) -> Self {
        Self {
            stream,
            name,
            group,
            place: watch::Sender::new((String::new(), Place::Changing)),
            news: Notify::new(),
        }
    }

    /// What has become of it.
    pub fn place(&self) -> Place {
        self.place.borrow().1.clone()
    }

    pub(super) fn set(&self, life: &Life, place: Place) {
        self.place.send_replace((life.id.clone(), place));
    }

    /// Waits for news of the place, but no longer than this. As whom the group has it, and what it has.
    pub async fn until(&self, is_it: impl Fn(&Place) -> bool, within: Duration) -> (String, Place) {
        let mut place = self.place.subscribe();
        let found = tokio::time::timeout(within, place.wait_for(|(_, place)| is_it(place))).await;
        match found {
            Ok(Ok(found)) => found.clone(),
            _ => self.place.borrow().clone(),
        }
    }

    /// Gives a sign of life. Takes the place by the first one.
    ///
    /// # Errors
    /// Those of the call.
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
        // So what others want is not given up before: members of Kafka's groups read all.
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

    /// Gives the place up. Where that is not heard, the bus finds out after the session's time.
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
    /// Whether these may be committed, or it does not depend on the group's members.
    pub fn lets_commit(&self, wanted: &BTreeSet<u32>) -> bool {
        match self {
            Self::Free => true,
            Self::Taken { epochs, .. } => wanted.iter().all(|partition| epochs.contains_key(partition)),
            Self::Changing | Self::Elsewhere | Self::Refused(_) => false,
        }
    }
}
