//! Authenticates a caller by the API key of its call or, failing that, by the certificate of its connection.

use http::header::AUTHORIZATION;
use http::{HeaderMap, Request};
use meridian_access::{
    ApiKey, KeyAuthError, KeyError, KeyId, Permission, PrincipalKind, PrincipalName, Resource,
};
use meridian_metadata::catalog::Catalog;
use meridian_tls::CertificateNames;
use meridian_types::Timestamp;
use meridian_wire::{ApiError, Reason};

use crate::gateway::caller::{AuthMethod, SessionCredential};
use meridian_transport::connections::Connection;

/// The reason why authentication failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AuthError {
    #[error(
        "authentication is required: provide an API key in MERIDIAN_API_KEY or as metadata \
         `authorization: Bearer mk_…`. A TLS listener also accepts a client certificate"
    )]
    MissingCredentials,
    #[error("invalid authorization metadata: expected `authorization: Bearer mk_…`")]
    NotBearer,
    #[error(transparent)]
    MalformedKey(#[from] KeyError),
    #[error(transparent)]
    Key(#[from] KeyAuthError),
    #[error(
        "the certificate was issued for {0}, which is not a client principal: use a certificate issued \
         for a service or a user, or an API key"
    )]
    NotClientPrincipal(String),
    /// The certificate names a service account that does not exist, for example because it was deleted.
    #[error(
        "the certificate was issued for {0}, but that service account does not exist; create it with \
         `meridian service-account create {0}`"
    )]
    UnknownAccount(PrincipalName),
    /// The SCRAM proof is wrong. The message does not reveal whether the principal exists or which keys it has.
    #[error(
        "the password is mistyped, revoked or expired, or does not work with SCRAM. Use an API key of \
         {0} as the password, and the key's principal as the username (such as billing or \
         user:ada@example.com). SCRAM does not work with keys created before the cluster accepted Kafka \
         clients or before all nodes supported SCRAM. For such a key, set sasl.mechanism to PLAIN, or \
         create a new key with `meridian api-key create {0}`"
    )]
    InvalidProof(String),
    #[error(
        "authentication is disabled on this node, but SCRAM only works with a valid API key: disable \
         SASL in the client"
    )]
    AuthDisabled,
}

impl AuthError {
    /// Whether the error could come from an outdated catalog on a node that has just started.
    pub fn may_indicate_stale_catalog(&self) -> bool {
        matches!(self, Self::Key(KeyAuthError::Unknown(_)) | Self::UnknownAccount(_) | Self::InvalidProof(_))
    }
}

impl From<AuthError> for ApiError {
    fn from(error: AuthError) -> Self {
        Self::new(Reason::Unauthenticated, error.to_string())
    }
}

/// Returns the API key in a call's metadata, if there is one.
fn bearer_key(headers: &HeaderMap) -> Result<Option<ApiKey>, AuthError> {
    let Some(value) = headers.get(AUTHORIZATION) else { return Ok(None) };
    let scheme_and_token = value.to_str().ok().and_then(|scheme_and_token| scheme_and_token.split_once(' '));
    let key = scheme_and_token
        .filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"))
        .map(|(_, key)| key.trim());
    Ok(Some(key.ok_or(AuthError::NotBearer)?.parse()?))
}

/// Returns the client principal that a certificate was issued for.
fn certificate_principal(names: &CertificateNames) -> Result<PrincipalName, AuthError> {
    let caller = names.principal().and_then(|name| parse_client_principal(&name).ok());
    caller.ok_or_else(|| AuthError::NotClientPrincipal(names.to_string()))
}

/// Parses the name in a certificate as a client principal.
///
/// # Errors
/// Fails if the name is invalid or identifies a node.
pub(crate) fn parse_client_principal(name: &str) -> Result<PrincipalName, AuthError> {
    // Reject node certificates, because nodes call each other on the peer listener.
    let caller = PrincipalName::new(name).ok().filter(|principal| principal.kind() != PrincipalKind::Node);
    caller.ok_or_else(|| AuthError::NotClientPrincipal(name.to_owned()))
}

/// Identifies the caller. An API key takes precedence over a certificate, because the key belongs to this call and the
/// certificate to the whole connection.
///
/// # Errors
/// [`AuthError`] if credentials are missing or invalid.
pub(crate) fn authenticate<B>(
    catalog: &Catalog,
    now: Timestamp,
    request: &Request<B>,
) -> Result<(PrincipalName, AuthMethod), AuthError> {
    if let Some(key) = bearer_key(request.headers())? {
        return Ok((catalog.access().authenticate_key(&key, now)?.clone(), AuthMethod::Key(key.id())));
    }
    if let Some(login) = request.extensions().get::<SessionCredential>() {
        return authenticate_session(catalog, now, login);
    }
    let connection = request.extensions().get::<Connection>();
    let certificate = connection.and_then(Connection::certificate).ok_or(AuthError::MissingCredentials)?;
    let principal = certificate_principal(certificate.names())?;
    revalidate(catalog, now, &principal, AuthMethod::Certificate)?;
    Ok((principal, AuthMethod::Certificate))
}

/// Identifies the caller of an existing login session, and checks that its credential is still valid.
///
/// # Errors
/// [`AuthError`] if the key or the account is gone.
pub(crate) fn authenticate_session(
    catalog: &Catalog,
    now: Timestamp,
    credential: &SessionCredential,
) -> Result<(PrincipalName, AuthMethod), AuthError> {
    match credential {
        SessionCredential::Key(id) => {
            Ok((principal_of_valid_key(catalog, now, *id)?.clone(), AuthMethod::Key(*id)))
        }
        SessionCredential::Certificate(principal) => {
            revalidate(catalog, now, principal, AuthMethod::Certificate)?;
            Ok((principal.clone(), AuthMethod::Certificate))
        }
    }
}

/// Returns the principal of a previously verified key, if the key is still valid.
fn principal_of_valid_key(
    catalog: &Catalog,
    now: Timestamp,
    id: KeyId,
) -> Result<&PrincipalName, KeyAuthError> {
    match catalog.access().key(id) {
        Some(key) if key.is_valid_at(now) => Ok(&key.principal),
        Some(_) => Err(KeyAuthError::Expired(id)),
        None => Err(KeyAuthError::Unknown(id)),
    }
}

/// Checks that an authenticated caller's credential is still valid. The connection checks the validity of the
/// certificate itself.
///
/// # Errors
/// [`AuthError`] if the key or the account is gone.
pub(crate) fn revalidate(
    catalog: &Catalog,
    now: Timestamp,
    principal: &PrincipalName,
    method: AuthMethod,
) -> Result<(), AuthError> {
    let has_account = || catalog.access().account(principal).is_some();
    match method {
        AuthMethod::Forwarded => Ok(()),
        AuthMethod::Certificate if principal.kind() != PrincipalKind::Service || has_account() => Ok(()),
        AuthMethod::Certificate => Err(AuthError::UnknownAccount(principal.clone())),
        AuthMethod::Key(id) => Ok(principal_of_valid_key(catalog, now, id).map(drop)?),
    }
}

/// Admits an operator's HTTP request, such as a Prometheus scrape, if its API key has `permission` on the cluster.
/// Returns the key's id.
///
/// # Errors
/// UNAUTHENTICATED, PERMISSION_DENIED.
pub fn admit_operator(
    catalog: &Catalog,
    now: Timestamp,
    headers: &HeaderMap,
    permission: Permission,
) -> Result<KeyId, ApiError> {
    let key = bearer_key(headers)?.ok_or(AuthError::MissingCredentials)?;
    let principal = catalog.access().authenticate_key(&key, now).map_err(AuthError::from)?;
    let decision = catalog.access().authorize(principal, permission, &Resource::Cluster);
    decision.map_err(|denial| {
        let error = ApiError::new(Reason::PermissionDenied, denial.to_string());
        error.with("principal", &denial.principal).with("resource", &denial.resource)
    })?;
    Ok(key.id())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_bearer_key_and_explains_errors() {
        let parse_header =
            |value: &str| bearer_key(&HeaderMap::from_iter([(AUTHORIZATION, value.parse().unwrap())]));
        let key = ApiKey::new(KeyId(7), [3; 32]).reveal();
        for scheme in ["Bearer", "bearer"] {
            assert_eq!(parse_header(&format!("{scheme} {key}")).unwrap().map(|key| key.id()), Some(KeyId(7)));
        }
        assert!(bearer_key(&HeaderMap::new()).unwrap().is_none());
        for (value, expected) in [
            (key.as_str(), "authorization: Bearer"),
            ("Basic abc", "authorization: Bearer"),
            ("Bearer abc", "invalid API key"),
        ] {
            let error = ApiError::from(parse_header(value).unwrap_err());
            assert_eq!(error.reason, Reason::Unauthenticated);
            assert!(error.message.contains(expected) && !error.message.contains(&key), "{error}");
        }
    }

    #[test]
    fn invalid_proof_error_starts_with_likely_cause() {
        let message = AuthError::InvalidProof("service:billing".to_owned()).to_string();
        assert!(message.starts_with("the password is mistyped, revoked or expired"), "{message}");
    }
}
