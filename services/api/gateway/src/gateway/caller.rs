//! The identity on whose behalf a gateway acts. The `admission` module sets it for each call.

use std::sync::Arc;

use meridian_access::{KeyId, Needs, PrincipalName, Resource};
use parking_lot::Mutex;

use meridian_transport::connections::Connection;

/// The identity behind the current call.
#[derive(Clone, Debug, Default)]
pub enum Caller {
    /// The node's own work, which needs no permissions.
    #[default]
    Nobody,
    /// A client of a node that has authentication disabled.
    Anyone(Option<Connection>),
    /// An authenticated principal, for one call.
    Known(Arc<Known>),
}

/// An authenticated principal and the authorization state of its call.
#[derive(Debug)]
pub struct Known {
    pub principal: PrincipalName,
    pub by: KnownBy,
    /// `None` if another node forwarded the call.
    pub connection: Option<Connection>,
    pub needs: Needs,
    /// The resource last authorized. It is rechecked so that the call ends when access is revoked.
    pub on: Mutex<Option<Resource>>,
}

/// The way in which a principal was authenticated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KnownBy {
    Key(KeyId),
    /// The client certificate of the connection.
    Certificate,
    /// The forwarding node authenticated the caller.
    Node,
}

/// The credential used to log in at the console or over a non-gRPC protocol. Stored in the request extensions of the
/// session's calls.
#[derive(Clone, Debug)]
pub enum LoggedIn {
    Key(KeyId),
    /// The principal named by a client certificate. Valid for the lifetime of the connection.
    Certificate(PrincipalName),
}

impl Caller {
    /// Returns the client connection of the call, if it came directly from a client.
    pub fn connection(&self) -> Option<&Connection> {
        match self {
            Self::Nobody => None,
            Self::Anyone(connection) => connection.as_ref(),
            Self::Known(known) => known.connection.as_ref(),
        }
    }
}

impl Known {
    /// Returns the id of the API key, if the caller authenticated with one.
    pub fn key(&self) -> Option<KeyId> {
        match self.by {
            KnownBy::Key(id) => Some(id),
            KnownBy::Certificate | KnownBy::Node => None,
        }
    }
}
