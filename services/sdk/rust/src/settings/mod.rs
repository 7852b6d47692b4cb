//! Resolves a client's endpoints and credentials from [`Settings`], the environment, contexts and cluster files.
//!
//! Credentials from a context or a `cluster.json` are sent only to the cluster that the context or file describes.
//!
//! Only the items that the crate root re-exports are a stable API. The other items exist for the `meridian` command.

pub mod cluster_file;
pub mod contexts;
pub mod credentials;
pub mod error;

use std::path::PathBuf;

use meridian_types::TenantName;

use self::cluster_file::ClusterFile;
use self::contexts::{Context, ContextName, Contexts};
use self::credentials::{CredentialFiles, Credentials};
use self::error::SettingsError;
use crate::client::Client;
use crate::options::ClientOptions;

/// The environment variable that provides the default for the `cluster` option. The next two variables do the same for
/// `endpoint` and `context`.
const CLUSTER_VAR: &str = "MERIDIAN_CLUSTER";
const ENDPOINT_VAR: &str = "MERIDIAN_ENDPOINT";
const CONTEXT_VAR: &str = "MERIDIAN_CONTEXT";
/// The environment variable that provides the default for [`Client::in_zone`].
const ZONE_VAR: &str = "MERIDIAN_ZONE";

/// The cluster to connect to and the credentials to use.
///
/// As in the `meridian` command, unset fields are filled from the `MERIDIAN_*` environment variables, a context or a `cluster.json`.
/// Fields set here take precedence over the environment, which takes precedence over the current context. Credentials from a context or
/// a `cluster.json` are sent only to that cluster.
///
/// ```no_run
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// use meridian_sdk::{ClientOptions, Settings};
///
/// let settings = Settings { context: Some("prod".parse()?), ..Settings::default() };
/// let client = settings.connect(ClientOptions::default())?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// The path of a `cluster.json`, as written by `meridian dev`. Default: `MERIDIAN_CLUSTER`.
    pub cluster: Option<PathBuf>,
    /// The region of the `cluster.json` to connect to. Required if the file lists several.
    pub region: Option<String>,
    /// Nodes of one region, as `https://HOST:PORT` or `http://HOST:PORT`. Default: `MERIDIAN_ENDPOINT`.
    pub endpoints: Vec<String>,
    /// A context created with `meridian context create`. Default: `MERIDIAN_CONTEXT`, or the current context.
    pub context: Option<ContextName>,
    /// The tenant that owns the streams. Default: the context's tenant, the tenant in which the principal has grants, or `default`.
    pub tenant: Option<TenantName>,
    /// The CA certificate, client certificate and API key.
    pub credentials: CredentialFiles,
}

impl Settings {
    /// Creates a client, like [`Client::connect`]. If these settings have no `tenant` and `options.tenant` is not
    /// `default`, the client uses `options.tenant`. `MERIDIAN_ZONE` sets [the client's zone](Client::in_zone).
    ///
    /// # Errors
    /// Fails if no cluster or region is specified, the settings contradict each other, or a file cannot be read.
    pub fn connect(&self, options: ClientOptions) -> Result<Client, SettingsError> {
        if self.cluster.is_some() && !self.endpoints.is_empty() {
            let message = "`cluster` and `endpoints` are both set; set only one of them";
            return Err(SettingsError::Invalid(message.to_owned()));
        }
        let mut resolved = self.resolve()?;
        if self.tenant.is_none() && options.tenant != TenantName::default() {
            resolved.tenant = Some(options.tenant.clone());
        }
        resolved.connect(resolved.endpoints()?, options)
    }

    /// Merges these settings with the environment variables, the saved contexts and the cluster file.
    #[doc(hidden)]
    pub fn resolve(&self) -> Result<ResolvedSettings, SettingsError> {
        ResolvedSettings::new(self, &env_var, &|| contexts::load(&env_var))
    }
}

/// The nodes that a command connects to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Destination {
    /// All regions listed in a `cluster.json`.
    Cluster(ClusterFile),
    /// Endpoints of nodes in one region.
    Nodes(Vec<String>),
    /// No cluster was specified.
    Unspecified,
}

/// The result of merging [`Settings`], the environment, the context and the cluster file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResolvedSettings {
    pub destination: Destination,
    /// The selected region of a `cluster.json`.
    pub region: Option<String>,
    /// The tenant, if one was specified.
    pub tenant: Option<TenantName>,
    /// The credentials with which the client connects.
    pub credentials: Credentials,
    /// The name of the current context, if its credentials were ignored because an option or environment variable
    /// specifies the cluster. `None` if the client has other credentials.
    pub ignored_context: Option<ContextName>,
}

/// The cluster as the user specified it: the path of a `cluster.json` that is not read yet, or node endpoints.
enum ClusterSource {
    ClusterFile(PathBuf),
    NodeEndpoints(Vec<String>),
    Unspecified,
}

impl ResolvedSettings {
    /// The endpoints of the one selected region.
    pub fn endpoints(&self) -> Result<Vec<String>, SettingsError> {
        match (&self.destination, &self.region) {
            (Destination::Unspecified, _) => Err(SettingsError::NoCluster),
            (Destination::Nodes(nodes), _) => Ok(nodes.clone()),
            (Destination::Cluster(file), Some(name)) => Ok(file.region(name)?.endpoints()),
            (Destination::Cluster(file), None) => match &file.regions[..] {
                [only_region] => Ok(only_region.endpoints()),
                _ => Err(SettingsError::NoRegion(file.joined_region_names())),
            },
        }
    }

    /// Creates a client for `endpoints`, with the resolved tenant and credentials.
    pub fn connect(&self, endpoints: Vec<String>, options: ClientOptions) -> Result<Client, SettingsError> {
        let options = ClientOptions { tenant: self.tenant.clone().unwrap_or_default(), ..options };
        let client = self.credentials.apply(Client::connect(endpoints, options)?)?;
        let client = client.in_zone(&env_var(ZONE_VAR).unwrap_or_default());
        // An anonymous client has no grants, so it has no tenant of its own to look up.
        let uses_own_tenant = self.tenant.is_none() && self.credentials.has_identity();
        Ok(if uses_own_tenant { client.in_own_tenant() } else { client })
    }

    fn new(
        options: &Settings,
        env: &dyn Fn(&str) -> Option<String>,
        contexts: &dyn Fn() -> Result<Contexts, SettingsError>,
    ) -> Result<Self, SettingsError> {
        let context = options.context.as_ref().map(|name| contexts()?.get(name).cloned()).transpose()?;
        let source_from_options = match (&options.cluster, &options.endpoints[..], &context) {
            (Some(file), _, _) => Some(ClusterSource::ClusterFile(file.clone())),
            (None, [_, ..], _) => Some(ClusterSource::NodeEndpoints(options.endpoints.clone())),
            (None, [], Some(context)) => Some(cluster_source_from_context(context)),
            (None, [], None) => None,
        };
        let is_from_options = source_from_options.is_some();
        let (source, context) = match source_from_options {
            Some(source) => (source, context),
            None => default_cluster_source(env, contexts)?,
        };
        let has_context = context.is_some();
        let context = context.unwrap_or_default();
        let mut cluster_credentials = Credentials::from(context.credentials);
        let destination = match source {
            ClusterSource::ClusterFile(path) => {
                let file = ClusterFile::read(&path)?;
                cluster_credentials = cluster_credentials.or(file.credentials.clone().into());
                Destination::Cluster(file)
            }
            ClusterSource::NodeEndpoints(nodes) => Destination::Nodes(nodes),
            ClusterSource::Unspecified => Destination::Unspecified,
        };
        let env_credentials = Credentials::from_env(env)?;
        let fallback_credentials = if is_from_options {
            cluster_credentials.or(env_credentials)
        } else {
            env_credentials.or(cluster_credentials)
        };
        let credentials = Credentials::from(options.credentials.clone()).or(fallback_credentials);
        let settings = Self {
            region: options.region.clone().or(context.region.filter(|_| options.cluster.is_none())),
            tenant: options.tenant.clone().or(context.tenant),
            ignored_context: if has_context || credentials.has_identity() {
                None
            } else {
                ignored_context_with_credentials(env, contexts)
            },
            credentials,
            destination,
        };
        settings.reject_contradictory_settings(options)?;
        Ok(settings)
    }

    /// Fails on contradictory settings: TLS files with a plaintext endpoint, a region together with explicit endpoints,
    /// or a region that the cluster file does not list.
    fn reject_contradictory_settings(&self, options: &Settings) -> Result<(), SettingsError> {
        match &self.destination {
            Destination::Nodes(nodes) if options.credentials.requires_tls() => {
                let plaintext_url = nodes.iter().find(|url| url.starts_with("http://"));
                plaintext_url.map_or(Ok(()), |url| Err(SettingsError::PlaintextEndpoint(url.clone())))
            }
            Destination::Nodes(_) if self.region.is_some() => Err(SettingsError::RegionWithEndpoints),
            Destination::Cluster(file) => match &self.region {
                Some(name) => file.region(name).map(|_| ()),
                None => Ok(()),
            },
            _ => Ok(()),
        }
    }
}

/// Returns an environment variable, treating an empty value as unset.
pub fn env_var(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Returns the names of the environment variables that are set and override the current context.
pub fn overriding_env_vars() -> Vec<&'static str> {
    [CLUSTER_VAR, ENDPOINT_VAR, CONTEXT_VAR].into_iter().filter(|name| env_var(name).is_some()).collect()
}

/// Returns the name and value of the variable that selects a cluster. Fails if more than one is set.
fn cluster_env_var(
    env: &dyn Fn(&str) -> Option<String>,
) -> Result<Option<(&'static str, String)>, SettingsError> {
    let vars =
        [CLUSTER_VAR, ENDPOINT_VAR, CONTEXT_VAR].into_iter().filter_map(|name| Some((name, env(name)?)));
    match &vars.collect::<Vec<_>>()[..] {
        [] => Ok(None),
        [first_var] => Ok(Some(first_var.clone())),
        [(first_var, _), (second_var, _), ..] => {
            Err(SettingsError::ConflictingVariables(first_var, second_var))
        }
    }
}

/// Returns the context used when no option selects a cluster: the one in `MERIDIAN_CONTEXT`, or else the saved current
/// context. Returns `None` if there is none or another variable selects the cluster.
pub fn current_context(
    env: &dyn Fn(&str) -> Option<String>,
    contexts: &Contexts,
) -> Result<Option<ContextName>, SettingsError> {
    match cluster_env_var(env)? {
        None => Ok(contexts.current()?.cloned()),
        Some((CONTEXT_VAR, name)) => {
            let context_var_error = |reason| SettingsError::Invalid(format!("{CONTEXT_VAR}: {reason}"));
            let name: ContextName = name.parse().map_err(context_var_error)?;
            contexts.get(&name).map_err(|failure| context_var_error(failure.to_string()))?;
            Ok(Some(name))
        }
        Some(_) => Ok(None),
    }
}

/// Returns the cluster selected by the environment, or else by the current context.
fn default_cluster_source(
    read_env_var: &dyn Fn(&str) -> Option<String>,
    contexts: &dyn Fn() -> Result<Contexts, SettingsError>,
) -> Result<(ClusterSource, Option<Context>), SettingsError> {
    match cluster_env_var(read_env_var)? {
        Some((CLUSTER_VAR, file)) => Ok((ClusterSource::ClusterFile(file.into()), None)),
        Some((ENDPOINT_VAR, urls)) => Ok((
            ClusterSource::NodeEndpoints(urls.split(',').map(|url| url.trim().to_owned()).collect()),
            None,
        )),
        _ => {
            let contexts = contexts()?;
            let Some(name) = current_context(read_env_var, &contexts)? else {
                return Ok((ClusterSource::Unspecified, None));
            };
            let context = contexts.get(&name)?.clone();
            Ok((cluster_source_from_context(&context), Some(context)))
        }
    }
}

/// Returns the name of the context that would have applied by default but is being ignored, if that context has
/// credentials. Returns `None` if the contexts file cannot be read.
fn ignored_context_with_credentials(
    env: &dyn Fn(&str) -> Option<String>,
    load_contexts: &dyn Fn() -> Result<Contexts, SettingsError>,
) -> Option<ContextName> {
    let contexts = load_contexts().ok()?;
    let name = match env(CONTEXT_VAR) {
        Some(name) => name.parse().ok()?,
        None => contexts.current().ok()??.clone(),
    };
    let has_credentials = contexts.get(&name).ok()?.credentials != CredentialFiles::default();
    has_credentials.then_some(name)
}

fn cluster_source_from_context(context: &Context) -> ClusterSource {
    match &context.cluster {
        Some(file) => ClusterSource::ClusterFile(file.clone()),
        None => ClusterSource::NodeEndpoints(context.endpoints.clone()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NO_VARS: [(&str, &str); 0] = [];

    fn api_key_files(file: &str) -> CredentialFiles {
        CredentialFiles { api_key_file: Some(file.into()), ..CredentialFiles::default() }
    }

    /// Returns two contexts named `one` and `other`. The first is the current context.
    fn two_test_contexts() -> Contexts {
        let mut contexts = Contexts::default();
        for name in ["one", "other"] {
            let tenant = TenantName::new(name).ok();
            let endpoints = vec![format!("https://{name}:1")];
            let context =
                Context { endpoints, tenant, credentials: api_key_files(name), ..Context::default() };
            contexts.add(name.parse().unwrap(), context, false).unwrap();
        }
        contexts
    }

    fn resolve_settings(options: &Settings, vars: &[(&str, &str)]) -> Result<ResolvedSettings, String> {
        let get_env_var =
            |name: &str| vars.iter().find(|(n, _)| *n == name).map(|(_, value)| (*value).to_owned());
        ResolvedSettings::new(options, &get_env_var, &|| Ok(two_test_contexts()))
            .map_err(|failure| failure.to_string())
    }

    fn nodes(urls: &[&str]) -> Destination {
        Destination::Nodes(urls.iter().map(|url| (*url).to_owned()).collect())
    }

    fn settings_with_endpoint(endpoint: &str) -> Settings {
        Settings { endpoints: vec![endpoint.to_owned()], ..Settings::default() }
    }

    #[test]
    fn options_override_environment_and_context() {
        let settings_with_context =
            Settings { context: Some("other".parse().unwrap()), ..Settings::default() };
        let from_current_context = resolve_settings(&Settings::default(), &NO_VARS).unwrap();
        assert_eq!(
            (from_current_context.destination, from_current_context.tenant),
            (nodes(&["https://one:1"]), TenantName::new("one").ok())
        );
        let vars = [(ENDPOINT_VAR, "a:1, b:1")];
        assert_eq!(
            resolve_settings(&Settings::default(), &vars).unwrap().destination,
            nodes(&["a:1", "b:1"])
        );
        assert_eq!(
            resolve_settings(&settings_with_context, &vars).unwrap().destination,
            nodes(&["https://other:1"])
        );
        assert_eq!(
            resolve_settings(&settings_with_endpoint("c:1"), &vars).unwrap().destination,
            nodes(&["c:1"])
        );
        let env_context_settings = resolve_settings(&Settings::default(), &[(CONTEXT_VAR, "other")]).unwrap();
        assert_eq!(env_context_settings.destination, nodes(&["https://other:1"]));
        let conflict_error =
            resolve_settings(&Settings::default(), &[(CONTEXT_VAR, "other"), (ENDPOINT_VAR, "a:1")])
                .unwrap_err();
        assert!(conflict_error.contains("both set"), "{conflict_error}");
        assert_eq!(
            resolve_settings(&settings_with_endpoint("c:1"), &[(CLUSTER_VAR, "x"), (ENDPOINT_VAR, "y")])
                .unwrap()
                .destination,
            nodes(&["c:1"])
        );
        assert!(
            resolve_settings(&Settings::default(), &[(CONTEXT_VAR, "none")])
                .unwrap_err()
                .contains("available contexts: one, other")
        );
    }

    #[test]
    fn sends_context_api_key_only_to_that_contexts_cluster() {
        let resolve_credentials =
            |options: &Settings, vars: &[(&str, &str)]| resolve_settings(options, vars).unwrap().credentials;
        let credentials_from_key_file = |file: &str| Credentials::from(api_key_files(file));
        assert_eq!(resolve_credentials(&Settings::default(), &NO_VARS), credentials_from_key_file("one"));
        assert_eq!(
            resolve_credentials(&settings_with_endpoint("c:1"), &NO_VARS),
            Credentials::default(),
            "not to a node that was named elsewhere"
        );
        assert_eq!(
            resolve_credentials(&Settings::default(), &[(ENDPOINT_VAR, "a:1")]),
            Credentials::default()
        );
        let mut settings_with_context = settings_with_endpoint("c:1");
        settings_with_context.context = Some("other".parse().unwrap());
        assert_eq!(
            resolve_credentials(&settings_with_context, &NO_VARS),
            credentials_from_key_file("other"),
            "unless the context is selected explicitly"
        );

        let key_file_env_vars = [("MERIDIAN_API_KEY_FILE", "own")];
        assert_eq!(
            resolve_credentials(&Settings::default(), &key_file_env_vars),
            credentials_from_key_file("own")
        );
        assert_eq!(
            resolve_credentials(&settings_with_context, &key_file_env_vars),
            credentials_from_key_file("other"),
            "an option, and the context that it names, override the environment"
        );
        settings_with_context.credentials = api_key_files("explicit");
        assert_eq!(
            resolve_credentials(&settings_with_context, &key_file_env_vars),
            credentials_from_key_file("explicit")
        );
    }

    #[test]
    fn records_ignored_context_without_identity() {
        let ignored_context = |options: &Settings, vars: &[(&str, &str)]| {
            resolve_settings(options, vars).unwrap().ignored_context.map(|name| name.to_string())
        };
        let current_context_name = Some("one".to_owned());
        assert_eq!(ignored_context(&settings_with_endpoint("c:1"), &NO_VARS), current_context_name);
        assert_eq!(ignored_context(&Settings::default(), &[(ENDPOINT_VAR, "a:1")]), current_context_name);
        assert_eq!(
            ignored_context(&settings_with_endpoint("c:1"), &[(CONTEXT_VAR, "other")]).as_deref(),
            Some("other")
        );
        assert_eq!(ignored_context(&Settings::default(), &NO_VARS), None);
        assert_eq!(
            ignored_context(&settings_with_endpoint("c:1"), &[("MERIDIAN_API_KEY_FILE", "own")]),
            None
        );
        let settings_with_context =
            Settings { context: Some("other".parse().unwrap()), ..settings_with_endpoint("c:1") };
        assert_eq!(ignored_context(&settings_with_context, &NO_VARS), None);
    }

    #[test]
    fn current_context_respects_environment() {
        let contexts = two_test_contexts();
        let current_context_with = |vars: &[(&str, &str)]| {
            let get_env_var =
                |name: &str| vars.iter().find(|(n, _)| *n == name).map(|(_, value)| (*value).to_owned());
            let name = current_context(&get_env_var, &contexts).map_err(|failure| failure.to_string())?;
            Ok::<_, String>(name.map(|name| name.to_string()))
        };
        assert_eq!(current_context_with(&[]), Ok(Some("one".to_owned())));
        assert_eq!(current_context_with(&[(CONTEXT_VAR, "other")]), Ok(Some("other".to_owned())));
        assert_eq!(current_context_with(&[(ENDPOINT_VAR, "a:1")]), Ok(None));
        let unknown_context_error = current_context_with(&[(CONTEXT_VAR, "othr")]).unwrap_err();
        assert!(
            unknown_context_error
                .contains("MERIDIAN_CONTEXT: context othr does not exist (did you mean other?)"),
            "{unknown_context_error}"
        );
    }

    #[test]
    fn uses_credentials_from_cluster_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("cluster.json");
        let cluster_json = r#"{"regions":[{"name":"us","nodes":[{"endpoint":"https://127.0.0.1:1"}]}],"api_key_file":"owner.key"}"#;
        std::fs::write(&file, cluster_json).unwrap();
        let key_file_env_vars = [("MERIDIAN_API_KEY_FILE", "own")];
        let file_credentials = Credentials::from(api_key_files("owner.key").relative_to(dir.path()));
        let cluster_settings = Settings { cluster: Some(file.clone()), ..Settings::default() };
        assert_eq!(
            resolve_settings(&cluster_settings, &key_file_env_vars).unwrap().credentials,
            file_credentials,
            "the option alone is enough"
        );
        let vars = [(CLUSTER_VAR, file.to_str().unwrap()), key_file_env_vars[0]];
        assert_eq!(
            resolve_settings(&Settings::default(), &vars).unwrap().credentials,
            api_key_files("own").into()
        );
        assert_eq!(resolve_settings(&Settings::default(), &vars[..1]).unwrap().credentials, file_credentials);
        let error = resolve_settings(&Settings { region: Some("mars".into()), ..cluster_settings }, &NO_VARS)
            .unwrap_err();
        assert!(error.contains("available regions: us"), "{error}");
    }

    #[tokio::test]
    async fn connects_to_one_region_of_a_cluster_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("cluster.json");
        let text = r#"{"regions":[{"name":"us","nodes":[{"endpoint":"http://127.0.0.1:1"}]},
            {"name":"eu","nodes":[{"endpoint":"http://127.0.0.1:2"}]}]}"#;
        std::fs::write(&file, text).unwrap();
        let cluster = Settings { cluster: Some(file), ..Settings::default() };
        let no_region_result = resolve_settings(&cluster, &NO_VARS).unwrap().endpoints();
        assert_eq!(no_region_result, Err(SettingsError::NoRegion("us, eu".to_owned())));

        let eu_settings =
            resolve_settings(&Settings { region: Some("eu".into()), ..cluster.clone() }, &NO_VARS).unwrap();
        let client = eu_settings.connect(eu_settings.endpoints().unwrap(), ClientOptions::default()).unwrap();
        assert!(client.endpoints().contains("127.0.0.1:2"), "{}", client.endpoints());

        let conflicting_settings = Settings { endpoints: vec!["http://127.0.0.1:1".into()], ..cluster };
        assert!(matches!(
            conflicting_settings.connect(ClientOptions::default()),
            Err(SettingsError::Invalid(_))
        ));
    }

    #[test]
    fn rejects_ca_without_tls_and_region_without_cluster_file() {
        let mut plaintext_settings = settings_with_endpoint("http://a:1");
        plaintext_settings.credentials.tls_ca = Some("ca.pem".into());
        assert!(
            resolve_settings(&plaintext_settings, &NO_VARS)
                .unwrap_err()
                .contains("http://a:1 is a plaintext URL")
        );
        let region = Settings { region: Some("us".into()), ..Settings::default() };
        assert!(
            resolve_settings(&region, &[(ENDPOINT_VAR, "a:1")])
                .unwrap_err()
                .contains("requires a cluster.json")
        );
    }
}
