//! Checks invariant 9 for ownership. An event is leased to one worker at a time, as is a key in a key-ordered queue.
//! Only a partition's latest owner commits it.

use std::collections::BTreeMap;
use std::sync::Arc;

use meridian_coordination::queue::jobs::Place;
use meridian_types::Partition;

/// A lease as granted to a worker. Times are in milliseconds.
#[derive(Clone, Copy, Debug)]
pub struct Lease {
    pub place: Place,
    pub number: u64,
    /// The event's key, if the queue is ordered by key.
    pub key: Option<u64>,
    pub from: u64,
    pub until: u64,
}

/// Tracks active leases and partition owners.
#[derive(Debug, Default)]
pub struct Holders {
    leases: BTreeMap<Place, Lease>,
    owners: BTreeMap<Partition, (u64, Arc<str>)>,
}

impl Holders {
    /// Records a granted lease and checks that it overlaps no other.
    pub fn leased(&mut self, new: Lease) -> Result<(), String> {
        let is_in_the_way = |old: &&Lease| {
            old.until > new.from && (old.place == new.place || old.key.is_some() && old.key == new.key)
        };
        if let Some(old) = self.leases.values().find(is_in_the_way) {
            return Err(format!("{new:?} is given while a worker has {old:?}"));
        }
        self.leases.insert(new.place, new);
        Ok(())
    }

    /// Records an acknowledged lease extension.
    pub fn extended(&mut self, place: Place, number: u64, until: u64) {
        if let Some(lease) = self.leases.get_mut(&place).filter(|lease| lease.number == number) {
            lease.until = until;
        }
    }

    /// Removes a lease that its worker has settled.
    pub fn ended(&mut self, place: Place, number: u64) {
        self.leases.retain(|leased, lease| (*leased, lease.number) != (place, number));
    }

    /// Forgets leases granted up to `jump_time`, when the clock jumped forward. A new coordinator cannot know how long
    /// they last.
    pub fn clock_was_set_ahead(&mut self, at: u64) {
        self.leases.retain(|_, lease| lease.from > at);
    }

    /// Records a partition assignment and checks that its epoch supersedes the previous owner's.
    pub fn assigned(&mut self, member: &Arc<str>, partition: Partition, epoch: u64) -> Result<(), String> {
        match self.owners.insert(partition, (epoch, member.clone())) {
            Some((before, by)) if before > epoch || before == epoch && by != *member => Err(format!(
                "{member} is given partition {partition} in epoch {epoch}, after {by} in {before}"
            )),
            _ => Ok(()),
        }
    }

    /// Checks that an accepted commit comes from the partition's current owner.
    pub fn committed(&self, member: &Arc<str>, partition: Partition, epoch: u64) -> Result<(), String> {
        match self.owners.get(&partition) {
            Some(owner) if *owner == (epoch, member.clone()) => Ok(()),
            owner => {
                Err(format!("{member} commits partition {partition} of epoch {epoch}, which is {owner:?}'s"))
            }
        }
    }
}
