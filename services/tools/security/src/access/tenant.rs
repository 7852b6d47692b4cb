//! `meridian tenant`.

use clap::{Args, Subcommand};
use meridian_terminal::exit::{Exit, Outcome};
use meridian_terminal::output;

use super::{Asked, IfThere, List, gone, home_tenant};

/// Tenant commands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Create a tenant. Succeeds if the tenant already exists.
    Create(Named),
    /// List the tenants in which you have any permission.
    List(List),
    /// Delete a tenant, including its quota and grants. Fails if the tenant has streams. The tenant's organisation is
    /// still billed for past usage.
    Delete(IfThere<Named>),
    /// Manage home tenants. A principal's home tenant is used for requests that do not name a tenant, including all
    /// Kafka requests.
    #[command(subcommand)]
    Home(home_tenant::Command),
}

/// One tenant.
#[derive(Debug, Args)]
pub struct Named {
    /// Name of the tenant.
    name: String,
    #[command(flatten)]
    asked: Asked,
}

pub async fn run(command: Command) -> Outcome {
    match command {
        Command::Create(Named { name, asked }) => {
            let created = asked.admin()?.create_tenant(&name).await?;
            if created {
                eprintln!("created tenant {name}");
            } else {
                eprintln!("tenant {name} already exists");
            }
        }
        Command::Delete(IfThere { what: Named { name, asked }, ignore_not_found }) => {
            let admin = asked.admin()?;
            // Only needed for the notice below, so ignore errors: the caller may lack access, and older nodes have no
            // organisations.
            let organisations = admin.list_organisations().await.unwrap_or_default();
            let its = organisations.iter().find(|row| row.tenants.iter().any(|tenant| tenant.name == name));
            let deleted = admin.delete_tenant(&name).await?;
            if let Some(its) = its.filter(|_| deleted) {
                eprintln!(
                    "organisation {} is still billed for this tenant's past usage. If you recreate the \
                     tenant, it will not belong to any organisation",
                    its.name
                );
            }
            return gone(deleted, ignore_not_found, "deleted", format_args!("tenant {name}"));
        }
        Command::Home(command) => return home_tenant::run(command).await,
        Command::List(List { json, asked }) => {
            for tenant in asked.admin()?.list_tenants().await? {
                match json {
                    true => output::json(&serde_json::json!({ "name": tenant.name }))?,
                    false => output::line(&tenant.name)?,
                }
            }
        }
    }
    Ok(Exit::Ok)
}
