//! Access control commands: tenants, service accounts, API keys and grants.

pub mod api_key;
pub mod auth;
pub mod grant;
mod home_tenant;
mod kafka_defaults;
pub mod service_account;
mod survival;
pub mod tenant;
mod tenant_keys;

use std::time::Duration;

use clap::Args;
use meridian_connect::target::ConnectionFlags;
use meridian_sdk::Admin;
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::{announce, human, suggest};
use meridian_types::TenantName;

/// The resource name for the whole cluster.
const CLUSTER_RESOURCE: &str = "cluster";

/// The cluster to connect to, and the timeout.
#[derive(Debug, Args)]
pub struct ConnectionArgs {
    /// How long to wait for a node to respond.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = human::parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    connection: ConnectionFlags,
}

/// Arguments shared by the `list` subcommands.
#[derive(Debug, Args)]
pub struct ListArgs {
    /// Print JSON, one object per line.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connection: ConnectionArgs,
}

/// Adds `--ignore-not-found` to the arguments of a delete command.
#[derive(Debug, Args)]
pub struct DeleteArgs<T: Args> {
    #[command(flatten)]
    command_args: T,
    /// Succeed even if the object does not exist.
    #[arg(long)]
    ignore_not_found: bool,
}

impl ConnectionArgs {
    fn admin(&self) -> Result<Admin, CommandFailure> {
        Ok(self.connection.any_region_client(self.timeout)?.admin())
    }

    /// Qualifies a stream, group or prefix with the current tenant. `cluster` and `TENANT/…` are returned unchanged.
    async fn qualified_resource(&self, resource: &str) -> Result<String, CommandFailure> {
        qualify_resource(&self.connection.any_region_client(self.timeout)?.tenant().await?, resource)
    }
}

/// Prefixes a resource name with `tenant`. Rejects likely typos of `cluster`, which would otherwise be accepted as the
/// name of a stream that does not exist yet.
fn qualify_resource(tenant: &TenantName, resource: &str) -> Result<String, CommandFailure> {
    if resource == CLUSTER_RESOURCE || resource.contains('/') {
        return Ok(resource.to_owned());
    }
    let qualified_name = format!("{tenant}/{resource}");
    if suggest::is_typo(resource, CLUSTER_RESOURCE) {
        return Err(CommandFailure::bad_input(format!(
            "ambiguous resource name: did you mean {CLUSTER_RESOURCE}? Write {CLUSTER_RESOURCE} for the \
             whole cluster, or {qualified_name} for a stream named {resource}"
        )));
    }
    Ok(qualified_name)
}

/// Adds the `service:` prefix to a name that has no kind.
fn service_principal(name: &str) -> String {
    if name.contains(':') { name.to_owned() } else { format!("service:{name}") }
}

/// Reports the result of a deletion. A missing object may be a typo, so it is an error unless `ignore_not_found` is
/// set.
fn report_deletion(
    was_deleted: bool,
    ignore_not_found: bool,
    verb: &str,
    object_description: impl std::fmt::Display,
) -> CommandOutcome {
    match was_deleted {
        true => announce!("{verb} {object_description}"),
        false if ignore_not_found => announce!("{object_description} does not exist"),
        false => {
            let message =
                format!("{object_description} does not exist; check the name with the `list` subcommand");
            return Err(CommandFailure { exit_code: CommandExitCode::Rejected, message });
        }
    }
    Ok(CommandExitCode::Ok)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn qualifies_short_names() {
        let tenant = TenantName::default();
        for (text, qualified_name) in [
            ("orders", "default/orders"),
            ("orders.*", "default/orders.*"),
            ("orders@billing", "default/orders@billing"),
            ("*", "default/*"),
            ("shop/orders", "shop/orders"),
            ("cluster", "cluster"),
        ] {
            assert_eq!(qualify_resource(&tenant, text).unwrap(), qualified_name);
        }
        let message = qualify_resource(&tenant, "clustr").unwrap_err().message;
        assert!(message.contains("mean cluster?") && message.contains("default/clustr"), "{message}");
        assert_eq!(qualify_resource(&tenant, "default/clustr").unwrap(), "default/clustr");
        assert_eq!(
            (service_principal("billing"), service_principal("service:x")),
            ("service:billing".into(), "service:x".into())
        );
    }

    #[test]
    fn deleting_missing_object_fails() {
        assert!(matches!(report_deletion(true, false, "deleted", "tenant shop"), Ok(CommandExitCode::Ok)));
        assert!(matches!(report_deletion(false, true, "deleted", "tenant shpo"), Ok(CommandExitCode::Ok)));
        let Err(failure) = report_deletion(false, false, "deleted", "tenant shpo") else {
            panic!("deleting a missing object should fail")
        };
        assert_eq!(failure.exit_code, CommandExitCode::Rejected);
        assert!(failure.message.contains("tenant shpo does not exist"), "{}", failure.message);
    }
}
