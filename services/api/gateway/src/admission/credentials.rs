//! Authenticates a caller by the API key or access token of its call or, failing that, by the certificate of its connection.

use std::time::{Duration, UNIX_EPOCH};

use http::header::AUTHORIZATION;
use http::{HeaderMap, Request};
use meridian_access::{
    ApiKey, ApiKeyAuthError, CertificateIdentity, KeyError, KeyId, Permission, PrincipalKind, PrincipalName,
    Resource, looks_like_jwt, shell_word,
};
use meridian_metadata::catalog::{Catalog, FeatureLevel};
use meridian_oidc::{TokenError, TokenVerifier};
use meridian_tls::CertificateInfo;
use meridian_types::Timestamp;
use meridian_wire::{ApiError, Reason};

use crate::gateway::caller::{AuthMethod, Authentication};
use meridian_transport::connections::Connection;

/// How long before its service account's creation a certificate may become valid. CAs backdate certificates by a few
/// minutes to tolerate clock skew.
const MAX_CERTIFICATE_BACKDATING_MS: u64 = 10 * 60_000;

/// The reason why authentication failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AuthError {
    #[error(
        "authentication is required: provide an API key in MERIDIAN_API_KEY or as metadata \
         `authorization: Bearer mk_…`. A TLS listener also accepts a client certificate"
    )]
    MissingCredentials,
    #[error("invalid authorization metadata: expected `authorization: Bearer mk_…`")]
    NotBearerScheme,
    #[error(transparent)]
    MalformedKey(#[from] KeyError),
    #[error(transparent)]
    ApiKeyRejected(#[from] ApiKeyAuthError),
    #[error(transparent)]
    TokenRejected(#[from] TokenError),
    #[error(
        "the certificate was issued for {0}, which is not a client principal: use a certificate issued \
         for a service or a user, or an API key"
    )]
    InvalidClientPrincipal(String),
    /// The certificate or token names a service account that does not exist, for example because it was deleted.
    #[error(
        "the certificate or access token was issued for {0}, but that service account does not exist; create it with \
         `meridian service-account create {word}`",
        word = .0.shell_word()
    )]
    UnknownServiceAccount(PrincipalName),
    /// The certificate may have been issued for a deleted service account with the same name.
    #[error(
        "the certificate is older than the service account {0}, and auth.reject_older_certificates is set; issue a \
         new certificate"
    )]
    CertificateOlderThanAccount(PrincipalName),
    /// Nodes of release 0.3 could not tell on whose behalf a call is forwarded to them.
    #[error(
        "the name {0} has characters that nodes of release 0.3 do not accept; upgrade all nodes, then run \
         `meridian upgrade finalize`"
    )]
    NameNeedsUpgrade(PrincipalName),
    /// The SCRAM proof is wrong. The message does not reveal whether the principal exists or which keys it has.
    #[error(
        "the password is mistyped, revoked or expired, or does not work with SCRAM. Use an API key of \
         {0} as the password, and the key's principal as the username (such as billing or \
         user:ada@example.com). SCRAM does not work with keys created before the cluster accepted Kafka \
         clients or before all nodes supported SCRAM. For such a key, set sasl.mechanism to PLAIN, or \
         create a new key with `meridian api-key create {word}`",
        word = shell_word(.0)
    )]
    InvalidScramProof(String),
    #[error(
        "authentication is disabled on this node, but SCRAM only works with a valid API key: disable \
         SASL in the client"
    )]
    AuthDisabled,
}

impl AuthError {
    /// Whether the error could come from an outdated catalog on a node that has just started.
    pub fn may_indicate_stale_catalog(&self) -> bool {
        matches!(
            self,
            Self::ApiKeyRejected(ApiKeyAuthError::UnknownKey(_))
                | Self::UnknownServiceAccount(_)
                | Self::NameNeedsUpgrade(_)
                | Self::InvalidScramProof(_)
        )
    }
}

impl From<AuthError> for ApiError {
    fn from(error: AuthError) -> Self {
        match error {
            AuthError::TokenRejected(TokenError::SigningKeyNotFetched { .. }) => {
                Self::new(Reason::NotReady, error.to_string()).retry_after(Duration::from_millis(250))
            }
            _ => Self::new(Reason::Unauthenticated, error.to_string()),
        }
    }
}

/// Returns the API key or access token in a call's metadata, if there is one.
fn bearer_credential(headers: &HeaderMap) -> Result<Option<&str>, AuthError> {
    let Some(value) = headers.get(AUTHORIZATION) else { return Ok(None) };
    let scheme_and_token = value.to_str().ok().and_then(|text| text.split_once(' '));
    let key = scheme_and_token
        .filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"))
        .map(|(_, key)| key.trim());
    key.ok_or(AuthError::NotBearerScheme).map(Some)
}

/// Identifies the holder of an API key or access token.
///
/// # Errors
/// [`AuthError`] if it is invalid.
pub(crate) fn authenticate_bearer(
    catalog: &Catalog,
    verifier: &TokenVerifier,
    now: Timestamp,
    credential: &str,
) -> Result<Authentication, AuthError> {
    if looks_like_jwt(credential) || (verifier.is_enabled() && !credential.starts_with("mk_")) {
        let token = verifier.verify(credential, now)?;
        return revalidated_authentication(
            catalog,
            now,
            Authentication { identity: token.identity.clone(), method: AuthMethod::AccessToken(token) },
        );
    }
    let key: ApiKey = credential.parse()?;
    let principal = catalog.access().authenticate_key(&key, now)?.clone();
    Ok(Authentication { identity: principal.into(), method: AuthMethod::ApiKey(key.id()) })
}

/// Extracts the parts of a verified client certificate that authentication uses.
pub fn certificate_identity(certificate: &CertificateInfo) -> CertificateIdentity {
    let since_epoch = certificate.not_before.duration_since(UNIX_EPOCH).unwrap_or_default();
    CertificateIdentity {
        name: certificate.principal().unwrap_or_else(|| certificate.to_string()),
        valid_from: Timestamp(u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX)),
    }
}

/// Identifies the holder of a client certificate for `principal`. `valid_from` is the start of the certificate's
/// validity, or `None` to accept a certificate of any age.
///
/// # Errors
/// [`AuthError`] if its service account does not exist, or is newer than the certificate.
pub(crate) fn authenticate_certificate(
    catalog: &Catalog,
    now: Timestamp,
    principal: PrincipalName,
    valid_from: Option<Timestamp>,
) -> Result<Authentication, AuthError> {
    let account_created_by =
        valid_from.map(|time| Timestamp(time.0.saturating_add(MAX_CERTIFICATE_BACKDATING_MS)));
    revalidated_authentication(
        catalog,
        now,
        Authentication { identity: principal.into(), method: AuthMethod::Certificate { account_created_by } },
    )
}

/// Returns the client principal that a certificate was issued for.
fn certificate_principal(names: &CertificateInfo) -> Result<PrincipalName, AuthError> {
    let caller = names.principal().and_then(|name| parse_client_principal(&name).ok());
    caller.ok_or_else(|| AuthError::InvalidClientPrincipal(names.to_string()))
}

/// Parses the name in a certificate as a client principal.
///
/// # Errors
/// Fails if the name is invalid or identifies a node or a group.
pub(crate) fn parse_client_principal(name: &str) -> Result<PrincipalName, AuthError> {
    // Reject node certificates, because nodes call each other on the peer listener.
    let caller = PrincipalName::new(name)
        .ok()
        .filter(|principal| matches!(principal.kind(), PrincipalKind::User | PrincipalKind::Service));
    caller.ok_or_else(|| AuthError::InvalidClientPrincipal(name.to_owned()))
}

/// Identifies the caller. An API key or token takes precedence over a certificate, because it belongs to this call and
/// the certificate to the whole connection.
///
/// # Errors
/// [`AuthError`] if credentials are missing or invalid.
pub(crate) fn authenticate<B>(
    catalog: &Catalog,
    verifier: &TokenVerifier,
    rejects_older_certificates: bool,
    now: Timestamp,
    request: &Request<B>,
) -> Result<Authentication, AuthError> {
    if let Some(credential) = bearer_credential(request.headers())? {
        return authenticate_bearer(catalog, verifier, now, credential);
    }
    if let Some(session) = request.extensions().get::<Authentication>() {
        return revalidated_authentication(catalog, now, session.clone());
    }
    let connection = request.extensions().get::<Connection>();
    let certificate = connection.and_then(Connection::certificate).ok_or(AuthError::MissingCredentials)?;
    let valid_from = rejects_older_certificates.then(|| certificate_identity(certificate.info()).valid_from);
    authenticate_certificate(catalog, now, certificate_principal(certificate.info())?, valid_from)
}

fn revalidated_authentication(
    catalog: &Catalog,
    now: Timestamp,
    authentication: Authentication,
) -> Result<Authentication, AuthError> {
    revalidate_authentication(catalog, now, &authentication).map(|()| authentication)
}

/// Checks that an authenticated caller's credential is still valid. The connection checks the validity of the
/// certificate itself.
///
/// # Errors
/// [`AuthError`] if the key or token has expired, or the key or the account is gone.
pub fn revalidate_authentication(
    catalog: &Catalog,
    now: Timestamp,
    authentication: &Authentication,
) -> Result<(), AuthError> {
    let check_account = || match authentication.principal() {
        name if !catalog.has_feature_level(FeatureLevel::V0_4) && !name.is_plain() => {
            Err(AuthError::NameNeedsUpgrade(name.clone()))
        }
        name if name.kind() == PrincipalKind::Service && catalog.access().account(name).is_none() => {
            Err(AuthError::UnknownServiceAccount(name.clone()))
        }
        _ => Ok(()),
    };
    match &authentication.method {
        AuthMethod::ForwardedByPeer => Ok(()),
        AuthMethod::Certificate { account_created_by } => {
            match catalog.access().account(authentication.principal()).zip(*account_created_by) {
                Some((account, limit)) if account.created_at > limit => {
                    Err(AuthError::CertificateOlderThanAccount(account.name.clone()))
                }
                _ => check_account(),
            }
        }
        AuthMethod::AccessToken(token) => {
            token.time_left(now).map_err(AuthError::from).and_then(|_| check_account())
        }
        AuthMethod::ApiKey(id) => match catalog.access().key(*id) {
            Some(key) if key.is_valid_at(now) => Ok(()),
            Some(_) => Err(ApiKeyAuthError::Expired(*id).into()),
            None => Err(ApiKeyAuthError::UnknownKey(*id).into()),
        },
    }
}

/// Admits an operator's HTTP request, such as a Prometheus scrape, if its API key or access token has `permission` on
/// the cluster. Returns the id of the key.
///
/// # Errors
/// UNAUTHENTICATED, PERMISSION_DENIED, and NOT_READY while a token's signing key is fetched.
pub fn authorize_operator_request(
    catalog: &Catalog,
    verifier: &TokenVerifier,
    now: Timestamp,
    headers: &HeaderMap,
    permission: Permission,
) -> Result<Option<KeyId>, ApiError> {
    let credential = bearer_credential(headers)?.ok_or(AuthError::MissingCredentials)?;
    let authentication = authenticate_bearer(catalog, verifier, now, credential)?;
    let decision = catalog.access().authorize(&authentication.identity, permission, &Resource::Cluster);
    decision.map_err(|denial| {
        let error = ApiError::new(Reason::PermissionDenied, denial.to_string());
        error.with("principal", &denial.principal).with("resource", &denial.resource)
    })?;
    Ok(authentication.api_key_id())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_bearer_credential_and_explains_errors() {
        let key = ApiKey::new(KeyId(7), [3; 32]).reveal();
        for (value, expected) in [
            (format!("Bearer {key}"), "0000000000000007"),
            (format!("bearer {key}"), "0000000000000007"),
            (key.clone(), "authorization: Bearer"),
            ("Basic abc".to_owned(), "authorization: Bearer"),
            ("Bearer abc".to_owned(), "invalid API key"),
            ("Bearer eyJ9.eyJ9.".to_owned(), "[[auth.oidc]]"),
        ] {
            let request = Request::builder().header(AUTHORIZATION, value).body(()).unwrap();
            let result =
                authenticate(&Catalog::default(), &TokenVerifier::default(), false, Timestamp(1), &request);
            let error = ApiError::from(result.unwrap_err());
            assert_eq!(error.reason, Reason::Unauthenticated);
            assert!(error.message.contains(expected) && !error.message.contains(&key), "{error}");
        }
        assert_eq!(bearer_credential(&HeaderMap::new()), Ok(None));
    }

    #[test]
    fn name_that_older_nodes_cannot_parse_waits_for_the_upgrade() {
        let log_in = |name: &str| {
            authenticate_certificate(&Catalog::default(), Timestamp(1), name.parse().unwrap(), None)
        };
        assert!(log_in("user:ada@example.com").is_ok());
        assert!(matches!(log_in("user:auth0|123"), Err(AuthError::NameNeedsUpgrade(_))));
    }

    #[test]
    fn invalid_proof_error_starts_with_likely_cause() {
        let message = AuthError::InvalidScramProof("service:billing".to_owned()).to_string();
        assert!(message.starts_with("the password is mistyped, revoked or expired"), "{message}");
    }
}
