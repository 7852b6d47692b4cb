//! Implements `meridian grant`, which assigns roles on resources to principals.

use clap::{Args, Subcommand};
use meridian_access::Role;
use meridian_sdk::v1;
use meridian_terminal::change::{ChangeArgs, Confirm};
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::{human, output, suggest};
use serde::Serialize;

use super::{ConnectionArgs, DeleteArgs, ListArgs};

/// Grant commands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Grant a role to a user, service account or group. Succeeds if the grant already exists.
    Create(GrantArgs),
    /// List your own grants and the grants that you have permission to delete.
    List(ListArgs),
    /// Revoke a role from a user, service account or group. Open gRPC streams that depend on the role are closed within
    /// seconds.
    Delete(DeleteArgs<GrantArgs>),
}

/// Arguments that identify one grant, for `grant create` and `grant delete`.
#[derive(Debug, Args)]
pub struct GrantArgs {
    /// Principal: user:NAME@example.com, service:NAME, or group:NAME for a group of your identity provider.
    principal: String,
    #[arg(help = format!("Role: {}", human::join_with_or(Role::ALL.iter().map(|role| role.as_str()))))]
    role: Role,
    /// Resource that the role applies to: STREAM, STREAM@GROUP, PREFIX*, TENANT/STREAM, TENANT/* or cluster. The stream
    /// does not have to exist yet. For the billing role, the resource must be `cluster`.
    resource: String,
    #[command(flatten)]
    connection: ConnectionArgs,
    #[command(flatten)]
    change: ChangeArgs,
}

impl GrantArgs {
    async fn to_proto(&self) -> Result<v1::Grant, CommandFailure> {
        let resource = self.connection.qualified_resource(&self.resource).await?;
        Ok(v1::Grant { principal: self.principal.clone(), role: self.role.to_string(), resource })
    }
}

/// A grant in command output.
#[derive(Debug, Serialize)]
pub struct GrantRow {
    /// The principal that holds the role.
    pub principal: String,
    /// The granted role.
    pub role: String,
    /// The resource to which the role applies.
    pub resource: String,
}

impl From<v1::Grant> for GrantRow {
    fn from(grant: v1::Grant) -> Self {
        Self { principal: grant.principal, role: grant.role, resource: grant.resource }
    }
}

pub async fn run(command: Command) -> CommandOutcome {
    match command {
        Command::Create(grant) => {
            let proto_grant = grant.to_proto().await?;
            let admin = grant.connection.admin()?;
            let creation = grant.change.run(&admin, Confirm::IfHarmful, async |admin| {
                let result = admin.create_grant(proto_grant.clone()).await;
                suggest::with_grant_suggestions(admin, &proto_grant, result).await
            });
            let status = if creation.await? { "now has role" } else { "already has role" };
            eprintln!("{}", describe_grant(status, &proto_grant));
        }
        Command::Delete(DeleteArgs { command_args: grant, ignore_not_found }) => {
            let (proto_grant, admin) = (grant.to_proto().await?, grant.connection.admin()?);
            let deletion = grant.change.run(&admin, Confirm::IfHarmful, async |admin| {
                let message = describe_grant("does not have role", &proto_grant);
                match admin.delete_grant(proto_grant.clone()).await? {
                    true => Ok(describe_grant("no longer has role", &proto_grant)),
                    false if ignore_not_found => Ok(message),
                    false => Err(CommandFailure { exit_code: CommandExitCode::Rejected, message }),
                }
            });
            eprintln!("{}", deletion.await?);
        }
        Command::List(ListArgs { json, connection }) => {
            for row in connection.admin()?.list_grants().await?.into_iter().map(GrantRow::from) {
                match json {
                    true => output::print_json(&row)?,
                    false => output::print_line(format_args!(
                        "{:<32} {:<10} {}",
                        row.principal, row.role, row.resource
                    ))?,
                }
            }
        }
    }
    Ok(CommandExitCode::Ok)
}

fn describe_grant(status: &str, grant: &v1::Grant) -> String {
    format!("{} {status} {} on {}", grant.principal, grant.role, grant.resource)
}
