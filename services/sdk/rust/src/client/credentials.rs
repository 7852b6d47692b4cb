//! The API key that a client sends with each call, optionally reloaded from a file at run time.

use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::Instant;
use tonic::codegen::http::HeaderValue;

use crate::{ApiKey, ApiKeyError, read_api_key};

/// How often the key file is read again.
const KEY_RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// The current `Authorization` header, and the file it comes from, if any.
#[derive(Clone, Debug, Default)]
pub(super) struct Credentials {
    auth_header: Option<HeaderValue>,
    key_file: Option<KeyFile>,
}

#[derive(Clone, Debug)]
struct KeyFile {
    path: PathBuf,
    last_read_at: Instant,
    /// Whether the last reload failed, so that the warning is logged only once.
    is_invalid: bool,
}

impl Credentials {
    /// Uses a fixed key.
    pub fn from_key(key: &ApiKey) -> Self {
        Self { auth_header: bearer_header(key), key_file: None }
    }

    /// Creates credentials from an API key file. The file is reloaded periodically, so that a changed key takes effect.
    pub fn from_file(path: &Path) -> Result<Self, ApiKeyError> {
        let auth_header = bearer_header(&read_api_key(path)?);
        Ok(Self {
            auth_header,
            key_file: Some(KeyFile {
                path: path.to_owned(),
                last_read_at: Instant::now(),
                is_invalid: false,
            }),
        })
    }

    /// Returns the `Authorization` header, reloading the file if that is due.
    pub fn auth_header(&mut self) -> Option<HeaderValue> {
        if self.key_file.as_ref().is_some_and(|file| file.last_read_at.elapsed() >= KEY_RELOAD_INTERVAL) {
            self.reload();
        }
        self.auth_header.clone()
    }

    /// Reloads the API key file, and returns whether the key now differs from the one that the server rejected.
    pub fn reload_finds_new_key(&mut self, rejected_header: Option<&HeaderValue>) -> bool {
        self.reload();
        self.auth_header.is_some() && self.auth_header.as_ref() != rejected_header
    }

    fn reload(&mut self) {
        let Some(file) = &mut self.key_file else { return };
        file.last_read_at = Instant::now();
        match read_api_key(&file.path) {
            Ok(key) => (self.auth_header, file.is_invalid) = (bearer_header(&key), false),
            // Keep the previous API key, because the file may be only partly written.
            Err(error) => {
                if !std::mem::replace(&mut file.is_invalid, true) {
                    tracing::warn!(%error, "failed to reload the API key; using the previous key");
                }
            }
        }
    }
}

fn bearer_header(key: &ApiKey) -> Option<HeaderValue> {
    let mut header_value = HeaderValue::try_from(format!("Bearer {}", key.reveal())).ok()?;
    header_value.set_sensitive(true);
    Some(header_value)
}

#[cfg(all(test, unix))]
mod tests {
    use std::io::Write as _;
    use std::os::unix::fs::OpenOptionsExt as _;

    use meridian_access::KeyId;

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
        let [old_key, new_key] = [1, 2].map(|id| ApiKey::new(KeyId(id), [9; 32]));
        write_private_file(&path, &old_key.reveal());
        let mut credentials = Credentials::from_file(&path).unwrap();
        assert_eq!(credentials.auth_header(), bearer_header(&old_key));
        assert!(!credentials.reload_finds_new_key(bearer_header(&old_key).as_ref()));

        write_private_file(&path, "half a k");
        tokio::time::advance(KEY_RELOAD_INTERVAL).await;
        assert_eq!(credentials.auth_header(), bearer_header(&old_key));
        write_private_file(&new_key_path, &new_key.reveal());
        std::fs::rename(&new_key_path, &path).unwrap();
        assert_eq!(credentials.auth_header(), bearer_header(&old_key), "not each call looks");
        assert!(
            credentials.reload_finds_new_key(bearer_header(&old_key).as_ref()),
            "who was refused looks at once"
        );
        assert_eq!(credentials.auth_header(), bearer_header(&new_key));
        assert!(!Credentials::from_key(&old_key).reload_finds_new_key(bearer_header(&old_key).as_ref()));
    }
}
