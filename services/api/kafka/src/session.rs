//! Defines the context that each Kafka request handler receives: the caller, the connection's state and the node's
//! shared state.
//!
//! The state types are defined in `fetch_sessions` and `coordinator` and are created with `Default`. Those modules must
//! not import this one, to avoid an import cycle.

use std::any::Any;
use std::net::IpAddr;
use std::sync::Arc;

use kafka_protocol::protocol::StrBytes;
use parking_lot::Mutex;

use crate::backend::Caller;
use crate::coordinator::GroupRegistry;
use crate::coordinator::share::ConnectionSessions;
use crate::fetch_sessions::FetchSessions;
use crate::notices::Notices;
use crate::redirects::RecentRedirects;
use crate::stamps::Stamps;

/// The context passed to a handler. Each request has its own.
pub(crate) struct Session<C: Caller> {
    caller: C,
    client_id: StrBytes,
    client_address: IpAddr,
    fetch_sessions: Arc<Mutex<FetchSessions>>,
    recent_redirects: Arc<RecentRedirects>,
    share_sessions: Arc<ConnectionSessions<C>>,
    groups: Arc<GroupRegistry<C>>,
    notices: Notices,
    stamps: Arc<Stamps>,
    memory_guards: Mutex<Vec<Box<dyn Any + Send + Sync>>>,
}

impl<C: Caller> Session<C> {
    /// Creates the initial session of an authenticated connection. `for_request` derives a session for each later
    /// request.
    pub fn new(caller: C, client_address: IpAddr, groups: Arc<GroupRegistry<C>>) -> Self {
        let (client_id, fetch_sessions, memory_guards) = (StrBytes::new(), Arc::default(), Mutex::default());
        let share_sessions = Arc::new(ConnectionSessions::new(groups.share_groups.clone()));
        let stamps =
            Arc::new(Stamps::Connection { counter: groups.stamp_counter.clone(), tokens: Mutex::default() });
        Self {
            caller,
            client_id,
            client_address,
            fetch_sessions,
            recent_redirects: Arc::default(),
            share_sessions,
            groups,
            notices: Notices::default(),
            stamps,
            memory_guards,
        }
    }

    /// Shares notices with the node's other connections.
    pub fn with_notices(self, notices: Notices) -> Self {
        Self { notices, ..self }
    }

    pub fn with_stamps(self, stamps: Stamps) -> Self {
        Self { stamps: Arc::new(stamps), ..self }
    }

    pub fn stamps(&self) -> &Stamps {
        &self.stamps
    }

    /// Creates the session for another request on this connection, with the client id from its header.
    pub fn for_request(&self, client_id: Option<StrBytes>) -> Self {
        if let Some(client_id) = &client_id {
            self.caller.set_client_id(client_id);
        }
        Self {
            caller: self.caller.clone(),
            client_id: client_id.unwrap_or_default(),
            client_address: self.client_address,
            fetch_sessions: self.fetch_sessions.clone(),
            recent_redirects: self.recent_redirects.clone(),
            share_sessions: self.share_sessions.clone(),
            groups: self.groups.clone(),
            notices: self.notices.clone(),
            stamps: self.stamps.clone(),
            memory_guards: Mutex::default(),
        }
    }

    /// Creates a session for the same connection after the client has re-authenticated.
    pub fn after_reauthentication(&self, caller: C) -> Self {
        Self { caller, ..self.for_request(None) }
    }

    /// Creates a session for the same request whose caller is bound to a term of the tenant's failover domain.
    pub fn bind_to_term(&self, term: u64) -> Self {
        Self { caller: self.caller.bind_to_term(term), ..self.for_request(Some(self.client_id.clone())) }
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
    pub fn client_address(&self) -> IpAddr {
        self.client_address
    }

    pub fn fetch_sessions(&self) -> &Mutex<FetchSessions> {
        &self.fetch_sessions
    }

    pub fn recent_redirects(&self) -> &RecentRedirects {
        &self.recent_redirects
    }

    /// Returns the record of the gaps and transactions that were reported to this client.
    pub fn notices(&self) -> Notices {
        self.notices.for_client(self.client_address, self.client_id.clone())
    }

    /// Returns the share sessions that close with this connection.
    pub fn share_sessions(&self) -> &ConnectionSessions<C> {
        &self.share_sessions
    }

    /// Returns the groups that this node coordinates.
    pub fn groups(&self) -> &Arc<GroupRegistry<C>> {
        &self.groups
    }

    /// Keeps a guard alive until the response has been sent, so that the memory of fetched batches stays accounted for.
    pub fn attach_memory_guard(&self, guard: Box<dyn Any + Send + Sync>) {
        self.memory_guards.lock().push(guard);
    }

    /// Returns the guards added with `attach_memory_guard`.
    pub fn into_memory_guards(self) -> Vec<Box<dyn Any + Send + Sync>> {
        self.memory_guards.into_inner()
    }
}
