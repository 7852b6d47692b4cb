//! Reads `contexts.toml`, which stores a user's named connection settings and the name of the current context.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::str::FromStr;

use meridian_types::{TenantName, did_you_mean};
use serde::{Deserialize, Serialize};

use super::credentials::CredentialFiles;
use super::error::SettingsError;

/// The top-level TOML keys of `contexts.toml`.
const TOP_LEVEL_KEYS: [&str; 2] = ["contexts", "current"];
/// The TOML keys that a context's table may contain.
pub const CONTEXT_KEYS: [&str; 8] =
    ["cluster", "endpoints", "region", "tenant", "tls_ca", "tls_cert", "tls_key", "api_key_file"];

/// The name of a context, as given to `meridian context create`. Create one with [`str::parse`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ContextName(String);

impl ContextName {
    /// The name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for ContextName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let is_allowed_char = |c: char| c.is_alphanumeric() || "-_.@".contains(c);
        if text.is_empty() || text.starts_with('-') || !text.chars().all(is_allowed_char) {
            return Err(format!(
                "invalid context name {text:?}: use letters, digits and - _ . @, and do not start with -"
            ));
        }
        Ok(Self(text.to_owned()))
    }
}

impl TryFrom<String> for ContextName {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<ContextName> for String {
    fn from(name: ContextName) -> Self {
        name.0
    }
}

impl std::fmt::Display for ContextName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(&self.0)
    }
}

/// The address of a cluster and the credentials for it. All paths are absolute.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Context {
    /// Path of the cluster's `cluster.json`. An alternative to `endpoints`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<PathBuf>,
    /// Addresses of nodes in one region. Used if `cluster` is not set.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub endpoints: Vec<String>,
    /// The region to connect to, among those in `cluster`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
    /// Tenant that stream names refer to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<TenantName>,
    #[serde(flatten)]
    pub credentials: CredentialFiles,
}

/// The contents of `contexts.toml`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Contexts {
    /// The context used by commands that do not specify a cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub current: Option<ContextName>,
    /// All contexts, by name.
    pub contexts: BTreeMap<ContextName, Context>,
}

impl Contexts {
    /// Returns the name of the current context. Fails if that context does not exist.
    pub fn current(&self) -> Result<Option<&ContextName>, SettingsError> {
        let Some(name) = &self.current else { return Ok(None) };
        self.get(name).map_err(|error| {
            SettingsError::Invalid(format!(
                "{error}. Select another current context with `meridian context use`"
            ))
        })?;
        Ok(Some(name))
    }

    /// Iterates over the contexts in name order.
    pub fn iter(&self) -> impl Iterator<Item = (&ContextName, &Context)> {
        self.contexts.iter()
    }

    /// Looks up a context. The error suggests similar names.
    pub fn get(&self, name: &ContextName) -> Result<&Context, SettingsError> {
        self.contexts.get(name).ok_or_else(|| self.not_found_error(name))
    }

    fn not_found_error(&self, name: &ContextName) -> SettingsError {
        let names: Vec<&str> = self.contexts.keys().map(|name| name.0.as_str()).collect();
        let suggestion = did_you_mean(&name.0, names.iter().copied());
        let available_names = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
        SettingsError::Invalid(format!(
            "context {name} does not exist{suggestion}; available contexts: {available_names} (create one with `meridian \
             context create`)"
        ))
    }

    /// Adds a context; the first one becomes current. Adding an identical context does nothing, and a different one
    /// with the same name requires `replace`.
    pub fn add(&mut self, name: ContextName, context: Context, replace: bool) -> Result<(), SettingsError> {
        if !replace && self.contexts.get(&name).is_some_and(|existing| *existing != context) {
            return Err(SettingsError::Invalid(format!(
                "context {name} already exists with different settings; choose another name, or add --replace"
            )));
        }
        if self.contexts.is_empty() {
            self.current = Some(name.clone());
        }
        self.contexts.insert(name, context);
        Ok(())
    }

    /// Makes `name` the current context.
    pub fn select(&mut self, name: &ContextName) -> Result<(), SettingsError> {
        self.get(name)?;
        self.current = Some(name.clone());
        Ok(())
    }

    pub fn rename(&mut self, name: &ContextName, new_name: ContextName) -> Result<(), SettingsError> {
        self.get(name)?;
        if *name != new_name && self.contexts.contains_key(&new_name) {
            return Err(SettingsError::Invalid(format!(
                "context {new_name} already exists; choose another name"
            )));
        }
        if self.current.as_ref() == Some(name) {
            self.current = Some(new_name.clone());
        }
        if let Some(context) = self.contexts.remove(name) {
            self.contexts.insert(new_name, context);
        }
        Ok(())
    }

    /// Deletes a context, but not the files it refers to. Returns whether it was the current context.
    pub fn delete(&mut self, name: &ContextName) -> Result<bool, SettingsError> {
        self.contexts.remove(name).ok_or_else(|| self.not_found_error(name))?;
        Ok(self.current.take_if(|current| current == name).is_some())
    }
}

/// Returns the path of `contexts.toml`, which is in `$XDG_CONFIG_HOME/meridian` or `~/.config/meridian`. Returns `None`
/// if the user has no home directory.
pub fn path(env_var: &dyn Fn(&str) -> Option<String>) -> Option<PathBuf> {
    // The XDG specification says to ignore relative paths.
    let dir_from_env = |name| env_var(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let dir =
        dir_from_env("XDG_CONFIG_HOME").or_else(|| dir_from_env("HOME").map(|home| home.join(".config")))?;
    Some(dir.join("meridian/contexts.toml"))
}

/// Returns the parsed contexts and the file's text.
pub fn load_from(path: &Path) -> Result<(Contexts, String), SettingsError> {
    let to_invalid_file_error =
        |error: String| SettingsError::Invalid(format!("{}: {error}", path.display()));
    let toml_text = read_private_file(path).map_err(|error| to_invalid_file_error(error.to_string()))?;
    Ok((parse(&toml_text).map_err(to_invalid_file_error)?, toml_text))
}

/// Reads a file that only its owner may read. A missing file counts as empty.
fn read_private_file(path: &Path) -> io::Result<String> {
    let mut file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(String::new()),
        file => file?,
    };
    if let Some(mode) = meridian_files::mode_if_not_private(&file, path)? {
        return Err(io::Error::other(format!(
            "other users can read this file (mode {mode:03o}); restrict it with chmod 600 {}",
            path.display()
        )));
    }
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    meridian_files::decode_utf8_or_utf16(&bytes)
}

/// Parses the text of the contexts file, and rejects unknown keys.
pub fn parse(text: &str) -> Result<Contexts, String> {
    let file: toml::Table = toml::from_str(text).map_err(|error| error.to_string())?;
    reject_unknown_keys("this file", &file, &TOP_LEVEL_KEYS)?;
    for (name, context) in file.get("contexts").and_then(toml::Value::as_table).into_iter().flatten() {
        context
            .as_table()
            .map_or(Ok(()), |keys| reject_unknown_keys(&format!("context {name}"), keys, &CONTEXT_KEYS))?;
    }
    // Parse the text again instead of converting the table, so that errors include the line number.
    toml::from_str(text).map_err(|error| error.to_string())
}

/// Rejects unknown TOML keys, because a misspelt one would otherwise be ignored silently.
fn reject_unknown_keys(location: &str, table: &toml::Table, valid_keys: &[&str]) -> Result<(), String> {
    let Some(unknown_key) = table.keys().find(|key| !valid_keys.contains(&key.as_str())) else {
        return Ok(());
    };
    let suggestion = did_you_mean(unknown_key, valid_keys.iter().copied());
    Err(format!("unknown key {unknown_key} in {location}{suggestion}; valid keys: {}", valid_keys.join(", ")))
}

/// Loads the current user's contexts.
pub fn load(env_var: &dyn Fn(&str) -> Option<String>) -> Result<Contexts, SettingsError> {
    path(env_var).map_or(Ok(Contexts::default()), |path| Ok(load_from(&path)?.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> ContextName {
        text.parse().unwrap()
    }

    fn context_with_endpoint(endpoint: &str) -> Context {
        Context { endpoints: vec![endpoint.to_owned()], ..Context::default() }
    }

    #[test]
    fn first_context_is_current_until_changed() {
        let mut contexts = Contexts::default();
        let current = |contexts: &Contexts| contexts.current().unwrap().map(ToString::to_string);
        contexts.add(name("prod"), context_with_endpoint("a:1"), false).unwrap();
        contexts.add(name("lab"), context_with_endpoint("b:1"), false).unwrap();
        assert_eq!(current(&contexts).as_deref(), Some("prod"));
        contexts.add(name("lab"), context_with_endpoint("b:1"), false).unwrap();
        let message = contexts.add(name("lab"), context_with_endpoint("c:1"), false).unwrap_err().to_string();
        assert!(message.contains("--replace"), "{message}");
        contexts.add(name("lab"), context_with_endpoint("c:1"), true).unwrap();

        contexts.select(&name("lab")).unwrap();
        contexts.rename(&name("lab"), name("test")).unwrap();
        assert_eq!(current(&contexts).as_deref(), Some("test"));
        assert_eq!(contexts.get(&name("test")).unwrap(), &context_with_endpoint("c:1"));
        assert!(contexts.rename(&name("test"), name("prod")).is_err());
        assert!(!contexts.delete(&name("prod")).unwrap());
        assert!(contexts.delete(&name("test")).unwrap(), "it was in use");
        assert_eq!(current(&contexts), None);
        let unknown_context_error = contexts.select(&name("test")).unwrap_err().to_string();
        assert!(unknown_context_error.contains("available contexts: none"), "{unknown_context_error}");
    }

    #[test]
    fn validates_context_names() {
        for valid_name in ["prod", "eu-1.example", "ada@prod", "läb"] {
            assert_eq!(name(valid_name).to_string(), valid_name);
        }
        for invalid_name in ["", "two words", "-x", "a/b", "a\nb"] {
            assert!(invalid_name.parse::<ContextName>().is_err(), "{invalid_name:?}");
        }
    }

    #[test]
    fn reports_unknown_key_and_missing_context() {
        let context_with_all_keys = Context {
            cluster: Some("c".into()),
            endpoints: vec!["a:1".to_owned()],
            region: Some("us".to_owned()),
            tenant: TenantName::new("shop").ok(),
            credentials: CredentialFiles {
                tls_ca: Some("ca".into()),
                tls_cert: Some("cert".into()),
                tls_key: Some("key".into()),
                api_key_file: Some("api".into()),
            },
        };
        let keys: Vec<String> =
            toml::Table::try_from(&context_with_all_keys).unwrap().keys().cloned().collect();
        assert_eq!(keys.len(), CONTEXT_KEYS.len());
        assert!(keys.iter().all(|key| CONTEXT_KEYS.contains(&key.as_str())), "{keys:?}");

        let message = parse("[contexts.prod]\nendpoint = [\"https://a:1\"]").unwrap_err();
        assert!(
            message.starts_with("unknown key endpoint in context prod (did you mean endpoints?)"),
            "{message}"
        );
        let mut dangling_contexts =
            parse("current = \"prd\"\n[contexts.prod]\nendpoints = [\"a:1\"]").unwrap();
        let message = dangling_contexts.current().unwrap_err().to_string();
        assert!(message.contains("context prd does not exist (did you mean prod?)"), "{message}");
        assert!(message.contains("`meridian context use`"), "{message}");
        dangling_contexts.select(&name("prod")).unwrap();
        assert_eq!(dangling_contexts.current().unwrap(), Some(&name("prod")));
    }

    #[test]
    fn rejects_a_file_that_others_can_read() {
        use std::os::unix::fs::PermissionsExt as _;

        let file = tempfile::NamedTempFile::new().unwrap();
        assert!(load_from(file.path()).is_ok());
        std::fs::set_permissions(file.path(), std::fs::Permissions::from_mode(0o644)).unwrap();
        let error = load_from(file.path()).unwrap_err().to_string();
        assert!(error.contains("(mode 644)") && error.contains("chmod 600"), "{error}");
    }
}
