//! The client side of SCRAM (RFC 5802). As in Kafka, passwords are used without SASLprep.

use std::num::NonZeroU32;

use aws_lc_rs::{constant_time, digest, hmac, pbkdf2};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use crate::settings::{SaslCredentials, SaslMechanism};

/// The accepted PBKDF2 iteration counts, from Kafka's minimum to far above its maximum. Fewer iterations would make the
/// password cheap to crack, and more would take minutes to compute.
const ALLOWED_SCRAM_ITERATIONS: std::ops::RangeInclusive<u32> = 4096..=1_000_000;

/// The state of one SCRAM exchange.
pub(super) struct ScramExchange<'a> {
    credentials: &'a SaslCredentials,
    nonce: &'a str,
}

impl<'a> ScramExchange<'a> {
    pub fn new(credentials: &'a SaslCredentials, nonce: &'a str) -> Self {
        Self { credentials, nonce }
    }

    /// Returns the client-first message.
    pub fn client_first_message(&self) -> String {
        format!("n,,{}", self.client_first_bare())
    }

    /// Returns the client-final message and the expected server signature, or `None` if the server-first message is
    /// invalid.
    pub fn client_final_message(&self, server_first: &str) -> Option<(String, hmac::Tag)> {
        let nonce = scram_attribute(server_first, "r=").filter(|nonce| nonce.starts_with(self.nonce))?;
        let salt = STANDARD.decode(scram_attribute(server_first, "s=")?).ok()?;
        let iterations = scram_attribute(server_first, "i=")?
            .parse()
            .ok()
            .filter(|count| ALLOWED_SCRAM_ITERATIONS.contains(count))?;
        let (pbkdf2_algorithm, hmac_algorithm) = match self.credentials.mechanism {
            SaslMechanism::ScramSha512 => (pbkdf2::PBKDF2_HMAC_SHA512, hmac::HMAC_SHA512),
            _ => (pbkdf2::PBKDF2_HMAC_SHA256, hmac::HMAC_SHA256),
        };
        let hmac_sign =
            |key: &[u8], text: &str| hmac::sign(&hmac::Key::new(hmac_algorithm, key), text.as_bytes());
        let mut salted_password = vec![0; hmac_algorithm.digest_algorithm().output_len()];
        pbkdf2::derive(
            pbkdf2_algorithm,
            NonZeroU32::new(iterations)?,
            &salt,
            self.credentials.password.as_bytes(),
            &mut salted_password,
        );
        let final_without_proof = format!("c=biws,r={nonce}");
        let auth_message = format!("{},{server_first},{final_without_proof}", self.client_first_bare());
        let client_key = hmac_sign(&salted_password, "Client Key");
        let client_signature = hmac_sign(
            digest::digest(hmac_algorithm.digest_algorithm(), client_key.as_ref()).as_ref(),
            &auth_message,
        );
        let client_proof: Vec<u8> =
            client_key.as_ref().iter().zip(client_signature.as_ref()).map(|(a, b)| a ^ b).collect();
        let expected_signature = hmac_sign(hmac_sign(&salted_password, "Server Key").as_ref(), &auth_message);
        Some((format!("{final_without_proof},p={}", STANDARD.encode(client_proof)), expected_signature))
    }

    fn client_first_bare(&self) -> String {
        format!("n={},r={}", self.credentials.user.replace('=', "=3D").replace(',', "=2C"), self.nonce)
    }
}

/// Returns whether the server-final message proves that the server knows the password.
pub(super) fn verify_server_signature(server_final: &str, expected_signature: &hmac::Tag) -> bool {
    let server_signature =
        scram_attribute(server_final, "v=").and_then(|encoded| STANDARD.decode(encoded).ok());
    server_signature.is_some_and(|server_signature| {
        constant_time::verify_slices_are_equal(&server_signature, expected_signature.as_ref()).is_ok()
    })
}

fn scram_attribute<'a>(message: &'a str, name: &str) -> Option<&'a str> {
    message.split(',').find_map(|part| part.strip_prefix(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_rfc_7677_example() {
        let credentials = SaslCredentials {
            mechanism: SaslMechanism::ScramSha256,
            user: "user".into(),
            password: "pencil".into(),
        };
        let scram = ScramExchange::new(&credentials, "rOprNGfwEbeRWgbNEkqO");
        assert_eq!(scram.client_first_message(), "n,,n=user,r=rOprNGfwEbeRWgbNEkqO");
        let nonce = "rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0";
        let server_first = format!("r={nonce},s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096");
        let (client_final, expected_signature) = scram.client_final_message(&server_first).unwrap();
        assert_eq!(client_final, format!("c=biws,r={nonce},p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ="));
        assert!(verify_server_signature(
            "v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=",
            &expected_signature
        ));
        assert!(
            !verify_server_signature("v=", &expected_signature)
                && !verify_server_signature("e=other-error", &expected_signature)
        );
        for invalid_message in
            [server_first.replace("rOpr", "xxxx"), server_first.replace("4096", "1"), String::new()]
        {
            assert!(scram.client_final_message(&invalid_message).is_none(), "{invalid_message}");
        }
    }
}
