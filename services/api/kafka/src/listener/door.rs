//! Whom a connection's client is taken for, and what all connections share.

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

/// What the connections of a listener share.
pub(super) struct Listener<B: Bus> {
    pub bus: B,
    pub settings: Settings,
    pub groups: Arc<Groups<B::Caller>>,
    pub gap_notices: GapNotices,
    /// What is left of `request_bytes`.
    pub room: Arc<Semaphore>,
    pub log: Log,
}

impl<B: Bus> Listener<B> {
    /// One without connections.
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

/// A connection's way into the bus.
pub(super) struct Door<B: Bus> {
    listener: Arc<Listener<B>>,
    peer: Peer,
    /// None: the client was not let in yet.
    session: Mutex<Option<Session<B::Caller>>>,
}

impl<B: Bus> Door<B> {
    /// Before the client has said a word.
    pub fn new(listener: Arc<Listener<B>>, peer: Peer) -> Self {
        Self { listener, peer, session: Mutex::default() }
    }

    /// What it shares with others.
    pub fn listener(&self) -> &Listener<B> {
        &self.listener
    }

    /// Where the client is.
    pub fn address(&self) -> SocketAddr {
        self.peer.address
    }

    /// Lets the client in by its key, also if it was in under another one.
    ///
    /// # Errors
    /// What is wrong with the key.
    pub fn let_in(&self, key: String) -> Result<(), ApiError> {
        self.enter(self.listener.bus.sign_in(&self.peer, Shown::Key(key))?);
        Ok(())
    }

    /// The same by a proof of SCRAM. Gives what the client is answered.
    ///
    /// # Errors
    /// What is wrong with the proof.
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

    /// The place of a request. A client that has not shown a key is let in now, if its certificate does or none is needed.
    ///
    /// # Errors
    /// It has to show a key first, or what it has shown counts no more. Then it comes again, and is told why as it signs in.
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

    /// The client, if it is in or needs no key to be let in.
    pub fn caller(&self) -> Option<B::Caller> {
        let known = self.session.lock().as_ref().map(|session| session.caller().clone());
        known.or_else(|| Some(self.session(None).ok()?.caller().clone()))
    }

    fn first(&self, caller: B::Caller) -> Session<B::Caller> {
        Session::new(caller, self.peer.address.ip(), self.listener.groups.clone())
            .with_gap_notices(self.listener.gap_notices.clone())
    }
}
