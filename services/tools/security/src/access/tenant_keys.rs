//! Implements `meridian tenant keys` and `meridian tenant rotate-key`, for the keys of tiered storage.

use std::time::Duration;

use clap::Args;
use meridian_sdk::v1::TenantKeyStatus;
use meridian_terminal::change::{ChangeArgsWithJson, Confirm};
use meridian_terminal::exit::{CommandExitCode, CommandOutcome};
use meridian_terminal::{output, timestamp};
use serde_json::json;

use super::{ConnectionArgs, ListArgs};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Arguments for `tenant keys`.
#[derive(Debug, Args)]
pub struct ShowKeysArgs {
    /// Name of the tenant.
    name: String,
    #[command(flatten)]
    list: ListArgs,
}

/// Arguments for `tenant rotate-key`.
#[derive(Debug, Args)]
pub struct RotateKeyArgs {
    /// Name of the tenant.
    name: String,
    /// Wait until every region has deleted the old key.
    #[arg(long)]
    wait: bool,
    #[command(flatten)]
    connection: ConnectionArgs,
    #[command(flatten)]
    change: ChangeArgsWithJson,
}

pub async fn show_keys(args: ShowKeysArgs) -> CommandOutcome {
    print_keys(&args.name, &args.list.connection.admin()?.tenant_keys(&args.name).await?, args.list.json)
}

pub async fn rotate_key(args: RotateKeyArgs) -> CommandOutcome {
    let (admin, name) = (args.connection.admin()?, &args.name);
    let initial = args
        .change
        .run(&admin, Confirm::IfHarmful, async |admin| Ok(admin.rotate_tenant_key(name).await?))
        .await?;
    if !initial.is_empty() {
        eprintln!("rotating the key of tenant {name}; `meridian tenant keys {name}` shows the progress");
    }
    let mut keys = initial.clone();
    while args.wait && !keys.iter().all(|key| is_rotated(key, &initial)) {
        tokio::time::sleep(POLL_INTERVAL).await;
        keys = admin.tenant_keys(name).await?;
    }
    print_keys(name, &keys, args.change.json)
}

/// Also checks the version, because a lagging node reports the old key without a rotation.
fn is_rotated(key: &TenantKeyStatus, initial: &[TenantKeyStatus]) -> bool {
    let initial = initial.iter().find(|initial| initial.region == key.region);
    key.rotating_since_ms.is_none() && initial.is_none_or(|initial| key.version >= initial.target_version)
}

fn print_keys(tenant: &str, keys: &[TenantKeyStatus], as_json: bool) -> CommandOutcome {
    if keys.is_empty() {
        eprintln!("tenant {tenant} has no key, because none of its events have been uploaded to a bucket");
    }
    for TenantKeyStatus { region, version, created_at_ms, master_key_id, rotating_since_ms, .. } in keys {
        if as_json {
            output::print_line(json!({
                "region": region,
                "version": version,
                "created_at_ms": created_at_ms,
                "master_key_id": master_key_id,
                "rotating_since_ms": rotating_since_ms,
            }))?;
        } else {
            let rotation =
                rotating_since_ms.map(|ms| format!(", rotating since {}", timestamp::format_utc(ms)));
            output::print_line(format_args!(
                "{region}: version {version}, created {}, master key {master_key_id}{}",
                timestamp::format_utc(*created_at_ms),
                rotation.unwrap_or_default()
            ))?;
        }
    }
    Ok(CommandExitCode::Ok)
}
