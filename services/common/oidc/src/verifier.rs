//! Verifies tokens with the cached keys of the trusted issuers.

use std::collections::{HashMap, VecDeque};
use std::fmt;
use std::sync::Arc;

use meridian_types::Timestamp;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::claims::{ClaimRules, TokenError, VerifiedToken, truncate_for_error};
use crate::jwt::{Jwt, SigningKeySet};
use crate::key_source::SigningKeySource;

/// Maximum total length of the tokens whose verification result is cached. A result needs a few times as much memory as
/// its token.
const MAX_CACHED_TOKEN_BYTES: usize = 2 << 20;
const MAX_UNKNOWN_KEY_IDS: usize = 64;

/// A trusted issuer and its keys.
pub(crate) struct Issuer {
    pub claim_rules: ClaimRules,
    pub key_source: SigningKeySource,
    pub key_state: Mutex<IssuerKeyState>,
    /// Notified when a token's key is missing.
    pub key_refresh_trigger: Notify,
}

#[derive(Default)]
pub(crate) struct IssuerKeyState {
    keys: Arc<SigningKeySet>,
    /// The JSON from which `keys` were parsed.
    jwks_json: Vec<u8>,
    started_fetch_count: u64,
    /// The value of `started_fetch_count` for the last successful fetch of the keys.
    last_successful_fetch_number: u64,
    last_error: Option<String>,
    /// The key ids that tokens named but `keys` lacks, each with the number of fetches that had started by then.
    unknown_key_ids: VecDeque<(Option<String>, u64)>,
}

impl IssuerKeyState {
    pub fn start_fetch(&mut self) {
        self.started_fetch_count += 1;
    }

    /// Replaces the keys with those of a JSON Web Key Set. Returns whether they have changed.
    pub fn finish_fetch(&mut self, document: Result<Vec<u8>, String>) -> Result<bool, String> {
        let parsed = document.and_then(|document| Ok((SigningKeySet::parse(&document)?, document)));
        self.last_error = parsed.as_ref().err().cloned();
        let (keys, document) = parsed?;
        self.last_successful_fetch_number = self.started_fetch_count;
        let has_changed = document != self.jwks_json;
        if has_changed {
            (self.keys, self.jwks_json) = (Arc::new(keys), document);
        }
        Ok(has_changed)
    }

    /// Whether the provider may have published this key since the last successful fetch.
    fn may_be_newly_published_key(&mut self, key_id: Option<&str>) -> bool {
        if key_id.is_some_and(|key_id| self.keys.has_key(key_id)) {
            return false;
        }
        let key_id = key_id.map(truncate_for_error);
        if let Some((_, earlier_fetches)) = self.unknown_key_ids.iter().find(|(id, _)| *id == key_id) {
            return self.last_successful_fetch_number <= *earlier_fetches;
        }
        self.unknown_key_ids.truncate(MAX_UNKNOWN_KEY_IDS);
        self.unknown_key_ids.push_front((key_id, self.started_fetch_count));
        true
    }
}

impl Issuer {
    fn verify(&self, jwt: &Jwt<'_>, now: Timestamp) -> Result<CachedToken, TokenError> {
        let verified_with_keys = self.key_state.lock().keys.clone();
        if verified_with_keys.verifies_signature_of(jwt) {
            return Ok(CachedToken {
                token: Arc::new(self.claim_rules.check(&jwt.claims, now)?),
                verified_with_keys,
            });
        }
        let (mut state, issuer) = (self.key_state.lock(), self.claim_rules.issuer.clone());
        let is_pending = !Arc::ptr_eq(&verified_with_keys, &state.keys)
            || state.may_be_newly_published_key(jwt.key_id.as_deref());
        self.key_refresh_trigger.notify_one();
        if !is_pending {
            return Err(TokenError::InvalidSignature(issuer));
        }
        let fetch_status =
            state.last_error.clone().unwrap_or_else(|| "the request is in progress".to_owned());
        Err(TokenError::SigningKeyNotFetched { issuer, fetch_status })
    }
}

struct CachedToken {
    token: Arc<VerifiedToken>,
    /// The keys with which the token was verified. This cache entry is outdated once the issuer's keys change.
    verified_with_keys: Arc<SigningKeySet>,
}

#[derive(Default)]
struct Inner {
    issuers: Vec<Issuer>,
    /// The cache of verified tokens, keyed by token hash, and the total length of those tokens.
    tokens_and_total_bytes: Mutex<(HashMap<blake3::Hash, CachedToken>, usize)>,
}

/// Verifies JWT access tokens. The default trusts no issuer. Clones share their keys.
#[derive(Clone, Default)]
pub struct TokenVerifier(Arc<Inner>);

impl fmt::Debug for TokenVerifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.issuer_names()).finish()
    }
}

impl TokenVerifier {
    /// Creates a verifier that has no keys until [`TokenVerifier::run_key_refresh`] runs.
    pub fn new(issuers: impl IntoIterator<Item = (ClaimRules, SigningKeySource)>) -> Self {
        let new_issuer = |(claim_rules, key_source)| Issuer {
            claim_rules,
            key_source,
            key_state: Mutex::default(),
            key_refresh_trigger: Notify::new(),
        };
        Self(Arc::new(Inner { issuers: issuers.into_iter().map(new_issuer).collect(), ..Inner::default() }))
    }

    /// Whether any issuer is trusted.
    pub fn is_enabled(&self) -> bool {
        !self.0.issuers.is_empty()
    }

    fn issuer_names(&self) -> Vec<&str> {
        self.0.issuers.iter().map(|issuer| issuer.claim_rules.issuer.as_str()).collect()
    }

    fn issuer(&self, name: &str) -> Result<&Issuer, TokenError> {
        let issuer = self.0.issuers.iter().find(|issuer| issuer.claim_rules.issuer == name);
        issuer.ok_or_else(|| TokenError::UntrustedIssuer {
            found: truncate_for_error(name),
            trusted: self.issuer_names().join(", "),
        })
    }

    /// Checks a token's signature and claims.
    ///
    /// # Errors
    /// [`TokenError::SigningKeyNotFetched`] if the token may be valid, but its key must be fetched first. Other errors are final.
    pub fn verify(&self, token: &str, now: Timestamp) -> Result<Arc<VerifiedToken>, TokenError> {
        if !self.is_enabled() {
            return Err(TokenError::NotConfigured);
        }
        let hash = blake3::hash(token.as_bytes());
        if let Some(cached) = self.0.tokens_and_total_bytes.lock().0.get(&hash)
            && Arc::ptr_eq(
                &cached.verified_with_keys,
                &self.issuer(&cached.token.issuer)?.key_state.lock().keys,
            )
        {
            return cached.token.time_left(now).map(|_| cached.token.clone());
        }
        let jwt = Jwt::parse(token)?;
        let entry = self.issuer(jwt.claims.string_value("iss").unwrap_or_default())?.verify(&jwt, now)?;
        let (verified, mut cache) = (entry.token.clone(), self.0.tokens_and_total_bytes.lock());
        if cache.1 > MAX_CACHED_TOKEN_BYTES {
            *cache = (HashMap::new(), 0);
        }
        cache.0.insert(hash, entry);
        cache.1 += token.len();
        Ok(verified)
    }

    pub(crate) fn issuers(&self) -> &[Issuer] {
        &self.0.issuers
    }
}

#[cfg(test)]
mod tests {
    use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair as _};
    use base64::Engine as _;
    use base64::engine::general_purpose::URL_SAFE_NO_PAD;
    use serde_json::{Value, json};

    use super::*;
    use crate::claims::tests::{NOW, claims, rules};

    fn key_pair(id: u8) -> Ed25519KeyPair {
        Ed25519KeyPair::from_seed_unchecked(&[id; 32]).unwrap()
    }

    fn jwk(id: u8) -> Value {
        let x = URL_SAFE_NO_PAD.encode(key_pair(id).public_key());
        json!({"kty": "OKP", "crv": "Ed25519", "kid": id.to_string(), "x": x})
    }

    fn sign(key: u8, header: &Value, changes: &Value) -> String {
        let parts = [header.to_string(), Value::Object(claims(changes)).to_string()];
        let signed_part = parts.map(|part| URL_SAFE_NO_PAD.encode(part)).join(".");
        format!("{signed_part}.{}", URL_SAFE_NO_PAD.encode(key_pair(key).sign(signed_part.as_bytes())))
    }

    fn token(key: u8) -> String {
        sign(key, &json!({"alg": "EdDSA", "kid": key.to_string()}), &json!({}))
    }

    fn fetch(verifier: &TokenVerifier, keys: Result<&[Value], &str>) {
        let mut state = verifier.0.issuers[0].key_state.lock();
        state.start_fetch();
        let document = keys.map(|keys| json!({ "keys": keys }).to_string().into_bytes());
        assert_eq!(state.finish_fetch(document.map_err(str::to_owned)).is_ok(), keys.is_ok());
    }

    fn verifier(keys: &[Value]) -> TokenVerifier {
        let verifier = TokenVerifier::new([(rules(), SigningKeySource::default())]);
        fetch(&verifier, Ok(keys));
        verifier
    }

    #[test]
    fn rejects_forged_and_foreign_tokens() {
        let mut encryption_key = jwk(3);
        encryption_key["use"] = json!("enc");
        let verifier =
            verifier(&[encryption_key, json!({"kty": "new"}), json!({"kty": "oct", "k": "AAAA"}), jwk(1)]);
        let error = |token: &str| verifier.verify(token, NOW).unwrap_err();
        assert!(verifier.verify(&token(1), NOW).is_ok());
        assert!(verifier.verify(&sign(1, &json!({"alg": "EdDSA"}), &json!({})), NOW).is_ok());
        for algorithm in ["none", "None", "HS256"] {
            let forged = sign(1, &json!({"alg": algorithm, "kid": "1"}), &json!({}));
            assert_eq!(error(&forged), TokenError::UnsupportedAlgorithm(algorithm.to_owned()));
        }
        for (key, algorithm) in [(2, "EdDSA"), (1, "RS256")] {
            let forged = sign(key, &json!({"alg": algorithm, "kid": "1"}), &json!({}));
            assert!(matches!(error(&forged), TokenError::InvalidSignature(_)));
        }
        assert!(verifier.verify(&token(3), NOW).is_err());
        let foreign = sign(1, &json!({"alg": "EdDSA"}), &json!({"iss": "https://other.example.com"}));
        assert!(matches!(error(&foreign), TokenError::UntrustedIssuer { .. }));
        assert_eq!(
            error(&sign(1, &json!({"alg": "EdDSA", "crit": ["x"]}), &json!({}))),
            TokenError::Malformed
        );
        assert_eq!(error("eyJ.a"), TokenError::Malformed);
    }

    #[test]
    fn cached_result_ends_with_its_token_or_key() {
        let verifier = verifier(&[jwk(1)]);
        assert!(verifier.verify(&token(1), NOW).is_ok());
        assert_eq!(verifier.verify(&token(1), Timestamp(1_330_000)), Err(TokenError::Expired(30)));
        fetch(&verifier, Ok(&[jwk(2)]));
        assert!(verifier.verify(&token(1), NOW).is_err());
    }

    #[test]
    fn unknown_key_is_pending_until_a_later_fetch_succeeds() {
        let verifier = verifier(&[jwk(1)]);
        let result = |key| verifier.verify(&token(key), NOW);
        assert!(matches!(result(2), Err(TokenError::SigningKeyNotFetched { .. })));
        assert!(matches!(result(3), Err(TokenError::SigningKeyNotFetched { .. })));
        fetch(&verifier, Err("connection refused"));
        assert!(result(1).is_ok());
        assert!(result(2).unwrap_err().to_string().contains("(connection refused); try again"));
        fetch(&verifier, Ok(&[jwk(1), jwk(2)]));
        assert!(result(2).is_ok());
        assert!(matches!(result(3), Err(TokenError::InvalidSignature(_))));
    }
}
