//! Per-node state of share groups (KIP-932): the members of the groups that this node coordinates, and the sessions of
//! clients that fetch here. Leases and progress are stored by the backend, in the work queue of the same name on each
//! stream.
//!
//! Leases are released when their session or connection ends, so that none is left that no client can settle.

pub(crate) mod holding;
pub(crate) mod members;
pub(crate) mod room;
pub(crate) mod sharing;

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use kafka_protocol::ResponseError;
use parking_lot::Mutex;

use crate::bus::Caller;
use members::Members;
use room::Room;
use sharing::{Sharer, Sharing};

/// The share group members and share sessions on this node.
pub(crate) struct Shares<C: Caller> {
    pub room: Room,
    pub members: Mutex<Members>,
    /// Stored per node, because some clients fetch on one connection and acknowledge on another.
    sessions: Mutex<HashMap<Sharer, Arc<Sharing<C>>>>,
}

impl<C: Caller> Shares<C> {
    pub fn new(room: Room) -> Self {
        Self { members: Mutex::new(Members::new(room.clone())), room, sessions: Mutex::default() }
    }

    /// Returns a member's session.
    pub fn find(&self, who: &Sharer) -> Option<Arc<Sharing<C>>> {
        self.sessions.lock().get(who).cloned()
    }

    /// Closes a session, unless a newer one has replaced it.
    pub fn close(&self, sharing: &Arc<Sharing<C>>) {
        let mut sessions = self.sessions.lock();
        if sessions.get(&sharing.who).is_some_and(|known| Arc::ptr_eq(known, sharing)) {
            sessions.remove(&sharing.who);
        }
    }
}

/// The share sessions opened on one connection. Dropping this closes them.
pub(crate) struct Opened<C: Caller> {
    shares: Arc<Shares<C>>,
    sessions: Mutex<Vec<Weak<Sharing<C>>>>,
}

impl<C: Caller> Opened<C> {
    pub fn new(shares: Arc<Shares<C>>) -> Self {
        Self { shares, sessions: Mutex::default() }
    }

    /// Opens a session for a member, replacing any existing one.
    ///
    /// # Errors
    /// The node's memory budget is exhausted.
    pub fn open(&self, caller: C, who: Sharer) -> Result<Arc<Sharing<C>>, ResponseError> {
        let sharing = Arc::new(Sharing::new(caller, who.clone(), &self.shares.room)?);
        self.shares.sessions.lock().insert(who, sharing.clone());
        let mut own = self.sessions.lock();
        own.retain(|known| known.strong_count() > 0);
        own.push(Arc::downgrade(&sharing));
        Ok(sharing)
    }
}

impl<C: Caller> Drop for Opened<C> {
    fn drop(&mut self) {
        for sharing in self.sessions.get_mut().iter().filter_map(Weak::upgrade) {
            self.shares.close(&sharing);
        }
    }
}
