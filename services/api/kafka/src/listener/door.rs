//! A connection's authentication state, and the state that all connections of a listener share.

use std::net::SocketAddr;
use std::sync::Arc;

use kafka_protocol::protocol::StrBytes;
use meridian_access::{Proof, Signature};
use meridian_wire::ApiError;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::Settings;
use super::trouble::Log;
use crate::bus::{Bus, Caller as _, Peer, Shown};
use crate::coordinator::Groups;
use crate::gap_notices::GapNotices;
use crate::session::Session;

/// State shared by all connections of a listener.
pub(super) struct Listener<B: Bus> {
    pub bus: B,
    pub settings: Settings,
    pub groups: Arc<Groups<B::Caller>>,
    pub gap_notices: GapNotices,
    /// One permit per byte of request memory that is still available.
    pub room: Arc<Semaphore>,
    pub log: Log,
}

impl<B: Bus> Listener<B> {
    pub fn new(bus: B, settings: Settings) -> Self {
        let room = Arc::new(Semaphore::new(settings.request_bytes.min(Semaphore::MAX_PERMITS)));
        Self {
            bus,
            settings,
            groups: Arc::default(),
            gap_notices: GapNotices::default(),
            room,
            log: Log::default(),
        }
    }
}

/// Authenticates a connection's client and holds its session.
pub(super) struct Door<B: Bus> {
    listener: Arc<Listener<B>>,
    peer: Peer,
    /// `None` until the client has authenticated.
    session: Mutex<Option<Session<B::Caller>>>,
}

impl<B: Bus> Door<B> {
    /// Creates the state of an unauthenticated connection.
    pub fn new(listener: Arc<Listener<B>>, peer: Peer) -> Self {
        Self { listener, peer, session: Mutex::default() }
    }

    pub fn listener(&self) -> &Listener<B> {
        &self.listener
    }

    /// Returns the client's address.
    pub fn address(&self) -> SocketAddr {
        self.peer.address
    }

    /// Authenticates the client with an API key, replacing any earlier identity.
    ///
    /// # Errors
    /// The key is rejected.
    pub fn let_in(&self, key: String) -> Result<(), ApiError> {
        self.enter(self.listener.bus.sign_in(&self.peer, Shown::Key(key))?);
        Ok(())
    }

    /// Authenticates the client with a SCRAM proof, and returns the server signature.
    ///
    /// # Errors
    /// The proof is rejected.
    pub fn let_in_by(&self, proof: &Proof) -> Result<Signature, ApiError> {
        let (caller, signature) = self.listener.bus.sign_in_by(&self.peer, proof)?;
        self.enter(caller);
        Ok(signature)
    }

    fn enter(&self, caller: B::Caller) {
        let mut session = self.session.lock();
        *session = Some(match session.take() {
            Some(before) => before.renewed(caller),
            None => self.first(caller),
        });
    }

    /// Returns the session for a request. A client that has sent no key is authenticated now, if its certificate
    /// suffices or no credentials are required.
    ///
    /// # Errors
    /// A key is required, or the credentials are no longer valid. The client then reconnects, and gets the reason when
    /// it authenticates.
    pub fn session(&self, client_id: Option<StrBytes>) -> Result<Session<B::Caller>, ApiError> {
        let mut session = self.session.lock();
        if let Some(known) = &*session {
            known.caller().check_known()?;
            return Ok(known.next(client_id));
        }
        let first = self.first(self.listener.bus.sign_in(&self.peer, Shown::Nothing)?);
        let next = first.next(client_id);
        *session = Some(first);
        Ok(next)
    }

    /// Returns the caller if the client is authenticated or needs no key.
    pub fn caller(&self) -> Option<B::Caller> {
        let known = self.session.lock().as_ref().map(|session| session.caller().clone());
        known.or_else(|| Some(self.session(None).ok()?.caller().clone()))
    }

    fn first(&self, caller: B::Caller) -> Session<B::Caller> {
        Session::new(caller, self.peer.address.ip(), self.listener.groups.clone())
            .with_gap_notices(self.listener.gap_notices.clone())
    }
}
