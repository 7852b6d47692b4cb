//! Resolves a client's endpoints and credentials from [`Settings`], the environment, contexts and cluster files.
//!
//! Credentials from a context or a `cluster.json` are sent only to that cluster. The items that the crate root does not re-export exist
//! for the `meridian` command, and are not a stable API.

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

/// Environment variables that provide defaults for the options of the same name.
const CLUSTER: &str = "MERIDIAN_CLUSTER";
const ENDPOINT: &str = "MERIDIAN_ENDPOINT";
const CONTEXT: &str = "MERIDIAN_CONTEXT";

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
    /// A context created with `meridian context add`. Default: `MERIDIAN_CONTEXT`, or the current context.
    pub context: Option<ContextName>,
    /// The tenant that owns the streams. Default: the context's tenant, the tenant in which the principal has grants, or `default`.
    pub tenant: Option<TenantName>,
    /// The CA certificate, client certificate and API key.
    pub credentials: CredentialFiles,
}

impl Settings {
    /// Creates a client, like [`Client::connect`]. If `tenant` is unset, an `options.tenant` other than `default` takes its place.
    ///
    /// # Errors
    /// No cluster or region is specified, the settings contradict each other, or a file cannot be read.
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

    /// Reads the environment, the contexts and the cluster file.
    #[doc(hidden)]
    pub fn resolve(&self) -> Result<Resolved, SettingsError> {
        Resolved::new(self, &variable, &|| contexts::load(&variable))
    }
}

/// The nodes that a command connects to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Whom {
    /// All regions listed in a `cluster.json`.
    Cluster(ClusterFile),
    /// Endpoints of nodes in one region.
    Nodes(Vec<String>),
    /// No cluster was specified.
    Nobody,
}

/// The result of merging [`Settings`], the environment, the context and the cluster file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Resolved {
    pub whom: Whom,
    /// The selected region of a `cluster.json`.
    pub region: Option<String>,
    /// The tenant, if one was specified.
    pub tenant: Option<TenantName>,
    /// The credential options.
    pub credentials: Credentials,
    /// The current context, if its credentials were ignored because the cluster was specified separately and no other
    /// identity was given.
    pub left_out: Option<ContextName>,
}

/// A reference to a cluster, before its file is read.
enum Named {
    Cluster(PathBuf),
    Nodes(Vec<String>),
    Nobody,
}

impl Resolved {
    /// The endpoints of the one selected region.
    pub fn endpoints(&self) -> Result<Vec<String>, SettingsError> {
        match (&self.whom, &self.region) {
            (Whom::Nobody, _) => Err(SettingsError::NoCluster),
            (Whom::Nodes(nodes), _) => Ok(nodes.clone()),
            (Whom::Cluster(file), Some(name)) => Ok(file.region(name)?.endpoints()),
            (Whom::Cluster(file), None) => match &file.regions[..] {
                [only] => Ok(only.endpoints()),
                _ => Err(SettingsError::NoRegion(file.names())),
            },
        }
    }

    /// Creates a client for `endpoints`, with the resolved tenant and credentials.
    pub fn connect(&self, endpoints: Vec<String>, options: ClientOptions) -> Result<Client, SettingsError> {
        let options = ClientOptions { tenant: self.tenant.clone().unwrap_or_default(), ..options };
        let client = self.credentials.apply(Client::connect(endpoints, options)?)?;
        // An anonymous client has no grants, so it has no tenant of its own to look up.
        let uses_own_tenant = self.tenant.is_none() && self.credentials.name_somebody();
        Ok(if uses_own_tenant { client.in_own_tenant() } else { client })
    }

    fn new(
        options: &Settings,
        variable: &dyn Fn(&str) -> Option<String>,
        contexts: &dyn Fn() -> Result<Contexts, SettingsError>,
    ) -> Result<Self, SettingsError> {
        let context = options.context.as_ref().map(|name| contexts()?.get(name).cloned()).transpose()?;
        let by_option = match (&options.cluster, &options.endpoints[..], &context) {
            (Some(file), _, _) => Some(Named::Cluster(file.clone())),
            (None, [_, ..], _) => Some(Named::Nodes(options.endpoints.clone())),
            (None, [], Some(context)) => Some(named_by(context)),
            (None, [], None) => None,
        };
        let is_by_option = by_option.is_some();
        let (named, context) = match by_option {
            Some(named) => (named, context),
            None => found(variable, contexts)?,
        };
        let has_context = context.is_some();
        let context = context.unwrap_or_default();
        let mut belonging = Credentials::from(context.credentials);
        let whom = match named {
            Named::Cluster(path) => {
                let file = ClusterFile::read(&path)?;
                belonging = belonging.or(file.credentials.clone().into());
                Whom::Cluster(file)
            }
            Named::Nodes(nodes) => Whom::Nodes(nodes),
            Named::Nobody => Whom::Nobody,
        };
        let of_environment = Credentials::of_environment(variable)?;
        let rest = if is_by_option { belonging.or(of_environment) } else { of_environment.or(belonging) };
        let credentials = Credentials::from(options.credentials.clone()).or(rest);
        let settings = Self {
            region: options.region.clone().or(context.region.filter(|_| options.cluster.is_none())),
            tenant: options.tenant.clone().or(context.tenant),
            left_out: if has_context || credentials.name_somebody() {
                None
            } else {
                unused(variable, contexts)
            },
            credentials,
            whom,
        };
        settings.check(options)?;
        Ok(settings)
    }

    /// Rejects settings that would have no effect.
    fn check(&self, options: &Settings) -> Result<(), SettingsError> {
        match &self.whom {
            Whom::Nodes(nodes) if options.credentials.are_for_tls() => {
                let plaintext = nodes.iter().find(|url| url.starts_with("http://"));
                plaintext.map_or(Ok(()), |url| Err(SettingsError::PlaintextEndpoint(url.clone())))
            }
            Whom::Nodes(_) if self.region.is_some() => Err(SettingsError::RegionWithEndpoints),
            Whom::Cluster(file) => match &self.region {
                Some(name) => file.region(name).map(|_| ()),
                None => Ok(()),
            },
            _ => Ok(()),
        }
    }
}

/// Returns an environment variable, treating an empty value as unset.
pub fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Returns the variables that are set and override the current context.
pub fn variables_before_context() -> Vec<&'static str> {
    [CLUSTER, ENDPOINT, CONTEXT].into_iter().filter(|name| variable(name).is_some()).collect()
}

/// Returns the name and value of the variable that selects a cluster. Fails if more than one is set.
fn set_variable(
    variable: &dyn Fn(&str) -> Option<String>,
) -> Result<Option<(&'static str, String)>, SettingsError> {
    let set = [CLUSTER, ENDPOINT, CONTEXT].into_iter().filter_map(|name| Some((name, variable(name)?)));
    match &set.collect::<Vec<_>>()[..] {
        [] => Ok(None),
        [one] => Ok(Some(one.clone())),
        [(one, _), (other, _), ..] => Err(SettingsError::ConflictingVariables(one, other)),
    }
}

/// Returns the context used when no option selects a cluster: the one in `MERIDIAN_CONTEXT`, or else the saved current
/// context. Returns `None` if there is none or another variable selects the cluster.
pub fn context_in_use(
    variable: &dyn Fn(&str) -> Option<String>,
    contexts: &Contexts,
) -> Result<Option<ContextName>, SettingsError> {
    match set_variable(variable)? {
        None => Ok(contexts.current()?.cloned()),
        Some((CONTEXT, name)) => {
            let of_variable = |why| SettingsError::Invalid(format!("{CONTEXT}: {why}"));
            let name: ContextName = name.parse().map_err(of_variable)?;
            contexts.get(&name).map_err(|failure| of_variable(failure.to_string()))?;
            Ok(Some(name))
        }
        Some(_) => Ok(None),
    }
}

/// Returns the cluster selected by the environment, or else by the current context.
fn found(
    variable: &dyn Fn(&str) -> Option<String>,
    contexts: &dyn Fn() -> Result<Contexts, SettingsError>,
) -> Result<(Named, Option<Context>), SettingsError> {
    match set_variable(variable)? {
        Some((CLUSTER, file)) => Ok((Named::Cluster(file.into()), None)),
        Some((ENDPOINT, urls)) => {
            Ok((Named::Nodes(urls.split(',').map(|url| url.trim().to_owned()).collect()), None))
        }
        _ => {
            let contexts = contexts()?;
            let Some(name) = context_in_use(variable, &contexts)? else { return Ok((Named::Nobody, None)) };
            let context = contexts.get(&name)?.clone();
            Ok((named_by(&context), Some(context)))
        }
    }
}

/// Returns the context that would apply by default, if it has credentials. Errors in the contexts file are ignored.
fn unused(
    variable: &dyn Fn(&str) -> Option<String>,
    contexts: &dyn Fn() -> Result<Contexts, SettingsError>,
) -> Option<ContextName> {
    let contexts = contexts().ok()?;
    let name = match variable(CONTEXT) {
        Some(name) => name.parse().ok()?,
        None => contexts.current().ok()??.clone(),
    };
    let says_how = contexts.get(&name).ok()?.credentials != CredentialFiles::default();
    says_how.then_some(name)
}

fn named_by(context: &Context) -> Named {
    match &context.cluster {
        Some(file) => Named::Cluster(file.clone()),
        None => Named::Nodes(context.endpoints.clone()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOTHING: [(&str, &str); 0] = [];

    fn key(file: &str) -> CredentialFiles {
        CredentialFiles { api_key_file: Some(file.into()), ..CredentialFiles::default() }
    }

    /// Returns two contexts, of which `one` is current.
    fn contexts() -> Contexts {
        let mut contexts = Contexts::default();
        for name in ["one", "other"] {
            let tenant = TenantName::new(name).ok();
            let endpoints = vec![format!("https://{name}:1")];
            let context = Context { endpoints, tenant, credentials: key(name), ..Context::default() };
            contexts.add(name.parse().unwrap(), context, false).unwrap();
        }
        contexts
    }

    fn settings(options: &Settings, set: &[(&str, &str)]) -> Result<Resolved, String> {
        let variable =
            |name: &str| set.iter().find(|(n, _)| *n == name).map(|(_, value)| (*value).to_owned());
        Resolved::new(options, &variable, &|| Ok(contexts())).map_err(|failure| failure.to_string())
    }

    fn nodes(urls: &[&str]) -> Whom {
        Whom::Nodes(urls.iter().map(|url| (*url).to_owned()).collect())
    }

    fn at(endpoint: &str) -> Settings {
        Settings { endpoints: vec![endpoint.to_owned()], ..Settings::default() }
    }

    #[test]
    fn options_go_before_the_environment_and_that_before_the_context_in_use() {
        let asked = Settings { context: Some("other".parse().unwrap()), ..Settings::default() };
        let one = settings(&Settings::default(), &NOTHING).unwrap();
        assert_eq!((one.whom, one.tenant), (nodes(&["https://one:1"]), TenantName::new("one").ok()));
        let set = [(ENDPOINT, "a:1, b:1")];
        assert_eq!(settings(&Settings::default(), &set).unwrap().whom, nodes(&["a:1", "b:1"]));
        assert_eq!(settings(&asked, &set).unwrap().whom, nodes(&["https://other:1"]));
        assert_eq!(settings(&at("c:1"), &set).unwrap().whom, nodes(&["c:1"]));
        let other = settings(&Settings::default(), &[(CONTEXT, "other")]).unwrap();
        assert_eq!(other.whom, nodes(&["https://other:1"]));
        let both = settings(&Settings::default(), &[(CONTEXT, "other"), (ENDPOINT, "a:1")]).unwrap_err();
        assert!(both.contains("both set"), "{both}");
        assert_eq!(settings(&at("c:1"), &[(CLUSTER, "x"), (ENDPOINT, "y")]).unwrap().whom, nodes(&["c:1"]));
        assert!(
            settings(&Settings::default(), &[(CONTEXT, "none")])
                .unwrap_err()
                .contains("available contexts: one, other")
        );
    }

    #[test]
    fn a_key_is_shown_to_its_own_cluster_alone() {
        let shown = |options: &Settings, set: &[(&str, &str)]| settings(options, set).unwrap().credentials;
        let of = |file: &str| Credentials::from(key(file));
        assert_eq!(shown(&Settings::default(), &NOTHING), of("one"));
        assert_eq!(
            shown(&at("c:1"), &NOTHING),
            Credentials::default(),
            "not to a node that was named elsewhere"
        );
        assert_eq!(shown(&Settings::default(), &[(ENDPOINT, "a:1")]), Credentials::default());
        let mut asked = at("c:1");
        asked.context = Some("other".parse().unwrap());
        assert_eq!(shown(&asked, &NOTHING), of("other"), "unless that is asked for");

        let own = [("MERIDIAN_API_KEY_FILE", "own")];
        assert_eq!(shown(&Settings::default(), &own), of("own"));
        assert_eq!(
            shown(&asked, &own),
            of("other"),
            "an option goes before the environment, and so does what it names"
        );
        asked.credentials = key("said");
        assert_eq!(shown(&asked, &own), of("said"));
    }

    #[test]
    fn what_was_left_out_is_known_where_nobody_is_named() {
        let left_out = |options: &Settings, set: &[(&str, &str)]| {
            settings(options, set).unwrap().left_out.map(|name| name.to_string())
        };
        let one = Some("one".to_owned());
        assert_eq!(left_out(&at("c:1"), &NOTHING), one);
        assert_eq!(left_out(&Settings::default(), &[(ENDPOINT, "a:1")]), one);
        assert_eq!(left_out(&at("c:1"), &[(CONTEXT, "other")]).as_deref(), Some("other"));
        assert_eq!(left_out(&Settings::default(), &NOTHING), None);
        assert_eq!(left_out(&at("c:1"), &[("MERIDIAN_API_KEY_FILE", "own")]), None);
        let with_context = Settings { context: Some("other".parse().unwrap()), ..at("c:1") };
        assert_eq!(left_out(&with_context, &NOTHING), None);
    }

    #[test]
    fn the_context_in_use_is_the_one_that_commands_mean() {
        let contexts = contexts();
        let in_use = |set: &[(&str, &str)]| {
            let variable =
                |name: &str| set.iter().find(|(n, _)| *n == name).map(|(_, value)| (*value).to_owned());
            let name = context_in_use(&variable, &contexts).map_err(|failure| failure.to_string())?;
            Ok::<_, String>(name.map(|name| name.to_string()))
        };
        assert_eq!(in_use(&[]), Ok(Some("one".to_owned())));
        assert_eq!(in_use(&[(CONTEXT, "other")]), Ok(Some("other".to_owned())));
        assert_eq!(in_use(&[(ENDPOINT, "a:1")]), Ok(None));
        let unknown = in_use(&[(CONTEXT, "othr")]).unwrap_err();
        assert!(
            unknown.contains("MERIDIAN_CONTEXT: context othr does not exist (did you mean other?)"),
            "{unknown}"
        );
    }

    #[test]
    fn a_cluster_file_says_how_to_come_in() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("cluster.json");
        let text = r#"{"regions":[{"name":"us","nodes":[{"endpoint":"https://127.0.0.1:1"}]}],"api_key_file":"owner.key"}"#;
        std::fs::write(&file, text).unwrap();
        let own = [("MERIDIAN_API_KEY_FILE", "own")];
        let theirs = Credentials::from(key("owner.key").within(folder.path()));
        let named = Settings { cluster: Some(file.clone()), ..Settings::default() };
        assert_eq!(settings(&named, &own).unwrap().credentials, theirs, "the option alone is enough");
        let set = [(CLUSTER, file.to_str().unwrap()), own[0]];
        assert_eq!(settings(&Settings::default(), &set).unwrap().credentials, key("own").into());
        assert_eq!(settings(&Settings::default(), &set[..1]).unwrap().credentials, theirs);
        let wrong = settings(&Settings { region: Some("mars".into()), ..named }, &NOTHING).unwrap_err();
        assert!(wrong.contains("available regions: us"), "{wrong}");
    }

    #[tokio::test]
    async fn connects_to_one_region_of_a_cluster_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("cluster.json");
        let text = r#"{"regions":[{"name":"us","nodes":[{"endpoint":"http://127.0.0.1:1"}]},
            {"name":"eu","nodes":[{"endpoint":"http://127.0.0.1:2"}]}]}"#;
        std::fs::write(&file, text).unwrap();
        let cluster = Settings { cluster: Some(file), ..Settings::default() };
        let no_region = settings(&cluster, &NOTHING).unwrap().endpoints();
        assert_eq!(no_region, Err(SettingsError::NoRegion("us, eu".to_owned())));

        let eu = settings(&Settings { region: Some("eu".into()), ..cluster.clone() }, &NOTHING).unwrap();
        let client = eu.connect(eu.endpoints().unwrap(), ClientOptions::default()).unwrap();
        assert!(client.endpoints().contains("127.0.0.1:2"), "{}", client.endpoints());

        let both = Settings { endpoints: vec!["http://127.0.0.1:1".into()], ..cluster };
        assert!(matches!(both.connect(ClientOptions::default()), Err(SettingsError::Invalid(_))));
    }

    #[test]
    fn what_would_be_left_undone_is_refused() {
        let mut plain = at("http://a:1");
        plain.credentials.tls_ca = Some("ca.pem".into());
        assert!(settings(&plain, &NOTHING).unwrap_err().contains("http://a:1 is a plaintext URL"));
        let region = Settings { region: Some("us".into()), ..Settings::default() };
        assert!(settings(&region, &[(ENDPOINT, "a:1")]).unwrap_err().contains("requires a cluster.json"));
    }
}
