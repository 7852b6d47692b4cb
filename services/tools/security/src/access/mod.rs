//! Access control commands: tenants, service accounts, API keys and grants.

pub mod api_key;
pub mod auth;
pub mod grant;
mod home_tenant;
pub mod service_account;
pub mod tenant;

use std::time::Duration;

use clap::Args;
use meridian_connect::target::Target;
use meridian_sdk::Admin;
use meridian_terminal::exit::{Exit, Failure, Outcome};
use meridian_terminal::{human, near};
use meridian_types::TenantName;

/// The resource name for the whole cluster.
const CLUSTER: &str = "cluster";

/// The cluster to connect to, and the timeout.
#[derive(Debug, Args)]
pub struct Asked {
    /// How long to wait for a node to respond.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = human::parse_time)]
    timeout: Duration,
    #[command(flatten)]
    target: Target,
}

/// Arguments shared by the `list` subcommands.
#[derive(Debug, Args)]
pub struct List {
    /// Print JSON, one object per line.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    asked: Asked,
}

/// Adds `--ignore-not-found` to the arguments of a delete command.
#[derive(Debug, Args)]
pub struct IfThere<T: Args> {
    #[command(flatten)]
    what: T,
    /// Succeed even if the object does not exist.
    #[arg(long)]
    ignore_not_found: bool,
}

impl Asked {
    fn admin(&self) -> Result<Admin, Failure> {
        Ok(self.target.any(self.timeout)?.admin())
    }

    /// Qualifies a stream, group or prefix with the current tenant. `cluster` and `TENANT/…` are returned unchanged.
    async fn resource(&self, text: &str) -> Result<String, Failure> {
        resource_of(&self.target.any(self.timeout)?.tenant().await?, text)
    }
}

/// Rejects likely typos of `cluster`. A stream need not exist yet, so the typo would silently be taken as a stream
/// name.
fn resource_of(tenant: &TenantName, text: &str) -> Result<String, Failure> {
    if text == CLUSTER || text.contains('/') {
        return Ok(text.to_owned());
    }
    let whole = format!("{tenant}/{text}");
    if near::is_slip(text, CLUSTER) {
        return Err(Failure::input(format!(
            "did you mean {CLUSTER}? That resource means the whole cluster. For a stream named {text}, \
             write {whole}"
        )));
    }
    Ok(whole)
}

/// Adds the `service:` prefix to a name that has no kind.
fn service(name: &str) -> String {
    if name.contains(':') { name.to_owned() } else { format!("service:{name}") }
}

/// Reports the result of a deletion. A missing object may be a typo, so it is an error unless `ignore_not_found` is
/// set.
fn gone(is_done: bool, ignore_not_found: bool, done: &str, what: impl std::fmt::Display) -> Outcome {
    match is_done {
        true => eprintln!("{done} {what}"),
        false if ignore_not_found => eprintln!("{what} does not exist"),
        false => {
            let message = format!("{what} does not exist; check the name with the `list` subcommand");
            return Err(Failure { exit: Exit::Refused, message });
        }
    }
    Ok(Exit::Ok)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_names_are_made_whole() {
        let tenant = TenantName::default();
        for (text, whole) in [
            ("orders", "default/orders"),
            ("orders.*", "default/orders.*"),
            ("orders@billing", "default/orders@billing"),
            ("*", "default/*"),
            ("shop/orders", "shop/orders"),
            ("cluster", "cluster"),
        ] {
            assert_eq!(resource_of(&tenant, text).unwrap(), whole);
        }
        let refused = resource_of(&tenant, "clustr").unwrap_err().message;
        assert!(refused.contains("mean cluster?") && refused.contains("default/clustr"), "{refused}");
        assert_eq!(resource_of(&tenant, "default/clustr").unwrap(), "default/clustr");
        assert_eq!(
            (service("billing"), service("service:x")),
            ("service:billing".into(), "service:x".into())
        );
    }

    #[test]
    fn deleting_what_is_not_there_is_no_success() {
        assert!(matches!(gone(true, false, "deleted", "tenant shop"), Ok(Exit::Ok)));
        assert!(matches!(gone(false, true, "deleted", "tenant shpo"), Ok(Exit::Ok)));
        let Err(failure) = gone(false, false, "deleted", "tenant shpo") else { panic!("deleting a missing object should fail") };
        assert_eq!(failure.exit, Exit::Refused);
        assert!(failure.message.contains("tenant shpo does not exist"), "{}", failure.message);
    }
}
