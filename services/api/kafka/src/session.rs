//! The context of a request: the caller, and the state that its connection and this node keep for it.
//!
//! The state types live in `fetch_sessions` and `coordinator`, which do not import this module, so that imports stay
//! acyclic. Both start from their `Default`.

use std::any::Any;
use std::net::IpAddr;
use std::sync::Arc;

use kafka_protocol::protocol::StrBytes;
use parking_lot::Mutex;

use crate::bus::Caller;
use crate::coordinator::Groups;
use crate::coordinator::share::Opened;
use crate::fetch_sessions::Sessions;
use crate::gap_notices::GapNotices;

/// The context passed to a handler. Each request has its own.
pub(crate) struct Session<C: Caller> {
    caller: C,
    client_id: StrBytes,
    address: IpAddr,
    fetches: Arc<Mutex<Sessions>>,
    shares: Arc<Opened<C>>,
    groups: Arc<Groups<C>>,
    gap_notices: GapNotices,
    held: Mutex<Vec<Box<dyn Any + Send + Sync>>>,
}

impl<C: Caller> Session<C> {
    /// Creates the first session of an authenticated connection.
    pub fn new(caller: C, address: IpAddr, groups: Arc<Groups<C>>) -> Self {
        let (client_id, fetches, held) = (StrBytes::new(), Arc::default(), Mutex::default());
        let shares = Arc::new(Opened::new(groups.shares.clone()));
        Self { caller, client_id, address, fetches, shares, groups, gap_notices: GapNotices::default(), held }
    }

    /// Shares gap notices with the node's other connections.
    pub fn with_gap_notices(self, gap_notices: GapNotices) -> Self {
        Self { gap_notices, ..self }
    }

    /// Creates the session for another request on this connection, with the client id from its header.
    pub fn next(&self, client_id: Option<StrBytes>) -> Self {
        Self {
            caller: self.caller.clone(),
            client_id: client_id.unwrap_or_default(),
            address: self.address,
            fetches: self.fetches.clone(),
            shares: self.shares.clone(),
            groups: self.groups.clone(),
            gap_notices: self.gap_notices.clone(),
            held: Mutex::default(),
        }
    }

    /// Creates a session for the same connection after the client has re-authenticated.
    pub fn renewed(&self, caller: C) -> Self {
        Self { caller, ..self.next(None) }
    }

    /// Returns the backend handle that acts on behalf of the client.
    pub fn caller(&self) -> &C {
        &self.caller
    }

    /// Returns the client id, which may be empty.
    pub fn client_id(&self) -> &str {
        &self.client_id
    }

    /// Returns the client's address as seen by this node.
    pub fn address(&self) -> IpAddr {
        self.address
    }

    pub fn fetches(&self) -> &Mutex<Sessions> {
        &self.fetches
    }

    /// Returns the gaps that were recently reported to this client.
    pub fn gap_notices(&self) -> GapNotices {
        self.gap_notices.of_client(self.address, self.client_id.clone())
    }

    /// Returns the share sessions that close with this connection.
    pub fn shares(&self) -> &Opened<C> {
        &self.shares
    }

    /// Returns the groups that this node coordinates.
    pub fn groups(&self) -> &Arc<Groups<C>> {
        &self.groups
    }

    /// Keeps a guard alive until the response has been sent, so that the memory of fetched batches stays accounted for.
    pub fn hold(&self, held: Box<dyn Any + Send + Sync>) {
        self.held.lock().push(held);
    }

    /// Returns the guards added with `attach_guard`.
    pub fn into_held(self) -> Vec<Box<dyn Any + Send + Sync>> {
        self.held.into_inner()
    }
}
