//! Logging in, at the console or where another protocol is spoken: a key or a certificate is shown once. The calls of the session then come through
//! the door like all others.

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
    /// Lets somebody log in with an API key. Who may not is noted for the audit stream.
    ///
    /// # Errors
    /// UNAUTHENTICATED: what is wrong with the key. NOT_READY.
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

    /// The same by a proof of SCRAM, with what the client is answered.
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
            // Clients want an answer that only one who knows the key can give.
            None if !self.config().authentication => CallerRefused::NotAsked,
            None => CallerRefused::NotProven(without_secrets(proof.principal.as_str())),
        };
        Err(self.refuse_login(refused, from))
    }

    /// The same by a certificate, of which the name is given that is in it.
    ///
    /// # Errors
    /// UNAUTHENTICATED: it is nobody's who may call. NOT_READY.
    pub fn log_in_as(&self, name: &str, from: SocketAddr) -> Result<PrincipalName, ApiError> {
        let known = caller_named(name).and_then(|caller| {
            known_by(&self.catalog().state(), self.clock().now(), &LoggedIn::Certificate(caller))
        });
        known.map(|(principal, _)| principal).map_err(|refused| self.refuse_login(refused, from))
    }

    /// The error for somebody who may not, noted for the audit stream.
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
