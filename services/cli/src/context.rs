//! Implements `meridian context`, which manages named connection settings.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use meridian_connect::contexts::update_contexts;
use meridian_connect::options::ConnectionOptions;
use meridian_sdk::settings::cluster_file::ClusterFile;
use meridian_sdk::settings::contexts::{self, Context};
use meridian_sdk::settings::credentials::Credentials;
use meridian_sdk::settings::{current_context, env_var, overriding_env_vars};
use meridian_sdk::{Client, ClientOptions, ContextName, CredentialFiles, SettingsError};
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::output;
use serde_json::{Value, json};

/// Subcommands of `meridian context`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Save a cluster's address, CA and credential files under a name. The first context you create becomes the current
    /// context.
    #[command(alias = "add")]
    Create(CreateArgs),
    /// Set the current context, which commands use when you do not specify a cluster.
    Use(ContextNameArgs),
    /// List all contexts. An asterisk marks the current context.
    List(ListArgs),
    /// Show a context's settings.
    #[command(aliases = ["get", "describe"])]
    Show(ShowArgs),
    /// Rename a context.
    Rename(RenameArgs),
    /// Delete a context. The files that it refers to are not deleted.
    Delete(ContextNameArgs),
}

/// Arguments for `context create`.
#[derive(Debug, Args)]
pub struct CreateArgs {
    /// Name of the new context.
    #[arg(value_name = "NAME")]
    name: ContextName,
    /// Replace an existing context with the same name.
    #[arg(long)]
    replace: bool,
    #[command(flatten)]
    options: ConnectionOptions,
}

/// Arguments of the subcommands that take only a context name.
#[derive(Debug, Args)]
pub struct ContextNameArgs {
    /// Name of the context.
    #[arg(value_name = "CONTEXT")]
    name: ContextName,
}

/// Arguments for `context list`.
#[derive(Debug, Args)]
pub struct ListArgs {
    /// Print JSON, one object per line.
    #[arg(long)]
    json: bool,
}

/// Arguments for `context show`.
#[derive(Debug, Args)]
pub struct ShowArgs {
    /// Name of the context. Default: the current context.
    #[arg(value_name = "CONTEXT")]
    name: Option<ContextName>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// Arguments for `context rename`.
#[derive(Debug, Args)]
pub struct RenameArgs {
    /// Name of the context to rename.
    #[arg(value_name = "CONTEXT")]
    name: ContextName,
    /// New name.
    #[arg(value_name = "NEW-NAME")]
    to: ContextName,
}

pub fn run(command: Command) -> CommandOutcome {
    match command {
        Command::Create(args) => add_context(args),
        Command::Use(ContextNameArgs { name }) => {
            update_contexts(&env_var, |contexts| contexts.select(&name))?;
            print_current_context(&name);
            Ok(CommandExitCode::Ok)
        }
        Command::List(ListArgs { json }) => list_contexts(json),
        Command::Show(args) => show_context(&args),
        Command::Rename(RenameArgs { name, to }) => {
            update_contexts(&env_var, |contexts| contexts.rename(&name, to.clone()))?;
            eprintln!("renamed context {name} to {to}");
            Ok(CommandExitCode::Ok)
        }
        Command::Delete(ContextNameArgs { name }) => {
            let was_in_use = update_contexts(&env_var, |contexts| contexts.delete(&name))?;
            eprintln!(
                "deleted context {name}{}",
                if was_in_use { "; there is no current context" } else { "" }
            );
            Ok(CommandExitCode::Ok)
        }
    }
}

fn print_current_context(name: &ContextName) {
    eprintln!("current context is {name}");
    if let [env_override, ..] = overriding_env_vars()[..] {
        eprintln!("note: the environment variable {env_override} overrides the current context");
    }
}

fn add_context(CreateArgs { name, replace, options }: CreateArgs) -> CommandOutcome {
    let base_context =
        options.context.as_ref().map(|name| contexts::load(&env_var)?.get(name).cloned()).transpose()?;
    let context = context_from_options(options, base_context.unwrap_or_default())?;
    validate_context(&context)?;
    let current_name = update_contexts(&env_var, |contexts| {
        contexts.add(name.clone(), context, replace)?;
        // Treat a current context that no longer exists as unset.
        Ok(contexts.current().ok().flatten().cloned())
    })?;
    match current_name {
        Some(current_name) if current_name == name => print_current_context(&name),
        _ => eprintln!("added context {name}; to use it: meridian context use {name}"),
    }
    Ok(CommandExitCode::Ok)
}

/// Builds a context from `options`, taking unset values from `base_context`.
fn context_from_options(
    options: ConnectionOptions,
    base_context: Context,
) -> Result<Context, CommandFailure> {
    let has_new_target = options.cluster.is_some() || !options.endpoint.is_empty();
    let (cluster, endpoints, region) = match has_new_target {
        true => (options.cluster, options.endpoint, None),
        false => (base_context.cluster, base_context.endpoints, base_context.region),
    };
    if cluster.is_none() && endpoints.is_empty() {
        return Err(CommandFailure::bad_input(
            "no cluster specified: add --endpoint https://HOST:PORT (separate several with commas) or \
             --cluster DIR/cluster.json",
        ));
    }
    let files = Credentials::from(CredentialFiles::from(options.credentials))
        .or(base_context.credentials.into())
        .files;
    let credentials = CredentialFiles {
        tls_ca: to_absolute_path(files.tls_ca)?,
        tls_cert: to_absolute_path(files.tls_cert)?,
        tls_key: to_absolute_path(files.tls_key)?,
        api_key_file: to_absolute_path(files.api_key_file)?,
    };
    Ok(Context {
        cluster: to_absolute_path(cluster)?,
        endpoints,
        region: options.region.or(region),
        tenant: options.tenant.or(base_context.tenant),
        credentials,
    })
}

/// Makes a path absolute, because a context can be used from any directory.
fn to_absolute_path(path: Option<PathBuf>) -> Result<Option<PathBuf>, CommandFailure> {
    let make_absolute = |path: PathBuf| {
        std::path::absolute(&path)
            .map_err(|error| CommandFailure::bad_input(format!("{}: {error}", path.display())))
    };
    path.map(make_absolute).transpose()
}

/// Checks that a client can be built from the context. Does not contact the cluster.
fn validate_context(context: &Context) -> Result<(), CommandFailure> {
    let endpoints = match &context.cluster {
        None if context.region.is_some() => return Err(SettingsError::RegionWithEndpoints.into()),
        None => context.endpoints.clone(),
        Some(path) => {
            let file = ClusterFile::read(path)?;
            if let Some(region) = &context.region {
                file.region(region)?;
            }
            file.regions.iter().flat_map(|region| region.endpoints()).collect()
        }
    };
    let plaintext_url = endpoints.iter().find(|url| url.starts_with("http://"));
    if let Some(url) = plaintext_url.filter(|_| context.credentials.requires_tls()) {
        return Err(CommandFailure::bad_input(format!(
            "{url} is a plaintext URL, but certificates require https://"
        )));
    }
    let options = ClientOptions { retry_for: Duration::ZERO, ..ClientOptions::default() };
    Credentials::from(context.credentials.clone()).apply(Client::connect(endpoints, options)?)?;
    Ok(())
}

fn list_contexts(json: bool) -> CommandOutcome {
    let contexts = contexts::load(&env_var)?;
    let current = current_context(&env_var, &contexts).map_err(CommandFailure::from);
    for (name, context) in contexts.iter() {
        let is_current = is_current_context(&current, name);
        if json {
            output::print_json(&context_to_json(name, context, is_current)?)?;
        } else {
            let current_marker = if is_current { '*' } else { ' ' };
            output::print_line(format_args!(
                "{current_marker} {name:<16} {}",
                describe_context_target(context)
            ))?;
        }
    }
    if !json && let Some(note) = explain_current_context(&current, overriding_env_vars().first()) {
        eprintln!("{note}");
    }
    Ok(CommandExitCode::Ok)
}

/// The name of the current context, or the error from determining it.
type CurrentContextResult = Result<Option<ContextName>, CommandFailure>;

fn is_current_context(current: &CurrentContextResult, name: &ContextName) -> bool {
    current.as_ref().is_ok_and(|current| current.as_ref() == Some(name))
}

/// Explains why there is no current context, or which environment variable selected it.
fn explain_current_context(current: &CurrentContextResult, env_override: Option<&&str>) -> Option<String> {
    match (current, env_override) {
        (Err(failure), _) => Some(format!("no current context: {}", failure.message)),
        (Ok(None), Some(env_override)) => Some(format!(
            "no current context: the environment variable {env_override} overrides all contexts"
        )),
        (Ok(None), None) => Some(
            "no current context; create one with `meridian context create`, or select one with `meridian \
             context use`"
                .to_owned(),
        ),
        (Ok(Some(name)), Some(env_override)) => {
            Some(format!("current context is {name}, selected by {env_override}"))
        }
        (Ok(Some(_)), None) => None,
    }
}

fn show_context(args: &ShowArgs) -> CommandOutcome {
    let contexts = contexts::load(&env_var)?;
    let current = current_context(&env_var, &contexts).map_err(CommandFailure::from);
    let (name, is_current) = match &args.name {
        Some(name) => (name.clone(), is_current_context(&current, name)),
        None => {
            let env_override = overriding_env_vars();
            let reason = explain_current_context(&Ok(None), env_override.first()).unwrap_or_default();
            (current?.ok_or_else(|| CommandFailure::bad_input(reason))?, true)
        }
    };
    let context_json = context_to_json(&name, contexts.get(&name)?, is_current)?;
    if args.json {
        output::print_json(&context_json)?;
        return Ok(CommandExitCode::Ok);
    }
    for (key, value) in context_json.as_object().into_iter().flatten() {
        let value = match value {
            Value::String(text) => text.clone(),
            Value::Array(items) => items.iter().filter_map(Value::as_str).collect::<Vec<_>>().join(","),
            Value::Bool(flag) => if *flag { "yes" } else { "no" }.to_owned(),
            other => other.to_string(),
        };
        output::print_line(format_args!("{key:<14} {value}"))?;
    }
    Ok(CommandExitCode::Ok)
}

fn context_to_json(name: &ContextName, context: &Context, is_current: bool) -> Result<Value, CommandFailure> {
    let mut object = json!({ "name": name, "in_use": is_current });
    let fields =
        serde_json::to_value(context).map_err(|error| CommandFailure::bad_input(error.to_string()))?;
    if let (Value::Object(object), Value::Object(fields)) = (&mut object, fields) {
        object.extend(fields);
    }
    Ok(object)
}

fn describe_context_target(context: &Context) -> String {
    let region = context.region.as_ref().map(|region| format!(" region {region}")).unwrap_or_default();
    let tenant = context.tenant.as_ref().map(|tenant| format!(" tenant {tenant}")).unwrap_or_default();
    let cluster = context.cluster.as_deref().map(Path::display).map(|path| path.to_string());
    format!("{}{region}{tenant}", cluster.unwrap_or_else(|| context.endpoints.join(",")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options_with_endpoint(url: &str) -> ConnectionOptions {
        ConnectionOptions { endpoint: vec![url.to_owned()], ..ConnectionOptions::default() }
    }

    #[test]
    fn context_inherits_from_base() {
        let mut base_options = options_with_endpoint("https://a:1");
        base_options.credentials.tls_ca = Some("ca.pem".into());
        base_options.credentials.api_key_file = Some("/ada.key".into());
        let base_context = context_from_options(base_options, Context::default()).unwrap();
        let ca = base_context.credentials.tls_ca.clone().unwrap();
        assert!(ca.is_absolute() && ca.ends_with("ca.pem"), "{}", ca.display());
        let mut billing_options = ConnectionOptions::default();
        billing_options.credentials.api_key_file = Some("/billing.key".into());
        let derived_context = context_from_options(billing_options, base_context.clone()).unwrap();
        assert_eq!(
            (&derived_context.endpoints, derived_context.credentials.tls_ca),
            (&base_context.endpoints, Some(ca))
        );
        assert_eq!(derived_context.credentials.api_key_file, Some("/billing.key".into()));
        assert!(
            context_from_options(ConnectionOptions::default(), Context::default())
                .unwrap_err()
                .message
                .contains("no cluster specified")
        );
    }

    #[test]
    fn list_explains_environment_override() {
        let selection_note_for = |current: CurrentContextResult, env_override: Option<&str>| {
            explain_current_context(&current, env_override.as_ref()).unwrap_or_default()
        };
        let prod_context = || Ok(Some("prod".parse().unwrap()));
        assert_eq!(selection_note_for(prod_context(), None), "");
        assert_eq!(
            selection_note_for(prod_context(), Some("MERIDIAN_CONTEXT")),
            "current context is prod, selected by MERIDIAN_CONTEXT"
        );
        assert!(selection_note_for(Ok(None), None).contains("`meridian context use`"));
        assert!(
            selection_note_for(Ok(None), Some("MERIDIAN_ENDPOINT")).contains("MERIDIAN_ENDPOINT overrides")
        );
        assert_eq!(
            selection_note_for(Err(CommandFailure::bad_input("no such context")), None),
            "no current context: no such context"
        );
    }

    #[test]
    fn rejects_unusable_context() {
        let get_validation_error = |options: ConnectionOptions| {
            let context = context_from_options(options, Context::default()).unwrap();
            validate_context(&context).unwrap_err().message
        };
        assert!(get_validation_error(options_with_endpoint("https://a")).contains("no port"));
        let mut plaintext_options = options_with_endpoint("http://a:1");
        plaintext_options.credentials.tls_ca = Some("/nowhere/ca.pem".into());
        assert!(get_validation_error(plaintext_options.clone()).contains("https://"));
        plaintext_options.endpoint = vec!["https://a:1".into()];
        assert!(get_validation_error(plaintext_options).contains("/nowhere/ca.pem"));
        assert_eq!(
            validate_context(
                &context_from_options(options_with_endpoint("https://a:1"), Context::default()).unwrap()
            )
            .map_err(|f| f.message),
            Ok(())
        );
    }
}
