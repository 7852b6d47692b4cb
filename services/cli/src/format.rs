//! Implements `meridian format`, which initialises a new node's data directory.

use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};

use meridian_node::config::NodeConfig;
use meridian_node::{data_dir, owner_key};
use meridian_terminal::exit::{Exit, Failure, Outcome};
use meridian_terminal::output;

/// Arguments for `meridian format`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Path to the node's configuration file.
    #[arg(long, value_name = "FILE", default_value = "node.toml")]
    config: PathBuf,
}

pub fn run(args: &Args) -> Outcome {
    let config = NodeConfig::load(&args.config).map_err(|error| Failure::bad_input(error.to_string()))?;
    reexec_as_owner(&config.data_dir());
    // Only warn, because the region's founders may have been replaced and deleted from the file.
    let region = &config.node.region;
    if config.region_by_name(region).is_some()
        && config.cluster.nodes.iter().all(|node| node.region != *region)
    {
        eprintln!(
            "meridian: warning: cluster.regions lists region {region}, but cluster.nodes lists none of its nodes. If \
             {region} is added to a running cluster, remove it from cluster.regions, or the node will not start"
        );
    }
    let identity =
        data_dir::format_data_dir(&config).map_err(|error| Failure::bad_input(error.to_string()))?;
    output::print_line(format_args!(
        "{}: formatted for node {} of cluster {}, disk {}",
        config.data_dir().display(),
        identity.node,
        identity.cluster,
        identity.disk
    ))?;
    let key_path = owner_key::path(&config);
    if key_path.exists() {
        output::print_line(format_args!(
            "{}: API key of the cluster owner, readable only by this user. Store the file securely. To \
             authenticate, set MERIDIAN_API_KEY_FILE to the file's path",
            key_path.display()
        ))?;
    }
    Ok(Exit::Ok)
}

/// If run as root, re-executes the command as the owner of `dir`, so that the owner can open the new files. Returns
/// only if that is unnecessary or fails.
fn reexec_as_owner(dir: &Path) {
    let Ok(dir_metadata) = dir.metadata() else { return };
    let is_root = std::fs::metadata("/proc/self").is_ok_and(|metadata| metadata.uid() == 0);
    if is_root && dir_metadata.uid() != 0 {
        let mut command = std::process::Command::new("/proc/self/exe");
        command.args(std::env::args_os().skip(1)).uid(dir_metadata.uid()).gid(dir_metadata.gid());
        let _ = command.exec();
    }
}
