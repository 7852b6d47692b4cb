//! Per-node state of share groups (KIP-932): the members of the groups that this node coordinates, and the sessions of
//! clients that fetch from this node. The backend stores a group's leases and progress in a work queue on each stream,
//! named after the group. The state machines are in `meridian_coordination::kafka::share`.
//!
//! Leases are released when their session or connection ends, because no client could settle those leases afterwards.

pub(crate) mod session;

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use kafka_protocol::ResponseError;
use meridian_coordination::kafka::share::budget::MemoryBudget;
use meridian_coordination::kafka::share::members::ShareGroupMembers;
use parking_lot::Mutex;

use crate::backend::Caller;
use crate::coordinator::GroupName;
use session::{ShareMemberId, ShareSession};

/// The share group members and share sessions on this node.
pub(crate) struct ShareGroups<C: Caller> {
    pub memory_budget: MemoryBudget,
    pub members: Mutex<ShareGroupMembers<GroupName>>,
    /// Each member's share session. Sessions are per node, because some clients fetch on one connection and acknowledge
    /// on another.
    sessions: Mutex<HashMap<ShareMemberId, Arc<ShareSession<C>>>>,
}

impl<C: Caller> ShareGroups<C> {
    pub fn new(memory_budget: MemoryBudget) -> Self {
        Self {
            members: Mutex::new(ShareGroupMembers::new(memory_budget.clone())),
            memory_budget,
            sessions: Mutex::default(),
        }
    }

    /// Returns a member's session.
    pub fn find_session(&self, member: &ShareMemberId) -> Option<Arc<ShareSession<C>>> {
        self.sessions.lock().get(member).cloned()
    }

    /// Closes a session, unless a newer one has replaced it.
    pub fn close_session(&self, session: &Arc<ShareSession<C>>) {
        let mut sessions = self.sessions.lock();
        if sessions.get(&session.member).is_some_and(|existing| Arc::ptr_eq(existing, session)) {
            sessions.remove(&session.member);
        }
    }
}

/// The share sessions opened on one connection. Dropping this closes them.
pub(crate) struct ConnectionSessions<C: Caller> {
    share_groups: Arc<ShareGroups<C>>,
    sessions: Mutex<Vec<Weak<ShareSession<C>>>>,
}

impl<C: Caller> ConnectionSessions<C> {
    pub fn new(share_groups: Arc<ShareGroups<C>>) -> Self {
        Self { share_groups, sessions: Mutex::default() }
    }

    /// Opens a session for a member, replacing any existing one.
    ///
    /// # Errors
    /// The node's memory budget is exhausted.
    pub fn open(&self, caller: C, member: ShareMemberId) -> Result<Arc<ShareSession<C>>, ResponseError> {
        let session = Arc::new(ShareSession::new(caller, member.clone(), &self.share_groups.memory_budget)?);
        self.share_groups.sessions.lock().insert(member, session.clone());
        let mut open_sessions = self.sessions.lock();
        open_sessions.retain(|existing| existing.strong_count() > 0);
        open_sessions.push(Arc::downgrade(&session));
        Ok(session)
    }
}

impl<C: Caller> Drop for ConnectionSessions<C> {
    fn drop(&mut self) {
        for session in self.sessions.get_mut().iter().filter_map(Weak::upgrade) {
            self.share_groups.close_session(&session);
        }
    }
}
