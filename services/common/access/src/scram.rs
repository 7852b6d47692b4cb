//! SCRAM (RFC 5802, 7677) with an API key as the password, so that a client proves that it has the key without sending
//! it.
//!
//! Verifiers are computed when the key is created, because the key is not stored. The exchange must never reveal to a
//! caller without a key whether an account exists.

use std::fmt;
use std::num::NonZeroU32;

use aws_lc_rs::{constant_time, digest, hmac, pbkdf2};

use crate::PrincipalName;

/// The PBKDF2 iteration count. It is the minimum that clients accept, because more iterations would not strengthen a
/// random 256-bit API key. Changing it invalidates stored verifiers.
pub const SCRAM_ITERATIONS: NonZeroU32 = NonZeroU32::new(4096).unwrap();

/// The hash function of a SCRAM mechanism.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScramHash {
    /// SCRAM-SHA-256.
    Sha256,
    /// SCRAM-SHA-512.
    Sha512,
}

impl ScramHash {
    fn hmac(self, key: &[u8], message: &[u8]) -> Vec<u8> {
        let algorithm = match self {
            Self::Sha256 => hmac::HMAC_SHA256,
            Self::Sha512 => hmac::HMAC_SHA512,
        };
        hmac::sign(&hmac::Key::new(algorithm, key), message).as_ref().to_vec()
    }

    fn digest_algorithm(self) -> &'static digest::Algorithm {
        match self {
            Self::Sha256 => &digest::SHA256,
            Self::Sha512 => &digest::SHA512,
        }
    }

    fn hash_bytes(self, bytes: &[u8]) -> Vec<u8> {
        digest::digest(self.digest_algorithm(), bytes).as_ref().to_vec()
    }

    /// Derives the SCRAM `ClientKey` and `ServerKey` (RFC 5802) from a password.
    fn derive_keys(self, password: &str, salt: Salt) -> (Vec<u8>, Vec<u8>) {
        let algorithm = match self {
            Self::Sha256 => pbkdf2::PBKDF2_HMAC_SHA256,
            Self::Sha512 => pbkdf2::PBKDF2_HMAC_SHA512,
        };
        let mut salted_password = vec![0; self.digest_algorithm().output_len()];
        pbkdf2::derive(algorithm, SCRAM_ITERATIONS, &salt.0, password.as_bytes(), &mut salted_password);
        (self.hmac(&salted_password, b"Client Key"), self.hmac(&salted_password, b"Server Key"))
    }
}

fn xor(left: &[u8], right: &[u8]) -> Vec<u8> {
    left.iter().zip(right).map(|(left, right)| left ^ right).collect()
}

/// The salt with which a password is hashed. It is sent to any client that requests it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Salt(pub [u8; 16]);

impl Salt {
    /// Derives the salt from the principal's name, whether or not the principal exists. All API keys of a principal
    /// share the salt, because it is sent before the server knows which key the client has. Changing this derivation
    /// invalidates stored verifiers.
    pub fn for_principal(principal: &PrincipalName) -> Self {
        let derived_key = blake3::derive_key("meridian SCRAM salt 1", principal.as_str().as_bytes());
        Self(std::array::from_fn(|index| derived_key[index]))
    }
}

/// A client's proof that it knows a password.
#[derive(Clone, PartialEq, Eq)]
pub struct ScramProof {
    /// The principal that the client claims to be.
    pub principal: PrincipalName,
    /// The hash function of the chosen mechanism.
    pub hash_function: ScramHash,
    /// The SCRAM messages exchanged so far (AuthMessage in RFC 5802).
    pub auth_message: String,
    /// The proof bytes that the client sends (ClientProof in RFC 5802).
    pub client_proof: Vec<u8>,
}

impl ScramProof {
    /// Computes a proof as a client does.
    pub fn new(
        principal: PrincipalName,
        hash_function: ScramHash,
        auth_message: String,
        password: &str,
        salt: Salt,
    ) -> Self {
        let (client_key, _) = hash_function.derive_keys(password, salt);
        let client_proof = xor(
            &client_key,
            &hash_function.hmac(&hash_function.hash_bytes(&client_key), auth_message.as_bytes()),
        );
        Self { principal, hash_function, auth_message, client_proof }
    }
}

/// The node's proof that it knows the password's verifier: the RFC's ServerSignature.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScramServerSignature(pub Vec<u8>);

/// The stored form of a password for one mechanism.
#[derive(Clone, PartialEq, Eq)]
pub struct ScramVerifier {
    /// The hash of the client key, used to verify a client's proof (StoredKey in RFC 5802).
    pub stored_key: Vec<u8>,
    /// The key with which the server signs its response (ServerKey in RFC 5802).
    pub server_key: Vec<u8>,
}

impl ScramVerifier {
    fn new(hash: ScramHash, password: &str, salt: Salt) -> Self {
        let (client_key, server_key) = hash.derive_keys(password, salt);
        Self { stored_key: hash.hash_bytes(&client_key), server_key }
    }
}

/// A password's verifiers for all mechanisms.
#[derive(Clone, PartialEq, Eq)]
pub struct ScramVerifiers {
    /// The verifier for SCRAM-SHA-256.
    pub sha256: ScramVerifier,
    /// The verifier for SCRAM-SHA-512.
    pub sha512: ScramVerifier,
}

/// Omits the key material from debug output.
impl fmt::Debug for ScramVerifiers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Verifiers").finish_non_exhaustive()
    }
}

impl ScramVerifiers {
    /// Computes the verifiers of a password. This takes a few milliseconds.
    pub fn new(password: &str, salt: Salt) -> Self {
        let derive_verifier = |hash| ScramVerifier::new(hash, password, salt);
        Self { sha256: derive_verifier(ScramHash::Sha256), sha512: derive_verifier(ScramHash::Sha512) }
    }

    /// Verifies a proof and returns the server signature. Returns `None` if the proof is for another password or
    /// exchange.
    pub fn verify_proof(&self, proof: &ScramProof) -> Option<ScramServerSignature> {
        let (hash, auth_message) = (proof.hash_function, proof.auth_message.as_bytes());
        let ScramVerifier { stored_key, server_key } = match hash {
            ScramHash::Sha256 => &self.sha256,
            ScramHash::Sha512 => &self.sha512,
        };
        if proof.client_proof.len() != hash.digest_algorithm().output_len() {
            return None;
        }
        let client_key = xor(&proof.client_proof, &hash.hmac(stored_key, auth_message));
        constant_time::verify_slices_are_equal(&hash.hash_bytes(&client_key), stored_key).ok()?;
        Some(ScramServerSignature(hash.hmac(server_key, auth_message)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ApiKey, KeyId};

    fn to_hex(bytes: &[u8]) -> String {
        bytes.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().concat()
    }

    fn billing_principal() -> PrincipalName {
        "service:billing".parse().unwrap()
    }

    #[test]
    fn proof_is_bound_to_key_mechanism_and_exchange() {
        let (key, other_key) = (ApiKey::new(KeyId(1), [7; 32]), ApiKey::new(KeyId(1), [8; 32]));
        let verifiers = key.verifiers(&billing_principal());
        for (hash, other_hash) in
            [(ScramHash::Sha256, ScramHash::Sha512), (ScramHash::Sha512, ScramHash::Sha256)]
        {
            let compute_proof = |key: &ApiKey| {
                ScramProof::new(
                    billing_principal(),
                    hash,
                    "message".into(),
                    &key.reveal(),
                    Salt::for_principal(&billing_principal()),
                )
            };
            let proof = compute_proof(&key);
            assert!(verifiers.verify_proof(&proof).is_some());
            for wrong_proof in [
                compute_proof(&other_key),
                ScramProof { hash_function: other_hash, ..proof.clone() },
                ScramProof { auth_message: "other message".into(), ..proof.clone() },
                ScramProof { client_proof: Vec::new(), ..proof.clone() },
                ScramProof { client_proof: [&proof.client_proof[..], &[0]].concat(), ..proof.clone() },
            ] {
                assert_eq!(verifiers.verify_proof(&wrong_proof), None);
            }
        }
    }

    /// Pins the salt and verifier bytes, because changing them would stop all existing API keys from authenticating.
    #[test]
    fn salt_and_verifiers_are_stable() {
        assert_eq!(to_hex(&Salt::for_principal(&billing_principal()).0), "2624f5d4e41c3ac64a2e2677dca59abc");
        assert_ne!(
            Salt::for_principal(&billing_principal()),
            Salt::for_principal(&"user:billing".parse().unwrap())
        );
        let verifiers = ApiKey::new(KeyId(1), [7; 32]).verifiers(&billing_principal());
        let format_key_prefixes =
            |verifier: &ScramVerifier| [to_hex(&verifier.stored_key[..8]), to_hex(&verifier.server_key[..8])];
        assert_eq!(format_key_prefixes(&verifiers.sha256), ["9939b4adf2605c08", "247aab603287df22"]);
        assert_eq!(format_key_prefixes(&verifiers.sha512), ["63cbd813f0a7a5eb", "6a86ccedd08a87ab"]);
        assert_eq!(format!("{verifiers:?}"), "Verifiers { .. }");
    }
}
