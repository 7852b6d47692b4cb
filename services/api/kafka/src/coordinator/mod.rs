//! The groups of Kafka's clients that this node coordinates. What a group decides is in the pure cores `classic` and `modern`; positions, and
//! which node coordinates it, are the bus's.
//!
//! Flows in: what members ask. Flows out: answers, and signs of life to the bus on behalf of all members. Must never ask the bus for anything on
//! behalf of somebody who is not here.

pub(crate) mod group;
pub(crate) mod patterns;
pub(crate) mod seat;
pub(crate) mod share;

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use kafka_protocol::ResponseError;
use meridian_coordination::kafka::claims::{Claim, Claims};
use meridian_types::{StreamName, TenantName};
use parking_lot::Mutex;

use crate::bus::Caller;
use crate::{group_ids, refusals};
use group::{Group, Members};
use patterns::Patterns;
use share::Shares;
use share::room::Room;

/// What all groups of a node may take. Beyond that nobody new joins.
const BYTES: usize = 64 << 20;
/// Share groups, whose events count too, get no more beyond this: they leave the rest to others.
const SHARE_BYTES: usize = BYTES / 4 * 3;
/// A group that has no members is forgotten after this.
const IDLE: Duration = Duration::from_secs(10);

/// A group is of a tenant, whatever streams it reads.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct GroupName {
    pub tenant: TenantName,
    /// The bus's, which may be an escape of the client's id.
    pub name: StreamName,
}

impl GroupName {
    /// What a client calls a group, if this node is to be asked about it.
    ///
    /// # Errors
    /// What its client is to be told.
    pub fn of<C: Caller>(caller: &C, id: &str) -> Result<Self, ResponseError> {
        let name = group_ids::name_of(id).map_err(|_| ResponseError::InvalidGroupId)?;
        if caller.coordinator(name.as_str()) != Some(caller.world().me) {
            return Err(ResponseError::NotCoordinator);
        }
        let tenant = caller.tenant().map_err(|error| refusals::of_group(&error))?;
        Ok(Self { tenant, name })
    }
}

/// See the module.
pub(crate) struct Groups<C: Caller> {
    /// The groups under each id, oldest first. There are several if unrelated teams use it: see [`Claims`].
    by_name: Mutex<HashMap<GroupName, Vec<Arc<Group<C>>>>>,
    /// What they take, by their own word.
    taken: Arc<AtomicUsize>,
    /// What their members' patterns match.
    pub patterns: Patterns,
    pub shares: Arc<Shares<C>>,
}

impl<C: Caller> Default for Groups<C> {
    fn default() -> Self {
        let taken = Arc::<AtomicUsize>::default();
        let shares = Arc::new(Shares::new(Room::new(taken.clone(), SHARE_BYTES)));
        Self { by_name: Mutex::default(), taken, patterns: Patterns::default(), shares }
    }
}

impl<C: Caller> Groups<C> {
    /// The groups under an id that somebody has asked for lately.
    pub fn all(&self, name: &GroupName) -> Vec<Arc<Group<C>>> {
        self.by_name.lock().get(name).cloned().unwrap_or_default()
    }

    /// Those that have members.
    pub fn active(&self, name: &GroupName) -> Vec<Arc<Group<C>>> {
        self.all(name).into_iter().filter(|group| !group.look(Members::are_none)).collect()
    }

    /// The group that has this member, or else the group of the caller's principal.
    pub fn find(&self, name: &GroupName, caller: &C, member: &str) -> Option<Arc<Group<C>>> {
        let all = self.all(name);
        let of_caller = || {
            let claims = Claims::from([Claim::Principal(caller.sight().of)]);
            all.iter().find(|group| group.has_any(&claims))
        };
        all.iter().find(|group| group.has_member(member)).or_else(of_caller).cloned()
    }

    /// The group for a client with these claims. If they connect several groups, the members of the newer ones rejoin into the oldest.
    ///
    /// # Errors
    /// There is no room for another one.
    pub fn open(self: &Arc<Self>, name: &GroupName, claims: &Claims) -> Result<Arc<Group<C>>, ResponseError> {
        let mut by_name = self.by_name.lock();
        let known = by_name.get(name).cloned().unwrap_or_default();
        let related: Vec<&Arc<Group<C>>> = known.iter().filter(|group| group.has_any(claims)).collect();
        related.iter().skip(1).for_each(|group| group.dissolve());
        let group = match related.first().copied().or_else(|| known.iter().find(|group| group.is_unclaimed()))
        {
            Some(group) => group.clone(),
            None if self.taken.load(Ordering::Relaxed) >= BYTES => {
                return Err(ResponseError::GroupMaxSizeReached);
            }
            None => {
                let group = Arc::new(Group::new(name.clone(), self.taken.clone()));
                by_name.entry(name.clone()).or_default().push(group.clone());
                tokio::spawn(attend(Arc::downgrade(self), Arc::downgrade(&group)));
                group
            }
        };
        group.reserve(claims);
        Ok(group)
    }

    /// All that a client's tenant has here.
    pub fn of(&self, tenant: &TenantName) -> Vec<Arc<Group<C>>> {
        let by_name = self.by_name.lock();
        by_name.values().flatten().filter(|group| group.name.tenant == *tenant).cloned().collect()
    }

    /// Forgets a group that nobody has or needs. False: somebody does.
    fn forget(&self, group: &Weak<Group<C>>) -> bool {
        let mut by_name = self.by_name.lock();
        let Some(group) = group.upgrade() else { return true };
        // The map has it, and this function. Whoever else does may be about to join.
        if Arc::strong_count(&group) > 2 || !group.is_unused() {
            return false;
        }
        let mut others = by_name.remove(&group.name).unwrap_or_default();
        others.retain(|other| !Arc::ptr_eq(other, &group));
        if !others.is_empty() {
            by_name.insert(group.name.clone(), others);
        }
        true
    }
}

/// Does what time brings to a group, until nobody needs it here any more.
async fn attend<C: Caller>(groups: Weak<Groups<C>>, group: Weak<Group<C>>) {
    loop {
        let (sooner, next) = match group.upgrade() {
            Some(group) => (group.sooner.clone(), group.pass()),
            None => return,
        };
        let until = next.unwrap_or_else(|| Instant::now() + IDLE);
        let has_news = tokio::time::timeout_at(until.into(), sooner.notified()).await.is_ok();
        let is_idle = next.is_none() && !has_news;
        if is_idle && groups.upgrade().is_none_or(|groups| groups.forget(&group)) {
            return;
        }
    }
}
