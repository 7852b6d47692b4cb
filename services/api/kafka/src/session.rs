//! A request's place: who asks, and what its connection and this node keep for whoever does. Makes no decision.
//!
//! What is kept lies in modules of its own below this one, `fetch_sessions` and `coordinator`: handlers import both them and this, and
//! imports go one way. Both begin as their `Default`.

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

/// What a handler is given beside the request. There is one for each request.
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
    /// The first one of a connection whose client was let in.
    pub fn new(caller: C, address: IpAddr, groups: Arc<Groups<C>>) -> Self {
        let (client_id, fetches, held) = (StrBytes::new(), Arc::default(), Mutex::default());
        let shares = Arc::new(Opened::new(groups.shares.clone()));
        Self { caller, client_id, address, fetches, shares, groups, gap_notices: GapNotices::default(), held }
    }

    /// Shares gap notices with the node's other connections.
    pub fn with_gap_notices(self, gap_notices: GapNotices) -> Self {
        Self { gap_notices, ..self }
    }

    /// That of a further request, which says by what name the client calls itself.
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

    /// The same connection, once its client has said anew who it is.
    pub fn renewed(&self, caller: C) -> Self {
        Self { caller, ..self.next(None) }
    }

    /// The bus, on behalf of the client.
    pub fn caller(&self) -> &C {
        &self.caller
    }

    /// What the client calls itself. It may be empty.
    pub fn client_id(&self) -> &str {
        &self.client_id
    }

    /// Where the client is, as far as this node sees.
    pub fn address(&self) -> IpAddr {
        self.address
    }

    /// The connection's fetch sessions.
    pub fn fetches(&self) -> &Mutex<Sessions> {
        &self.fetches
    }

    /// The gaps that this client was just told of.
    pub fn gap_notices(&self) -> GapNotices {
        self.gap_notices.of_client(self.address, self.client_id.clone())
    }

    /// The share sessions that end with the connection.
    pub fn shares(&self) -> &Opened<C> {
        &self.shares
    }

    /// The groups that this node coordinates.
    pub fn groups(&self) -> &Arc<Groups<C>> {
        &self.groups
    }

    /// Keeps something until the client has been sent the answer: [`Given::held`](crate::Given::held) of what is in it, so that its memory
    /// counts for as long.
    pub fn hold(&self, held: Box<dyn Any + Send + Sync>) {
        self.held.lock().push(held);
    }

    /// What was to be kept.
    pub fn into_held(self) -> Vec<Box<dyn Any + Send + Sync>> {
        self.held.into_inner()
    }
}
