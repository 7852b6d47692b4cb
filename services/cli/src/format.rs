//! Implements `meridian format`, which initialises a new node's data directory.

use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};

use meridian_node::config::NodeConfig;
use meridian_node::data_dir::{self, DataDirError, FormatOptions};
use meridian_node::owner_key;
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::output;

/// Arguments for `meridian format`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Path to the node's configuration file.
    #[arg(long, value_name = "FILE", default_value = "node.toml")]
    config: PathBuf,
    /// Succeed without changes if the directory is already formatted for this node, so that the command can run before
    /// every start. A founder that is formatted this way bootstraps a cluster only if cluster.founding_disks lists its
    /// disk.
    #[arg(long)]
    if_empty: bool,
    /// Write the cluster's UUID, the node's ID and the disk's UUID to this file, as JSON.
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,
    /// Make the API key in this file the cluster's first owner key, instead of generating owner.key. Give every founder
    /// the same key. The file is read only when a founder is formatted.
    #[arg(long, value_name = "FILE")]
    owner_key_file: Option<PathBuf>,
}

pub fn run(args: &Args) -> CommandOutcome {
    let config =
        NodeConfig::load(&args.config).map_err(|error| CommandFailure::bad_input(error.to_string()))?;
    reexec_as_directory_owner(&config.data_dir());
    let existing_identity = if args.if_empty {
        data_dir::find_identity(&config).map_err(data_dir_error_to_failure)?
    } else {
        None
    };
    let identity = match existing_identity {
        Some(identity) => identity,
        None => {
            warn_if_region_has_no_nodes(&config);
            data_dir::format_with_options(&config, &data_dir_format_options(args, &config)?)
                .map_err(data_dir_error_to_failure)?
        }
    };
    output::print_line(format_args!(
        "{}: {}formatted for node {} of cluster {}, disk {}",
        config.data_dir().display(),
        if existing_identity.is_some() { "already " } else { "" },
        identity.node,
        identity.cluster,
        identity.disk
    ))?;
    let key_path = owner_key::owner_key_file_path(&config);
    if existing_identity.is_none() && args.owner_key_file.is_none() && key_path.exists() {
        output::print_line(format_args!(
            "{}: API key of the cluster owner, readable only by this user. Store the file securely. To \
             authenticate, set MERIDIAN_API_KEY_FILE to the file's path",
            key_path.display()
        ))?;
    }
    if let Some(file) = &args.report {
        let report =
            serde_json::json!({ "cluster": identity.cluster, "node": identity.node, "disk": identity.disk });
        // Write in place, because a container's termination log is a mounted file and cannot be replaced.
        std::fs::write(file, format!("{report}\n")).map_err(|error| {
            CommandFailure::bad_input(format!(
                "cannot write the report to {}: {error}; the directory is formatted, so repeat the command with \
                 --if-empty and a writable file",
                file.display()
            ))
        })?;
    }
    Ok(CommandExitCode::Ok)
}

fn data_dir_error_to_failure(error: DataDirError) -> CommandFailure {
    CommandFailure::bad_input(error.to_string())
}

fn data_dir_format_options(args: &Args, config: &NodeConfig) -> Result<FormatOptions, CommandFailure> {
    let key_file = args.owner_key_file.as_deref().filter(|_| config.is_founder());
    let first_owner_key = key_file.map(meridian_sdk::read_api_key).transpose();
    let first_owner_key =
        first_owner_key.map_err(|error| CommandFailure::bad_input(format!("--owner-key-file: {error}")))?;
    Ok(FormatOptions { is_auto_format: args.if_empty, first_owner_key })
}

/// Warns if `cluster.regions` lists this node's region but `cluster.nodes` has none of its nodes. This is not an error,
/// because the region's founders may have been replaced and deleted from the file.
fn warn_if_region_has_no_nodes(config: &NodeConfig) {
    let region = &config.node.region;
    if config.region_by_name(region).is_some()
        && config.cluster.nodes.iter().all(|node| node.region != *region)
    {
        eprintln!(
            "meridian: warning: cluster.regions lists region {region}, but cluster.nodes lists none of its nodes. If \
             {region} is added to a running cluster, remove it from cluster.regions, or the node will not start"
        );
    }
}

/// If run as root, re-executes the command as the owner of `dir`, so that the owner can open the new files. Returns
/// only if that is unnecessary or fails.
fn reexec_as_directory_owner(dir: &Path) {
    let Ok(dir_metadata) = dir.metadata() else { return };
    let is_root = std::fs::metadata("/proc/self").is_ok_and(|metadata| metadata.uid() == 0);
    if is_root && dir_metadata.uid() != 0 {
        let mut command = std::process::Command::new("/proc/self/exe");
        command.args(std::env::args_os().skip(1)).uid(dir_metadata.uid()).gid(dir_metadata.gid());
        let _ = command.exec();
    }
}
