//! Whom a command talks to, and how it comes in there: what options say goes before the environment, and that before the context in use.
//!
//! What a context or a `cluster.json` says of keys is for its own cluster alone: it is never shown to one that was named elsewhere.

use std::path::PathBuf;

use meridian_terminal::exit::Failure;
use meridian_types::TenantName;

use crate::cluster_file::ClusterFile;
use crate::contexts::{self, Context, ContextName, Contexts};
use crate::credentials::{CredentialFiles, Credentials, WHOM};

/// Stand in for the options of these names.
const CLUSTER: &str = "MERIDIAN_CLUSTER";
const ENDPOINT: &str = "MERIDIAN_ENDPOINT";
const CONTEXT: &str = "MERIDIAN_CONTEXT";

/// What a command line says.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct Options {
    /// Path to the cluster.json written by `meridian dev`. Default: the value of MERIDIAN_CLUSTER.
    #[arg(long, value_name = "FILE", conflicts_with = "endpoint", help_heading = WHOM)]
    pub cluster: Option<PathBuf>,
    /// Region to connect to.
    #[arg(long, value_name = "REGION", conflicts_with = "endpoint", help_heading = WHOM)]
    pub region: Option<String>,
    /// Node to connect to: https://HOST:PORT or http://HOST:PORT. To list several nodes of one region, separate them
    /// with commas or repeat the option. The region's other nodes are discovered automatically. Default: the value of
    /// MERIDIAN_ENDPOINT.
    #[arg(long, value_name = "URL", value_delimiter = ',', help_heading = WHOM)]
    pub endpoint: Vec<String>,
    /// Context (saved connection settings) to use for the options that you omit. Default: the value of
    /// MERIDIAN_CONTEXT, or the current context (see `meridian context`).
    #[arg(long, value_name = "CONTEXT", help_heading = WHOM)]
    pub context: Option<ContextName>,
    /// Tenant to operate in. Defaults to the first that applies: the context's tenant, the tenant in which you have a
    /// grant, or `default`.
    #[arg(long, value_name = "NAME", help_heading = WHOM)]
    pub tenant: Option<TenantName>,
    /// How to come in.
    #[command(flatten)]
    pub credentials: CredentialFiles,
}

/// Whom a command is to talk to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Whom {
    /// The regions of a `cluster.json`.
    Cluster(ClusterFile),
    /// Nodes of one region.
    Nodes(Vec<String>),
    /// Nobody was named.
    Nobody,
}

/// All that was said, put together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// Whom to talk to.
    pub whom: Whom,
    /// Which region of a cluster.
    pub region: Option<String>,
    /// Whose streams are meant, if that was said.
    pub tenant: Option<TenantName>,
    /// How to come in.
    pub credentials: Credentials,
    /// The context in use, if the cluster was named without it, and nothing says who calls: what it has for that was left out.
    pub left_out: Option<ContextName>,
}

/// A cluster by what names it.
enum Named {
    Cluster(PathBuf),
    Nodes(Vec<String>),
    Nobody,
}

impl Settings {
    /// Reads whatever else there is to read.
    pub fn of(options: &Options) -> Result<Self, Failure> {
        Self::new(options, &variable, &|| contexts::load(&variable))
    }

    fn new(
        options: &Options,
        variable: &dyn Fn(&str) -> Option<String>,
        contexts: &dyn Fn() -> Result<Contexts, Failure>,
    ) -> Result<Self, Failure> {
        let context = options.context.as_ref().map(|name| contexts()?.get(name).cloned()).transpose()?;
        let by_option = match (&options.cluster, &options.endpoint[..], &context) {
            (Some(file), _, _) => Some(Named::Cluster(file.clone())),
            (None, [_, ..], _) => Some(Named::Nodes(options.endpoint.clone())),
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

    /// What was asked for and would be left undone.
    fn check(&self, options: &Options) -> Result<(), Failure> {
        match &self.whom {
            Whom::Nodes(nodes) if options.credentials.are_for_tls() => {
                match nodes.iter().find(|url| url.starts_with("http://")) {
                    None => Ok(()),
                    Some(url) => Err(Failure::input(format!(
                        "--tls-ca and --tls-cert require TLS, but {url} is a plaintext URL; use {}",
                        url.replacen("http://", "https://", 1)
                    ))),
                }
            }
            Whom::Nodes(_) if self.region.is_some() => Err(Failure::input(
                "--region requires a cluster.json, because an endpoint already determines the region; \
                 add --cluster or remove --region",
            )),
            Whom::Cluster(file) => match &self.region {
                Some(name) => file.region(name).map(|_| ()),
                None => Ok(()),
            },
            _ => Ok(()),
        }
    }
}

/// A variable that says something.
pub fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// The variables that go before the context in use, those of them that are set.
pub fn variables_before_context() -> Vec<&'static str> {
    [CLUSTER, ENDPOINT, CONTEXT].into_iter().filter(|name| variable(name).is_some()).collect()
}

/// The variable that names a cluster, with what it says.
fn set_variable(
    variable: &dyn Fn(&str) -> Option<String>,
) -> Result<Option<(&'static str, String)>, Failure> {
    let set = [CLUSTER, ENDPOINT, CONTEXT].into_iter().filter_map(|name| Some((name, variable(name)?)));
    match &set.collect::<Vec<_>>()[..] {
        [] => Ok(None),
        [one] => Ok(Some(one.clone())),
        [(one, _), (other, _), ..] => Err(Failure::input(format!(
            "the environment variables {one} and {other} are both set: unset one of them, \
                 or add --cluster, --endpoint or --context"
        ))),
    }
}

/// The context that commands mean where no option names a cluster: that of the environment, or else the one that was chosen. None:
/// there is none, or the environment names a cluster otherwise.
pub fn context_in_use(
    variable: &dyn Fn(&str) -> Option<String>,
    contexts: &Contexts,
) -> Result<Option<ContextName>, Failure> {
    match set_variable(variable)? {
        None => Ok(contexts.current()?.cloned()),
        Some((CONTEXT, name)) => {
            let of_variable = |why| Failure::input(format!("{CONTEXT}: {why}"));
            let name: ContextName = name.parse().map_err(of_variable)?;
            contexts.get(&name).map_err(|failure| of_variable(failure.message))?;
            Ok(Some(name))
        }
        Some(_) => Ok(None),
    }
}

/// What the environment names, or else the context in use.
fn found(
    variable: &dyn Fn(&str) -> Option<String>,
    contexts: &dyn Fn() -> Result<Contexts, Failure>,
) -> Result<(Named, Option<Context>), Failure> {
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

/// The context that would be meant if nothing else named a cluster, if it says how to come in. No fault of its file matters here.
fn unused(
    variable: &dyn Fn(&str) -> Option<String>,
    contexts: &dyn Fn() -> Result<Contexts, Failure>,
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

    /// Of two contexts `one` is in use.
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

    fn settings(options: &Options, set: &[(&str, &str)]) -> Result<Settings, String> {
        let variable =
            |name: &str| set.iter().find(|(n, _)| *n == name).map(|(_, value)| (*value).to_owned());
        Settings::new(options, &variable, &|| Ok(contexts())).map_err(|failure| failure.message)
    }

    fn nodes(urls: &[&str]) -> Whom {
        Whom::Nodes(urls.iter().map(|url| (*url).to_owned()).collect())
    }

    fn at(endpoint: &str) -> Options {
        Options { endpoint: vec![endpoint.to_owned()], ..Options::default() }
    }

    #[test]
    fn options_go_before_the_environment_and_that_before_the_context_in_use() {
        let asked = Options { context: Some("other".parse().unwrap()), ..Options::default() };
        let one = settings(&Options::default(), &NOTHING).unwrap();
        assert_eq!((one.whom, one.tenant), (nodes(&["https://one:1"]), TenantName::new("one").ok()));
        let set = [(ENDPOINT, "a:1, b:1")];
        assert_eq!(settings(&Options::default(), &set).unwrap().whom, nodes(&["a:1", "b:1"]));
        assert_eq!(settings(&asked, &set).unwrap().whom, nodes(&["https://other:1"]));
        assert_eq!(settings(&at("c:1"), &set).unwrap().whom, nodes(&["c:1"]));
        let other = settings(&Options::default(), &[(CONTEXT, "other")]).unwrap();
        assert_eq!(other.whom, nodes(&["https://other:1"]));
        let both = settings(&Options::default(), &[(CONTEXT, "other"), (ENDPOINT, "a:1")]).unwrap_err();
        assert!(both.contains("both set"), "{both}");
        assert_eq!(settings(&at("c:1"), &[(CLUSTER, "x"), (ENDPOINT, "y")]).unwrap().whom, nodes(&["c:1"]));
        assert!(
            settings(&Options::default(), &[(CONTEXT, "none")])
                .unwrap_err()
                .contains("available contexts: one, other")
        );
    }

    #[test]
    fn a_key_is_shown_to_its_own_cluster_alone() {
        let shown = |options: &Options, set: &[(&str, &str)]| settings(options, set).unwrap().credentials;
        let of = |file: &str| Credentials::from(key(file));
        assert_eq!(shown(&Options::default(), &NOTHING), of("one"));
        assert_eq!(
            shown(&at("c:1"), &NOTHING),
            Credentials::default(),
            "not to a node that was named elsewhere"
        );
        assert_eq!(shown(&Options::default(), &[(ENDPOINT, "a:1")]), Credentials::default());
        let mut asked = at("c:1");
        asked.context = Some("other".parse().unwrap());
        assert_eq!(shown(&asked, &NOTHING), of("other"), "unless that is asked for");

        let own = [("MERIDIAN_API_KEY_FILE", "own")];
        assert_eq!(shown(&Options::default(), &own), of("own"));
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
        let left_out = |options: &Options, set: &[(&str, &str)]| {
            settings(options, set).unwrap().left_out.map(|name| name.to_string())
        };
        let one = Some("one".to_owned());
        assert_eq!(left_out(&at("c:1"), &NOTHING), one);
        assert_eq!(left_out(&Options::default(), &[(ENDPOINT, "a:1")]), one);
        assert_eq!(left_out(&at("c:1"), &[(CONTEXT, "other")]).as_deref(), Some("other"));
        assert_eq!(left_out(&Options::default(), &NOTHING), None);
        assert_eq!(left_out(&at("c:1"), &[("MERIDIAN_API_KEY_FILE", "own")]), None);
        let with_context = Options { context: Some("other".parse().unwrap()), ..at("c:1") };
        assert_eq!(left_out(&with_context, &NOTHING), None);
    }

    #[test]
    fn the_context_in_use_is_the_one_that_commands_mean() {
        let contexts = contexts();
        let in_use = |set: &[(&str, &str)]| {
            let variable =
                |name: &str| set.iter().find(|(n, _)| *n == name).map(|(_, value)| (*value).to_owned());
            let name = context_in_use(&variable, &contexts).map_err(|failure| failure.message)?;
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
        let named = Options { cluster: Some(file.clone()), ..Options::default() };
        assert_eq!(settings(&named, &own).unwrap().credentials, theirs, "the option alone is enough");
        let set = [(CLUSTER, file.to_str().unwrap()), own[0]];
        assert_eq!(settings(&Options::default(), &set).unwrap().credentials, key("own").into());
        assert_eq!(settings(&Options::default(), &set[..1]).unwrap().credentials, theirs);
        let wrong = settings(&Options { region: Some("mars".into()), ..named }, &NOTHING).unwrap_err();
        assert!(wrong.contains("available regions: us"), "{wrong}");
    }

    #[test]
    fn what_would_be_left_undone_is_refused() {
        let mut plain = at("http://a:1");
        plain.credentials.tls_ca = Some("ca.pem".into());
        assert!(settings(&plain, &NOTHING).unwrap_err().contains("use https://a:1"));
        let region = Options { region: Some("us".into()), ..Options::default() };
        assert!(settings(&region, &[(ENDPOINT, "a:1")]).unwrap_err().contains("--region"));
    }
}
