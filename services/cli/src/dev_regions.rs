//! Implements `meridian dev add-region` and `remove-region`. They run `meridian region add` or `remove` on a running
//! local cluster, and have that cluster start or stop the region's nodes.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Parser, Subcommand};
use meridian_connect::target::ConnectionFlags;
use meridian_dev::{DevError, LocalRegionEditor};
use meridian_sdk::Admin;
use meridian_sdk::v1::RegionState;
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome, EXIT_CODES_HELP};
use meridian_types::RegionName;

use crate::region;

/// Maximum time for a node to start, stop or respond.
const NODE_OPERATION_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Subcommands of `meridian dev`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Add a region to the running local cluster: create and start its nodes, and wait until it has copied the events.
    #[command(after_help = EXIT_CODES_HELP)]
    AddRegion(AddRegionArgs),
    /// Remove a region from the running local cluster: wait until the other regions have its events, and stop its nodes.
    #[command(after_help = EXIT_CODES_HELP)]
    RemoveRegion(RemoveRegionArgs),
}

/// Arguments for `dev add-region`.
#[derive(Debug, Args)]
pub struct AddRegionArgs {
    /// Name of the new region.
    name: RegionName,
    /// Number of nodes. Default: as many as the first region has.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    nodes: Option<u32>,
    /// Copy only the events that were published from this time on, such as now or -1h. Default: all events.
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    from: Option<String>,
    /// Add a witness: a region with one node that votes on catalog changes and stores no events.
    #[arg(long, conflicts_with_all = ["nodes", "from"])]
    witness: bool,
    /// Return when the nodes are ready, without waiting for the region to copy the events.
    #[arg(long)]
    no_wait: bool,
    /// Data directory of the running cluster.
    #[arg(long, value_name = "DIR", default_value = "./data")]
    data: PathBuf,
}

/// Arguments for `dev remove-region`.
#[derive(Debug, Args)]
pub struct RemoveRegionArgs {
    /// Name of the region.
    name: RegionName,
    /// Remove a region whose nodes are down. Events that no other region has are reported first, and then lost.
    #[arg(long)]
    force: bool,
    /// Accept the loss of older events that only this region retains.
    #[arg(long)]
    discard_history: bool,
    /// Do not ask for confirmation.
    #[arg(long, short)]
    yes: bool,
    /// Data directory of the running cluster.
    #[arg(long, value_name = "DIR", default_value = "./data")]
    data: PathBuf,
}

/// The command line of `meridian region`.
#[derive(Parser)]
struct RegionCommandLine {
    #[command(subcommand)]
    command: region::Command,
}

/// Chooses the exit code and the message for `error`.
pub fn dev_error_to_failure(error: DevError) -> CommandFailure {
    let exit_code = match &error {
        DevError::NodeExited { .. } | DevError::NodeNotReady { .. } => CommandExitCode::Unreachable,
        _ => CommandExitCode::BadInput,
    };
    CommandFailure { exit_code, message: error.to_string() }
}

pub async fn run(command: Command) -> CommandOutcome {
    match command {
        Command::AddRegion(args) => add_region(args).await,
        Command::RemoveRegion(args) => remove_region(args).await,
    }
}

async fn add_region(args: AddRegionArgs) -> CommandOutcome {
    let mut editor = LocalRegionEditor::open(&args.data).map_err(dev_error_to_failure)?;
    let cluster_file = editor.cluster_file_path();
    let admin =
        ConnectionFlags::from_cluster_file(&cluster_file).any_region_client(NODE_OPERATION_TIMEOUT)?.admin();
    let mut words: Vec<OsString> = vec!["add".into(), "--yes".into(), args.name.as_str().into()];
    for file in editor.prepare_region(&args.name, args.nodes, args.witness).map_err(dev_error_to_failure)? {
        words.extend(["--config".into(), file.into_os_string()]);
    }
    words.extend(args.from.map(|time| OsString::from(format!("--from={time}"))));
    words.extend(args.witness.then(|| OsString::from("--witness")));
    if let Err(failure) = run_region_command(words, &cluster_file).await {
        // Delete the new nodes' directories only if the region was certainly not added. Otherwise keep them, so that
        // the command can be repeated.
        if failure.exit_code != CommandExitCode::Unreachable
            && matches!(region_state(&admin, &args.name).await, Ok(None))
        {
            editor.delete_created_dirs();
        }
        return Err(failure);
    }
    editor.start_region(&args.name, NODE_OPERATION_TIMEOUT).await.map_err(dev_error_to_failure)?;
    drop(editor);
    eprintln!("started the nodes of region {}", args.name);
    if !args.no_wait && !args.witness {
        while region_state(&admin, &args.name).await? == Some(RegionState::Joining) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        eprintln!("region {} has joined", args.name);
    }
    Ok(CommandExitCode::Ok)
}

async fn remove_region(args: RemoveRegionArgs) -> CommandOutcome {
    let mut editor = LocalRegionEditor::open(&args.data).map_err(dev_error_to_failure)?;
    let mut words: Vec<OsString> = vec!["remove".into(), args.name.as_str().into()];
    words.extend(args.force.then(|| OsString::from("--force")));
    words.extend(args.discard_history.then(|| OsString::from("--discard-history")));
    words.extend(args.yes.then(|| OsString::from("--yes")));
    let exit = run_region_command(words, &editor.cluster_file_path()).await?;
    if exit == CommandExitCode::Ok {
        editor.stop_region(&args.name, NODE_OPERATION_TIMEOUT).await.map_err(dev_error_to_failure)?;
    }
    Ok(exit)
}

/// Runs `meridian region WORDS --cluster FILE`.
async fn run_region_command(mut words: Vec<OsString>, cluster_file: &Path) -> CommandOutcome {
    words.insert(0, "meridian region".into());
    words.extend([OsString::from("--cluster"), cluster_file.as_os_str().to_owned()]);
    let command_line = RegionCommandLine::try_parse_from(words).map_err(|error| {
        let text = error.to_string();
        CommandFailure::bad_input(text.lines().next().unwrap_or_default().trim_start_matches("error: "))
    })?;
    Box::pin(region::run(command_line.command)).await
}

async fn region_state(admin: &Admin, name: &RegionName) -> Result<Option<RegionState>, CommandFailure> {
    let regions = admin.topology().await?.regions;
    Ok(regions.iter().find(|region| region.name == name.as_str()).map(|region| region.state()))
}
