//! Implements `meridian service-account`, which creates, lists and deletes service accounts.

use clap::{Args, Subcommand};
use meridian_terminal::exit::{CommandExitCode, CommandOutcome};
use meridian_terminal::output;

use super::{ConnectionArgs, DeleteArgs, ListArgs, report_deletion, service_principal};

/// Service account commands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Create a service account, or update the description of an existing one.
    Create(CreateServiceAccountArgs),
    /// List all service accounts.
    List(ListArgs),
    /// Delete a service account with its API keys, grants and quota. The account's open gRPC streams are closed within
    /// seconds.
    Delete(DeleteArgs<DeleteServiceAccountArgs>),
}

/// Arguments for `service-account create`.
#[derive(Debug, Args)]
pub struct CreateServiceAccountArgs {
    /// Name of the service account: NAME or service:NAME.
    name: String,
    /// Description of the account. If omitted, an existing description is unchanged.
    #[arg(long, value_name = "TEXT", default_value = "")]
    description: String,
    #[command(flatten)]
    connection: ConnectionArgs,
}

/// Arguments for `service-account delete`.
#[derive(Debug, Args)]
pub struct DeleteServiceAccountArgs {
    /// Name of the service account: NAME or service:NAME.
    name: String,
    #[command(flatten)]
    connection: ConnectionArgs,
}

pub async fn run(command: Command) -> CommandOutcome {
    match command {
        Command::Create(CreateServiceAccountArgs { name, description, connection }) => {
            let name = service_principal(&name);
            let was_created = connection.admin()?.create_service_account(&name, &description).await?;
            if was_created {
                eprintln!("created {name}");
            } else {
                eprintln!("{name} already exists");
            }
        }
        Command::Delete(DeleteArgs {
            command_args: DeleteServiceAccountArgs { name, connection },
            ignore_not_found,
        }) => {
            let name = service_principal(&name);
            let was_deleted = connection.admin()?.delete_service_account(&name).await?;
            return report_deletion(was_deleted, ignore_not_found, "deleted", name);
        }
        Command::List(ListArgs { json, connection }) => {
            for row in connection.admin()?.list_service_accounts().await? {
                let (name, description, created_at_ms) = (row.name, row.description, row.created_at_ms);
                match json {
                    true => output::print_json(&serde_json::json!({
                        "name": name, "description": description, "created_at_ms": created_at_ms
                    }))?,
                    false => output::print_line(format!("{name:<32} {description}").trim_end())?,
                }
            }
        }
    }
    Ok(CommandExitCode::Ok)
}
