//! Reads secrets from a file or an environment variable on each use, so that they can be rotated without a restart.

use std::fs::File;
use std::io::Read as _;
use std::path::PathBuf;

/// The maximum number of bytes read from a secret file, in case the path names a huge or endless file by mistake.
const MAX_SECRET_BYTES: u64 = 4096;

/// The file or environment variable that a secret is read from. Errors omit the path or variable name, in case the user
/// entered the secret itself there.
#[derive(Clone)]
pub(crate) enum SecretSource {
    File(PathBuf),
    EnvVar(String),
}

/// A secret value. Deliberately implements neither `Debug` nor `Display`.
pub(crate) struct Secret(String);

impl SecretSource {
    pub fn read(&self) -> Result<Secret, String> {
        let text = match self {
            Self::EnvVar(name) => std::env::var(name)
                .map_err(|_| "secret_variable refers to an environment variable that is not set")?,
            Self::File(path) => {
                let describe_read_error = |error: std::io::Error| format!("cannot read secret_file: {error}");
                let file = File::open(path).map_err(describe_read_error)?;
                let mut bytes = Vec::new();
                (&file).take(MAX_SECRET_BYTES).read_to_end(&mut bytes).map_err(describe_read_error)?;
                if meridian_files::mode_if_not_private(&file, path).map_err(describe_read_error)?.is_some() {
                    return Err(format!(
                        "the secret file is readable by other users; run chmod 600 {}",
                        path.display()
                    ));
                }
                meridian_files::decode_utf8_or_utf16(&bytes).map_err(describe_read_error)?
            }
        };
        match text.trim() {
            "" => Err("the secret is empty".to_owned()),
            text => Ok(Secret(text.to_owned())),
        }
    }
}

impl Secret {
    pub fn reveal(&self) -> &str {
        &self.0
    }

    /// Removes the secret from a receiver's response, which may echo it.
    pub fn redact(&self, text: &str) -> String {
        self.0
            .lines()
            .map(str::trim)
            .filter(|line| !line.is_empty())
            .fold(text.to_owned(), |text, line| text.replace(line, "[secret]"))
    }
}
