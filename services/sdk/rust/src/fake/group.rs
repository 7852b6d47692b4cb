//! A consumer group of the fake bus, with its assignments and committed positions.
//!
//! A partition has one owner at a time, and is reassigned only after it is released or the owner's session expires.

use std::collections::{BTreeMap, BTreeSet};

use meridian_types::{Cursor, Hlc};
use meridian_wire::{ApiError, Reason, v1};

use super::stream::{REGION, Stream};

/// The session timeout if the member specifies none.
const SESSION_MS: u64 = 10_000;

#[derive(Debug)]
pub(super) struct Group {
    pub(super) scope: v1::GroupScope,
    created_ms: u64,
    committed_ms: u64,
    pub(super) generation: u64,
    members: BTreeMap<String, Member>,
    /// Members that were replaced by another process with the same instance ID.
    fenced: BTreeSet<String>,
    /// Indexed by partition.
    shares: Vec<Share>,
    pub(super) committed: Cursor,
}

#[derive(Debug)]
struct Member {
    instance: String,
    host: String,
    heard_ms: u64,
    session_ms: u64,
}

/// The ownership of one partition.
#[derive(Debug, Default)]
struct Share {
    member: Option<String>,
    epoch: u64,
    give_up: bool,
    repeated_before: Hlc,
}

impl Share {
    fn is_of(&self, member: &str) -> bool {
        self.member.as_deref() == Some(member)
    }
}

impl Group {
    pub(super) fn new(scope: v1::GroupScope, start: Cursor, now: u64) -> Self {
        let scope = if scope == v1::GroupScope::Unspecified { v1::GroupScope::Region } else { scope };
        Self {
            scope,
            created_ms: now,
            committed_ms: 0,
            generation: 1,
            members: BTreeMap::new(),
            fenced: BTreeSet::new(),
            shares: Vec::new(),
            committed: start,
        }
    }

    /// Handles a member's heartbeat. `latest_hlc` is the time of the last stored event.
    pub(super) fn hear(
        &mut self,
        request: &v1::HeartbeatRequest,
        partitions: u32,
        (now, latest): (u64, Hlc),
    ) -> Result<(), ApiError> {
        self.bury(now, latest);
        if self.fenced.contains(&request.member) {
            let message = format!("another process joined with instance id {}", request.instance);
            return Err(ApiError::new(Reason::GroupMemberFenced, message));
        }
        self.succeed(request, latest);
        if request.leaves {
            if self.members.remove(&request.member).is_some() {
                self.free(|share| share.is_of(&request.member));
            }
        } else {
            let session_ms =
                if request.session_timeout_ms == 0 { SESSION_MS } else { request.session_timeout_ms };
            let member = Member {
                instance: request.instance.clone(),
                host: request.host.clone(),
                heard_ms: now,
                session_ms,
            };
            self.members.insert(request.member.clone(), member);
            let holds: Vec<u32> = request.holds.iter().map(|held| held.partition).collect();
            for (partition, share) in (0..).zip(&mut self.shares) {
                if share.give_up && share.is_of(&request.member) && !holds.contains(&partition) {
                    (share.member, share.give_up) = (None, false);
                }
            }
        }
        self.shares.resize_with(partitions as usize, Share::default);
        self.balance();
        Ok(())
    }

    /// Removes members whose session has expired. They may have processed more than they committed.
    fn bury(&mut self, now: u64, latest: Hlc) {
        let is_dead = |member: &Member| now >= member.heard_ms.saturating_add(member.session_ms);
        let dead = self.members.iter().filter(|(_, member)| is_dead(member));
        let dead: Vec<String> = dead.map(|(name, _)| name.clone()).collect();
        for name in dead {
            self.members.remove(&name);
            let had = self.shares.iter_mut().filter(|share| share.is_of(&name));
            had.for_each(|share| share.repeated_before = Hlc(latest.0 + 1));
            self.free(|share| share.is_of(&name));
        }
    }

    /// Lets a new process take over from the member with the same instance ID.
    fn succeed(&mut self, request: &v1::HeartbeatRequest, latest: Hlc) {
        let is_before = |name: &String, member: &Member| {
            !request.instance.is_empty() && member.instance == request.instance && *name != request.member
        };
        let before = self.members.iter().find(|(name, member)| is_before(name, member));
        let Some(before) = before.map(|(name, _)| name.clone()) else { return };
        self.members.remove(&before);
        for share in self.shares.iter_mut().filter(|share| share.is_of(&before)) {
            (share.member, share.give_up) = (Some(request.member.clone()), false);
            (share.epoch, share.repeated_before) = (share.epoch + 1, Hlc(latest.0 + 1));
        }
        self.fenced.insert(before);
        self.generation += 1;
    }

    fn free(&mut self, which: impl Fn(&Share) -> bool) {
        for share in self.shares.iter_mut().filter(|share| which(share)) {
            (share.member, share.give_up) = (None, false);
        }
        self.generation += 1;
    }

    /// Balances partition counts to within one, moving as few partitions as possible.
    fn balance(&mut self) {
        let keeps = |member: &String| {
            let kept = self.shares.iter().filter(|share| share.is_of(member) && !share.give_up);
            (kept.count(), member.clone())
        };
        let mut members: Vec<(usize, String)> = self.members.keys().map(keeps).collect();
        // The members with the most partitions keep the remainder.
        members.sort_by_key(|(kept, _)| std::cmp::Reverse(*kept));
        let (partitions, count) = (self.shares.len(), members.len().max(1));
        let mut has_changed = false;
        for (place, (mut kept, member)) in members.into_iter().enumerate() {
            let quota = partitions / count + usize::from(place < partitions % count);
            for share in &mut self.shares {
                if kept > quota && share.is_of(&member) && !share.give_up {
                    share.give_up = true;
                    kept -= 1;
                } else if kept < quota && share.member.is_none() {
                    (share.member, share.epoch) = (Some(member.clone()), share.epoch + 1);
                    kept += 1;
                } else {
                    continue;
                }
                has_changed = true;
            }
        }
        self.generation += u64::from(has_changed);
    }

    /// Returns the partitions assigned to a member.
    pub(super) fn assigned(&self, member: &str) -> Vec<v1::AssignedPartition> {
        let shares = (0..).zip(&self.shares).filter(|(_, share)| share.is_of(member));
        let row = |(partition, share): (u32, &Share)| v1::AssignedPartition {
            partition,
            epoch: share.epoch,
            give_up: share.give_up,
            repeated_before_hlc: share.repeated_before.0,
            // There is no other region.
            repeated_region: 0,
        };
        shares.map(row).collect()
    }

    /// Keeps how far a member has come; the partitions that are not its own any more.
    ///
    /// `fixed` replaces the member's balanced assignment.
    pub(super) fn commit(
        &mut self,
        request: &v1::CommitRequest,
        cursor: &Cursor,
        fixed: Option<Vec<v1::AssignedPartition>>,
        (now, latest): (u64, Hlc),
    ) -> Vec<u32> {
        self.bury(now, latest);
        self.committed_ms = now;
        let assigned = fixed.unwrap_or_else(|| self.assigned(&request.member));
        let mut lost = Vec::new();
        for held in &request.holds {
            if !assigned.iter().any(|row| (row.partition, row.epoch) == (held.partition, held.epoch)) {
                lost.push(held.partition);
                continue;
            }
            for (lane, next) in cursor.lanes().filter(|(lane, _)| lane.partition.0 == held.partition) {
                self.committed.set(lane.origin, lane.partition, next);
            }
        }
        lost
    }

    /// Moves the committed position. Fails if the group has members.
    pub(super) fn reset(&mut self, to: Cursor, now: u64) -> Result<(), ApiError> {
        self.bury(now, Hlc::ZERO);
        self.refuse_members()?;
        self.committed = to;
        Ok(())
    }

    pub(super) fn refuse_members(&self) -> Result<(), ApiError> {
        if self.members.is_empty() {
            return Ok(());
        }
        let names: Vec<&str> = self.members.keys().map(String::as_str).collect();
        Err(ApiError::new(Reason::GroupInUse, format!("the group has members: {}", names.join(", "))))
    }

    pub(super) fn describe(&self, stream: &Stream, now: u64) -> v1::Group {
        let members = self.members.iter().map(|(name, member)| v1::GroupMember {
            member: name.clone(),
            instance: member.instance.clone(),
            host: member.host.clone(),
            silent_ms: now.saturating_sub(member.heard_ms),
            partitions: self.assigned(name).len() as u32,
        });
        let partitions = (0..).zip(&self.shares).map(|(partition, share)| v1::GroupPartition {
            partition,
            member: share.member.clone().unwrap_or_default(),
            lag: Some(lag(events_between(&self.committed, &stream.end(), Some(partition)))),
        });
        v1::Group {
            scope: self.scope.into(),
            active_region: REGION.to_owned(),
            members: members.collect(),
            partitions: partitions.collect(),
            cursor: self.committed.to_bytes().into(),
            lag: Some(lag(events_between(&self.committed, &stream.end(), None))),
            generation: self.generation,
            created_ms: self.created_ms,
            committed_ms: self.committed_ms,
            ..v1::Group::default()
        }
    }
}

/// Builds a lag with only an event count, since the fake tracks no bytes or times.
pub(super) fn lag(events: u64) -> v1::GroupLag {
    v1::GroupLag { events, ..v1::GroupLag::default() }
}

/// Counts the events between two cursors, in one partition or in all.
pub(super) fn events_between(from: &Cursor, to: &Cursor, only: Option<u32>) -> u64 {
    let lanes = to.lanes().filter(|(lane, _)| only.is_none_or(|only| lane.partition.0 == only));
    lanes.map(|(lane, next)| next.0.saturating_sub(from.next(lane.origin, lane.partition).0)).sum()
}
