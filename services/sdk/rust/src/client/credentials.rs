//! The API key or access token that a client sends with each call, optionally reloaded at run time.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tonic::codegen::http::HeaderValue;

use crate::ApiKeyError;
use crate::api_key::{parse_api_key_or_jwt, read_secret};

/// How often the source of the credentials is read again.
const KEY_RELOAD_INTERVAL: Duration = Duration::from_secs(1);

type SecretLoader = dyn Fn() -> Result<String, ApiKeyError> + Send + Sync;

/// The current `Authorization` header, and its source.
#[derive(Clone, Default)]
pub(super) struct Credentials {
    auth_header: Option<HeaderValue>,
    secret_loader: Option<Arc<SecretLoader>>,
    next_reload_at: Option<Instant>,
    /// Whether the last reload failed, so that the warning is logged only once.
    last_reload_failed: bool,
}

impl Credentials {
    /// Uses the key or token that `source` returns. The first call is made when it is needed.
    pub fn from_source(source: impl Fn() -> String + Send + Sync + 'static) -> Self {
        Self { secret_loader: Some(Arc::new(move || Ok(source()))), ..Self::default() }
    }

    /// Uses the key or token in a file, which must be valid now.
    pub fn from_file(path: &Path) -> Result<Self, ApiKeyError> {
        let path = path.to_owned();
        let read = move || read_secret(&path, parse_api_key_or_jwt);
        Ok(Self {
            auth_header: bearer_header(&read()?),
            secret_loader: Some(Arc::new(read)),
            ..Self::default()
        })
    }

    /// Returns the `Authorization` header, reloading it if that is due.
    pub fn auth_header(&mut self) -> Option<HeaderValue> {
        if self.next_reload_at.is_none_or(|time| time <= Instant::now()) {
            self.reload();
        }
        self.auth_header.clone()
    }

    /// Reloads the credentials, and returns whether they now differ from those that the server rejected.
    pub fn reload_finds_new_key(&mut self, rejected_header: Option<&HeaderValue>) -> bool {
        self.reload();
        self.auth_header.is_some() && self.auth_header.as_ref() != rejected_header
    }

    fn reload(&mut self) {
        let Some(source) = &self.secret_loader else { return };
        self.next_reload_at = Some(Instant::now() + KEY_RELOAD_INTERVAL);
        match source() {
            Ok(secret) => (self.auth_header, self.last_reload_failed) = (bearer_header(&secret), false),
            // Keep the previous key, because the file may be only partly written.
            Err(error) => {
                if !std::mem::replace(&mut self.last_reload_failed, true) {
                    tracing::warn!(%error, "failed to reload the API key; using the previous key");
                }
            }
        }
    }
}

fn bearer_header(secret: &str) -> Option<HeaderValue> {
    let mut header_value = HeaderValue::try_from(format!("Bearer {}", secret.trim()).into_bytes()).ok()?;
    header_value.set_sensitive(true);
    Some(header_value)
}

#[cfg(all(test, unix))]
mod tests {
    use std::io::Write as _;
    use std::os::unix::fs::OpenOptionsExt as _;

    use meridian_access::{ApiKey, KeyId};

    use super::*;

    fn write_private_file(path: &Path, text: &str) {
        let mut file = std::fs::OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(path)
            .unwrap();
        file.write_all(text.as_bytes()).unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn reloads_rotated_key_and_ignores_invalid_file() {
        let dir = tempfile::tempdir().unwrap();
        let (path, new_key_path) = (dir.path().join("key"), dir.path().join("next"));
        let [old_key, new_key] = [1, 2].map(|id| ApiKey::new(KeyId(id), [9; 32]).reveal());
        write_private_file(&path, &old_key);
        let mut credentials = Credentials::from_file(&path).unwrap();
        assert_eq!(credentials.auth_header(), bearer_header(&old_key));
        assert!(!credentials.reload_finds_new_key(bearer_header(&old_key).as_ref()));

        write_private_file(&path, "half a k");
        tokio::time::advance(KEY_RELOAD_INTERVAL).await;
        assert_eq!(credentials.auth_header(), bearer_header(&old_key));
        write_private_file(&new_key_path, &new_key);
        std::fs::rename(&new_key_path, &path).unwrap();
        assert_eq!(credentials.auth_header(), bearer_header(&old_key), "not each call looks");
        assert!(
            credentials.reload_finds_new_key(bearer_header(&old_key).as_ref()),
            "who was refused looks at once"
        );
        assert_eq!(credentials.auth_header(), bearer_header(&new_key));
    }

    #[test]
    fn a_rejection_calls_the_token_source_again() {
        let token = Arc::new(parking_lot::Mutex::new("first"));
        let source = Arc::clone(&token);
        let mut credentials = Credentials::from_source(move || source.lock().to_string());
        let first = credentials.auth_header();
        assert_eq!(first.as_ref().unwrap(), "Bearer first");
        assert!(!credentials.reload_finds_new_key(first.as_ref()));
        *token.lock() = "second\n";
        assert!(credentials.reload_finds_new_key(first.as_ref()));
        assert_eq!(credentials.auth_header().unwrap(), "Bearer second");
    }
}
