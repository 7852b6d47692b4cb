//! Checks invariant 9 for ownership. An event is leased to one worker at a time, as is a key in a key-ordered queue.
//! Only a partition's latest owner commits it.

use std::collections::BTreeMap;
use std::sync::Arc;

use meridian_coordination::queue::jobs::EventPosition;
use meridian_types::Partition;

/// A lease as granted to a worker. Times are in milliseconds.
#[derive(Clone, Copy, Debug)]
pub struct Lease {
    pub position: EventPosition,
    pub number: u64,
    /// The event's key, if the queue is ordered by key.
    pub key: Option<u64>,
    pub granted_at: u64,
    pub expires_at: u64,
}

/// Tracks active leases and partition owners.
#[derive(Debug, Default)]
pub struct Holders {
    leases: BTreeMap<EventPosition, Lease>,
    owners: BTreeMap<Partition, (u64, Arc<str>)>,
}

impl Holders {
    /// Records a granted lease and checks that no unexpired lease covers the same event or ordering key.
    pub fn check_lease(&mut self, new: Lease) -> Result<(), String> {
        let conflicts = |old: &&Lease| {
            old.expires_at > new.granted_at
                && (old.position == new.position || old.key.is_some() && old.key == new.key)
        };
        if let Some(old) = self.leases.values().find(conflicts) {
            return Err(format!("{new:?} is given while a worker has {old:?}"));
        }
        self.leases.insert(new.position, new);
        Ok(())
    }

    /// Records an acknowledged lease extension.
    pub fn extend_lease(&mut self, position: EventPosition, number: u64, expires_at: u64) {
        if let Some(lease) = self.leases.get_mut(&position).filter(|lease| lease.number == number) {
            lease.expires_at = expires_at;
        }
    }

    /// Removes a lease after its worker has reported the event's outcome.
    pub fn end_lease(&mut self, position: EventPosition, number: u64) {
        self.leases.retain(|leased, lease| (*leased, lease.number) != (position, number));
    }

    /// Forgets leases granted before the clock jumped forward at `jump_time_ms`, because a new coordinator cannot know
    /// how long they last.
    pub fn forget_leases_before(&mut self, jump_time: u64) {
        self.leases.retain(|_, lease| lease.granted_at > jump_time);
    }

    /// Records a partition assignment and checks that its epoch supersedes the previous owner's.
    pub fn check_assignment(
        &mut self,
        member: &Arc<str>,
        partition: Partition,
        epoch: u64,
    ) -> Result<(), String> {
        match self.owners.insert(partition, (epoch, member.clone())) {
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
        match self.owners.get(&partition) {
            Some(owner) if *owner == (epoch, member.clone()) => Ok(()),
            owner => {
                Err(format!("{member} commits partition {partition} of epoch {epoch}, which is {owner:?}'s"))
            }
        }
    }
}
