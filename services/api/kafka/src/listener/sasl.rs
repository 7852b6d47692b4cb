//! Extracts a Kafka client's credentials from SASL messages: an API key, or a SCRAM proof that the client has the key.
//! The key is the PLAIN or SCRAM password, or the OAUTHBEARER token. This module neither verifies nor stores the key.

use meridian_access::{Salt, ScramHash, ScramProof};

use super::scram::ScramChallenge;

/// Supported SASL mechanisms.
pub(super) const SASL_MECHANISMS: [&str; 4] = ["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512", "OAUTHBEARER"];

/// The kind of token that the client must send next.
#[derive(Debug)]
enum ExpectedSaslToken {
    Password,
    Bearer,
    ScramClientFirst(ScramHash),
    ScramProof(ScramChallenge),
}

/// Result of processing a SASL token.
pub(super) enum SaslTokenOutcome {
    /// The client sent its API key.
    ApiKey(String),
    /// A challenge to send to the client, which replies with another token.
    Challenge(String),
    /// The client sent a SCRAM proof of its key.
    ScramProof(ScramProof),
}

/// State of a connection's SASL exchange.
#[derive(Debug, Default)]
pub(super) struct SaslHandshake {
    expected_token: Option<ExpectedSaslToken>,
    /// Whether SASL tokens arrive without a Kafka request header, as they do after a version 0 handshake.
    tokens_omit_header: bool,
}

impl SaslHandshake {
    /// Starts an exchange. Returns `false` if the mechanism is not supported.
    pub fn select_mechanism(&mut self, mechanism: &str, version: i16) -> bool {
        self.tokens_omit_header = version == 0;
        self.expected_token = match mechanism {
            "PLAIN" => Some(ExpectedSaslToken::Password),
            "SCRAM-SHA-256" => Some(ExpectedSaslToken::ScramClientFirst(ScramHash::Sha256)),
            "SCRAM-SHA-512" => Some(ExpectedSaslToken::ScramClientFirst(ScramHash::Sha512)),
            "OAUTHBEARER" => Some(ExpectedSaslToken::Bearer),
            _ => None,
        };
        self.expected_token.is_some()
    }

    /// Whether the next frame is a raw token instead of a request.
    pub fn awaits_headerless_token(&self) -> bool {
        self.expected_token.is_some() && self.tokens_omit_header
    }

    /// Processes a SASL token from the client. The exchange ends unless the result is a challenge.
    ///
    /// # Errors
    /// Returns error text to send to the client if the token is unexpected or malformed.
    pub fn handle_token(&mut self, token: &[u8]) -> Result<SaslTokenOutcome, &'static str> {
        let expected_token =
            self.expected_token.take().ok_or("send a SaslHandshake request first to choose a mechanism")?;
        let token = std::str::from_utf8(token).map_err(|_| "the SASL token is not valid UTF-8")?;
        match expected_token {
            ExpectedSaslToken::Password => parse_plain_token(token).map(SaslTokenOutcome::ApiKey),
            ExpectedSaslToken::Bearer => parse_bearer_token(token).map(SaslTokenOutcome::ApiKey),
            ExpectedSaslToken::ScramClientFirst(hash) => {
                let nonce = format!("{:032x}", rand::random::<u128>());
                let challenge = ScramChallenge::new(hash, token, &nonce, Salt::for_principal)?;
                let server_first = challenge.server_first_message().to_owned();
                self.expected_token = Some(ExpectedSaslToken::ScramProof(challenge));
                Ok(SaslTokenOutcome::Challenge(server_first))
            }
            ExpectedSaslToken::ScramProof(challenge) => {
                challenge.parse_proof(token).map(SaslTokenOutcome::ScramProof)
            }
        }
    }
}

/// Extracts the password from a PLAIN token (RFC 4616): `[authzid] NUL authcid NUL passwd`.
fn parse_plain_token(token: &str) -> Result<String, &'static str> {
    let password =
        token.splitn(3, '\0').nth(2).ok_or("invalid PLAIN token: expected a username and a password")?;
    if password.is_empty() {
        return Err("the password is empty: use an API key as the password, with any username");
    }
    Ok(password.to_owned())
}

/// Extracts the bearer token from an OAUTHBEARER message (RFC 7628): `n,,^A auth=Bearer <token> ^A … ^A ^A`, without
/// the spaces around ^A.
fn parse_bearer_token(token: &str) -> Result<String, &'static str> {
    let credentials = token.split('\x01').find_map(|pair| pair.strip_prefix("auth="));
    let (scheme, key) = credentials
        .and_then(|credentials| credentials.split_once(' '))
        .ok_or("invalid OAUTHBEARER token: expected `auth=Bearer` and an API key or access token")?;
    if !scheme.eq_ignore_ascii_case("bearer") || key.trim().is_empty() {
        return Err("the bearer token must be an API key or access token");
    }
    Ok(key.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn extract_key(mechanism: &str, token: &str) -> Result<String, &'static str> {
        let mut handshake = SaslHandshake::default();
        assert!(handshake.select_mechanism(mechanism, 1) && !handshake.awaits_headerless_token());
        let SaslTokenOutcome::ApiKey(key) = handshake.handle_token(token.as_bytes())? else {
            panic!("expected a key after one token")
        };
        Ok(key)
    }

    #[test]
    fn sasl_plain_uses_password_as_api_key_for_any_user() {
        for token in ["\0app\0mk_1", "admin\0app\0mk_1", "\0\0mk_1"] {
            assert_eq!(extract_key("PLAIN", token), Ok("mk_1".to_owned()), "{token:?}");
        }
        for token in ["", "mk_1", "\0app", "\0app\0"] {
            assert!(extract_key("PLAIN", token).is_err(), "{token:?}");
        }
    }

    #[test]
    fn oauthbearer_uses_token_as_key() {
        for token in
            ["n,,\x01auth=Bearer mk_1\x01\x01", "n,a=app,\x01host=h\x01auth=bearer mk_1\x01ext=1\x01\x01"]
        {
            assert_eq!(extract_key("OAUTHBEARER", token), Ok("mk_1".to_owned()), "{token:?}");
        }
        for token in ["", "\x01", "n,,\x01auth=Basic mk_1\x01\x01", "n,,\x01auth=Bearer \x01\x01"] {
            assert!(extract_key("OAUTHBEARER", token).is_err(), "{token:?}");
        }
    }

    #[test]
    fn requires_handshake_first_and_version_0_sends_bare_tokens() {
        let mut handshake = SaslHandshake::default();
        assert!(handshake.handle_token(b"\0app\0mk_1").is_err());
        assert!(!handshake.select_mechanism("GSSAPI", 0) && !handshake.awaits_headerless_token());
        assert!(handshake.select_mechanism("PLAIN", 0) && handshake.awaits_headerless_token());
        assert!(handshake.handle_token(b"\0app\0mk_1").is_ok() && !handshake.awaits_headerless_token());
        assert!(SASL_MECHANISMS.iter().all(|mechanism| handshake.select_mechanism(mechanism, 1)));
    }
}
