//! What a node keeps of share groups (KIP-932): the members of those that it coordinates, and the sessions of whoever fetches here. Which event
//! is whose, and how far a group has come, is the bus's: a share group is its work queue of that name, of each stream that it reads.
//!
//! Must never keep a lease that no client can settle any more: it is given back when its session ends, or its connection.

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

/// See the module.
pub(crate) struct Shares<C: Caller> {
    pub room: Room,
    pub members: Mutex<Members>,
    /// Not the connections': some clients fetch by one and acknowledge by another.
    sessions: Mutex<HashMap<Sharer, Arc<Sharing<C>>>>,
}

impl<C: Caller> Shares<C> {
    pub fn new(room: Room) -> Self {
        Self { members: Mutex::new(Members::new(room.clone())), room, sessions: Mutex::default() }
    }

    /// A member's session.
    pub fn find(&self, who: &Sharer) -> Option<Arc<Sharing<C>>> {
        self.sessions.lock().get(who).cloned()
    }

    /// Ends a session, unless another one has its place already.
    pub fn close(&self, sharing: &Arc<Sharing<C>>) {
        let mut sessions = self.sessions.lock();
        if sessions.get(&sharing.who).is_some_and(|known| Arc::ptr_eq(known, sharing)) {
            sessions.remove(&sharing.who);
        }
    }
}

/// The sessions that were opened by a connection. They end with it.
pub(crate) struct Opened<C: Caller> {
    shares: Arc<Shares<C>>,
    sessions: Mutex<Vec<Weak<Sharing<C>>>>,
}

impl<C: Caller> Opened<C> {
    pub fn new(shares: Arc<Shares<C>>) -> Self {
        Self { shares, sessions: Mutex::default() }
    }

    /// Begins a member's session, in place of one that it has.
    ///
    /// # Errors
    /// The node has no room for it.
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
