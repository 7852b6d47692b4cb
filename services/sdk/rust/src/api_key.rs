//! Loads an API key or access token from a file or the environment, but never from the command line, which other users
//! can see.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use meridian_access::{ApiKey, KeyError, KeyId, MAX_ACCESS_TOKEN_BYTES, looks_like_jwt};

/// The environment variable that contains the key.
pub const KEY_VARIABLE: &str = "MERIDIAN_API_KEY";
/// The environment variable that contains the path of the key file.
pub const KEY_FILE_VARIABLE: &str = "MERIDIAN_API_KEY_FILE";
/// Limits how much of a key file is read, because a wrong path may lead to an endless file. The limit fits the longest
/// access token encoded as UTF-16.
const MAX_KEY_FILE_BYTES: u64 = 4 * MAX_ACCESS_TOKEN_BYTES as u64;

/// An error loading an API key.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ApiKeyError {
    /// The text is not a valid API key.
    #[error("{place}: {source}")]
    NoKey {
        /// The file or environment variable from which the invalid key was read.
        place: String,
        /// The parse error.
        source: KeyError,
    },
    /// The key file cannot be read.
    #[error("{}: {source}", file.display())]
    Read {
        /// The path of the file.
        file: PathBuf,
        /// The I/O error.
        source: std::io::Error,
    },
    /// The key file is readable by other users.
    #[error("{}: the API key file is readable by other users (mode {mode:03o}); run: chmod 600 {}", file.display(), file.display())]
    Open {
        /// The path of the file.
        file: PathBuf,
        /// The file's permission bits.
        mode: u32,
    },
    /// `MERIDIAN_API_KEY` and `MERIDIAN_API_KEY_FILE` are both set.
    #[error("{KEY_VARIABLE} and {KEY_FILE_VARIABLE} are both set; unset one")]
    Both,
    /// An API key was given instead of the path of a key file.
    #[error(
        "expected the path of a key file, but got API key {0} itself. Other users can see command lines, \
         so revoke the key with `meridian api-key revoke {0}`. Then write a new key to a file, and pass \
         that file's path"
    )]
    Itself(KeyId),
    /// `MERIDIAN_API_KEY` contains a file path instead of a key.
    #[error(
        "{KEY_VARIABLE} must contain the key itself; to read the key from a file, set {KEY_FILE_VARIABLE}"
    )]
    File,
    /// An access token was given instead of the path of a file.
    #[error(
        "expected the path of a file, but got an access token; put the token in a file or in {KEY_VARIABLE}"
    )]
    TokenAsPath,
}

/// Reads an API key from a file. The file must not be readable by other users, unless it is a mounted Kubernetes
/// Secret.
///
/// # Errors
/// [`ApiKeyError`].
pub fn read_api_key(file: &Path) -> Result<ApiKey, ApiKeyError> {
    read_secret(file, str::parse)
}

/// Accepts an API key or a JWT, and returns the text to send.
pub(crate) fn parse_api_key_or_jwt(text: &str) -> Result<String, KeyError> {
    if looks_like_jwt(text) { Ok(text.to_owned()) } else { text.parse().map(|key: ApiKey| key.reveal()) }
}

pub(crate) fn read_secret<T>(file: &Path, parse: fn(&str) -> Result<T, KeyError>) -> Result<T, ApiKeyError> {
    // Detect an API key that was passed instead of a file path. Only the last path component can be the key, because a
    // directory was prepended to make the path absolute.
    let name = file.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    if let Ok(key) = name.parse::<ApiKey>() {
        return Err(ApiKeyError::Itself(key.id()));
    } else if name.starts_with("eyJ") && looks_like_jwt(name) {
        return Err(ApiKeyError::TokenAsPath);
    }
    let to_read_error = |source| ApiKeyError::Read { file: file.to_owned(), source };
    let mut key_file = File::open(file).map_err(to_read_error)?;
    let mut file_bytes = Vec::new();
    key_file.by_ref().take(MAX_KEY_FILE_BYTES).read_to_end(&mut file_bytes).map_err(to_read_error)?;
    // Parse before checking permissions, which are irrelevant if the file is not a key.
    let key_text = meridian_files::decode_utf8_or_utf16(&file_bytes)
        .unwrap_or_else(|_| String::from_utf8_lossy(&file_bytes).into_owned());
    let key = parse(key_text.trim());
    let key = key.map_err(|source| ApiKeyError::NoKey { place: file.display().to_string(), source })?;
    if let Some(mode) = meridian_files::mode_if_not_private(&key_file, file).map_err(to_read_error)? {
        return Err(ApiKeyError::Open { file: file.to_owned(), mode });
    }
    Ok(key)
}

/// Reads the API key from `MERIDIAN_API_KEY`, or from the file named by `MERIDIAN_API_KEY_FILE`. Returns `None` if
/// neither variable is set.
///
/// # Errors
/// [`ApiKeyError`] if both variables are set, the file cannot be read, or the key is malformed.
#[doc(alias = "api_key_from_env")]
pub fn api_key_of_environment() -> Result<Option<ApiKey>, ApiKeyError> {
    load_secret_from_env(|name| std::env::var(name).ok(), str::parse)
}

pub(crate) fn load_secret_from_env<T>(
    lookup: impl Fn(&str) -> Option<String>,
    parse: fn(&str) -> Result<T, KeyError>,
) -> Result<Option<T>, ApiKeyError> {
    let read_non_empty_var = |name| lookup(name).filter(|value| !value.is_empty());
    match (read_non_empty_var(KEY_VARIABLE), read_non_empty_var(KEY_FILE_VARIABLE)) {
        (None, None) => Ok(None),
        (Some(_), Some(_)) => Err(ApiKeyError::Both),
        (None, Some(file)) => read_secret(Path::new(&file), parse).map(Some),
        (Some(key), None) => match parse(key.trim()) {
            Ok(key) => Ok(Some(key)),
            Err(_) if Path::new(&key).is_file() => Err(ApiKeyError::File),
            Err(source) => Err(ApiKeyError::NoKey { place: KEY_VARIABLE.to_owned(), source }),
        },
    }
}

#[cfg(all(test, unix))]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use meridian_access::KeyId;

    use super::*;

    #[test]
    fn reads_key_only_from_private_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("key");
        let key = ApiKey::new(KeyId(7), [1; 32]);
        std::fs::write(&file, format!("{}\n", key.reveal())).unwrap();
        let set_mode = |mode| std::fs::set_permissions(&file, std::fs::Permissions::from_mode(mode)).unwrap();
        set_mode(0o644);
        let error = read_api_key(&file).unwrap_err().to_string();
        assert!(error.contains("chmod 600") && error.contains("644"), "{error}");
        set_mode(0o600);
        assert_eq!(read_api_key(&file).unwrap().reveal(), key.reveal());
        std::fs::write(&file, "hunter2").unwrap();
        let error = read_api_key(&file).unwrap_err().to_string();
        assert!(error.contains("invalid API key") && !error.contains("hunter2"), "{error}");
        assert!(matches!(read_api_key(&dir.path().join("none")), Err(ApiKeyError::Read { .. })));
    }

    #[test]
    fn reports_invalid_key_before_file_permissions() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("ca.crt");
        std::fs::write(&file, b"-----BEGIN CERTIFICATE-----\n\xff").unwrap();
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o644)).unwrap();
        let error = read_api_key(&file).unwrap_err().to_string();
        assert!(error.contains("invalid API key") && !error.contains("chmod"), "{error}");
        assert!(matches!(read_api_key(Path::new("/dev/zero")), Err(ApiKeyError::NoKey { .. })));
    }

    #[test]
    fn accepts_a_token_in_place_of_a_key() {
        let token = format!("eyJhbGciOiJFUzI1NiJ9.{}.c2ln", "a".repeat(40_000));
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, format!("{token}\n")).unwrap();
        assert_eq!(read_secret(file.path(), parse_api_key_or_jwt).unwrap(), token);
        assert!(matches!(read_api_key(file.path()), Err(ApiKeyError::NoKey { .. })));
        let load = |variable: &str| {
            load_secret_from_env(|name| (name == variable).then(|| token.clone()), parse_api_key_or_jwt)
        };
        assert_eq!(load(KEY_VARIABLE).unwrap().unwrap(), token);
        assert!(matches!(load(KEY_FILE_VARIABLE), Err(ApiKeyError::TokenAsPath)));
    }

    #[test]
    fn detects_key_and_path_mixed_up() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("key");
        std::fs::write(&file, "x").unwrap();
        let key = ApiKey::new(KeyId(7), [1; 32]).reveal();
        let error = read_api_key(&dir.path().join(&key)).unwrap_err().to_string();
        assert!(error.contains("revoke 0000000000000007") && !error.contains(&key), "{error}");
        let load_with_variable = |variable: &'static str, value: &str| {
            let value = value.to_owned();
            load_secret_from_env(move |name| (name == variable).then(|| value.clone()), str::parse::<ApiKey>)
        };
        assert_eq!(load_with_variable(KEY_VARIABLE, &key).unwrap().unwrap().reveal(), key);
        assert!(matches!(load_with_variable(KEY_FILE_VARIABLE, &key), Err(ApiKeyError::Itself(KeyId(7)))));
        assert!(matches!(load_with_variable(KEY_VARIABLE, file.to_str().unwrap()), Err(ApiKeyError::File)));
        assert!(matches!(load_with_variable(KEY_VARIABLE, "hunter2"), Err(ApiKeyError::NoKey { .. })));
    }
}
