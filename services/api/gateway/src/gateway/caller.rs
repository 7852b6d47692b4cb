//! On whose behalf a gateway acts. The door says so for each call (`admission`).

use std::sync::Arc;

use meridian_access::{KeyId, Needs, PrincipalName, Resource};
use parking_lot::Mutex;

use meridian_transport::connections::Connection;

/// On whose behalf a gateway acts.
#[derive(Clone, Debug, Default)]
pub enum Caller {
    /// Nobody's: the node's own work, which asks for no permission.
    #[default]
    Nobody,
    /// Somebody's whom this node does not ask for a name.
    Anyone(Option<Connection>),
    /// A principal's, for one call.
    Known(Arc<Known>),
}

/// A principal, and its call.
#[derive(Debug)]
pub struct Known {
    pub principal: PrincipalName,
    pub by: KnownBy,
    /// None: another node passes the call on.
    pub connection: Option<Connection>,
    pub needs: Needs,
    /// What the call was let do last, so that it ends when that is taken away.
    pub on: Mutex<Option<Resource>>,
}

/// How a principal showed who it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KnownBy {
    Key(KeyId),
    /// That of its connection.
    Certificate,
    /// Another node has looked at it.
    Node,
}

/// What somebody has shown to log in, at the console or where another protocol is spoken; in the extensions of the calls of their session.
#[derive(Clone, Debug)]
pub enum LoggedIn {
    /// An API key.
    Key(KeyId),
    /// A certificate, which lasts as long as the connection, of whom it names.
    Certificate(PrincipalName),
}

impl Caller {
    /// The connection that the call came on, where it came from a client.
    pub fn connection(&self) -> Option<&Connection> {
        match self {
            Self::Nobody => None,
            Self::Anyone(connection) => connection.as_ref(),
            Self::Known(known) => known.connection.as_ref(),
        }
    }
}

impl Known {
    /// The API key that was shown.
    pub fn key(&self) -> Option<KeyId> {
        match self.by {
            KnownBy::Key(id) => Some(id),
            KnownBy::Certificate | KnownBy::Node => None,
        }
    }
}
