//! The identity on whose behalf a gateway acts. The `admission` module sets it for each call.

use std::sync::Arc;

use meridian_access::{KeyId, PrincipalName, Requirement, Resource};
use parking_lot::Mutex;

use meridian_transport::connections::Connection;

/// The identity behind the current call.
#[derive(Clone, Debug, Default)]
pub enum Caller {
    /// The node's own work, which needs no permissions.
    #[default]
    Internal,
    /// A client of a node that has authentication disabled.
    Anonymous(Option<Connection>),
    /// An authenticated principal, for one call.
    Authenticated(Arc<AuthenticatedCaller>),
}

/// An authenticated principal and the authorization state of its call.
#[derive(Debug)]
pub struct AuthenticatedCaller {
    pub principal: PrincipalName,
    pub auth_method: AuthMethod,
    /// The client's connection, or `None` if another node forwarded the call.
    pub connection: Option<Connection>,
    pub requirement: Requirement,
    /// The resource that this call was last authorized to access. Access is rechecked while the call runs, so that the
    /// call ends if access is revoked.
    pub last_resource: Mutex<Option<Resource>>,
}

/// The way in which a principal was authenticated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AuthMethod {
    Key(KeyId),
    /// The client certificate of the connection.
    Certificate,
    /// The forwarding node authenticated the caller.
    Forwarded,
}

/// The credential used to log in at the console or over a non-gRPC protocol. Stored in the request extensions of the
/// session's calls.
#[derive(Clone, Debug)]
pub enum SessionCredential {
    Key(KeyId),
    /// The principal named by a client certificate. Valid for the lifetime of the connection.
    Certificate(PrincipalName),
}

impl Caller {
    /// Returns the client connection of the call, if it came directly from a client.
    pub fn connection(&self) -> Option<&Connection> {
        match self {
            Self::Internal => None,
            Self::Anonymous(connection) => connection.as_ref(),
            Self::Authenticated(caller) => caller.connection.as_ref(),
        }
    }
}

impl AuthenticatedCaller {
    /// Returns the id of the API key, if the caller authenticated with one.
    pub fn key(&self) -> Option<KeyId> {
        match self.auth_method {
            AuthMethod::Key(id) => Some(id),
            AuthMethod::Certificate | AuthMethod::Forwarded => None,
        }
    }
}
