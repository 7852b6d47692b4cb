//! Login sessions for users who presented a credential once, for example in a browser.
//!
//! A session is local to one node. The caller must check on each use that its credential is still valid.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use blake3::Hash;
use meridian_types::Timestamp;

use crate::PrincipalName;

const SESSION_LIFETIME: Duration = Duration::from_secs(12 * 3600);
/// The maximum number of sessions on a node.
const MAX_SESSIONS: usize = 1000;

/// The secret that identifies a login session: 256 random bits that the client sends with each request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct SessionToken([u8; 32]);

impl SessionToken {
    /// Creates a token from random bytes.
    pub const fn new(random_bytes: [u8; 32]) -> Self {
        Self(random_bytes)
    }

    /// Returns the token as hex. Give it only to the session's owner.
    pub fn reveal(&self) -> String {
        Hash::from_bytes(self.0).to_hex().to_string()
    }

    /// Returns the hash that is stored instead of the token, so that lookup timing reveals nothing about other tokens.
    fn hash(&self) -> [u8; 32] {
        *blake3::hash(&self.0).as_bytes()
    }
}

/// Omits the secret token from debug output.
impl fmt::Debug for SessionToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SessionToken(…)")
    }
}

/// An error from parsing a session token. The error omits the input, which may be a secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid session token")]
pub struct InvalidSessionTokenError;

impl FromStr for SessionToken {
    type Err = InvalidSessionTokenError;

    fn from_str(text: &str) -> Result<Self, InvalidSessionTokenError> {
        Hash::from_hex(text).map(|bytes| Self(*bytes.as_bytes())).map_err(|_| InvalidSessionTokenError)
    }
}

/// A login session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Session<T> {
    principal: PrincipalName,
    /// The credential that was used to log in.
    pub login_credential: T,
    /// The time at which the session ends, unless its credential ends first.
    pub expires_at: Timestamp,
}

/// All sessions of a node.
#[derive(Debug)]
pub struct Sessions<T>(BTreeMap<[u8; 32], Session<T>>);

impl<T> Default for Sessions<T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<T> Sessions<T> {
    /// Creates a session. At `MAX_SESSIONS`, evicts another session, preferably one of the same principal, so that
    /// repeated logins cannot log other users out.
    pub fn create(
        &mut self,
        token: &SessionToken,
        principal: PrincipalName,
        login_credential: T,
        now: Timestamp,
    ) {
        self.0.retain(|_, session| now < session.expires_at);
        if self.0.len() >= MAX_SESSIONS {
            let session_to_evict =
                self.0.iter().min_by_key(|(_, session)| (session.principal != principal, session.expires_at));
            if let Some(token) = session_to_evict.map(|(token, _)| *token) {
                self.0.remove(&token);
            }
        }
        let expires_at = Timestamp(now.0.saturating_add(SESSION_LIFETIME.as_millis() as u64));
        self.0.insert(token.hash(), Session { principal, login_credential, expires_at });
    }

    /// Returns the session of a token, unless it has expired.
    pub fn get(&self, token: &SessionToken, now: Timestamp) -> Option<&Session<T>> {
        self.0.get(&token.hash()).filter(|session| now < session.expires_at)
    }

    pub fn remove(&mut self, token: &SessionToken) {
        self.0.remove(&token.hash());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn user(number: u64) -> PrincipalName {
        format!("user:{number}").parse().unwrap()
    }

    fn numbered_token(number: u64) -> SessionToken {
        let mut random_bytes = [0; 32];
        random_bytes[..8].copy_from_slice(&number.to_le_bytes());
        SessionToken::new(random_bytes)
    }

    #[test]
    fn token_round_trips_and_is_hidden_from_debug() {
        let token = SessionToken::new([7; 32]);
        assert_eq!(token.reveal(), "07".repeat(32));
        assert_eq!(token.reveal().parse(), Ok(token));
        assert!(!format!("{token:?}").contains("07"));
        for invalid_token in ["", "07", "mk_00", &"x".repeat(64)] {
            assert_eq!(
                invalid_token.parse::<SessionToken>(),
                Err(InvalidSessionTokenError),
                "{invalid_token}"
            );
        }
    }

    #[test]
    fn session_ends_on_timeout_or_removal() {
        let (mut sessions, end) = (Sessions::default(), 1_000 + 12 * 3600 * 1000);
        sessions.create(&numbered_token(1), user(1), "login", Timestamp(1_000));
        let login = |sessions: &Sessions<&'static str>, number, now| {
            sessions.get(&numbered_token(number), Timestamp(now)).map(|session| session.login_credential)
        };
        assert_eq!(login(&sessions, 1, end - 1), Some("login"));
        assert_eq!((login(&sessions, 1, end), login(&sessions, 2, 1_000)), (None, None));
        sessions.remove(&numbered_token(1));
        assert_eq!(login(&sessions, 1, 1_000), None);
    }

    #[test]
    fn repeated_logins_are_bounded_and_evict_only_own_sessions() {
        let mut sessions = Sessions::default();
        sessions.create(&numbered_token(0), user(1), (), Timestamp(1));
        for number in 1..3 * MAX_SESSIONS as u64 {
            sessions.create(&numbered_token(number), user(2), (), Timestamp(1 + number));
        }
        let now = Timestamp(5_000);
        assert_eq!((sessions.0.len(), sessions.get(&numbered_token(0), now).is_some()), (MAX_SESSIONS, true));
        assert!(
            sessions.get(&numbered_token(3 * MAX_SESSIONS as u64 - 1), now).is_some()
                && sessions.get(&numbered_token(1), now).is_none()
        );
        // A login of a principal that has no sessions yet evicts the node's oldest session.
        sessions.create(&numbered_token(9_999), user(3), (), now);
        assert_eq!((sessions.0.len(), sessions.get(&numbered_token(0), now)), (MAX_SESSIONS, None));
    }
}
