//! The API key that a client sends with each call, optionally reloaded from a file at run time.

use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::Instant;
use tonic::codegen::http::HeaderValue;

use crate::{ApiKey, ApiKeyError, read_api_key};

/// How often the key file is read again.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// The current `Authorization` header, and the file it comes from, if any.
#[derive(Clone, Debug, Default)]
pub(super) struct Shown {
    value: Option<HeaderValue>,
    file: Option<KeyFile>,
}

#[derive(Clone, Debug)]
struct KeyFile {
    path: PathBuf,
    looked: Instant,
    /// Whether the last reload failed, so that the warning is logged only once.
    is_bad: bool,
}

impl Shown {
    /// Uses a fixed key.
    pub fn of_key(key: &ApiKey) -> Self {
        Self { value: header(key), file: None }
    }

    /// Uses the key in a file, and follows changes to it.
    pub fn of_file(path: &Path) -> Result<Self, ApiKeyError> {
        let value = header(&read_api_key(path)?);
        Ok(Self {
            value,
            file: Some(KeyFile { path: path.to_owned(), looked: Instant::now(), is_bad: false }),
        })
    }

    /// Returns the `Authorization` header, reloading the file if that is due.
    pub fn value(&mut self) -> Option<HeaderValue> {
        if self.file.as_ref().is_some_and(|file| file.looked.elapsed() >= LOOK_EVERY) {
            self.look();
        }
        self.value.clone()
    }

    /// Reloads the key and returns whether it differs from the rejected one.
    pub fn is_other_than(&mut self, refused: Option<&HeaderValue>) -> bool {
        self.look();
        self.value.is_some() && self.value.as_ref() != refused
    }

    fn look(&mut self) {
        let Some(file) = &mut self.file else { return };
        file.looked = Instant::now();
        match read_api_key(&file.path) {
            Ok(key) => (self.value, file.is_bad) = (header(&key), false),
            // The file may be partly written.
            Err(error) => {
                if !std::mem::replace(&mut file.is_bad, true) {
                    tracing::warn!(%error, "failed to reload the API key; using the previous key");
                }
            }
        }
    }
}

fn header(key: &ApiKey) -> Option<HeaderValue> {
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
    async fn another_key_in_the_file_is_shown_soon_and_a_broken_one_never() {
        let folder = tempfile::tempdir().unwrap();
        let (path, next) = (folder.path().join("key"), folder.path().join("next"));
        let [old, new] = [1, 2].map(|id| ApiKey::new(KeyId(id), [9; 32]));
        write(&path, &old.reveal());
        let mut shown = Shown::of_file(&path).unwrap();
        assert_eq!(shown.value(), header(&old));
        assert!(!shown.is_other_than(header(&old).as_ref()));

        write(&path, "half a k");
        tokio::time::advance(LOOK_EVERY).await;
        assert_eq!(shown.value(), header(&old));
        write(&next, &new.reveal());
        std::fs::rename(&next, &path).unwrap();
        assert_eq!(shown.value(), header(&old), "not each call looks");
        assert!(shown.is_other_than(header(&old).as_ref()), "who was refused looks at once");
        assert_eq!(shown.value(), header(&new));
        assert!(!Shown::of_key(&old).is_other_than(header(&old).as_ref()));
    }
}
