//! Authenticates a caller by the API key of its call or, failing that, by the certificate of its connection.

use http::header::AUTHORIZATION;
use http::{HeaderMap, Request};
use meridian_access::{ApiKey, KeyError, KeyId, KeyRefused, Kind, Permission, PrincipalName, Resource};
use meridian_metadata::catalog::Catalog;
use meridian_tls::CertificateNames;
use meridian_types::Timestamp;
use meridian_wire::{ApiError, Reason};

use crate::gateway::caller::{KnownBy, LoggedIn};
use meridian_transport::connections::Connection;

/// The reason why authentication failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallerRefused {
    #[error(
        "authentication is required: provide an API key in MERIDIAN_API_KEY or as metadata \
         `authorization: Bearer mk_…`. A TLS listener also accepts a client certificate"
    )]
    NothingShown,
    #[error("invalid authorization metadata: expected `authorization: Bearer mk_…`")]
    NoBearer,
    #[error(transparent)]
    NoKey(#[from] KeyError),
    #[error(transparent)]
    Key(#[from] KeyRefused),
    #[error(
        "the certificate was issued for {0}, which is not a client principal: use a certificate issued \
         for a service or a user, or an API key"
    )]
    NoCaller(String),
    /// A certificate can outlive the service account that it names.
    #[error(
        "the certificate was issued for {0}, but that service account does not exist; create it with \
         `meridian service-account create {0}`"
    )]
    NoAccount(PrincipalName),
    /// The SCRAM proof is wrong. The message does not reveal whether the principal exists or which keys it has.
    #[error(
        "the password is mistyped, revoked or expired, or does not work with SCRAM. The password must be \
         an API key of {0}. The username must be the key's principal, such as billing or \
         user:ada@example.com. A key does not work with SCRAM if it was created before the cluster \
         accepted Kafka clients or before all nodes supported SCRAM. In that case, create a new key with \
         `meridian api-key create {0}`, or set sasl.mechanism to PLAIN"
    )]
    NotProven(String),
    #[error(
        "authentication is disabled on this node, but SCRAM only works with a valid API key: disable \
         SASL in the client"
    )]
    NotAsked,
}

impl CallerRefused {
    /// Whether the error could come from an outdated catalog on a node that has just started.
    pub fn may_be_news(&self) -> bool {
        matches!(self, Self::Key(KeyRefused::Unknown(_)) | Self::NoAccount(_) | Self::NotProven(_))
    }
}

impl From<CallerRefused> for ApiError {
    fn from(refused: CallerRefused) -> Self {
        Self::new(Reason::Unauthenticated, refused.to_string())
    }
}

/// Returns the API key in a call's metadata, if there is one.
fn key_of(headers: &HeaderMap) -> Result<Option<ApiKey>, CallerRefused> {
    let Some(value) = headers.get(AUTHORIZATION) else { return Ok(None) };
    let text = value.to_str().ok().and_then(|text| text.split_once(' '));
    let key = text.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer")).map(|(_, key)| key.trim());
    Ok(Some(key.ok_or(CallerRefused::NoBearer)?.parse()?))
}

/// Returns the client principal that a certificate was issued for.
fn principal_of(names: &CertificateNames) -> Result<PrincipalName, CallerRefused> {
    let caller = names.caller().and_then(|name| caller_named(&name).ok());
    caller.ok_or_else(|| CallerRefused::NoCaller(names.to_string()))
}

/// Parses the name in a certificate as a client principal.
///
/// # Errors
/// Fails if the name is invalid or identifies a node.
pub(crate) fn caller_named(name: &str) -> Result<PrincipalName, CallerRefused> {
    // Nodes call each other on the peer listener, not here.
    let caller = PrincipalName::new(name).ok().filter(|principal| principal.kind() != Kind::Node);
    caller.ok_or_else(|| CallerRefused::NoCaller(name.to_owned()))
}

/// Identifies the caller. An API key takes precedence over a certificate, because the key belongs to this call and the
/// certificate to the whole connection.
///
/// # Errors
/// [`AuthError`] if credentials are missing or invalid.
pub(crate) fn caller_of<B>(
    state: &Catalog,
    now: Timestamp,
    request: &Request<B>,
) -> Result<(PrincipalName, KnownBy), CallerRefused> {
    if let Some(key) = key_of(request.headers())? {
        return Ok((state.access().principal_of(&key, now)?.clone(), KnownBy::Key(key.id())));
    }
    if let Some(login) = request.extensions().get::<LoggedIn>() {
        return known_by(state, now, login);
    }
    let connection = request.extensions().get::<Connection>();
    let certificate = connection.and_then(Connection::certificate).ok_or(CallerRefused::NothingShown)?;
    let principal = principal_of(certificate.names())?;
    still_known(state, now, &principal, KnownBy::Certificate)?;
    Ok((principal, KnownBy::Certificate))
}

/// Identifies the caller of an existing login session, and checks that its credential is still valid.
///
/// # Errors
/// [`AuthError`] if the key or the account is gone.
pub(crate) fn known_by(
    state: &Catalog,
    now: Timestamp,
    login: &LoggedIn,
) -> Result<(PrincipalName, KnownBy), CallerRefused> {
    match login {
        LoggedIn::Key(id) => Ok((holder_of(state, now, *id)?.clone(), KnownBy::Key(*id))),
        LoggedIn::Certificate(principal) => {
            still_known(state, now, principal, KnownBy::Certificate)?;
            Ok((principal.clone(), KnownBy::Certificate))
        }
    }
}

/// Returns the principal of a previously verified key, if the key is still valid.
fn holder_of(state: &Catalog, now: Timestamp, id: KeyId) -> Result<&PrincipalName, KeyRefused> {
    match state.access().key(id) {
        Some(key) if key.is_valid_at(now) => Ok(&key.principal),
        Some(_) => Err(KeyRefused::Expired(id)),
        None => Err(KeyRefused::Unknown(id)),
    }
}

/// Checks that an authenticated caller's credential is still valid. The connection checks the validity of the
/// certificate itself.
///
/// # Errors
/// [`AuthError`] if the key or the account is gone.
pub(crate) fn still_known(
    state: &Catalog,
    now: Timestamp,
    principal: &PrincipalName,
    by: KnownBy,
) -> Result<(), CallerRefused> {
    let has_account = || state.access().account(principal).is_some();
    match by {
        KnownBy::Node => Ok(()),
        KnownBy::Certificate if principal.kind() != Kind::Service || has_account() => Ok(()),
        KnownBy::Certificate => Err(CallerRefused::NoAccount(principal.clone())),
        KnownBy::Key(id) => Ok(holder_of(state, now, id).map(drop)?),
    }
}

/// Admits an operator's HTTP request, such as a Prometheus scrape, if its API key has `permission` on the cluster.
/// Returns the key's id.
///
/// # Errors
/// UNAUTHENTICATED, PERMISSION_DENIED.
pub fn admit_operator(
    state: &Catalog,
    now: Timestamp,
    headers: &HeaderMap,
    permission: Permission,
) -> Result<KeyId, ApiError> {
    let key = key_of(headers)?.ok_or(CallerRefused::NothingShown)?;
    let principal = state.access().principal_of(&key, now).map_err(CallerRefused::from)?;
    let decided = state.access().decide(principal, permission, &Resource::Cluster);
    decided.map_err(|denied| {
        let error = ApiError::new(Reason::PermissionDenied, denied.to_string());
        error.with("principal", &denied.principal).with("resource", &denied.resource)
    })?;
    Ok(key.id())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_read_from_metadata_and_each_fault_has_its_message() {
        let read = |value: &str| key_of(&HeaderMap::from_iter([(AUTHORIZATION, value.parse().unwrap())]));
        let key = ApiKey::new(KeyId(7), [3; 32]).reveal();
        for scheme in ["Bearer", "bearer"] {
            assert_eq!(read(&format!("{scheme} {key}")).unwrap().map(|key| key.id()), Some(KeyId(7)));
        }
        assert!(key_of(&HeaderMap::new()).unwrap().is_none());
        for (value, says) in [
            (key.as_str(), "authorization: Bearer"),
            ("Basic abc", "authorization: Bearer"),
            ("Bearer abc", "invalid API key"),
        ] {
            let error = ApiError::from(read(value).unwrap_err());
            assert_eq!(error.reason, Reason::Unauthenticated);
            assert!(error.message.contains(says) && !error.message.contains(&key), "{error}");
        }
    }

    #[test]
    fn a_password_that_is_not_proven_is_first_told_what_is_likely() {
        let said = CallerRefused::NotProven("service:billing".to_owned()).to_string();
        assert!(said.starts_with("the password is mistyped, revoked or expired"), "{said}");
    }
}
