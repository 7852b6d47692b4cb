//! `meridian tenant home`: manages the default tenant for a principal's requests.

use clap::{Args, Subcommand};
use meridian_sdk::v1::HomeTenant;
use meridian_terminal::change::{ChangeArgs, Confirm};
use meridian_terminal::exit::{CommandExitCode, CommandOutcome};
use meridian_terminal::output;

use super::{ConnectionArgs, ListArgs, service_principal};

/// Subcommands that manage home tenants.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Set a principal's home tenant, which is the default for requests that name no tenant. This does not grant any
    /// permission.
    Set(SetHomeTenantArgs),
    /// Clear a principal's home tenant. The principal's grants then determine the default tenant.
    #[command(alias = "clear")]
    Delete(ClearHomeTenantArgs),
    /// List the principals that have a home tenant.
    List(ListArgs),
}

/// Arguments for `tenant home set`.
#[derive(Debug, Args)]
pub struct SetHomeTenantArgs {
    /// Principal: service:NAME or user:NAME.
    principal: String,
    /// Name of the tenant.
    #[arg(value_name = "TENANT")]
    home: meridian_types::TenantName,
    #[command(flatten)]
    connection: ConnectionArgs,
    #[command(flatten)]
    change: ChangeArgs,
}

/// Arguments for `tenant home delete`.
#[derive(Debug, Args)]
pub struct ClearHomeTenantArgs {
    /// Principal: service:NAME or user:NAME.
    principal: String,
    #[command(flatten)]
    connection: ConnectionArgs,
    #[command(flatten)]
    change: ChangeArgs,
}

pub async fn run(command: Command) -> CommandOutcome {
    match command {
        Command::Set(SetHomeTenantArgs { principal, home, connection, change }) => {
            let principal = service_principal(&principal);
            let request =
                HomeTenant { principal: principal.clone(), tenant: home.to_string(), automatic: false };
            change
                .run(&connection.admin()?, Confirm::IfHarmful, async |admin| {
                    Ok(admin.set_home_tenant(request.clone()).await?)
                })
                .await?;
            eprintln!("the home tenant of {principal} is {home}");
        }
        Command::Delete(ClearHomeTenantArgs { principal, connection, change }) => {
            let principal = service_principal(&principal);
            let request = HomeTenant { principal: principal.clone(), ..HomeTenant::default() };
            change
                .run(&connection.admin()?, Confirm::IfHarmful, async |admin| {
                    Ok(admin.set_home_tenant(request.clone()).await?)
                })
                .await?;
            eprintln!("{principal} has no home tenant");
        }
        Command::List(ListArgs { json, connection }) => {
            for HomeTenant { principal, tenant, automatic } in connection.admin()?.list_home_tenants().await?
            {
                if json {
                    output::print_json(
                        &serde_json::json!({ "principal": principal, "tenant": tenant, "automatic": automatic }),
                    )?;
                } else {
                    let automatic_suffix = if automatic { " (automatic)" } else { "" };
                    output::print_line(format_args!("{principal:<32} {tenant}{automatic_suffix}"))?;
                }
            }
        }
    }
    Ok(CommandExitCode::Ok)
}
