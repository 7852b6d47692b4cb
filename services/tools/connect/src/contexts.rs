//! Writes `contexts.toml`. The Rust client defines the file's format and reads it.

mod edit;

use std::fs::File;
use std::path::{Path, PathBuf};

use meridian_sdk::SettingsError;
use meridian_sdk::settings::contexts::{Contexts, load_from, parse, path};
use meridian_terminal::exit::CommandFailure;
use meridian_terminal::private_file;

/// Maximum number of symbolic links to follow.
const MAX_SYMLINKS: usize = 40;

/// Follows symbolic links, because users may store `contexts.toml` elsewhere and link to it. The target need not exist
/// yet.
fn resolve_symlinks(path: &Path) -> PathBuf {
    let mut path = path.to_owned();
    for _ in 0..MAX_SYMLINKS {
        let Ok(target) = std::fs::read_link(&path) else { break };
        path = path.parent().unwrap_or(Path::new("")).join(target);
    }
    path
}

/// Loads the user's contexts, changes them with `apply_change` and saves them. A lock serialises concurrent commands.
pub fn update_contexts<T>(
    env_var: &dyn Fn(&str) -> Option<String>,
    apply_change: impl FnOnce(&mut Contexts) -> Result<T, SettingsError>,
) -> Result<T, CommandFailure> {
    let path = path(env_var).ok_or_else(|| {
        CommandFailure::bad_input("cannot locate the contexts file: set HOME or XDG_CONFIG_HOME")
    })?;
    private_file::create_parent_dir(&path)?;
    let to_file_error =
        |error: &dyn std::fmt::Display| CommandFailure::bad_input(format!("{}: {error}", path.display()));
    // Lock the configuration directory until this function returns.
    let config_dir_lock =
        File::open(path.parent().unwrap_or(Path::new("."))).map_err(|error| to_file_error(&error))?;
    config_dir_lock.lock().map_err(|error| to_file_error(&error))?;
    let (original_contexts, file_text) = load_from(&path)?;
    let mut contexts = original_contexts.clone();
    let result = apply_change(&mut contexts)?;
    if contexts != original_contexts {
        let edited_text = edit::apply_context_changes(&file_text, &original_contexts, &contexts)
            .map_err(|error| to_file_error(&error))?;
        // Keep the edited text only if it parses to the intended contexts. Otherwise rewrite the whole file.
        let new_text = match parse(&edited_text) {
            Ok(parsed_contexts) if parsed_contexts == contexts => edited_text,
            _ => toml::to_string_pretty(&contexts).map_err(|error| to_file_error(&error))?,
        };
        private_file::replace_private_file(&resolve_symlinks(&path), &new_text)?;
    }
    Ok(result)
}

#[cfg(test)]
mod tests {
    use meridian_sdk::settings::contexts::{Context, ContextName, load};
    use meridian_types::TenantName;

    use super::*;

    fn context_name(text: &str) -> ContextName {
        text.parse().unwrap()
    }

    fn context_with_endpoint(endpoint: &str) -> Context {
        Context { endpoints: vec![endpoint.to_owned()], ..Context::default() }
    }

    #[test]
    fn preserves_symlink_to_file() {
        let home = tempfile::tempdir().unwrap();
        let (link, target) =
            (home.path().join(".config/meridian/contexts.toml"), home.path().join("dotfiles/m.toml"));
        private_file::create_parent_dir(&link).unwrap();
        std::os::unix::fs::symlink("../../dotfiles/m.toml", &link).unwrap();
        let home = home.path().to_str().unwrap().to_owned();
        let env_var = |name: &str| (name == "HOME").then(|| home.clone());
        // The link's target does not exist in the first iteration.
        for context in ["prod", "lab"] {
            update_contexts(&env_var, |contexts| {
                contexts.add(context_name(context), context_with_endpoint("a:1"), false)
            })
            .unwrap();
            assert!(link.is_symlink() && target.is_file());
        }
        assert_eq!(load(&env_var).unwrap().iter().count(), 2);
    }

    #[test]
    fn persists_contexts_in_config_directory() {
        let home = tempfile::tempdir().unwrap();
        let home = home.path().to_str().unwrap().to_owned();
        let env_var = |variable: &str| (variable == "HOME").then(|| home.clone());
        assert_eq!(load(&env_var).unwrap(), Contexts::default());
        let mut context = context_with_endpoint("https://a.example:7401");
        context.credentials.tls_ca = Some("/etc/ca.pem".into());
        context.tenant = Some(TenantName::new("shop").unwrap());
        update_contexts(&env_var, |contexts| contexts.add(context_name("ada@prod"), context.clone(), false))
            .unwrap();
        let loaded_contexts = load(&env_var).unwrap();
        assert_eq!(loaded_contexts.current().unwrap(), Some(&context_name("ada@prod")));
        assert_eq!(loaded_contexts.get(&context_name("ada@prod")).unwrap(), &context);

        let file = Path::new(&home).join(".config/meridian/contexts.toml");
        assert_eq!(path(&env_var), Some(file.clone()));
        private_file::replace_private_file(&file, "curent = \"prod\"").unwrap();
        let message = load(&env_var).unwrap_err().to_string();
        assert!(message.contains("contexts.toml: unknown key curent in this file"), "{message}");
        assert!(message.contains("(did you mean current?)"), "{message}");
        assert!(update_contexts(&env_var, |_| Ok(())).is_err(), "an unreadable file is not overwritten");

        let env_var_with_xdg =
            |name: &str| (name == "XDG_CONFIG_HOME").then(|| "/x".to_owned()).or_else(|| env_var(name));
        assert_eq!(path(&env_var_with_xdg), Some("/x/meridian/contexts.toml".into()));
        assert_eq!(path(&|_| None), None);
    }
}
