//! `contexts.toml`: the clusters that a user talks to, each by a name, and which of them is meant where a command names none.

mod edit;

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use meridian_terminal::exit::Failure;
use meridian_terminal::{near, private_file};
use meridian_types::TenantName;
use serde::{Deserialize, Serialize};

use crate::credentials::CredentialFiles;

/// What the file may say, and what a context in it.
const KEYS: [&str; 2] = ["contexts", "current"];
const CONTEXT_KEYS: [&str; 8] =
    ["cluster", "endpoints", "region", "tenant", "tls_ca", "tls_cert", "tls_key", "api_key_file"];
/// Through so many links a path may lead.
const LINKS: usize = 40;

/// What a context is called.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ContextName(String);

impl FromStr for ContextName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let is_good = |c: char| c.is_alphanumeric() || "-_.@".contains(c);
        if text.is_empty() || text.starts_with('-') || !text.chars().all(is_good) {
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

/// A cluster, and how to come in there. Paths are absolute.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Context {
    /// Its cluster.json; or else
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<PathBuf>,
    /// nodes of one region.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub endpoints: Vec<String>,
    /// One of the regions of `cluster`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
    /// Whose streams are meant.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<TenantName>,
    /// How to come in.
    #[serde(flatten)]
    pub credentials: CredentialFiles,
}

/// The whole file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Contexts {
    /// The one in use.
    #[serde(skip_serializing_if = "Option::is_none")]
    current: Option<ContextName>,
    contexts: BTreeMap<ContextName, Context>,
}

impl Contexts {
    /// The one that was chosen.
    pub fn current(&self) -> Result<Option<&ContextName>, Failure> {
        let Some(name) = &self.current else { return Ok(None) };
        self.get(name).map_err(|Failure { exit, message }| {
            let message = format!("{message}. Select another current context with `meridian context use`");
            Failure { exit, message }
        })?;
        Ok(Some(name))
    }

    /// All of them, by name.
    pub fn iter(&self) -> impl Iterator<Item = (&ContextName, &Context)> {
        self.contexts.iter()
    }

    /// The one of that name.
    pub fn get(&self, name: &ContextName) -> Result<&Context, Failure> {
        self.contexts.get(name).ok_or_else(|| self.unknown(name))
    }

    fn unknown(&self, name: &ContextName) -> Failure {
        let known: Vec<&str> = self.contexts.keys().map(|name| name.0.as_str()).collect();
        let like = near::among(&name.0, known.iter().copied());
        let there = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
        Failure::input(format!(
            "context {name} does not exist{like}; available contexts: {there} (create one with `meridian \
             context add`)"
        ))
    }

    /// Takes up a context. The first one is in use at once. The same again changes nothing; another of that name only takes its
    /// place where that is asked for.
    pub fn add(&mut self, name: ContextName, context: Context, may_replace: bool) -> Result<(), Failure> {
        if !may_replace && self.contexts.get(&name).is_some_and(|known| *known != context) {
            return Err(Failure::input(format!(
                "context {name} already exists with different settings; choose another name, or add --replace"
            )));
        }
        if self.contexts.is_empty() {
            self.current = Some(name.clone());
        }
        self.contexts.insert(name, context);
        Ok(())
    }

    /// Has commands mean this one.
    pub fn select(&mut self, name: &ContextName) -> Result<(), Failure> {
        self.get(name)?;
        self.current = Some(name.clone());
        Ok(())
    }

    /// Gives a context another name.
    pub fn rename(&mut self, name: &ContextName, to: ContextName) -> Result<(), Failure> {
        self.get(name)?;
        if *name != to && self.contexts.contains_key(&to) {
            return Err(Failure::input(format!("context {to} already exists; choose another name")));
        }
        if self.current.as_ref() == Some(name) {
            self.current = Some(to.clone());
        }
        if let Some(context) = self.contexts.remove(name) {
            self.contexts.insert(to, context);
        }
        Ok(())
    }

    /// Forgets a context; the files that it names stay. True: it was in use.
    pub fn delete(&mut self, name: &ContextName) -> Result<bool, Failure> {
        self.contexts.remove(name).ok_or_else(|| self.unknown(name))?;
        Ok(self.current.take_if(|current| current == name).is_some())
    }
}

/// Where the file is: `$XDG_CONFIG_HOME/meridian`, or `~/.config/meridian`. None: this user has no home.
fn path(variable: &dyn Fn(&str) -> Option<String>) -> Option<PathBuf> {
    // XDG: a path that is not absolute is none.
    let folder = |name| variable(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let folder = folder("XDG_CONFIG_HOME").or_else(|| folder("HOME").map(|home| home.join(".config")))?;
    Some(folder.join("meridian/contexts.toml"))
}

/// What the file says, and its text.
fn load_from(path: &Path) -> Result<(Contexts, String), Failure> {
    let text = private_file::read(path)?.unwrap_or_default();
    let contexts = parse(&text).map_err(|error| Failure::input(format!("{}: {error}", path.display())))?;
    Ok((contexts, text))
}

fn parse(text: &str) -> Result<Contexts, String> {
    let file: toml::Table = toml::from_str(text).map_err(|error| error.to_string())?;
    check_keys("this file", &file, &KEYS)?;
    for (name, context) in file.get("contexts").and_then(toml::Value::as_table).into_iter().flatten() {
        context
            .as_table()
            .map_or(Ok(()), |keys| check_keys(&format!("context {name}"), keys, &CONTEXT_KEYS))?;
    }
    // From the text, so that an error says the line.
    toml::from_str(text).map_err(|error| error.to_string())
}

/// What is misspelt would say nothing.
fn check_keys(whose: &str, table: &toml::Table, known: &[&str]) -> Result<(), String> {
    let Some(other) = table.keys().find(|key| !known.contains(&key.as_str())) else { return Ok(()) };
    let like = near::among(other, known.iter().copied());
    Err(format!("unknown key {other} in {whose}{like}; valid keys: {}", known.join(", ")))
}

/// The file that a path means: people keep theirs elsewhere, and link to it. It need not be there yet.
fn behind_links(path: &Path) -> PathBuf {
    let mut path = path.to_owned();
    for _ in 0..LINKS {
        let Ok(to) = std::fs::read_link(&path) else { break };
        path = path.parent().unwrap_or(Path::new("")).join(to);
    }
    path
}

/// This user's contexts.
pub fn load(variable: &dyn Fn(&str) -> Option<String>) -> Result<Contexts, Failure> {
    path(variable).map_or(Ok(Contexts::default()), |path| Ok(load_from(&path)?.0))
}

/// Changes them, one command at a time.
pub fn change<T>(
    variable: &dyn Fn(&str) -> Option<String>,
    change: impl FnOnce(&mut Contexts) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let path = path(variable)
        .ok_or_else(|| Failure::input("cannot locate the contexts file: set HOME or XDG_CONFIG_HOME"))?;
    private_file::make_folder(&path)?;
    let failed = |error: &dyn std::fmt::Display| Failure::input(format!("{}: {error}", path.display()));
    // Held until the end of this function.
    let lock = File::open(path.parent().unwrap_or(Path::new("."))).map_err(|error| failed(&error))?;
    lock.lock().map_err(|error| failed(&error))?;
    let (before, text) = load_from(&path)?;
    let mut contexts = before.clone();
    let answer = change(&mut contexts)?;
    if contexts != before {
        let edited = edit::edit(&text, &before, &contexts).map_err(|error| failed(&error))?;
        // What is written is what was meant, however the file was written before.
        let text = match parse(&edited) {
            Ok(said) if said == contexts => edited,
            _ => toml::to_string_pretty(&contexts).map_err(|error| failed(&error))?,
        };
        private_file::replace(&behind_links(&path), &text)?;
    }
    Ok(answer)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> ContextName {
        text.parse().unwrap()
    }

    fn at(endpoint: &str) -> Context {
        Context { endpoints: vec![endpoint.to_owned()], ..Context::default() }
    }

    #[test]
    fn the_first_is_in_use_until_another_is_chosen_or_it_is_gone() {
        let mut contexts = Contexts::default();
        let current = |contexts: &Contexts| contexts.current().unwrap().map(ToString::to_string);
        contexts.add(name("prod"), at("a:1"), false).unwrap();
        contexts.add(name("lab"), at("b:1"), false).unwrap();
        assert_eq!(current(&contexts).as_deref(), Some("prod"));
        contexts.add(name("lab"), at("b:1"), false).unwrap();
        let refused = contexts.add(name("lab"), at("c:1"), false).unwrap_err().message;
        assert!(refused.contains("--replace"), "{refused}");
        contexts.add(name("lab"), at("c:1"), true).unwrap();

        contexts.select(&name("lab")).unwrap();
        contexts.rename(&name("lab"), name("test")).unwrap();
        assert_eq!(current(&contexts).as_deref(), Some("test"));
        assert_eq!(contexts.get(&name("test")).unwrap(), &at("c:1"));
        assert!(contexts.rename(&name("test"), name("prod")).is_err());
        assert!(!contexts.delete(&name("prod")).unwrap());
        assert!(contexts.delete(&name("test")).unwrap(), "it was in use");
        assert_eq!(current(&contexts), None);
        let unknown = contexts.select(&name("test")).unwrap_err().message;
        assert!(unknown.contains("available contexts: none"), "{unknown}");
    }

    #[test]
    fn a_name_is_one_word() {
        for good in ["prod", "eu-1.example", "ada@prod", "läb"] {
            assert_eq!(name(good).to_string(), good);
        }
        for bad in ["", "two words", "-x", "a/b", "a\nb"] {
            assert!(bad.parse::<ContextName>().is_err(), "{bad:?}");
        }
    }

    #[test]
    fn a_misspelt_key_and_a_context_that_is_gone_are_told() {
        let whole = Context {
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
        let all: Vec<String> = toml::Table::try_from(&whole).unwrap().keys().cloned().collect();
        assert_eq!(all.len(), CONTEXT_KEYS.len());
        assert!(all.iter().all(|key| CONTEXT_KEYS.contains(&key.as_str())), "{all:?}");

        let refused = parse("[contexts.prod]\nendpoint = [\"https://a:1\"]").unwrap_err();
        assert!(
            refused.starts_with("unknown key endpoint in context prod (did you mean endpoints?)"),
            "{refused}"
        );
        let mut gone = parse("current = \"prd\"\n[contexts.prod]\nendpoints = [\"a:1\"]").unwrap();
        let refused = gone.current().unwrap_err().message;
        assert!(refused.contains("context prd does not exist (did you mean prod?)"), "{refused}");
        assert!(refused.contains("`meridian context use`"), "{refused}");
        gone.select(&name("prod")).unwrap();
        assert_eq!(gone.current().unwrap(), Some(&name("prod")));
    }

    #[test]
    fn a_link_to_the_file_stays_one() {
        let home = tempfile::tempdir().unwrap();
        let (own, kept) =
            (home.path().join(".config/meridian/contexts.toml"), home.path().join("dotfiles/m.toml"));
        private_file::make_folder(&own).unwrap();
        std::os::unix::fs::symlink("../../dotfiles/m.toml", &own).unwrap();
        let home = home.path().to_str().unwrap().to_owned();
        let variable = |variable: &str| (variable == "HOME").then(|| home.clone());
        // Also while nothing is behind it.
        for context in ["prod", "lab"] {
            change(&variable, |contexts| contexts.add(name(context), at("a:1"), false)).unwrap();
            assert!(own.is_symlink() && kept.is_file());
        }
        assert_eq!(load(&variable).unwrap().iter().count(), 2);
    }

    #[test]
    fn they_are_kept_in_a_file_that_is_found_again() {
        let home = tempfile::tempdir().unwrap();
        let home = home.path().to_str().unwrap().to_owned();
        let variable = |variable: &str| (variable == "HOME").then(|| home.clone());
        assert_eq!(load(&variable).unwrap(), Contexts::default());
        let mut context = at("https://a.example:7401");
        context.credentials.tls_ca = Some("/etc/ca.pem".into());
        context.tenant = Some(TenantName::new("shop").unwrap());
        change(&variable, |contexts| contexts.add(name("ada@prod"), context.clone(), false)).unwrap();
        let stored = load(&variable).unwrap();
        assert_eq!(stored.current().unwrap(), Some(&name("ada@prod")));
        assert_eq!(stored.get(&name("ada@prod")).unwrap(), &context);

        let file = Path::new(&home).join(".config/meridian/contexts.toml");
        assert_eq!(path(&variable), Some(file.clone()));
        private_file::replace(&file, "curent = \"prod\"").unwrap();
        let refused = load(&variable).unwrap_err().message;
        assert!(refused.contains("contexts.toml: unknown key curent in this file"), "{refused}");
        assert!(refused.contains("(did you mean current?)"), "{refused}");
        assert!(change(&variable, |_| Ok(())).is_err(), "what cannot be read is not written over");

        let elsewhere =
            |name: &str| (name == "XDG_CONFIG_HOME").then(|| "/x".to_owned()).or_else(|| variable(name));
        assert_eq!(path(&elsewhere), Some("/x/meridian/contexts.toml".into()));
        assert_eq!(path(&|_| None), None);
    }
}
