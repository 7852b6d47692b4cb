//! Tracks the members of share groups. This module does no I/O, and the caller passes in the time.
//!
//! Every member is assigned all partitions of its topics, because the work queue delivers each event to only one
//! member. So there are no rebalances, and nothing is lost if a coordinator fails: the members join the next
//! coordinator.

use std::collections::{BTreeMap, HashMap};
use std::hash::Hash;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kafka_protocol::ResponseError;
use uuid::Uuid;

use super::budget::{MemoryBudget, MemoryReservation};
use crate::kafka::{MAX_MEMBERS_PER_GROUP, MEMBER_OVERHEAD_BYTES};

/// A member is removed after this long without a heartbeat, as in Kafka.
const SESSION_TIMEOUT: Duration = Duration::from_secs(45);
/// Minimum time between scans for expired members.
const EXPIRY_SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// Memory charged per subscribed topic, in addition to its name.
const TOPIC_OVERHEAD_BYTES: usize = 100;

/// A member's client details, subscription and assignment.
#[derive(Clone, Debug, Default)]
pub struct MemberProfile {
    pub client_id: Arc<str>,
    pub client_host: Arc<str>,
    pub rack: Option<Arc<str>>,
    /// Topics that the member subscribes to.
    pub topic_names: Vec<Arc<str>>,
    /// Partition count of each assigned topic.
    pub assigned_partition_counts: BTreeMap<Uuid, i32>,
}

impl MemberProfile {
    fn memory_bytes(&self) -> usize {
        let strings =
            [&self.client_id, &self.client_host].into_iter().chain(&self.rack).chain(&self.topic_names);
        MEMBER_OVERHEAD_BYTES + strings.map(|text| text.len() + TOPIC_OVERHEAD_BYTES).sum::<usize>()
    }
}

/// A member of a share group. Dropping it releases its memory reservation.
#[derive(Debug)]
pub struct Member {
    pub profile: MemberProfile,
    /// Incremented when the assignment changes.
    pub epoch: i32,
    last_heartbeat_at: Instant,
    memory_reservation: MemoryReservation,
}

/// The members of one group, keyed by id.
pub type GroupMembers = BTreeMap<Arc<str>, Member>;

/// The members of all share groups that this node coordinates. `G` identifies a group.
#[derive(Debug)]
pub struct ShareGroupMembers<G> {
    memory_budget: MemoryBudget,
    /// The members of each share group. Empty groups are removed.
    groups: HashMap<G, GroupMembers>,
    last_expiry_scan_at: Option<Instant>,
}

impl<G: Clone + Eq + Hash> ShareGroupMembers<G> {
    /// Creates an empty set of groups whose members are charged to `memory_budget`.
    pub fn new(memory_budget: MemoryBudget) -> Self {
        Self { memory_budget, groups: HashMap::new(), last_expiry_scan_at: None }
    }

    /// Removes expired members and returns the remaining groups.
    pub fn live_groups(&mut self, now: Instant) -> &HashMap<G, GroupMembers> {
        if self
            .last_expiry_scan_at
            .is_none_or(|last_expiry_scan| last_expiry_scan + EXPIRY_SCAN_INTERVAL <= now)
        {
            self.last_expiry_scan_at = Some(now);
            self.groups.retain(|_, members| {
                members.retain(|_, member| now < member.last_heartbeat_at + SESSION_TIMEOUT);
                !members.is_empty()
            });
        }
        &self.groups
    }

    /// Applies a heartbeat and returns the member's epoch. A heartbeat with a `known_epoch` of 0 adds the member to the
    /// group.
    ///
    /// # Errors
    /// Fails if the member must rejoin, if the group is full, or if the memory budget is exhausted.
    pub fn handle_heartbeat(
        &mut self,
        group: &G,
        (id, known_epoch): (&str, i32),
        profile: MemberProfile,
        now: Instant,
    ) -> Result<i32, ResponseError> {
        let member_count = self.live_groups(now).get(group).map_or(0, GroupMembers::len);
        let member_bytes = profile.memory_bytes() + id.len();
        let Some(member) = self.groups.get_mut(group).and_then(|members| members.get_mut(id)) else {
            if known_epoch != 0 {
                return Err(ResponseError::UnknownMemberId);
            }
            let reservation =
                self.memory_budget.reserve(member_bytes).filter(|_| member_count < MAX_MEMBERS_PER_GROUP);
            let reservation = reservation.ok_or(ResponseError::GroupMaxSizeReached)?;
            let member =
                Member { profile, epoch: 1, last_heartbeat_at: now, memory_reservation: reservation };
            self.groups.entry(group.clone()).or_default().insert(id.into(), member);
            return Ok(1);
        };
        // Fence only an epoch that is too high. A lower epoch is accepted, because the member may have missed a
        // response.
        if known_epoch > member.epoch {
            return Err(ResponseError::FencedMemberEpoch);
        }
        if !member.memory_reservation.resize(member_bytes) {
            return Err(ResponseError::GroupMaxSizeReached);
        }
        member.epoch = member.epoch.saturating_add(i32::from(
            profile.assigned_partition_counts != member.profile.assigned_partition_counts,
        ));
        (member.profile, member.last_heartbeat_at) = (profile, now);
        Ok(member.epoch)
    }

    /// Removes a member, and also its group if no members remain.
    pub fn leave(&mut self, group: &G, id: &str) {
        let Some(members) = self.groups.get_mut(group) else { return };
        members.remove(id);
        if members.is_empty() {
            self.groups.remove(group);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GROUP: &str = "mails";

    fn profile_with_partitions(partitions: i32) -> MemberProfile {
        MemberProfile {
            assigned_partition_counts: [(Uuid::max(), partitions)].into(),
            ..MemberProfile::default()
        }
    }

    #[test]
    fn epoch_increases_when_assignment_changes() {
        let (mut members, now) =
            (ShareGroupMembers::new(MemoryBudget::new(Arc::default(), 1 << 20)), Instant::now());
        let mut send_heartbeat = |known_epoch, partitions| {
            members.handle_heartbeat(&GROUP, ("a", known_epoch), profile_with_partitions(partitions), now)
        };
        assert_eq!(send_heartbeat(1, 2), Err(ResponseError::UnknownMemberId));
        assert_eq!(
            [send_heartbeat(0, 2), send_heartbeat(1, 2), send_heartbeat(1, 3), send_heartbeat(1, 3)],
            [Ok(1), Ok(1), Ok(2), Ok(2)]
        );
        assert_eq!(send_heartbeat(3, 3), Err(ResponseError::FencedMemberEpoch));
    }

    #[test]
    fn expired_member_frees_memory() {
        let (mut members, now) = (
            ShareGroupMembers::new(MemoryBudget::new(Arc::default(), 2 * MEMBER_OVERHEAD_BYTES)),
            Instant::now(),
        );
        let mut join = |id, now| members.handle_heartbeat(&GROUP, (id, 0), profile_with_partitions(1), now);
        assert_eq!([join("a", now), join("b", now)], [Ok(1), Err(ResponseError::GroupMaxSizeReached)]);
        assert_eq!(join("b", now + SESSION_TIMEOUT), Ok(1));
        members.leave(&GROUP, "b");
        assert!(members.live_groups(now + SESSION_TIMEOUT).is_empty());
    }
}
