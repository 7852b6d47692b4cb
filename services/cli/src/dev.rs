//! Implements `meridian dev`, which runs a local cluster until it is stopped.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use meridian_connect::target::ConnectionFlags;
use meridian_dev::{DevOptions, LocalCluster, NodeError, NodeLauncher};
use meridian_node::config::{LogFormat, LogSection, WanRoundTripTable};
use meridian_node::{abort_on_panic, log, serve as serve_node};
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::output;
use meridian_terminal::signals::TerminationSignals;
use meridian_types::{RegionName, ZoneName};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::dev_regions;
pub use crate::dev_regions::dev_error_to_failure;
use crate::node::add_node_request_from_config;
use crate::serve;

/// Maximum time for a newly started cluster to respond.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval at which the cluster looks for added and removed regions.
const REGION_LIST_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Arguments for `meridian dev`.
#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct Args {
    #[command(subcommand)]
    command: Option<dev_regions::Command>,
    /// Comma-separated region names for a new cluster. Default: us,eu,ap.
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    regions: Option<Vec<RegionName>>,
    /// Number of nodes per region in a new cluster. The whole cluster can have at most 64 nodes. Three nodes tolerate
    /// one failure; two tolerate none. Default: 1.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    nodes: Option<u32>,
    /// Comma-separated zone names, such as a,b,c, which the nodes of each region take in turn. The setting persists in
    /// the data directory.
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    zones: Option<Vec<ZoneName>>,
    /// Data directory. If it already contains a cluster, that cluster is restarted.
    #[arg(long, value_name = "DIR", default_value = "./data")]
    data: PathBuf,
    /// First client port. Peer ports start at PORT+100, admin ports at PORT+200, Kafka ports at PORT+300 and schema
    /// registry ports at PORT+400. Default: any free ports.
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    base_port: Option<u16>,
    /// Simulated round-trip times between regions, such as us-eu=80ms,us-ap=150ms.
    #[arg(long, value_name = "PAIRS")]
    wan: Option<WanRoundTripTable>,
    /// Enable TLS and authentication. Creates a CA, certificates and an owner API key. Commands run with `--cluster
    /// DIR/cluster.json` use these credentials automatically. The setting persists in the data directory.
    #[arg(long)]
    secure: bool,
    /// Enable the Kafka listeners and print their addresses. The setting persists in the data directory.
    #[arg(long)]
    kafka: bool,
    /// Run each node as a separate process, so that you can kill and restart individual nodes.
    #[arg(long)]
    processes: bool,
    /// Restart nodes that crash or are killed.
    #[arg(long)]
    respawn: bool,
    /// Exit when stdin closes, so that the cluster stops when its parent process dies.
    #[arg(long, hide = true)]
    until_stdin_ends: bool,
}

pub async fn run(args: Args) -> CommandOutcome {
    if let Some(command) = args.command {
        return dev_regions::run(command).await;
    }
    let shutdown_token = CancellationToken::new();
    TerminationSignals::cancel_on_signal(shutdown_token.clone())?;
    if args.until_stdin_ends {
        serve::cancel_on_stdin_eof(shutdown_token.clone());
    }
    let launcher = if args.processes { child_process_launcher()? } else { in_process_launcher()? };
    let options = DevOptions {
        regions: args.regions,
        nodes_per_region: args.nodes,
        zones: args.zones,
        base_port: args.base_port,
        wan_round_trip_times: args.wan,
        enable_tls_and_auth: args.secure,
        enable_kafka: args.kafka,
        enable_schema_registry: true,
        respawn_dead_nodes: args.respawn,
        ..DevOptions::new(args.data)
    };
    let (event_tx, mut events) = mpsc::unbounded_channel();
    let printer_task = tokio::spawn(async move {
        while let Some(event) = events.recv().await {
            eprintln!("{event}");
        }
    });
    let mut cluster = tokio::select! {
        cluster = LocalCluster::start(options, launcher, event_tx) => cluster.map_err(dev_error_to_failure)?,
        // Dropping the cluster stops in-process nodes. Child processes exit when their stdin closes.
        () = shutdown_token.cancelled() => return Ok(CommandExitCode::Interrupted),
    };
    if args.secure
        && let Err(failure) = update_node_addresses(&cluster).await
    {
        eprintln!(
            "failed to update the node addresses in the catalog from http:// to https://: {}",
            failure.message
        );
    }
    print_cluster_summary(&cluster)?;
    while tokio::time::timeout(REGION_LIST_POLL_INTERVAL, shutdown_token.cancelled()).await.is_err() {
        cluster.apply_saved_region_changes().await;
    }
    eprintln!("shutting down");
    cluster.stop().await;
    let _ = printer_task.await;
    Ok(CommandExitCode::Ok)
}

/// Updates the catalog of a cluster that previously ran without TLS and still lists `http://` node addresses.
async fn update_node_addresses(cluster: &LocalCluster) -> Result<(), CommandFailure> {
    let admin = ConnectionFlags::from_cluster_file(cluster.cluster_file_path())
        .any_region_client(STARTUP_TIMEOUT)?
        .admin();
    let catalog_nodes = admin.topology().await?.nodes;
    for node in cluster.cluster_file().regions.iter().flat_map(|region| &region.nodes) {
        if catalog_nodes.iter().any(|row| row.id == node.id.0 && row.endpoint != node.endpoint) {
            let (request, _) = add_node_request_from_config(&Path::new(&node.dir).join("node.toml"))?;
            admin.add_node(request).await?;
        }
    }
    Ok(())
}

fn print_cluster_summary(cluster: &LocalCluster) -> Result<(), CommandFailure> {
    output::print_line(format_args!(
        "{:<12} {:<14} {:<26} {:<26} {:>8}  DIRECTORY",
        "REGION", "NODE", "CLIENTS", "ADMIN", "PID"
    ))?;
    for region in &cluster.cluster_file().regions {
        for node in &region.nodes {
            output::print_line(format_args!(
                "{:<12} {:<14} {:<26} {:<26} {:>8}  {}",
                region.name.as_str(),
                node.name,
                node.endpoint,
                node.admin_address,
                node.pid,
                node.dir
            ))?;
        }
    }
    for (region_pair, round_trip) in &cluster.plan().wan_round_trip_times.0 {
        output::print_line(format_args!("round trip {region_pair}: {round_trip} (simulated)"))?;
    }
    for region in cluster.cluster_file().regions {
        let kafka_addresses: Vec<String> =
            region.nodes.into_iter().filter_map(|node| node.kafka_address).collect();
        if !kafka_addresses.is_empty() {
            output::print_line(format_args!("Kafka in {}: {}", region.name, kafka_addresses.join(",")))?;
        }
    }
    for region in cluster.cluster_file().regions {
        let urls: Vec<String> =
            region.nodes.into_iter().filter_map(|node| node.schema_registry_address).collect();
        if !urls.is_empty() {
            output::print_line(format_args!("schema registry in {}: {}", region.name, urls.join(",")))?;
        }
    }
    let cluster_file = cluster.cluster_file();
    for (label, file) in [("CA", cluster_file.tls_ca), ("owner's API key", cluster_file.api_key_file)] {
        if let Some(file) = file {
            output::print_line(format_args!("{label}: {}", cluster.dir().join(file).display()))?;
        }
    }
    if let Some(address) = console_address(cluster) {
        output::print_line(format_args!("console: {address}"))?;
    }
    output::print_line(format_args!("cluster: {}", cluster.cluster_file_path().display()))
}

/// Returns the address of the web console.
pub fn console_address(cluster: &LocalCluster) -> Option<String> {
    let node = cluster.cluster_file().regions.into_iter().flat_map(|region| region.nodes).next()?;
    Some(node.admin_address)
}

/// Returns a launcher that runs each node as a child process of this binary.
pub fn child_process_launcher() -> Result<NodeLauncher, CommandFailure> {
    let exe = std::env::current_exe().map_err(|error| {
        CommandFailure::bad_input(format!("cannot find the path of the meridian executable: {error}"))
    })?;
    Ok(NodeLauncher::Processes { exe })
}

fn in_process_launcher() -> Result<NodeLauncher, CommandFailure> {
    abort_on_panic();
    let log_level = std::env::var("MERIDIAN_LOG").unwrap_or_else(|_| "warn".to_owned());
    let log_config = LogSection { level: log_level, format: LogFormat::Text };
    log::init(&log_config).map_err(|error| CommandFailure::bad_input(error.to_string()))?;
    Ok(NodeLauncher::InProcess(Arc::new(|config, shutdown_token| {
        Box::pin(async move { Box::pin(serve_node(config, shutdown_token)).await.map_err(NodeError::from) })
    })))
}
