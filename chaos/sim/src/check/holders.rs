//! Law 9, of who has what: an event is leased to one worker at a time, and so is a key where that is asked for; a partition is committed by the
//! member alone that was given it last.

use std::collections::BTreeMap;
use std::sync::Arc;

use meridian_coordination::queue::jobs::Place;
use meridian_types::Partition;

/// What a worker was told. Times in milliseconds.
#[derive(Clone, Copy, Debug)]
pub struct Lease {
    pub place: Place,
    pub number: u64,
    /// Where one event of a key is handled at a time.
    pub key: Option<u64>,
    pub from: u64,
    pub until: u64,
}

/// See the module.
#[derive(Debug, Default)]
pub struct Holders {
    leases: BTreeMap<Place, Lease>,
    owners: BTreeMap<Partition, (u64, Arc<str>)>,
}

impl Holders {
    /// A worker is told that it has an event.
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

    /// A worker is told that its lease lasts longer.
    pub fn extended(&mut self, place: Place, number: u64, until: u64) {
        if let Some(lease) = self.leases.get_mut(&place).filter(|lease| lease.number == number) {
            lease.until = until;
        }
    }

    /// A worker has said that it is through with an event.
    pub fn ended(&mut self, place: Place, number: u64) {
        self.leases.retain(|leased, lease| (*leased, lease.number) != (place, number));
    }

    /// Another node goes on, by a clock that was set ahead at that time: of leases from before it cannot know how long they last.
    pub fn clock_was_set_ahead(&mut self, at: u64) {
        self.leases.retain(|_, lease| lease.from > at);
    }

    /// A member is told that it has a partition.
    pub fn assigned(&mut self, member: &Arc<str>, partition: Partition, epoch: u64) -> Result<(), String> {
        match self.owners.insert(partition, (epoch, member.clone())) {
            Some((before, by)) if before > epoch || before == epoch && by != *member => Err(format!(
                "{member} is given partition {partition} in epoch {epoch}, after {by} in {before}"
            )),
            _ => Ok(()),
        }
    }

    /// A coordinator lets a member's commit count.
    pub fn committed(&self, member: &Arc<str>, partition: Partition, epoch: u64) -> Result<(), String> {
        match self.owners.get(&partition) {
            Some(owner) if *owner == (epoch, member.clone()) => Ok(()),
            owner => {
                Err(format!("{member} commits partition {partition} of epoch {epoch}, which is {owner:?}'s"))
            }
        }
    }
}
