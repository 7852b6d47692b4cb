//! Tracks the members of share groups. It does no I/O; the caller passes in the time.
//!
//! Every member is assigned all partitions of its topics, because the work queue delivers each event to one of them. So
//! there are no rebalances, and a failed coordinator loses nothing: the members join the next one.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use kafka_protocol::ResponseError;
use meridian_coordination::kafka::{MEMBER_BYTES, MEMBERS};
use uuid::Uuid;

use super::room::{Room, Taken};
use crate::coordinator::GroupName;

/// A member is removed after this long without a heartbeat, as in Kafka.
const SILENT: Duration = Duration::from_secs(45);
/// Minimum time between scans for expired members.
const SWEEP_EVERY: Duration = Duration::from_secs(1);
/// Memory charged per subscribed topic, in addition to its name.
const TOPIC_BYTES: usize = 100;

/// A member's client details, subscription and assignment.
#[derive(Clone, Debug, Default)]
pub(crate) struct Profile {
    pub client: Arc<str>,
    pub host: Arc<str>,
    pub rack: Option<Arc<str>>,
    /// Topics that the member subscribes to.
    pub names: Vec<Arc<str>>,
    /// Partition count of each assigned topic.
    pub has: BTreeMap<Uuid, i32>,
}

impl Profile {
    fn bytes(&self) -> usize {
        let texts = [&self.client, &self.host].into_iter().chain(&self.rack).chain(&self.names);
        MEMBER_BYTES + texts.map(|text| text.len() + TOPIC_BYTES).sum::<usize>()
    }
}

#[derive(Debug)]
pub(crate) struct Member {
    pub profile: Profile,
    /// Incremented when the assignment changes.
    pub epoch: i32,
    heard: Instant,
    taken: Taken,
}

/// The members of one group, keyed by id.
pub(crate) type Roster = BTreeMap<Arc<str>, Member>;

/// The members of all share groups that this node coordinates.
#[derive(Debug)]
pub(crate) struct Members {
    room: Room,
    /// Empty groups are removed.
    groups: HashMap<GroupName, Roster>,
    swept: Option<Instant>,
}

impl Members {
    pub fn new(room: Room) -> Self {
        Self { room, groups: HashMap::new(), swept: None }
    }

    /// Removes expired members and returns the remaining groups.
    pub fn at(&mut self, now: Instant) -> &HashMap<GroupName, Roster> {
        if self.swept.is_none_or(|swept| swept + SWEEP_EVERY <= now) {
            self.swept = Some(now);
            self.groups.retain(|_, members| {
                members.retain(|_, member| now < member.heard + SILENT);
                !members.is_empty()
            });
        }
        &self.groups
    }

    /// Applies a heartbeat and returns the member's epoch. A `known_epoch` of 0 joins the group.
    ///
    /// # Errors
    /// The member must rejoin, or the group or the memory budget is full.
    pub fn hear(
        &mut self,
        group: &GroupName,
        (id, knows): (&str, i32),
        profile: Profile,
        now: Instant,
    ) -> Result<i32, ResponseError> {
        let count = self.at(now).get(group).map_or(0, Roster::len);
        let bytes = profile.bytes() + id.len();
        let Some(member) = self.groups.get_mut(group).and_then(|members| members.get_mut(id)) else {
            if knows != 0 {
                return Err(ResponseError::UnknownMemberId);
            }
            let taken = self.room.take(bytes).filter(|_| count < MEMBERS);
            let taken = taken.ok_or(ResponseError::GroupMaxSizeReached)?;
            let member = Member { profile, epoch: 1, heard: now, taken };
            self.groups.entry(group.clone()).or_default().insert(id.into(), member);
            return Ok(1);
        };
        // A lower epoch is accepted, because the member may have missed a response.
        if knows > member.epoch {
            return Err(ResponseError::FencedMemberEpoch);
        }
        if !member.taken.resize(bytes) {
            return Err(ResponseError::GroupMaxSizeReached);
        }
        member.epoch = member.epoch.saturating_add(i32::from(profile.has != member.profile.has));
        (member.profile, member.heard) = (profile, now);
        Ok(member.epoch)
    }

    pub fn leave(&mut self, group: &GroupName, id: &str) {
        let Some(members) = self.groups.get_mut(group) else { return };
        members.remove(id);
        if members.is_empty() {
            self.groups.remove(group);
        }
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::{StreamName, TenantName};

    use super::*;

    fn mails() -> GroupName {
        GroupName { tenant: TenantName::default(), name: StreamName::new("mails").unwrap() }
    }

    fn reading(partitions: i32) -> Profile {
        Profile { has: [(Uuid::max(), partitions)].into(), ..Profile::default() }
    }

    #[test]
    fn an_epoch_rises_with_what_a_member_has() {
        let (mut members, now) = (Members::new(Room::new(Arc::default(), 1 << 20)), Instant::now());
        let mut hear = |knows, partitions| members.hear(&mails(), ("a", knows), reading(partitions), now);
        assert_eq!(hear(1, 2), Err(ResponseError::UnknownMemberId));
        assert_eq!([hear(0, 2), hear(1, 2), hear(1, 3), hear(1, 3)], [Ok(1), Ok(1), Ok(2), Ok(2)]);
        assert_eq!(hear(3, 3), Err(ResponseError::FencedMemberEpoch));
    }

    #[test]
    fn who_is_silent_makes_room() {
        let (mut members, now) = (Members::new(Room::new(Arc::default(), 2 * MEMBER_BYTES)), Instant::now());
        let mut join = |id, now| members.hear(&mails(), (id, 0), reading(1), now);
        assert_eq!([join("a", now), join("b", now)], [Ok(1), Err(ResponseError::GroupMaxSizeReached)]);
        assert_eq!(join("b", now + SILENT), Ok(1));
        members.leave(&mails(), "b");
        assert!(members.at(now + SILENT).is_empty());
    }
}
