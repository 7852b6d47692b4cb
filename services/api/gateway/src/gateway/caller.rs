//! Defines the caller: the identity on whose behalf the gateway handles a call. The `admission` module sets the caller
//! for each call.

use std::sync::Arc;

use meridian_access::{
    AccessRequirement, AuthorizationSubject as _, Identity, KeyId, PrincipalName, Resource, StoredApiKey,
};
use meridian_oidc::VerifiedToken;
use meridian_types::Timestamp;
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
    pub authentication: Authentication,
    /// The client's connection, or `None` if another node forwarded the call.
    pub connection: Option<Connection>,
    pub access_requirement: AccessRequirement,
    /// The resource that this call was last authorized to access. Access is rechecked while the call runs, so that the
    /// call ends if access is revoked.
    pub last_authorized_resource: Mutex<Option<Resource>>,
}

/// The way in which a principal was authenticated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AuthMethod {
    ApiKey(KeyId),
    /// An access token from an OpenID Connect provider.
    AccessToken(Arc<VerifiedToken>),
    /// The client certificate of the connection.
    Certificate {
        /// If set, a service account that was created after this time does not accept the certificate.
        account_created_by: Option<Timestamp>,
    },
    /// The forwarding node authenticated the caller.
    ForwardedByPeer,
}

/// A caller's identity, and how it was proved. The calls of a console or Kafka session have it in their request
/// extensions.
#[derive(Clone, Debug)]
pub struct Authentication {
    pub identity: Identity,
    pub method: AuthMethod,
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

impl Authentication {
    pub fn from_api_key(key: &StoredApiKey) -> Self {
        Self { identity: key.principal.clone().into(), method: AuthMethod::ApiKey(key.id) }
    }

    pub fn principal(&self) -> &PrincipalName {
        self.identity.principal()
    }

    /// Returns the id of the API key, if the caller authenticated with one.
    pub fn api_key_id(&self) -> Option<KeyId> {
        if let AuthMethod::ApiKey(id) = self.method { Some(id) } else { None }
    }

    /// Returns the access token, if the caller authenticated with one.
    pub fn token(&self) -> Option<&Arc<VerifiedToken>> {
        if let AuthMethod::AccessToken(token) = &self.method { Some(token) } else { None }
    }

    /// Makes the access token never expire, for a caller that checks its expiry itself. Returns the original token.
    pub fn disable_token_expiry(&mut self) -> Option<Arc<VerifiedToken>> {
        let token = self.token()?.clone();
        self.method = AuthMethod::AccessToken(Arc::new(VerifiedToken {
            expires_at: Timestamp(u64::MAX),
            ..(*token).clone()
        }));
        Some(token)
    }
}
