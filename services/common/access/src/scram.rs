//! SCRAM (RFC 5802, 7677) with an API key as the password, so that a client proves that it has the key without sending
//! it.
//!
//! Verifiers are computed when the key is created, because the key is not stored. The exchange must never reveal to a
//! caller without a key whether an account exists.

use std::fmt;
use std::num::NonZeroU32;

use aws_lc_rs::{constant_time, digest, hmac, pbkdf2};

use crate::PrincipalName;

/// The PBKDF2 iteration count, the minimum that clients accept. A key is 256 random bits, so more would gain nothing.
/// Stored verifiers depend on it.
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
    fn hmac(self, key: &[u8], text: &[u8]) -> Vec<u8> {
        let algorithm = match self {
            Self::Sha256 => hmac::HMAC_SHA256,
            Self::Sha512 => hmac::HMAC_SHA512,
        };
        hmac::sign(&hmac::Key::new(algorithm, key), text).as_ref().to_vec()
    }

    fn digest(self) -> &'static digest::Algorithm {
        match self {
            Self::Sha256 => &digest::SHA256,
            Self::Sha512 => &digest::SHA512,
        }
    }

    fn of(self, bytes: &[u8]) -> Vec<u8> {
        digest::digest(self.digest(), bytes).as_ref().to_vec()
    }

    /// Derives the RFC's ClientKey and ServerKey.
    fn keys(self, password: &str, salt: Salt) -> (Vec<u8>, Vec<u8>) {
        let algorithm = match self {
            Self::Sha256 => pbkdf2::PBKDF2_HMAC_SHA256,
            Self::Sha512 => pbkdf2::PBKDF2_HMAC_SHA512,
        };
        let mut salted = vec![0; self.digest().output_len()];
        pbkdf2::derive(algorithm, SCRAM_ITERATIONS, &salt.0, password.as_bytes(), &mut salted);
        (self.hmac(&salted, b"Client Key"), self.hmac(&salted, b"Server Key"))
    }
}

fn xor(one: &[u8], other: &[u8]) -> Vec<u8> {
    one.iter().zip(other).map(|(one, other)| one ^ other).collect()
}

/// The salt with which a password is hashed. It is sent to any client that requests it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Salt(pub [u8; 16]);

impl Salt {
    /// Derives the salt from a name, whether or not the principal exists. A client gets the salt before its key is
    /// known, so all keys of a principal share it. Stored verifiers depend on this derivation.
    pub fn of(principal: &PrincipalName) -> Self {
        let derived = blake3::derive_key("meridian SCRAM salt 1", principal.as_str().as_bytes());
        Self(std::array::from_fn(|at| derived[at]))
    }
}

/// A client's proof that it knows a password.
#[derive(Clone, PartialEq, Eq)]
pub struct Proof {
    /// The principal that the client claims to be.
    pub principal: PrincipalName,
    /// The hash function of the chosen mechanism.
    pub hash: ScramHash,
    /// The messages exchanged so far: the RFC's AuthMessage.
    pub exchange: String,
    /// The RFC's ClientProof.
    pub bytes: Vec<u8>,
}

impl Proof {
    /// Computes a proof as a client does.
    pub fn new(
        principal: PrincipalName,
        hash: ScramHash,
        exchange: String,
        password: &str,
        salt: Salt,
    ) -> Self {
        let (client_key, _) = hash.keys(password, salt);
        let bytes = xor(&client_key, &hash.hmac(&hash.of(&client_key), exchange.as_bytes()));
        Self { principal, hash, exchange, bytes }
    }
}

/// The node's proof that it knows the password's verifier: the RFC's ServerSignature.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Signature(pub Vec<u8>);

/// The stored form of a password for one mechanism.
#[derive(Clone, PartialEq, Eq)]
pub struct Verifier {
    /// The RFC's StoredKey.
    pub stored_key: Vec<u8>,
    /// The RFC's ServerKey.
    pub server_key: Vec<u8>,
}

impl Verifier {
    fn new(hash: ScramHash, password: &str, salt: Salt) -> Self {
        let (client_key, server_key) = hash.keys(password, salt);
        Self { stored_key: hash.of(&client_key), server_key }
    }
}

/// A password's verifiers for all mechanisms.
#[derive(Clone, PartialEq, Eq)]
pub struct Verifiers {
    /// For [`ScramHash::Sha256`].
    pub sha256: Verifier,
    /// For [`ScramHash::Sha512`].
    pub sha512: Verifier,
}

/// Omits the key material.
impl fmt::Debug for Verifiers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Verifiers").finish_non_exhaustive()
    }
}

impl Verifiers {
    /// Computes the verifiers of a password. This takes a few milliseconds.
    pub fn new(password: &str, salt: Salt) -> Self {
        let of = |hash| Verifier::new(hash, password, salt);
        Self { sha256: of(ScramHash::Sha256), sha512: of(ScramHash::Sha512) }
    }

    /// Verifies a proof and returns the server signature. Returns `None` if the proof is for another password or
    /// exchange.
    pub fn check(&self, proof: &Proof) -> Option<Signature> {
        let (hash, exchange) = (proof.hash, proof.exchange.as_bytes());
        let Verifier { stored_key, server_key } = match hash {
            ScramHash::Sha256 => &self.sha256,
            ScramHash::Sha512 => &self.sha512,
        };
        if proof.bytes.len() != hash.digest().output_len() {
            return None;
        }
        let client_key = xor(&proof.bytes, &hash.hmac(stored_key, exchange));
        constant_time::verify_slices_are_equal(&hash.of(&client_key), stored_key).ok()?;
        Some(Signature(hash.hmac(server_key, exchange)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ApiKey, KeyId};

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().concat()
    }

    fn billing() -> PrincipalName {
        "service:billing".parse().unwrap()
    }

    #[test]
    fn a_proof_counts_for_its_key_its_mechanism_and_its_exchange_alone() {
        let (key, other) = (ApiKey::new(KeyId(1), [7; 32]), ApiKey::new(KeyId(1), [8; 32]));
        let kept = key.verifiers(&billing());
        for (hash, not) in [(ScramHash::Sha256, ScramHash::Sha512), (ScramHash::Sha512, ScramHash::Sha256)] {
            let by = |key: &ApiKey| {
                Proof::new(billing(), hash, "said".into(), &key.reveal(), Salt::of(&billing()))
            };
            let proof = by(&key);
            assert!(kept.check(&proof).is_some());
            for wrong in [
                by(&other),
                Proof { hash: not, ..proof.clone() },
                Proof { exchange: "said again".into(), ..proof.clone() },
                Proof { bytes: Vec::new(), ..proof.clone() },
                Proof { bytes: [&proof.bytes[..], &[0]].concat(), ..proof.clone() },
            ] {
                assert_eq!(kept.check(&wrong), None);
            }
        }
    }

    /// A change here would stop all existing keys from authenticating.
    #[test]
    fn what_is_kept_of_a_key_stays_the_same() {
        assert_eq!(hex(&Salt::of(&billing()).0), "2624f5d4e41c3ac64a2e2677dca59abc");
        assert_ne!(Salt::of(&billing()), Salt::of(&"user:billing".parse().unwrap()));
        let kept = ApiKey::new(KeyId(1), [7; 32]).verifiers(&billing());
        let begin = |verifier: &Verifier| [hex(&verifier.stored_key[..8]), hex(&verifier.server_key[..8])];
        assert_eq!(begin(&kept.sha256), ["9939b4adf2605c08", "247aab603287df22"]);
        assert_eq!(begin(&kept.sha512), ["63cbd813f0a7a5eb", "6a86ccedd08a87ab"]);
        assert_eq!(format!("{kept:?}"), "Verifiers { .. }");
    }
}
