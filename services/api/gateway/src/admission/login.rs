//! Session login for the console and for non-gRPC protocols.
//!
//! The client presents a key, token or certificate once. The session's calls then go through admission like any other.

use std::net::SocketAddr;

use http::HeaderMap;
use meridian_access::{
    ApiKeyAuthError, CertificateIdentity, ScramProof, ScramServerSignature, redact_api_key_secrets,
};
use meridian_wire::ApiError;

use super::credentials::{AuthError, authenticate_bearer, authenticate_certificate, parse_client_principal};
use crate::admission::key_usage::record_key_use;
use crate::gateway::Gateway;
use crate::gateway::caller::Authentication;

impl Gateway {
    /// Logs in with an API key or access token. Failures are recorded for the audit stream.
    ///
    /// # Errors
    /// UNAUTHENTICATED if it is invalid. NOT_READY if the node cannot check it yet.
    pub fn log_in(&self, credential: &str, remote_addr: SocketAddr) -> Result<Authentication, ApiError> {
        let (catalog_state, verifier) = (self.catalog().state(), &self.config().token_verifier);
        let authentication =
            authenticate_bearer(&catalog_state, verifier, self.clock().now(), credential.trim())
                .map_err(|auth_error| self.reject_login(auth_error, remote_addr))?;
        if let Some(id) = authentication.api_key_id() {
            record_key_use(self, &catalog_state, id);
        }
        Ok(authentication)
    }

    /// Logs in with a SCRAM proof. Also returns the server signature for the client.
    ///
    /// # Errors
    /// UNAUTHENTICATED if the proof is invalid, the key has expired or authentication is disabled. NOT_READY, as for
    /// [`Gateway::log_in`].
    pub fn log_in_with_scram_proof(
        &self,
        proof: &ScramProof,
        remote_addr: SocketAddr,
    ) -> Result<(Authentication, ScramServerSignature), ApiError> {
        let catalog_state = self.catalog().state();
        let auth_error = match catalog_state.access().verify_scram_proof(proof) {
            Some((key, signature)) if key.is_valid_at(self.clock().now()) => {
                record_key_use(self, &catalog_state, key.id);
                return Ok((Authentication::from_api_key(key), signature));
            }
            Some((key, _)) => ApiKeyAuthError::Expired(key.id).into(),
            // Even with authentication disabled, a SCRAM login without a matching key must fail: the client expects a
            // server signature derived from its API key.
            None if !self.config().auth_required => AuthError::AuthDisabled,
            None => AuthError::InvalidScramProof(redact_api_key_secrets(proof.principal.as_str())),
        };
        Err(self.reject_login(auth_error, remote_addr))
    }

    /// Logs in with the principal name from a client certificate.
    ///
    /// # Errors
    /// UNAUTHENTICATED if the name is not a valid client principal. NOT_READY if the node cannot authenticate clients
    /// yet.
    pub fn log_in_with_certificate(
        &self,
        certificate: &CertificateIdentity,
        remote_addr: SocketAddr,
    ) -> Result<Authentication, ApiError> {
        let valid_from = self.config().rejects_older_certificates.then_some(certificate.valid_from);
        parse_client_principal(&certificate.name)
            .and_then(|principal| {
                authenticate_certificate(&self.catalog().state(), self.clock().now(), principal, valid_from)
            })
            .map_err(|auth_error| self.reject_login(auth_error, remote_addr))
    }

    /// Records a failed login for the audit stream and returns the error for the client.
    pub fn reject_login(&self, auth_error: AuthError, remote_addr: SocketAddr) -> ApiError {
        let error = self.authentication_error(auth_error);
        self.with_audit_context("/session", &HeaderMap::new(), Some(remote_addr)).record_rejection(&error);
        error
    }
}
