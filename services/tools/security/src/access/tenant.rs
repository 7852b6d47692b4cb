//! Implements `meridian tenant`, which creates, lists and deletes tenants.

use clap::{Args, Subcommand};
use meridian_terminal::exit::{Exit, Outcome};
use meridian_terminal::output;

use super::{ConnectionArgs, DeleteArgs, List, home_tenant, report_deletion};

/// Tenant commands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Create a tenant. Succeeds if the tenant already exists.
    Create(TenantArgs),
    /// List the tenants in which you have any permission.
    List(List),
    /// Delete a tenant, including its quota and grants. Fails if the tenant has streams. The tenant's organisation is
    /// still billed for past usage.
    Delete(DeleteArgs<TenantArgs>),
    /// Manage home tenants. A principal's home tenant is used for requests that do not name a tenant, including all
    /// Kafka requests.
    #[command(subcommand)]
    Home(home_tenant::Command),
}

/// Arguments that name one tenant, for `tenant create` and `tenant delete`.
#[derive(Debug, Args)]
pub struct TenantArgs {
    /// Name of the tenant.
    name: String,
    #[command(flatten)]
    connection: ConnectionArgs,
}

pub async fn run(command: Command) -> Outcome {
    match command {
        Command::Create(TenantArgs { name, connection }) => {
            let was_created = connection.admin()?.create_tenant(&name).await?;
            if was_created {
                eprintln!("created tenant {name}");
            } else {
                eprintln!("tenant {name} already exists");
            }
        }
        Command::Delete(DeleteArgs { inner: TenantArgs { name, connection }, ignore_not_found }) => {
            let admin = connection.admin()?;
            // The organisations are needed only for a billing notice, so ignore errors: the caller may lack access,
            // and older nodes have no organisations.
            let organisations = admin.list_organisations().await.unwrap_or_default();
            let billed_organisation =
                organisations.iter().find(|row| row.tenants.iter().any(|tenant| tenant.name == name));
            let was_deleted = admin.delete_tenant(&name).await?;
            if let Some(billed_organisation) = billed_organisation.filter(|_| was_deleted) {
                eprintln!(
                    "organisation {} is still billed for this tenant's past usage. If you recreate the \
                     tenant, it will not belong to any organisation",
                    billed_organisation.name
                );
            }
            return report_deletion(was_deleted, ignore_not_found, "deleted", format_args!("tenant {name}"));
        }
        Command::Home(command) => return home_tenant::run(command).await,
        Command::List(List { json, connection }) => {
            for tenant in connection.admin()?.list_tenants().await? {
                match json {
                    true => output::print_json(&serde_json::json!({ "name": tenant.name }))?,
                    false => output::print_line(&tenant.name)?,
                }
            }
        }
    }
    Ok(Exit::Ok)
}
