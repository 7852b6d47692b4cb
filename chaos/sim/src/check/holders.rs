//! Checks exclusive ownership in work queues and consumer groups (invariant 9 in docs/internals/invariants.md). An
//! event, or a key in a key-ordered queue, is leased to one worker at a time. Only a partition's latest owner commits a
//! position for that partition.

use std::collections::BTreeMap;
use std::sync::Arc;

use meridian_coordination::queue::jobs::EventPosition;
use meridian_types::Partition;

/// A lease as granted to a worker. Times are in milliseconds.
#[derive(Clone, Copy, Debug)]
pub struct Lease {
    pub position: EventPosition,
    pub lease_id: u64,
    /// The event's key, if the queue is ordered by key.
    pub ordering_key: Option<u64>,
    pub granted_at_ms: u64,
    pub expires_at_ms: u64,
}

/// Tracks active leases and partition owners.
#[derive(Debug, Default)]
pub struct LeaseAndPartitionOwnerChecker {
    leases: BTreeMap<EventPosition, Lease>,
    epoch_and_owner_by_partition: BTreeMap<Partition, (u64, Arc<str>)>,
}

impl LeaseAndPartitionOwnerChecker {
    /// Records a granted lease and checks that no unexpired lease covers the same event or ordering key.
    pub fn check_lease(&mut self, new_lease: Lease) -> Result<(), String> {
        let conflicts_with_new_lease = |existing_lease: &&Lease| {
            existing_lease.expires_at_ms > new_lease.granted_at_ms
                && (existing_lease.position == new_lease.position
                    || existing_lease.ordering_key.is_some()
                        && existing_lease.ordering_key == new_lease.ordering_key)
        };
        if let Some(existing_lease) = self.leases.values().find(conflicts_with_new_lease) {
            return Err(format!("{new_lease:?} is given while a worker has {existing_lease:?}"));
        }
        self.leases.insert(new_lease.position, new_lease);
        Ok(())
    }

    /// Records an acknowledged lease extension.
    pub fn extend_lease(&mut self, position: EventPosition, lease_id: u64, expires_at_ms: u64) {
        if let Some(lease) = self.leases.get_mut(&position).filter(|lease| lease.lease_id == lease_id) {
            lease.expires_at_ms = expires_at_ms;
        }
    }

    /// Removes a lease after its worker has reported the event's outcome.
    pub fn end_lease(&mut self, position: EventPosition, lease_id: u64) {
        self.leases
            .retain(|leased_position, lease| (*leased_position, lease.lease_id) != (position, lease_id));
    }

    /// Forgets leases granted before the clock jumped forward at `jump_time_ms`, because a new coordinator cannot know
    /// how long they last.
    pub fn forget_leases_before_clock_jump(&mut self, jump_time_ms: u64) {
        self.leases.retain(|_, lease| lease.granted_at_ms > jump_time_ms);
    }

    /// Records a partition assignment and checks that its epoch supersedes the previous owner's.
    pub fn check_assignment(
        &mut self,
        member: &Arc<str>,
        partition: Partition,
        epoch: u64,
    ) -> Result<(), String> {
        match self.epoch_and_owner_by_partition.insert(partition, (epoch, member.clone())) {
            Some((previous_epoch, previous_owner))
                if previous_epoch > epoch || previous_epoch == epoch && previous_owner != *member =>
            {
                Err(format!(
                    "{member} is given partition {partition} in epoch {epoch}, after {previous_owner} in {previous_epoch}"
                ))
            }
            _ => Ok(()),
        }
    }

    /// Checks that an accepted offset commit comes from the partition's current owner.
    pub fn check_commit(&self, member: &Arc<str>, partition: Partition, epoch: u64) -> Result<(), String> {
        match self.epoch_and_owner_by_partition.get(&partition) {
            Some(owner) if *owner == (epoch, member.clone()) => Ok(()),
            owner => {
                Err(format!("{member} commits partition {partition} of epoch {epoch}, which is {owner:?}'s"))
            }
        }
    }
}
