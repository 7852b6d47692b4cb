//! The client side of SCRAM (RFC 5802). As in Kafka, passwords are used without SASLprep.

use std::num::NonZeroU32;

use aws_lc_rs::{constant_time, digest, hmac, pbkdf2};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use crate::settings::{Login, Mechanism};

/// The accepted iteration counts, from Kafka's minimum to far above its maximum. Fewer would make the password cheap to
/// crack, and more would take minutes.
const ITERATIONS: std::ops::RangeInclusive<u32> = 4096..=1_000_000;

/// The state of one SCRAM exchange.
pub(super) struct Scram<'a> {
    login: &'a Login,
    nonce: &'a str,
}

impl<'a> Scram<'a> {
    pub fn new(login: &'a Login, nonce: &'a str) -> Self {
        Self { login, nonce }
    }

    /// Returns the client-first message.
    pub fn first(&self) -> String {
        format!("n,,{}", self.bare())
    }

    /// Returns the client-final message and the expected server signature, or `None` if the server-first message is
    /// invalid.
    pub fn second(&self, server: &str) -> Option<(String, hmac::Tag)> {
        let nonce = attribute(server, "r=").filter(|nonce| nonce.starts_with(self.nonce))?;
        let salt = STANDARD.decode(attribute(server, "s=")?).ok()?;
        let iterations =
            attribute(server, "i=")?.parse().ok().filter(|so_many| ITERATIONS.contains(so_many))?;
        let (derive, mac) = match self.login.mechanism {
            Mechanism::ScramSha512 => (pbkdf2::PBKDF2_HMAC_SHA512, hmac::HMAC_SHA512),
            _ => (pbkdf2::PBKDF2_HMAC_SHA256, hmac::HMAC_SHA256),
        };
        let sign = |key: &[u8], text: &str| hmac::sign(&hmac::Key::new(mac, key), text.as_bytes());
        let mut salted = vec![0; mac.digest_algorithm().output_len()];
        pbkdf2::derive(
            derive,
            NonZeroU32::new(iterations)?,
            &salt,
            self.login.password.as_bytes(),
            &mut salted,
        );
        let unproven = format!("c=biws,r={nonce}");
        let said = format!("{},{server},{unproven}", self.bare());
        let key = sign(&salted, "Client Key");
        let signature = sign(digest::digest(mac.digest_algorithm(), key.as_ref()).as_ref(), &said);
        let proof: Vec<u8> = key.as_ref().iter().zip(signature.as_ref()).map(|(a, b)| a ^ b).collect();
        let expected = sign(sign(&salted, "Server Key").as_ref(), &said);
        Some((format!("{unproven},p={}", STANDARD.encode(proof)), expected))
    }

    fn bare(&self) -> String {
        format!("n={},r={}", self.login.user.replace('=', "=3D").replace(',', "=2C"), self.nonce)
    }
}

/// Returns whether the server-final message proves that the server knows the password.
pub(super) fn is_proven(server: &str, expected: &hmac::Tag) -> bool {
    let shown = attribute(server, "v=").and_then(|shown| STANDARD.decode(shown).ok());
    shown.is_some_and(|shown| constant_time::verify_slices_are_equal(&shown, expected.as_ref()).is_ok())
}

fn attribute<'a>(message: &'a str, name: &str) -> Option<&'a str> {
    message.split(',').find_map(|part| part.strip_prefix(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_example_of_rfc_7677() {
        let login =
            Login { mechanism: Mechanism::ScramSha256, user: "user".into(), password: "pencil".into() };
        let scram = Scram::new(&login, "rOprNGfwEbeRWgbNEkqO");
        assert_eq!(scram.first(), "n,,n=user,r=rOprNGfwEbeRWgbNEkqO");
        let nonce = "rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0";
        let server = format!("r={nonce},s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096");
        let (second, expected) = scram.second(&server).unwrap();
        assert_eq!(second, format!("c=biws,r={nonce},p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ="));
        assert!(is_proven("v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=", &expected));
        assert!(!is_proven("v=", &expected) && !is_proven("e=other-error", &expected));
        for bad in [server.replace("rOpr", "xxxx"), server.replace("4096", "1"), String::new()] {
            assert!(scram.second(&bad).is_none(), "{bad}");
        }
    }
}
