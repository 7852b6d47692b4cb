//! Defines the subcommands of `meridian schema`, and dispatches each to its module.

use meridian_terminal::exit::{CommandExitCode, CommandOutcome};

use crate::{check, config, contract, diff, versions};

/// Subcommands of `meridian schema`.
#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Add a schema to a subject as its next version. Safe to repeat. Exits with code 1 if the schema is incompatible.
    Register(versions::RegisterArgs),
    /// List subjects, or the versions of one subject.
    List(versions::ListArgs),
    /// Print a schema, selected by subject or by id.
    #[command(aliases = ["get", "describe"])]
    Show(versions::GetArgs),
    /// Show the differences between two versions of a subject, or between a version and a file.
    Diff(diff::DiffArgs),
    /// Check whether a schema is compatible with a subject or with other files, without registering it.
    #[command(override_usage = check::COMMAND_USAGE_HELP, after_help = check::EXIT_CODES_HELP)]
    Check(check::CheckArgs),
    /// Delete a subject or one of its versions. Existing events stay readable unless you add `--permanent`.
    Delete(versions::DeleteArgs),
    /// Show or change the compatibility mode and other settings of a subject or of the tenant.
    Config(config::ConfigArgs),
    /// Show or change a stream's contract: its owner, its description and the enforcement of schemas.
    Contract(contract::ContractArgs),
    /// List the publishers and consumers of a stream, with their contract violations.
    Clients(contract::ListStreamClientsArgs),
    /// Print an AsyncAPI 3.0 document of the tenant's streams, in JSON.
    Asyncapi(contract::AsyncApiArgs),
}

pub async fn run(command: Command) -> CommandOutcome {
    match command {
        Command::Check(args) => return Box::pin(check::run(args)).await,
        Command::Diff(args) => return Box::pin(diff::run(args)).await,
        Command::Register(args) => return Box::pin(versions::register_schema(args)).await,
        Command::List(args) => Box::pin(versions::list_schema_versions(args)).await?,
        Command::Show(args) => Box::pin(versions::get_schema(args)).await?,
        Command::Delete(args) => Box::pin(versions::delete_schema_versions(args)).await?,
        Command::Config(args) => Box::pin(config::run(args)).await?,
        Command::Contract(args) => Box::pin(contract::run(args)).await?,
        Command::Clients(args) => Box::pin(contract::list_stream_clients(args)).await?,
        Command::Asyncapi(args) => Box::pin(contract::export_async_api(args)).await?,
    }
    Ok(CommandExitCode::Ok)
}
