//! `meridian auth`: shows the caller's identity and checks permissions.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use meridian_access::Permission;
use meridian_node::config::NodeConfig;
use meridian_node::{data_dir, owner_key};
use meridian_sdk::v1;
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::{human, output, timestamp};
use serde::Serialize;

use super::ConnectionArgs;

/// Authentication and authorization commands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Show the authenticated principal, its groups and its grants.
    Whoami(WhoAmIArgs),
    /// Check whether you or another principal have a permission. Exits with code 1 if the permission is denied.
    #[command(visible_alias = "can-i")]
    Can(CheckPermissionArgs),
    /// Recover access after all API keys with the owner role are lost. Run this command on a founder node; it writes a
    /// new owner API key to the node's data directory.
    #[command(visible_alias = "recover-owner")]
    NewOwner(CreateOwnerKeyArgs),
}

/// Arguments for `auth whoami`.
#[derive(Debug, Args)]
pub struct WhoAmIArgs {
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connection: ConnectionArgs,
}

/// Arguments for `auth can`.
#[derive(Debug, Args)]
pub struct CheckPermissionArgs {
    #[arg(help = format!("Permission to check: {}", human::join_with_or(Permission::ALL.iter().map(|one| one.as_str()))))]
    permission: Permission,
    /// Resource to check: STREAM, STREAM@GROUP, PREFIX*, TENANT/STREAM, TENANT/* or cluster.
    resource: String,
    /// Check another principal instead of yourself: user:NAME, service:NAME or group:NAME.
    #[arg(long = "as", value_name = "PRINCIPAL")]
    principal: Option<String>,
    #[command(flatten)]
    connection: ConnectionArgs,
}

/// Arguments for `auth new-owner`.
#[derive(Debug, Args)]
pub struct CreateOwnerKeyArgs {
    /// Configuration file of a founder, one of the nodes that bootstrapped the cluster.
    #[arg(long, value_name = "FILE", default_value = "node.toml")]
    config: PathBuf,
}

#[derive(Serialize)]
pub(crate) struct CallerIdentity {
    principal: Option<String>,
    #[serde(rename = "api_key")]
    api_key_id: Option<String>,
    #[serde(rename = "expires_at_ms")]
    api_key_expires_at_ms: Option<u64>,
    certificate_expires_at_ms: Option<u64>,
    grants: Vec<super::grant::GrantRow>,
    /// The default tenant for commands that name none. `None` if it is ambiguous.
    #[serde(rename = "tenant")]
    default_tenant: Option<String>,
    groups: Vec<String>,
    token_issuer: Option<String>,
    token_expires_at_ms: Option<u64>,
}

impl From<v1::WhoAmIResponse> for CallerIdentity {
    fn from(identity: v1::WhoAmIResponse) -> Self {
        let none_if_empty = |text: String| (!text.is_empty()).then_some(text);
        let none_if_zero = |ms: u64| (ms > 0).then_some(ms);
        Self {
            principal: none_if_empty(identity.principal),
            api_key_id: none_if_empty(identity.api_key_id),
            api_key_expires_at_ms: none_if_zero(identity.api_key_expires_at_ms),
            certificate_expires_at_ms: none_if_zero(identity.certificate_expires_at_ms),
            grants: identity.grants.into_iter().map(Into::into).collect(),
            default_tenant: none_if_empty(identity.tenant),
            groups: identity.groups,
            token_issuer: none_if_empty(identity.token_issuer),
            token_expires_at_ms: none_if_zero(identity.token_expires_at_ms),
        }
    }
}

pub async fn run(command: Command) -> CommandOutcome {
    match command {
        Command::Whoami(args) => who_am_i(args).await,
        Command::Can(args) => check_permission(args).await,
        Command::NewOwner(args) => create_owner_key(&args),
    }
}

async fn who_am_i(args: WhoAmIArgs) -> CommandOutcome {
    let identity_row = CallerIdentity::from(args.connection.admin()?.who_am_i().await?);
    if args.json {
        output::print_json(&identity_row)?;
        return Ok(CommandExitCode::Ok);
    }
    let Some(principal) = identity_row.principal else {
        output::print_line("anonymous: authentication is disabled on this cluster")?;
        return Ok(CommandExitCode::Ok);
    };
    output::print_line(&principal)?;
    if let Some(key) = identity_row.api_key_id {
        let expiry = identity_row.api_key_expires_at_ms.map_or("does not expire".to_owned(), |expiry| {
            format!("expires {}", timestamp::format_utc(expiry))
        });
        output::print_line(format_args!("API key {key}, {expiry}"))?;
    }
    if let Some(expiry) = identity_row.certificate_expires_at_ms {
        output::print_line(format_args!("certificate, expires {}", timestamp::format_utc(expiry)))?;
    }
    if let (Some(issuer), Some(expiry)) = (identity_row.token_issuer, identity_row.token_expires_at_ms) {
        output::print_line(format_args!(
            "access token from {issuer}, expires {}",
            timestamp::format_utc(expiry)
        ))?;
    }
    for group in &identity_row.groups {
        output::print_line(format_args!("member of {group}"))?;
    }
    for grant in &identity_row.grants {
        let source =
            if grant.principal == principal { String::new() } else { format!(" (from {})", grant.principal) };
        output::print_line(format_args!("{} on {}{source}", grant.role, grant.resource))?;
    }
    if let Some(tenant) = identity_row.default_tenant {
        output::print_line(format_args!("tenant {tenant}"))?;
    } else {
        eprintln!(
            "you have no default tenant, so requests must name a tenant and Kafka clients see no topics. \
             Set one with `meridian tenant home set`"
        );
    }
    Ok(CommandExitCode::Ok)
}

async fn check_permission(args: CheckPermissionArgs) -> CommandOutcome {
    let (admin, resource) =
        (args.connection.admin()?, args.connection.qualified_resource(&args.resource).await?);
    let response = admin.check_access(args.principal.as_deref(), args.permission.as_str(), &resource).await?;
    if response.allowed {
        output::print_line("yes")?;
        return Ok(CommandExitCode::Ok);
    }
    output::print_line(format_args!("no: {}", response.why))?;
    Ok(CommandExitCode::CheckFailed)
}

fn create_owner_key(args: &CreateOwnerKeyArgs) -> CommandOutcome {
    let config =
        NodeConfig::load(&args.config).map_err(|error| CommandFailure::bad_input(error.to_string()))?;
    data_dir::read_identity(&config).map_err(|error| CommandFailure::bad_input(error.to_string()))?;
    if !config.is_founder() {
        return Err(CommandFailure::bad_input(format!(
            "cannot create an owner API key: node {} is not a founder; run this command on a node that \
             is listed in cluster.nodes",
            config.node.id
        )));
    }
    let path = owner_key::owner_key_file_path(&config);
    if path.exists() {
        return Err(CommandFailure::bad_input(format!(
            "{} already exists and contains an API key with the owner role; use that key, or move the file first",
            path.display()
        )));
    }
    owner_key::create_owner_key(&config)
        .map_err(|error| CommandFailure::bad_input(format!("cannot create {}: {error}", path.display())))?;
    output::print_line(format_args!(
        "wrote an API key with the owner role to {} (only you can read the file). A running node accepts \
         the key within seconds. If the node is stopped, start it",
        path.display()
    ))?;
    Ok(CommandExitCode::Ok)
}
