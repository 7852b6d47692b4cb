//! API keys, written as `mk_<id>_<secret>`. The secret is 256 random bits, so a plain hash is enough to store it
//! safely.

use std::fmt;
use std::str::FromStr;

use blake3::Hash;
use meridian_types::Timestamp;

use crate::{PrincipalName, Salt, ScramVerifiers};

/// Identifies an API key. It is not secret, and appears in listings and logs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyId(pub u64);

/// An error parsing an API key or key id. It never includes the input, which may be secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    /// The text is not a valid API key.
    #[error(
        "invalid API key: expected mk_<16 hex digits>_<64 hex digits>, as printed by `meridian \
         api-key create`"
    )]
    Key,
    /// The text is not a valid key id.
    #[error("invalid API key id: expected 16 hex digits (0-9, a-f), as shown by `meridian api-key list`")]
    Id,
}

fn is_lowercase_hex(text: &str, digits: usize) -> bool {
    text.len() == digits && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&format!("{:016x}", self.0))
    }
}

impl FromStr for KeyId {
    type Err = KeyError;

    fn from_str(text: &str) -> Result<Self, KeyError> {
        let id = u64::from_str_radix(text, 16).ok().filter(|_| is_lowercase_hex(text, 16));
        id.map(Self).ok_or(KeyError::Id)
    }
}

/// An API key, including its secret.
#[derive(Clone)]
pub struct ApiKey {
    id: KeyId,
    secret: [u8; 32],
}

impl ApiKey {
    /// Creates a key from an id and a secret, which must be random.
    pub const fn new(id: KeyId, secret: [u8; 32]) -> Self {
        Self { id, secret }
    }

    /// Returns the key's id.
    pub const fn id(&self) -> KeyId {
        self.id
    }

    /// Returns the hash that the cluster stores instead of the secret.
    pub fn hash(&self) -> ApiKeyHash {
        ApiKeyHash(*blake3::hash(&self.secret).as_bytes())
    }

    /// Computes the key's SCRAM verifiers for a principal. This takes a few milliseconds.
    pub fn verifiers(&self, principal: &PrincipalName) -> ScramVerifiers {
        ScramVerifiers::new(&self.reveal(), Salt::for_principal(principal))
    }

    /// Returns the full key, including the secret. Do not log it.
    pub fn reveal(&self) -> String {
        format!("mk_{}_{}", self.id, Hash::from_bytes(self.secret).to_hex())
    }
}

/// Prints only the key's ID, so that the secret stays out of logs.
impl fmt::Debug for ApiKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "mk_{}_…", self.id)
    }
}

impl FromStr for ApiKey {
    type Err = KeyError;

    fn from_str(text: &str) -> Result<Self, KeyError> {
        let (id, secret) = text
            .strip_prefix("mk_")
            .and_then(|remaining_text| remaining_text.split_once('_'))
            .ok_or(KeyError::Key)?;
        let id = id.parse().map_err(|_| KeyError::Key)?;
        let secret =
            Hash::from_hex(secret).ok().filter(|_| is_lowercase_hex(secret, 64)).ok_or(KeyError::Key)?;
        Ok(Self { id, secret: *secret.as_bytes() })
    }
}

/// Removes the secrets of any API keys in `text`, in case a user put one in the wrong field.
pub fn redact_api_key_secrets(text: &str) -> String {
    const API_KEY_PREFIX: &str = "mk_";
    let mut redacted = String::with_capacity(text.len());
    let mut remaining_text = text;
    while let Some(index) = remaining_text.find(API_KEY_PREFIX) {
        let (head, tail) = remaining_text.split_at(index + API_KEY_PREFIX.len());
        redacted.push_str(head);
        remaining_text = tail;
        let Some((id, secret)) = tail.split_once('_').filter(|(id, _)| is_lowercase_hex(id, 16)) else {
            continue;
        };
        redacted.push_str(id);
        redacted.push_str("_…");
        // Skip all following hex digits rather than exactly 64, because the secret may be truncated or mistyped.
        remaining_text = secret.trim_start_matches(|digit: char| digit.is_ascii_hexdigit());
    }
    redacted + remaining_text
}

/// The hash of a key's secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ApiKeyHash(pub [u8; 32]);

/// The stored record of an API key, without its secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredApiKey {
    pub id: KeyId,
    /// The principal that the key authenticates.
    pub principal: PrincipalName,
    /// The hash of the key's secret.
    pub hash: ApiKeyHash,
    /// Verifiers for using the key as a SCRAM password. `None` if the key was created before all nodes supported SCRAM.
    pub scram_verifiers: Option<Box<ScramVerifiers>>,
    pub created_at: Timestamp,
    /// The time from which the key is rejected, or `None` if it does not expire.
    pub expires_at: Option<Timestamp>,
    /// The time of last use, to the hour, or `None` if the key was never used.
    pub last_used_at: Option<Timestamp>,
}

/// The reason why an API key was rejected. A caller cannot tell a wrong secret from an unknown id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ApiKeyAuthError {
    /// No key has this id and secret.
    #[error(
        "API key {0} is not recognised: it was revoked, or belongs to another cluster; request a new key"
    )]
    UnknownKey(KeyId),
    /// The key has expired.
    #[error("API key {0} has expired; request a new key")]
    Expired(KeyId),
}

impl StoredApiKey {
    /// Whether the key has not expired at `now`.
    pub fn is_valid_at(&self, now: Timestamp) -> bool {
        self.expires_at.is_none_or(|expiry| now < expiry)
    }

    /// Verifies `key` and returns its principal.
    ///
    /// # Errors
    /// [`ApiKeyAuthError`] if the secret is wrong or the key has expired.
    pub fn authenticate(&self, key: &ApiKey, now: Timestamp) -> Result<&PrincipalName, ApiKeyAuthError> {
        // Compare as `blake3::Hash`, whose equality check runs in constant time.
        let hashes_match = Hash::from_bytes(self.hash.0) == Hash::from_bytes(key.hash().0);
        if !hashes_match || self.id != key.id {
            return Err(ApiKeyAuthError::UnknownKey(key.id));
        }
        if self.is_valid_at(now) { Ok(&self.principal) } else { Err(ApiKeyAuthError::Expired(key.id)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn to_stored_key(key: &ApiKey) -> StoredApiKey {
        StoredApiKey {
            id: key.id(),
            principal: "service:billing".parse().unwrap(),
            hash: key.hash(),
            scram_verifiers: None,
            created_at: Timestamp(1),
            expires_at: Some(Timestamp(100)),
            last_used_at: None,
        }
    }

    #[test]
    fn key_round_trips_and_debug_hides_secret() {
        let key = ApiKey::new(KeyId(0xab), [7; 32]);
        let text = key.reveal();
        assert_eq!(text, format!("mk_00000000000000ab_{}", "07".repeat(32)));
        assert_eq!(text.parse::<ApiKey>().unwrap().reveal(), text);
        assert!(!format!("{key:?}").contains("0707"));
        let uppercase_key = text.to_uppercase();
        for invalid_key in
            ["", "mk_", "mk_ab_07", &text[1..], &text[..text.len() - 1], &uppercase_key, &format!("{text} ")]
        {
            assert!(invalid_key.parse::<ApiKey>().is_err(), "{invalid_key:?}");
        }
        assert!("+0000000000000ab".parse::<KeyId>().is_err());
    }

    #[test]
    fn redacts_secrets_in_text() {
        let (first, second) = (ApiKey::new(KeyId(1), [7; 32]), ApiKey::new(KeyId(2), [8; 32]));
        let text = format!("revoke {} and {}: é", first.reveal(), &second.reveal()[..40]);
        assert_eq!(
            redact_api_key_secrets(&text),
            "revoke mk_0000000000000001_… and mk_0000000000000002_…: é"
        );
        for text_without_secret in ["", "mk_", "mk_x_y", "xmk_mk_é", "API key 0000000000000001"] {
            assert_eq!(redact_api_key_secrets(text_without_secret), text_without_secret);
        }
    }

    #[test]
    fn rejects_wrong_secret_and_expired_key() {
        let key = ApiKey::new(KeyId(1), [7; 32]);
        let stored_key = to_stored_key(&key);
        assert_eq!(stored_key.authenticate(&key, Timestamp(99)), Ok(&stored_key.principal));
        assert_eq!(stored_key.authenticate(&key, Timestamp(100)), Err(ApiKeyAuthError::Expired(KeyId(1))));
        let wrong_secret_key = ApiKey::new(KeyId(1), [8; 32]);
        assert_eq!(
            stored_key.authenticate(&wrong_secret_key, Timestamp(2)),
            Err(ApiKeyAuthError::UnknownKey(KeyId(1)))
        );
        let wrong_id_key = ApiKey::new(KeyId(2), [7; 32]);
        assert!(stored_key.authenticate(&wrong_id_key, Timestamp(2)).is_err());
    }
}
