//! Chooses the CLI context (named connection settings) and the token file in which `meridian login` saves a login.
//! Other credentials are never replaced.

use std::path::{Path, PathBuf};

use meridian_connect::login::{TOKEN_FILE_EXTENSION, is_token_file};
use meridian_sdk::settings::contexts::{Context, Contexts};
use meridian_sdk::{ContextName, SettingsError};

/// Names a context after the host of the first of the comma-separated `endpoints`.
pub(super) fn context_name_from_endpoints(endpoints: &str) -> Result<ContextName, String> {
    let url = endpoints.split(',').next().unwrap_or_default();
    let address = url.split_once("://").map_or(url, |(_, address)| address);
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.parse().or_else(|_| "default".parse())
}

/// Saves `context` with a token file beside `contexts_file`, and makes it current. Returns its name and that file.
pub(super) fn add_login_context(
    contexts: &mut Contexts,
    contexts_file: &Path,
    preferred_name: &ContextName,
    mut context: Context,
) -> Result<(ContextName, PathBuf), SettingsError> {
    let mut name = preferred_name.clone();
    let mut number = 0;
    while contexts.get(&name).is_ok_and(|existing| !can_replace_context(existing, &context)) {
        number += 1;
        name = with_number_suffix(&format!("{preferred_name}-sso"), number)
            .parse()
            .map_err(SettingsError::Invalid)?;
    }
    let existing = contexts.get(&name).cloned().unwrap_or_default();
    let token_file = existing
        .credentials
        .api_key_file
        .unwrap_or_else(|| unused_token_file(contexts, contexts_file, &name));
    context.credentials.api_key_file = Some(token_file.clone());
    context.credentials.tls_ca = context.credentials.tls_ca.or(existing.credentials.tls_ca);
    context.region = context.region.or(existing.region);
    context.tenant = context.tenant.or(existing.tenant);
    contexts.add(name.clone(), context, true)?;
    contexts.select(&name)?;
    Ok((name, token_file))
}

fn can_replace_context(existing: &Context, new: &Context) -> bool {
    // A context with a cluster file but no key file counts as having a key, because it uses the one that the cluster
    // file names.
    let has_no_key =
        existing.credentials.api_key_file.as_deref().map_or(existing.cluster.is_none(), is_token_file);
    has_no_key
        && existing.credentials.tls_cert.is_none()
        && existing.cluster == new.cluster
        && existing.endpoints == new.endpoints
}

/// Returns a token file path that no context uses. A renamed context keeps its old file, which must not be overwritten
/// with another cluster's token.
fn unused_token_file(contexts: &Contexts, contexts_file: &Path, name: &ContextName) -> PathBuf {
    let mut number = 1;
    loop {
        let file = contexts_file
            .with_file_name(format!("{}.{TOKEN_FILE_EXTENSION}", with_number_suffix(name.as_str(), number)));
        if contexts.iter().all(|(_, context)| context.credentials.api_key_file.as_ref() != Some(&file)) {
            return file;
        }
        number += 1;
    }
}

fn with_number_suffix(name: &str, number: u32) -> String {
    if number == 1 { name.to_owned() } else { format!("{name}-{number}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn context(endpoint: &str) -> Context {
        Context { endpoints: vec![endpoint.to_owned()], ..Context::default() }
    }

    fn log_in(contexts: &mut Contexts, name: &str, endpoint: &str) -> String {
        let (name, file) = add_login_context(
            contexts,
            Path::new("/c/contexts.toml"),
            &name.parse().unwrap(),
            context(endpoint),
        )
        .unwrap();
        assert_eq!(contexts.current, Some(name.clone()));
        format!("{name} {}", file.display())
    }

    #[test]
    fn keeps_other_credentials_and_clusters() {
        let mut contexts = Contexts::default();
        let mut with_key = context("a:1");
        with_key.credentials.api_key_file = Some("/owner.key".into());
        contexts.add("prod".parse().unwrap(), with_key.clone(), false).unwrap();
        for name in ["prod", "prod", "prod-sso"] {
            assert_eq!(log_in(&mut contexts, name, "a:1"), "prod-sso /c/prod-sso.sso-token");
        }
        assert_eq!(log_in(&mut contexts, "prod", "b:1"), "prod-sso-2 /c/prod-sso-2.sso-token");
        assert_eq!(contexts.get(&"prod".parse().unwrap()).unwrap(), &with_key);

        assert_eq!(log_in(&mut contexts, "lab", "c:1"), "lab /c/lab.sso-token");
        contexts.rename(&"lab".parse().unwrap(), "old".parse().unwrap()).unwrap();
        assert_eq!(log_in(&mut contexts, "lab", "d:1"), "lab /c/lab-2.sso-token");
    }

    #[test]
    fn names_a_context_after_the_host() {
        assert_eq!(
            context_name_from_endpoints("https://a.example.com:7401, b:1").unwrap().as_str(),
            "a.example.com"
        );
        assert_eq!(context_name_from_endpoints("http://[::1]:7401").unwrap().as_str(), "default");
    }
}
