//! Who may do what: tenants, service accounts, API keys, grants.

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

/// What stands for everything where something is granted.
const CLUSTER: &str = "cluster";

/// Whom to ask, and for how long.
#[derive(Debug, Args)]
pub struct Asked {
    /// How long to wait for a node to respond.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = human::parse_time)]
    timeout: Duration,
    #[command(flatten)]
    target: Target,
}

/// `list`, of whatever.
#[derive(Debug, Args)]
pub struct List {
    /// Print JSON, one object per line.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    asked: Asked,
}

/// What is deleted by its name.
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

    /// `cluster`, `TENANT/…`, or a stream, group or prefix of the tenant that is meant.
    async fn resource(&self, text: &str) -> Result<String, Failure> {
        resource_of(&self.target.any(self.timeout)?.tenant().await?, text)
    }
}

/// A stream need not be there yet, so a mistyped `cluster` would pass for one, and nobody would be what was meant.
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

/// A service account's name, with its kind or without.
fn service(name: &str) -> String {
    if name.contains(':') { name.to_owned() } else { format!("service:{name}") }
}

/// Says what became of a thing that was to go. One that is not there may be misspelt: that is no success, unless it is expected.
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
        let Err(failure) = gone(false, false, "deleted", "tenant shpo") else { panic!("it is not there") };
        assert_eq!(failure.exit, Exit::Refused);
        assert!(failure.message.contains("tenant shpo does not exist"), "{}", failure.message);
    }
}
