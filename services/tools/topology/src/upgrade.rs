//! Implements `meridian upgrade finalize`, which raises an upgraded cluster to the newest feature level.

use std::time::Duration;

use meridian_connect::target::ConnectionFlags;
use meridian_sdk::{Admin, SdkError};
use meridian_terminal::change::{ChangeArgsWithJson, Confirm};
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::{human, output};

/// Prefixes of the versions that do not implement FinalizeUpgrade.
const VERSIONS_WITHOUT_FINALISATION: [&str; 3] = ["0.1.", "0.2.", "0.3."];

/// Subcommands of `meridian upgrade`.
#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Enable the features of the new release. Afterwards, the cluster cannot be downgraded.
    ///
    /// Every node and witness must run the new release and be reachable. No node restarts. Safe to repeat.
    #[command(alias = "finalise")]
    Finalize(FinalizeArgs),
}

/// Arguments for `upgrade finalize`.
#[derive(Debug, clap::Args)]
pub struct FinalizeArgs {
    /// How long to wait for a node to respond.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = human::parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    connection: ConnectionFlags,
    #[command(flatten)]
    change: ChangeArgsWithJson,
}

pub async fn run(command: Command) -> CommandOutcome {
    let Command::Finalize(args) = command;
    let admin = args.connection.any_region_client(args.timeout)?.admin();
    let preview = match admin.finalize_upgrade(true).await {
        Err(SdkError::Foreign { code, .. }) if code == "Unimplemented" => {
            return Err(older_release_failure(&admin).await);
        }
        result => result?,
    };
    let (previous, target) = (preview.previous_feature_level, preview.target_feature_level);
    let changed = previous < target && !args.change.dry_run;
    if changed {
        let question = format!(
            "raise the feature level from {previous} to {target}? The cluster cannot be downgraded afterwards."
        );
        args.change
            .run(&admin, Confirm::Always(question), async |admin| Ok(admin.finalize_upgrade(false).await?))
            .await?;
    }
    if args.change.json {
        output::print_json(&serde_json::json!({
            "previous_feature_level": previous,
            "target_feature_level": target,
            "changed": changed,
            "dry_run": args.change.dry_run,
        }))?;
    } else if changed {
        eprintln!("finalised the upgrade: the cluster is at feature level {target}");
    } else if previous < target {
        eprintln!(
            "all nodes are upgraded; finalising would raise the feature level from {previous} to {target}"
        );
    } else {
        eprintln!("nothing to finalise: the cluster is already at feature level {target}");
    }
    Ok(CommandExitCode::Ok)
}

/// Names the outdated nodes when the contacted node is one of them.
async fn older_release_failure(admin: &Admin) -> CommandFailure {
    let regions = admin.world(Duration::ZERO).await.map(|overview| overview.regions).unwrap_or_default();
    let outdated: Vec<String> = regions
        .into_iter()
        .flat_map(|region| region.nodes)
        .filter_map(|row| row.node.zip(row.usage))
        .filter(|(_, usage)| VERSIONS_WITHOUT_FINALISATION.iter().any(|old| usage.version.starts_with(old)))
        .map(|(node, _)| format!("node {}", node.id))
        .collect();
    let names = if outdated.is_empty() { "the contacted node".to_owned() } else { outdated.join(", ") };
    let message = format!(
        "cannot finalise the upgrade: an older release still runs on {names}; upgrade every node first"
    );
    CommandFailure { exit_code: CommandExitCode::Rejected, message }
}
