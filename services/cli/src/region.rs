//! Implements `meridian region`, which lists, adds, changes, fails over and restores whole regions.

use std::path::Path;
use std::time::Duration;

use clap::{Args, Subcommand};
use meridian_connect::target::ConnectionFlags;
use meridian_node::config::NodeConfig;
use meridian_sdk::v1::AddNodeRequest;
use meridian_terminal::change::{ChangeArgs, Confirm};
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::human;
use meridian_topology::{
    region_add, region_failback, region_failover, region_list, region_remove, region_restore,
};

/// Region commands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// List the regions with their states, and the progress of those that are joining.
    List(region_list::Args),
    /// Add a region or a witness to the running cluster. Safe to repeat.
    #[command(long_about = region_add::HELP)]
    Add(region_add::Args),
    /// Remove a region or a witness. The region rejects publishes, and is removed once the other regions have its
    /// events, which remain readable there. Safe to repeat.
    Remove(region_remove::RemoveRegionArgs),
    /// Move all homes, global consumer groups and global queues from one region to another, and report the data at
    /// risk. Safe to repeat.
    #[command(long_about = region_failover::HELP)]
    Failover(region_failover::Args),
    /// Return the homes, global consumer groups and global queues that failovers took from a region. Safe to repeat.
    #[command(long_about = region_failback::HELP)]
    Failback(region_failback::Args),
    /// Set a region's replication factor, for both its own shards and mirrored shards. Returns when the change is
    /// committed. Replica sets then change one node at a time; `shard list` shows the progress. Safe to repeat.
    #[command(visible_alias = "set-replication-factor")]
    SetReplication(SetReplicationArgs),
    /// Restore a region that has lost a majority of its disks. The region recovers its data from surviving nodes and
    /// other regions, and resumes as a new incarnation (generation).
    Restore(region_restore::RestoreRegionArgs),
}

/// Arguments for `region set-replication`.
#[derive(Debug, Args)]
pub struct SetReplicationArgs {
    /// Replicas per shard, from 1 to the number of active nodes in the region. 3 replicas tolerate the loss of one
    /// node; 5 tolerate two.
    #[arg(value_parser = clap::value_parser!(u32).range(1..=255))]
    replicas: u32,
    /// How long to wait for a node to respond.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = human::parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    connection: ConnectionFlags,
    #[command(flatten)]
    change: ChangeArgs,
}

/// Builds the add-node request for a node of a new region. A configuration with which the node could not start is
/// rejected now, because a region's name can never be reused once the region is added.
fn read_added_node_config(file: &Path) -> Result<(AddNodeRequest, Vec<String>), CommandFailure> {
    let config = NodeConfig::load(file).map_err(|error| CommandFailure::bad_input(error.to_string()))?;
    if config.region_by_name(&config.node.region).is_some() {
        return Err(CommandFailure::bad_input(format!(
            "{} lists region {} in [cluster], which is only for the regions that the cluster was bootstrapped \
             with. To add the region, remove it and its nodes from [cluster], and set node.advertise_peer and \
             node.advertise_client",
            file.display(),
            config.node.region
        )));
    }
    crate::node::add_node_request_from_config(file)
}

pub async fn run(command: Command) -> CommandOutcome {
    let args = match command {
        Command::List(args) => return region_list::run(args).await,
        Command::Add(args) => return region_add::run(args, read_added_node_config).await,
        Command::Remove(args) => return region_remove::run(args).await,
        Command::Failover(args) => return region_failover::run(args).await,
        Command::Failback(args) => return region_failback::run(args).await,
        Command::SetReplication(args) => args,
        Command::Restore(args) => return region_restore::run(args).await,
    };
    let admin = args.connection.region_admin(args.timeout).await?;
    args.change
        .run(&admin, Confirm::IfHarmful, async |admin| Ok(admin.set_replication(args.replicas).await?))
        .await?;
    let region = admin.topology().await?.region;
    eprintln!(
        "region {region} will keep {} per shard; `meridian shard list` shows the progress",
        human::format_count_with_noun(args.replicas.into(), "replica")
    );
    Ok(CommandExitCode::Ok)
}
