//! Implements `meridian service-account`, which creates, lists and deletes service accounts.

use clap::{Args, Subcommand};
use meridian_terminal::change::{ChangeArgs, Confirm};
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
    #[command(flatten)]
    change: ChangeArgs,
}

/// Arguments for `service-account delete`.
#[derive(Debug, Args)]
pub struct DeleteServiceAccountArgs {
    /// Name of the service account: NAME or service:NAME.
    name: String,
    #[command(flatten)]
    connection: ConnectionArgs,
    #[command(flatten)]
    change: ChangeArgs,
}

pub async fn run(command: Command) -> CommandOutcome {
    match command {
        Command::Create(CreateServiceAccountArgs { name, description, connection, change }) => {
            let name = service_principal(&name);
            let was_created = change
                .run(&connection.admin()?, Confirm::IfHarmful, async |admin| {
                    Ok(admin.create_service_account(&name, &description).await?)
                })
                .await?;
            if was_created {
                eprintln!("created {name}");
            } else {
                eprintln!("{name} already exists");
            }
        }
        Command::Delete(DeleteArgs {
            command_args: DeleteServiceAccountArgs { name, connection, change },
            ignore_not_found,
        }) => {
            let name = service_principal(&name);
            return change
                .run(&connection.admin()?, Confirm::IfHarmful, async |admin| {
                    report_deletion(
                        admin.delete_service_account(&name).await?,
                        ignore_not_found,
                        "deleted",
                        &name,
                    )
                })
                .await;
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
