//! The API key that a client sends with each call, optionally reloaded from a file at run time.

use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::Instant;
use tonic::codegen::http::HeaderValue;

use crate::{ApiKey, ApiKeyError, read_api_key};

/// How often the key file is read again.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// The current `Authorization` header, and the file it comes from, if any.
#[derive(Clone, Debug, Default)]
pub(super) struct Credentials {
    value: Option<HeaderValue>,
    file: Option<KeyFile>,
}

#[derive(Clone, Debug)]
struct KeyFile {
    path: PathBuf,
    last_read: Instant,
    /// Whether the last reload failed, so that the warning is logged only once.
    is_invalid: bool,
}

impl Credentials {
    /// Uses a fixed key.
    pub fn from_key(key: &ApiKey) -> Self {
        Self { value: bearer_header(key), file: None }
    }

    /// Uses the key in a file, and follows changes to it.
    pub fn from_file(path: &Path) -> Result<Self, ApiKeyError> {
        let value = bearer_header(&read_api_key(path)?);
        Ok(Self {
            value,
            file: Some(KeyFile { path: path.to_owned(), last_read: Instant::now(), is_invalid: false }),
        })
    }

    /// Returns the `Authorization` header, reloading the file if that is due.
    pub fn value(&mut self) -> Option<HeaderValue> {
        if self.file.as_ref().is_some_and(|file| file.last_read.elapsed() >= RELOAD_INTERVAL) {
            self.reload();
        }
        self.value.clone()
    }

    /// Reloads the key and returns whether it differs from the rejected one.
    pub fn differs_from(&mut self, rejected: Option<&HeaderValue>) -> bool {
        self.reload();
        self.value.is_some() && self.value.as_ref() != rejected
    }

    fn reload(&mut self) {
        let Some(file) = &mut self.file else { return };
        file.last_read = Instant::now();
        match read_api_key(&file.path) {
            Ok(key) => (self.value, file.is_invalid) = (bearer_header(&key), false),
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
    let mut value = HeaderValue::try_from(format!("Bearer {}", key.reveal())).ok()?;
    value.set_sensitive(true);
    Some(value)
}

#[cfg(all(test, unix))]
mod tests {
    use std::io::Write as _;
    use std::os::unix::fs::OpenOptionsExt as _;

    use meridian_access::KeyId;

    use super::*;

    fn write(path: &Path, text: &str) {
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
        let (path, next) = (dir.path().join("key"), dir.path().join("next"));
        let [old, new] = [1, 2].map(|id| ApiKey::new(KeyId(id), [9; 32]));
        write(&path, &old.reveal());
        let mut credentials = Credentials::from_file(&path).unwrap();
        assert_eq!(credentials.value(), bearer_header(&old));
        assert!(!credentials.differs_from(bearer_header(&old).as_ref()));

        write(&path, "half a k");
        tokio::time::advance(RELOAD_INTERVAL).await;
        assert_eq!(credentials.value(), bearer_header(&old));
        write(&next, &new.reveal());
        std::fs::rename(&next, &path).unwrap();
        assert_eq!(credentials.value(), bearer_header(&old), "not each call looks");
        assert!(credentials.differs_from(bearer_header(&old).as_ref()), "who was refused looks at once");
        assert_eq!(credentials.value(), bearer_header(&new));
        assert!(!Credentials::from_key(&old).differs_from(bearer_header(&old).as_ref()));
    }
}
