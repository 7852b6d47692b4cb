//! Writes `contexts.toml`. The Rust client defines the file's format and reads it.

mod edit;

use std::fs::File;
use std::path::{Path, PathBuf};

use meridian_sdk::SettingsError;
use meridian_sdk::settings::contexts::{Contexts, load_from, parse, path};
use meridian_terminal::exit::Failure;
use meridian_terminal::private_file;

/// Maximum number of symbolic links to follow.
const LINKS: usize = 40;

/// Follows symbolic links, because users may store the file elsewhere and link to it. The target need not exist yet.
fn behind_links(path: &Path) -> PathBuf {
    let mut path = path.to_owned();
    for _ in 0..LINKS {
        let Ok(to) = std::fs::read_link(&path) else { break };
        path = path.parent().unwrap_or(Path::new("")).join(to);
    }
    path
}

/// Applies `change` to the user's contexts and saves them. A lock serialises concurrent commands.
pub fn change<T>(
    variable: &dyn Fn(&str) -> Option<String>,
    change: impl FnOnce(&mut Contexts) -> Result<T, SettingsError>,
) -> Result<T, Failure> {
    let path = path(variable)
        .ok_or_else(|| Failure::input("cannot locate the contexts file: set HOME or XDG_CONFIG_HOME"))?;
    private_file::make_folder(&path)?;
    let failed = |error: &dyn std::fmt::Display| Failure::input(format!("{}: {error}", path.display()));
    // The lock is held until this function returns.
    let lock = File::open(path.parent().unwrap_or(Path::new("."))).map_err(|error| failed(&error))?;
    lock.lock().map_err(|error| failed(&error))?;
    let (before, text) = load_from(&path)?;
    let mut contexts = before.clone();
    let answer = change(&mut contexts)?;
    if contexts != before {
        let edited = edit::edit(&text, &before, &contexts).map_err(|error| failed(&error))?;
        // Keep the edited text only if it parses to the intended contexts. Otherwise rewrite the whole file.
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
    use meridian_sdk::settings::contexts::{Context, ContextName, load};
    use meridian_types::TenantName;

    use super::*;

    fn name(text: &str) -> ContextName {
        text.parse().unwrap()
    }

    fn at(endpoint: &str) -> Context {
        Context { endpoints: vec![endpoint.to_owned()], ..Context::default() }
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
        // The link's target does not exist in the first iteration.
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
        let refused = load(&variable).unwrap_err().to_string();
        assert!(refused.contains("contexts.toml: unknown key curent in this file"), "{refused}");
        assert!(refused.contains("(did you mean current?)"), "{refused}");
        assert!(change(&variable, |_| Ok(())).is_err(), "what cannot be read is not written over");

        let elsewhere =
            |name: &str| (name == "XDG_CONFIG_HOME").then(|| "/x".to_owned()).or_else(|| variable(name));
        assert_eq!(path(&elsewhere), Some("/x/meridian/contexts.toml".into()));
        assert_eq!(path(&|_| None), None);
    }
}
