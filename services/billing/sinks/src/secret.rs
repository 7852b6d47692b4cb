//! Secrets: in a file or a variable, read whenever one is needed, so that it can be replaced without a restart.

use std::fs::File;
use std::io::Read as _;
use std::path::PathBuf;

/// No more is read of a file: what is named by mistake may have no end.
const READ_BYTES: u64 = 4096;

/// Where a secret is. Errors never say the name: somebody may have written the secret itself in its place.
#[derive(Clone)]
pub(crate) enum SecretAt {
    File(PathBuf),
    Variable(String),
}

/// It has neither `Debug` nor `Display`.
pub(crate) struct Secret(String);

impl SecretAt {
    pub fn read(&self) -> Result<Secret, String> {
        let text = match self {
            Self::Variable(name) => std::env::var(name)
                .map_err(|_| "secret_variable refers to an environment variable that is not set")?,
            Self::File(path) => {
                let failed = |error: std::io::Error| format!("cannot read secret_file: {error}");
                let file = File::open(path).map_err(failed)?;
                let mut bytes = Vec::new();
                (&file).take(READ_BYTES).read_to_end(&mut bytes).map_err(failed)?;
                if meridian_files::exposed_mode(&file, path).map_err(failed)?.is_some() {
                    return Err(format!(
                        "the secret file is readable by other users; run chmod 600 {}",
                        path.display()
                    ));
                }
                meridian_files::text(&bytes).map_err(failed)?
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

    /// A receiver's words, which may repeat what it was shown.
    pub fn strike_from(&self, text: &str) -> String {
        self.0
            .lines()
            .map(str::trim)
            .filter(|line| !line.is_empty())
            .fold(text.to_owned(), |text, line| text.replace(line, "[secret]"))
    }
}
