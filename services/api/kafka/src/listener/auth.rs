//! A connection's authentication state, and the state that all connections of a listener share.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use kafka_protocol::protocol::StrBytes;
use meridian_access::{ScramProof, ScramServerSignature};
use meridian_wire::ApiError;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::ListenerSettings;
use super::error::RateLimitedErrorLog;
use crate::backend::{Backend, Caller as _, Credentials, Peer};
use crate::client_library::ClientLibrary;
use crate::coordinator::GroupRegistry;
use crate::notices::Notices;
use crate::session::Session;

/// State shared by all connections of a listener.
pub(super) struct Listener<B: Backend> {
    pub backend: B,
    pub settings: ListenerSettings,
    pub groups: Arc<GroupRegistry<B::Caller>>,
    pub notices: Notices,
    /// The memory budget for requests: a semaphore with one permit for each byte that is still available.
    pub request_memory_budget: Arc<Semaphore>,
    pub error_log: RateLimitedErrorLog,
}

impl<B: Backend> Listener<B> {
    pub fn new(backend: B, groups: Arc<GroupRegistry<B::Caller>>, settings: ListenerSettings) -> Self {
        let request_memory_budget =
            Arc::new(Semaphore::new(settings.max_pending_request_bytes.min(Semaphore::MAX_PERMITS)));
        Self {
            backend,
            settings,
            groups,
            notices: Notices::default(),
            request_memory_budget,
            error_log: RateLimitedErrorLog::default(),
        }
    }
}

/// Authenticates a connection's client and holds its session.
pub(super) struct ConnectionAuth<B: Backend> {
    listener: Arc<Listener<B>>,
    peer: Peer,
    /// `None` until the client has authenticated.
    session: Mutex<Option<Session<B::Caller>>>,
    library: Mutex<ClientLibrary>,
}

impl<B: Backend> ConnectionAuth<B> {
    /// Creates the state of an unauthenticated connection.
    pub fn new(listener: Arc<Listener<B>>, peer: Peer) -> Self {
        Self { listener, peer, session: Mutex::default(), library: Mutex::default() }
    }

    /// Records the client's library, which it names before its session begins.
    pub fn set_software_name(&self, name: &str) {
        *self.library.lock() = ClientLibrary::from_software_name(name);
    }

    pub fn library(&self) -> ClientLibrary {
        *self.library.lock()
    }

    pub fn listener(&self) -> &Listener<B> {
        &self.listener
    }

    /// Returns the client's address.
    pub fn peer_address(&self) -> SocketAddr {
        self.peer.address
    }

    /// Authenticates the client with an API key, replacing any earlier identity.
    ///
    /// # Errors
    /// The key is rejected.
    pub fn authenticate_key(&self, api_key: String) -> Result<(), ApiError> {
        self.set_caller(self.listener.backend.authenticate(&self.peer, Credentials::ApiKey(api_key))?);
        Ok(())
    }

    /// Authenticates the client with a SCRAM proof, and returns the server signature.
    ///
    /// # Errors
    /// The proof is rejected.
    pub fn authenticate_scram(&self, scram_proof: &ScramProof) -> Result<ScramServerSignature, ApiError> {
        let (caller, signature) = self.listener.backend.authenticate_scram(&self.peer, scram_proof)?;
        self.set_caller(caller);
        Ok(signature)
    }

    /// Returns the time after which an authenticated client must authenticate again, if there is one.
    ///
    /// # Errors
    /// That time has passed.
    pub fn session_lifetime(&self) -> Result<Option<Duration>, ApiError> {
        self.session.lock().as_ref().map_or(Ok(None), |session| session.caller().session_lifetime())
    }

    fn set_caller(&self, caller: B::Caller) {
        let mut session = self.session.lock();
        *session = Some(match session.take() {
            Some(previous_session) => previous_session.after_reauthentication(caller),
            None => self.new_session(caller),
        });
    }

    /// Returns the session for a request. A client that has sent no API key is authenticated now, if its certificate
    /// suffices or no credentials are required.
    ///
    /// # Errors
    /// Fails if an API key is required, or if the credentials are no longer valid. The client then reconnects, and
    /// learns the reason for the failure when it authenticates.
    pub fn session(&self, client_id: Option<StrBytes>) -> Result<Session<B::Caller>, ApiError> {
        let mut session = self.session.lock();
        if let Some(existing_caller) = &*session {
            existing_caller.caller().check_credentials()?;
            existing_caller.caller().session_lifetime()?;
            return Ok(existing_caller.for_request(client_id));
        }
        let initial_session =
            self.new_session(self.listener.backend.authenticate(&self.peer, Credentials::Anonymous)?);
        let request_session = initial_session.for_request(client_id);
        *session = Some(initial_session);
        Ok(request_session)
    }

    /// Returns the caller if the client is authenticated or needs no key.
    pub fn caller(&self) -> Option<B::Caller> {
        let existing_caller = self.session.lock().as_ref().map(|session| session.caller().clone());
        existing_caller.or_else(|| Some(self.session(None).ok()?.caller().clone()))
    }

    fn new_session(&self, caller: B::Caller) -> Session<B::Caller> {
        let notices = self
            .listener
            .notices
            .for_connection(self.library(), self.listener.settings.gap_resets_per_connection);
        Session::new(caller, self.peer.address.ip(), self.listener.groups.clone()).with_notices(notices)
    }
}
