//! Splits a JSON Web Token (JWT) into its parts, and checks its signature against a provider's public keys.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::jwk::{Jwk, PublicKeyUse};
use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::claims::{Claims, TokenError, truncate_for_error};

#[derive(Deserialize)]
struct JwtHeader {
    alg: String,
    kid: Option<String>,
    crit: Option<Value>,
}

/// A parsed token, whose signature is not checked yet.
pub(crate) struct Jwt<'a> {
    algorithm: Algorithm,
    pub key_id: Option<String>,
    pub claims: Claims,
    signed_header_and_payload: &'a str,
    signature: &'a str,
}

fn decode_jwt_part<T: DeserializeOwned>(part: &str) -> Result<T, TokenError> {
    let json = URL_SAFE_NO_PAD.decode(part).map_err(|_| TokenError::Malformed)?;
    serde_json::from_slice(&json).map_err(|_| TokenError::Malformed)
}

impl<'a> Jwt<'a> {
    /// Parses a token that is signed with a public key algorithm.
    pub fn parse(token: &'a str) -> Result<Self, TokenError> {
        if token.len() > meridian_access::MAX_ACCESS_TOKEN_BYTES {
            return Err(TokenError::TooLarge(token.len()));
        }
        let (signed_header_and_payload, signature) = token.rsplit_once('.').ok_or(TokenError::Malformed)?;
        let (header, claims) = signed_header_and_payload.split_once('.').ok_or(TokenError::Malformed)?;
        let JwtHeader { alg, kid, crit } = decode_jwt_part(header)?;
        if crit.is_some() {
            // RFC 7515 requires rejecting a token whose critical extensions are not understood.
            return Err(TokenError::Malformed);
        }
        let algorithm = alg.parse::<Algorithm>().ok().filter(|alg| alg.family() != AlgorithmFamily::Hmac);
        let algorithm =
            algorithm.ok_or_else(|| TokenError::UnsupportedAlgorithm(truncate_for_error(&alg)))?;
        Ok(Self {
            algorithm,
            key_id: kid,
            claims: Claims(decode_jwt_part(claims)?),
            signed_header_and_payload,
            signature,
        })
    }
}

/// The public keys with which a provider signs tokens.
#[derive(Default)]
pub(crate) struct SigningKeySet(Vec<(Option<String>, DecodingKey)>);

impl SigningKeySet {
    /// Parses a JSON Web Key Set (JWKS). Skips keys of unknown types, and keys for encryption.
    pub fn parse(json: &[u8]) -> Result<Self, String> {
        #[derive(Deserialize)]
        struct JwksDocument {
            keys: Vec<Value>,
        }
        let document: JwksDocument =
            serde_json::from_slice(json).map_err(|error| format!("invalid JSON Web Key Set: {error}"))?;
        let signing_key = |value: Value| {
            let jwk: Jwk = serde_json::from_value(value).ok()?;
            let key = DecodingKey::from_jwk(&jwk).ok().filter(|key| key.family() != AlgorithmFamily::Hmac)?;
            matches!(jwk.common.public_key_use, None | Some(PublicKeyUse::Signature))
                .then_some((jwk.common.key_id, key))
        };
        let keys: Vec<_> = document.keys.into_iter().filter_map(signing_key).collect();
        if keys.is_empty() {
            return Err("the JSON Web Key Set has no RSA, EC or Ed25519 signing key".to_owned());
        }
        Ok(Self(keys))
    }

    pub fn has_key(&self, key_id: &str) -> bool {
        self.0.iter().any(|(id, _)| id.as_deref() == Some(key_id))
    }

    /// Whether the token is signed with the key that it names, or with any key if it names none.
    pub fn verifies_signature_of(&self, jwt: &Jwt<'_>) -> bool {
        self.0.iter().any(|(id, key)| {
            (jwt.key_id.is_none() || *id == jwt.key_id)
                && key.family() == jwt.algorithm.family()
                && jsonwebtoken::crypto::verify(
                    jwt.signature,
                    jwt.signed_header_and_payload.as_bytes(),
                    key,
                    jwt.algorithm,
                )
                .unwrap_or(false)
        })
    }
}
