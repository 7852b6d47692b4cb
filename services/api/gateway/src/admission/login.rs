//! Session login for the console and for non-gRPC protocols.
//!
//! The client presents a key or certificate once. The session's calls then go through admission like any other.

use std::net::SocketAddr;
use std::sync::Arc;

use http::HeaderMap;
use meridian_access::{ApiKey, KeyRefused, PrincipalName, Proof, Signature, StoredKey, without_secrets};
use meridian_metadata::catalog::Catalog;
use meridian_types::Timestamp;
use meridian_wire::ApiError;

use super::credentials::{CallerRefused, caller_named, known_by};
use crate::admission::key_use::note_used;
use crate::gateway::Gateway;
use crate::gateway::caller::LoggedIn;

impl Gateway {
    /// Logs in with an API key. Failures are recorded for the audit stream.
    ///
    /// # Errors
    /// UNAUTHENTICATED if the key is invalid. NOT_READY.
    pub fn log_in(&self, key: &str, from: SocketAddr) -> Result<Arc<StoredKey>, ApiError> {
        let state = self.catalog().state();
        match valid_key(&state, self.clock().now(), key) {
            Ok(key) => {
                note_used(self, &state, key.id);
                Ok(key)
            }
            Err(refused) => Err(self.refuse_login(refused, from)),
        }
    }

    /// Logs in with a SCRAM proof. Returns the key and the server signature for the client.
    ///
    /// # Errors
    /// See [`Gateway::log_in`].
    pub fn log_in_by(
        &self,
        proof: &Proof,
        from: SocketAddr,
    ) -> Result<(Arc<StoredKey>, Signature), ApiError> {
        let state = self.catalog().state();
        let refused = match state.access().key_proven_by(proof) {
            Some((key, signature)) if key.is_valid_at(self.clock().now()) => {
                note_used(self, &state, key.id);
                return Ok((key.clone(), signature));
            }
            Some((key, _)) => KeyRefused::Expired(key.id).into(),
            // SCRAM cannot succeed without a key: the client expects a signature derived from it.
            None if !self.config().authentication => CallerRefused::NotAsked,
            None => CallerRefused::NotProven(without_secrets(proof.principal.as_str())),
        };
        Err(self.refuse_login(refused, from))
    }

    /// Logs in with the principal name from a client certificate.
    ///
    /// # Errors
    /// UNAUTHENTICATED if the name is not a valid client principal. NOT_READY.
    pub fn log_in_as(&self, name: &str, from: SocketAddr) -> Result<PrincipalName, ApiError> {
        let known = caller_named(name).and_then(|caller| {
            known_by(&self.catalog().state(), self.clock().now(), &LoggedIn::Certificate(caller))
        });
        known.map(|(principal, _)| principal).map_err(|refused| self.refuse_login(refused, from))
    }

    /// Records a failed login for the audit stream and returns the error for the client.
    pub fn refuse_login(&self, refused: CallerRefused, from: SocketAddr) -> ApiError {
        let error = self.unknown(refused);
        self.for_call("/session", &HeaderMap::new(), Some(from)).refused(&error);
        error
    }
}

fn valid_key(state: &Catalog, now: Timestamp, text: &str) -> Result<Arc<StoredKey>, CallerRefused> {
    let key: ApiKey = text.trim().parse()?;
    let stored = state.access().key(key.id()).ok_or(KeyRefused::Unknown(key.id()))?;
    stored.check(&key, now)?;
    Ok(stored.clone())
}
