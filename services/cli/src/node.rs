//! Implements `meridian node`, which lists, adds, drains and removes nodes.

mod replacement;
pub mod show;
mod zones;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use futures::future::join_all;
use meridian_connect::names::{NodeArg, NodeNames};
use meridian_connect::target::{ClusterConnectionFlags, ConnectionFlags, ResolvedNode};
use meridian_node::config::NodeConfig;
use meridian_node::data_dir;
use meridian_sdk::v1::unreached_address::Listener;
use meridian_sdk::v1::{self, AddNodeRequest, GetTopologyResponse, Shard, UnreachedAddress};
use meridian_terminal::change::{ChangeArgs, Confirm};
use meridian_terminal::colour::Severity;
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::output::TextPage;
use meridian_terminal::{exit, human, output};
use meridian_types::NodeId;
use serde::Serialize;
use serde_json::{Value, json};

use crate::shard_wait;
use crate::shard_wait::ShardWaitStatus;

/// Node commands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// List all nodes.
    List(ListNodesArgs),
    /// Show a node's version, disk usage and effective configuration.
    #[command(aliases = ["get", "describe"])]
    Show(show::ShowNodeArgs),
    /// Add a node to the cluster, or update the addresses of an existing node. Safe to repeat.
    #[command(long_about = ADD_NODE_HELP)]
    Add(AddNodeArgs),
    /// Prepare a node for removal by moving its replicas and leader roles to other nodes in the region. Safe to repeat.
    Drain(DrainNodeArgs),
    /// Permanently remove a drained or lost node from the cluster. Its ID and its disk cannot be reused.
    Remove(RemoveNodeArgs),
    /// Delete a stopped node's index. At its next start, the node rebuilds the index from the stored events. No events
    /// are lost.
    RebuildIndex(RebuildIndexArgs),
}

const ADD_NODE_HELP: &str = "Add a node to the cluster, or update the addresses of an existing node. Safe to repeat.

On the new machine, write a node.toml with the cluster's [cluster] section. Under [node], set a new id, the region, \
advertise_peer and advertise_client. Then run `meridian format`, followed by `meridian node add` and `meridian serve` in \
either order, each with --config node.toml.

To add the node from another machine, pass its ID, --region, --disk, --peer and --client instead of --config.";

/// Arguments for `node add`.
#[derive(Debug, Args)]
pub struct AddNodeArgs {
    /// Configuration file of the new node. Run `meridian format` for the node first. Without --cluster or --endpoint,
    /// the request goes to the nodes listed in this file.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["node", "region", "disk", "peer", "client"])]
    config: Option<PathBuf>,
    /// ID of the new node. Required without --config.
    #[arg(required_unless_present = "config", requires_all = ["region", "disk", "peer", "client"])]
    node: Option<u32>,
    /// Region of the new node.
    #[arg(long, value_name = "REGION")]
    region: Option<String>,
    /// Disk UUID of the new node, as printed by `meridian format`.
    #[arg(long, value_name = "UUID")]
    disk: Option<String>,
    /// Address that other nodes connect to: http://HOST:PORT.
    #[arg(long, value_name = "URL")]
    peer: Option<String>,
    /// Address that clients connect to: http://HOST:PORT.
    #[arg(long, value_name = "URL")]
    client: Option<String>,
    /// Node that the new node replaces, for example after a disk failure. Both nodes must be in the same region. After
    /// the new node joins, the old node is drained and removed automatically. Replacing a majority of a region's nodes
    /// restores the region (see `region restore`).
    #[arg(long, value_name = "NODE")]
    replaces: Option<NodeArg>,
    /// How long to wait for a node to respond.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = human::parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    connection: ClusterConnectionFlags,
    #[command(flatten)]
    change: ChangeArgs,
}

/// Arguments for `node list`.
#[derive(Debug, Args)]
pub struct ListNodesArgs {
    /// Print JSON.
    #[arg(long)]
    json: bool,
    /// How long to wait for a region before reporting it as unreachable.
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = human::parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    connection: ConnectionFlags,
}

/// Arguments for `node drain`.
#[derive(Debug, Args)]
pub struct DrainNodeArgs {
    /// Name or ID of the node.
    node: NodeArg,
    /// Cancel the drain and return the node to service.
    #[arg(long, conflicts_with = "wait")]
    undo: bool,
    /// Wait until the node has no replicas left and can be removed.
    #[arg(long)]
    wait: bool,
    /// How long to wait for a node to respond.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = human::parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    connection: ConnectionFlags,
    #[command(flatten)]
    change: ChangeArgs,
}

/// Arguments for `node remove`.
#[derive(Debug, Args)]
pub struct RemoveNodeArgs {
    /// Name or ID of the node.
    node: NodeArg,
    /// How long to wait for a node to respond.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = human::parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    connection: ConnectionFlags,
    #[command(flatten)]
    change: ChangeArgs,
}

/// Arguments for `node rebuild-index`.
#[derive(Debug, Args)]
pub struct RebuildIndexArgs {
    /// The node's configuration file.
    #[arg(long, value_name = "FILE", default_value = "node.toml")]
    config: PathBuf,
}

/// A node as reported by its own region, or by another region if its own is unreachable.
#[derive(Debug, PartialEq, Serialize)]
struct NodeRow {
    node: u32,
    /// `None` if the node has no name.
    name: Option<String>,
    region: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    zone: String,
    endpoint: String,
    #[serde(rename = "disk")]
    disk_uuid: String,
    /// One of `live`, `draining`, `dead`, `cut off`, `joining`, `not joined`, `witness` and `unknown`.
    state: &'static str,
    /// Whether the node is alive. `None` if the node that was queried does not know.
    #[serde(rename = "live")]
    is_live: Option<bool>,
    #[serde(rename = "draining")]
    is_draining: Option<bool>,
    /// `Some(false)` if the node was added but has not joined yet.
    #[serde(rename = "joined")]
    has_joined: Option<bool>,
    /// Advertised addresses at which the node cannot be reached.
    #[serde(rename = "unreached")]
    unreachable_addresses: Vec<UnreachableAddress>,
}

#[derive(Debug, PartialEq, Serialize)]
struct UnreachableAddress {
    /// The listener that the address is for: `peer` or `client`.
    listener: &'static str,
    address: String,
    #[serde(rename = "why")]
    reason: String,
}

pub async fn run(command: Command) -> CommandOutcome {
    match command {
        Command::List(args) => list_nodes(args).await,
        Command::Show(args) => show::run(args).await,
        Command::Add(args) => add_node(args).await,
        Command::Drain(args) => drain_node(args).await,
        Command::RebuildIndex(args) => rebuild_index(&args.config),
        Command::Remove(args) => {
            let ResolvedNode { id, region_client, node_names } =
                args.connection.resolve_node(&args.node, args.timeout).await?;
            args.change
                .run(&region_client.admin, Confirm::IfHarmful, async |admin| {
                    Ok(admin.remove_node(id).await?)
                })
                .await?;
            eprintln!(
                "removed node {} from region {}; stop its process and delete its data directory",
                node_names.format_node(id.0),
                region_client.name
            );
            Ok(CommandExitCode::Ok)
        }
    }
}

async fn drain_node(args: DrainNodeArgs) -> CommandOutcome {
    let ResolvedNode { id, region_client, node_names } =
        args.connection.resolve_node(&args.node, args.timeout).await?;
    args.change
        .run(&region_client.admin, Confirm::IfHarmful, async |admin| {
            Ok(admin.drain_node(id, args.undo).await?)
        })
        .await?;
    let (node, region_name) = (node_names.format_node(id.0), &region_client.name);
    if args.undo {
        eprintln!("node {node} of region {region_name} is back in service");
        return Ok(CommandExitCode::Ok);
    }
    if !args.wait {
        eprintln!(
            "node {node} of region {region_name} is draining; `meridian shard list` shows its remaining replicas"
        );
        return Ok(CommandExitCode::Ok);
    }
    let exit_code =
        shard_wait::wait_for_shard_placement(&region_client.admin, |shards| drain_status(id, &node, shards))
            .await?;
    if exit_code == CommandExitCode::Ok {
        eprintln!("node {node} of region {region_name} is empty and can be removed");
    }
    Ok(exit_code)
}

/// Reports how many replicas a draining node still has. The drain also waits for shards whose membership is changing,
/// because they may still need the node.
fn drain_status(id: NodeId, node: &str, shards: &[Shard]) -> ShardWaitStatus {
    let has_replica = |shard: &&Shard| shard.members.contains(&id.0) || shard.learner == Some(id.0);
    let replica_count = shards.iter().filter(has_replica).count() as u64;
    let changing_shards = shards.iter().filter(|shard| shard.changing).count() as u64;
    match (replica_count, changing_shards) {
        (0, 0) if shards.iter().any(|shard| shard.needed_draining_nodes.contains(&id.0)) => {
            ShardWaitStatus::Waiting(format!(
                "copying events from before a region restore from node {node}; if this persists, start or remove the \
                 cluster's unreachable nodes, and resume paused links"
            ))
        }
        (0, 0) => ShardWaitStatus::TargetReached,
        (0, changing_shards) => ShardWaitStatus::Waiting(format!(
            "waiting for replica changes to finish on {}",
            human::format_count_with_noun(changing_shards, "shard")
        )),
        (replica_count, _) => ShardWaitStatus::Waiting(format!(
            "{} left on node {node}",
            human::format_count_with_noun(replica_count, "replica")
        )),
    }
}

async fn add_node(args: AddNodeArgs) -> CommandOutcome {
    let (request, seed_urls) = match &args.config {
        Some(file) => add_node_request_from_config(file)?,
        None => {
            // clap guarantees that all of these arguments are present.
            let text_of = |value: &Option<String>| value.clone().unwrap_or_default();
            let to_url = |value: &Option<String>| {
                let text = text_of(value);
                if text.contains("://") { text } else { format!("http://{text}") }
            };
            let request = AddNodeRequest {
                cluster_uuid: String::new(),
                node: args.node.unwrap_or_default(),
                region: text_of(&args.region),
                disk_uuid: text_of(&args.disk),
                peer: to_url(&args.peer),
                client: to_url(&args.client),
                ..AddNodeRequest::default()
            };
            (request, Vec::new())
        }
    };
    let client = args.connection.client(seed_urls, args.timeout)?;
    let (node, region) = (request.node, request.region.clone());
    let replaced_node_id = match &args.replaces {
        Some(NodeArg::Id(id)) => id.0,
        Some(name) => args.connection.node_names(&client.admin().topology().await?)?.resolve(name)?.0,
        None => 0,
    };
    if replaced_node_id > 0 {
        Box::pin(replacement::warn_of_restore(&client.admin(), replaced_node_id)).await;
    }
    let request = AddNodeRequest { replaces: replaced_node_id, ..request };
    let admin = client.admin();
    let is_new = args
        .change
        .run(&admin, Confirm::IfHarmful, async |admin| Ok(admin.add_node(request.clone()).await?))
        .await?;
    if is_new {
        eprintln!(
            "added node {node} to region {region}; it joins when it starts (check with `meridian node list`)"
        );
    } else {
        eprintln!(
            "node {node} is already a member of region {region}; its addresses are set to the ones you specified"
        );
    }
    Ok(CommandExitCode::Ok)
}

fn rebuild_index(file: &Path) -> CommandOutcome {
    let input_error = |error: &dyn std::error::Error| CommandFailure::bad_input(error.to_string());
    let config = NodeConfig::load(file).map_err(|error| input_error(&error))?;
    let had_index = data_dir::DataDir::open(&config).and_then(|dir| dir.discard_index());
    let summary = if had_index.map_err(|error| input_error(&error))? {
        "deleted the index"
    } else {
        "there is no index"
    };
    eprintln!(
        "{summary}; start node {} to rebuild the index (the rebuild reads the whole volume)",
        config.node.id
    );
    Ok(CommandExitCode::Ok)
}

/// Builds an add-node request from the node's configuration and data directory, and returns it with the endpoints to
/// send it to.
pub fn add_node_request_from_config(file: &Path) -> Result<(AddNodeRequest, Vec<String>), CommandFailure> {
    let input_error = |error: &dyn std::error::Error| CommandFailure::bad_input(error.to_string());
    let config = NodeConfig::load(file).map_err(|error| input_error(&error))?;
    let identity = data_dir::read_identity(&config).map_err(|error| input_error(&error))?;
    let (peer, client) = config.advertised_addresses();
    let seed_urls = seed_endpoints(&config);
    let request = AddNodeRequest {
        cluster_uuid: config.cluster.uuid.to_string(),
        node: config.node.id.0,
        region: config.node.region.to_string(),
        disk_uuid: identity.disk.to_string(),
        peer,
        client,
        ..AddNodeRequest::default()
    };
    Ok((request, seed_urls))
}

/// Returns the endpoints for contacting the cluster: the client addresses of the other nodes. In a single-node cluster,
/// returns the node's listen address, because the command may be correcting a wrong advertised address.
fn seed_endpoints(config: &NodeConfig) -> Vec<String> {
    let other_nodes = config.cluster.nodes.iter().filter(|other_node| other_node.id != config.node.id);
    let seed_urls: Vec<String> = other_nodes.map(|other_node| other_node.client.clone()).collect();
    if !seed_urls.is_empty() {
        return seed_urls;
    }
    let mut address = config.listen.client;
    match address.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => address.set_ip(Ipv4Addr::LOCALHOST.into()),
        IpAddr::V6(ip) if ip.is_unspecified() => address.set_ip(Ipv6Addr::LOCALHOST.into()),
        _ => {}
    }
    let scheme = if config.tls.effective_client_mode().is_some() { "https" } else { "http" };
    vec![format!("{scheme}://{address}")]
}

async fn list_nodes(args: ListNodesArgs) -> CommandOutcome {
    // Query every region, because a node's state is known only in its own region. If the list of regions is
    // unavailable, query only the region on the command line.
    let regions = match args.connection.all_region_clients(args.timeout).await {
        Ok(regions) => regions,
        Err(_) => args.connection.selected_region_clients(args.timeout).await?,
    };
    let requests = regions.iter().map(|region| async {
        let result = region.admin.topology().await;
        result.map_err(|error| (exit::client_exit_code(&error), format!("region {}: {error}", region.name)))
    });
    let (mut topologies, mut errors) = (Vec::new(), Vec::new());
    for result in join_all(requests).await {
        match result {
            Ok(topology) => topologies.push(topology),
            Err(error) => errors.push(error),
        }
    }
    if topologies.is_empty() {
        let exit_code = errors.first().map_or(CommandExitCode::Unreachable, |(exit_code, _)| *exit_code);
        let lines: Vec<String> = errors.into_iter().map(|(_, text)| text).collect();
        return Err(CommandFailure { exit_code, message: lines.join("\n") });
    }
    let names = args.connection.node_names(&topologies[0])?;
    let rows = merge_topologies(&topologies, &names);
    if args.json {
        output::print_json(&rows)?;
        return Ok(CommandExitCode::Ok);
    }
    output::print_text(render_page(&rows, &names).as_str())?;
    if rows.iter().any(|row| !row.zone.is_empty())
        && let Some(region) = regions.iter().find(|region| region.name == topologies[0].region)
    {
        output::print_text(zones::render_zone_survival(&region.admin).await.as_str())?;
    }
    for (_, text) in errors {
        output::print_line(format_args!("cannot get the state of the nodes in {text}"))?;
    }
    Ok(CommandExitCode::Ok)
}

/// Renders the node list as JSON and as text.
pub fn render_node_list(topologies: &[GetTopologyResponse], names: &NodeNames) -> (Value, TextPage) {
    let node_rows = merge_topologies(topologies, names);
    (json!(node_rows), render_page(&node_rows, names))
}

fn render_page(rows: &[NodeRow], names: &NodeNames) -> TextPage {
    let mut page = TextPage::default();
    let mut add_row = |node: &str, region: &str, state: &str, endpoint: &str, disk: &str, name: &str| {
        page.append_line(format_args!("{node:>5} {region:<10} {state} {endpoint:<28} {disk:<36} {name}"))
    };
    let has_zones = rows.iter().any(|row| !row.zone.is_empty());
    let last_columns =
        |name: &str, zone: &str| if has_zones { format!("{name:<10} {zone}") } else { name.to_owned() };
    add_row("NODE", "REGION", "STATE     ", "ENDPOINT", "DISK", &last_columns("NAME", "ZONE"));
    for row in rows {
        let name = row.name.as_deref().unwrap_or("-");
        let zone = if row.zone.is_empty() { "-" } else { row.zone.as_str() };
        add_row(
            &row.node.to_string(),
            &row.region,
            &row.render_state_column(),
            &row.endpoint,
            &row.disk_uuid,
            &last_columns(name, zone),
        );
    }
    for row in rows {
        for UnreachableAddress { listener, address, reason } in &row.unreachable_addresses {
            page.append_line(Severity::Error.paint(format_args!(
                "node {} is running but unreachable at its advertised {listener} address {address}: {reason}",
                names.format_node(row.node)
            )));
        }
    }
    page
}

/// Returns one row per node, preferring the report of the node's own region.
fn merge_topologies(topologies: &[GetTopologyResponse], names: &NodeNames) -> Vec<NodeRow> {
    let mut rows: BTreeMap<(String, u32), NodeRow> = BTreeMap::new();
    for topology in topologies {
        for node in &topology.nodes {
            let node_key = (node.region.clone(), node.id);
            if node.region == topology.region || !rows.contains_key(&node_key) {
                rows.insert(node_key, NodeRow::new(node, names));
            }
        }
        for node in &topology.witnesses {
            let row = NodeRow { state: "witness", ..NodeRow::new(node, names) };
            rows.insert((node.region.clone(), node.id), row);
        }
    }
    rows.into_values().collect()
}

impl NodeRow {
    fn new(node: &v1::Node, names: &NodeNames) -> Self {
        Self {
            node: node.id,
            name: names.get(node.id).map(str::to_owned),
            region: node.region.clone(),
            endpoint: node.endpoint.clone(),
            zone: node.zone.clone(),
            disk_uuid: node.disk_uuid.clone(),
            state: node_state_name(node),
            is_live: node.live,
            is_draining: node.draining,
            has_joined: node.joined,
            unreachable_addresses: node.unreached.iter().map(UnreachableAddress::from).collect(),
        }
    }

    /// Returns the state, coloured and padded to the column width.
    fn render_state_column(&self) -> String {
        let (text, tone) = match self.state {
            state @ ("live" | "witness") => (state, Severity::Normal),
            state @ ("dead" | "cut off") => (state, Severity::Error),
            "unknown" => ("?", Severity::Warning),
            other_node => (other_node, Severity::Warning),
        };
        tone.paint(format_args!("{text:<10}"))
    }
}

impl From<&UnreachedAddress> for UnreachableAddress {
    fn from(unreached: &UnreachedAddress) -> Self {
        let listener = match unreached.listener() {
            Listener::Peer => "peer",
            Listener::Client | Listener::Unspecified => "client",
        };
        Self { listener, address: unreached.address.clone(), reason: unreached.why.clone() }
    }
}

/// Returns the node's state as a short label.
pub fn node_state_name(node: &v1::Node) -> &'static str {
    match (node.live, node.draining) {
        _ if node.joining => "joining",
        _ if node.joined == Some(false) => "not joined",
        _ if node.cut_off => "cut off",
        (Some(false), _) => "dead",
        (_, Some(true)) => "draining",
        (Some(true), _) => "live",
        (None, _) => "unknown",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(id: u32, region: &str, live: Option<bool>) -> v1::Node {
        v1::Node { id, region: region.into(), live, ..v1::Node::default() }
    }

    fn topology(region: &str, nodes: Vec<v1::Node>) -> GetTopologyResponse {
        GetTopologyResponse { region: region.into(), nodes, ..GetTopologyResponse::default() }
    }

    #[test]
    fn single_node_cluster_uses_own_listen_address_as_seed() {
        let file = |extra_nodes: &str| {
            format!(
                "[node]\nid = 1\nregion = \"us\"\n[cluster]\nuuid = \"6f1f7f64-6a39-4c0b-9d2b-53a8a9f3a001\"\n\
                 regions = [{{ id = 1, name = \"us\" }}]\nnodes = [\n\
                 {{ id = 1, region = \"us\", peer = \"http://us.example:1\", client = \"http://us.example:2\" }},\n{extra_nodes}]\n\
                 [listen]\nclient = \"0.0.0.0:9\"\ninsecure_non_loopback = true\n"
            )
        };
        let seed_endpoints_for = |extra_nodes: &str| {
            seed_endpoints(&NodeConfig::parse(Path::new("node.toml"), &file(extra_nodes)).unwrap())
        };
        assert_eq!(seed_endpoints_for(""), ["http://127.0.0.1:9"]);
        let other_node =
            r#"{ id = 2, region = "us", peer = "http://b.example:1", client = "http://b.example:2" },"#;
        assert_eq!(seed_endpoints_for(other_node), ["http://b.example:2"]);
    }

    #[test]
    fn prefers_state_from_nodes_own_region() {
        let eu_topology =
            topology("eu", vec![node(1, "us", None), node(2, "eu", Some(false)), node(3, "ap", None)]);
        let us_topology =
            topology("us", vec![node(1, "us", Some(true)), node(2, "eu", None), node(3, "ap", None)]);
        let rows = merge_topologies(&[eu_topology, us_topology], &NodeNames::default());
        let states: Vec<(u32, &str)> = rows.iter().map(|row| (row.node, row.state)).collect();
        assert_eq!(states, [(3, "unknown"), (2, "dead"), (1, "live")]);

        let unjoined_node = v1::Node { joined: Some(false), ..node(4, "us", Some(false)) };
        let joining_node = v1::Node { joining: true, ..node(5, "us", None) };
        let cut_off_node = v1::Node { cut_off: true, ..node(6, "us", Some(true)) };
        assert_eq!(node_state_name(&cut_off_node), "cut off", "only the node itself reports that it is live");
        let rows =
            merge_topologies(&[topology("us", vec![unjoined_node, joining_node])], &NodeNames::default());
        assert_eq!((rows[0].state, rows[1].state), ("not joined", "joining"));
    }

    #[test]
    fn drain_completes_without_replicas_or_pending_changes() {
        let shard = |members: &[u32], learner, changing| Shard {
            members: members.to_vec(),
            learner,
            changing,
            ..Shard::default()
        };
        let status = |shards: &[Shard]| drain_status(NodeId(2), "us-2 (2)", shards);
        let waiting_status = |text: &str| ShardWaitStatus::Waiting(text.to_owned());
        let all_shards =
            [shard(&[1, 2], None, true), shard(&[1], Some(2), false), shard(&[1, 3], None, false)];
        assert_eq!(status(&all_shards), waiting_status("2 replicas left on node us-2 (2)"));
        assert_eq!(
            status(&[shard(&[1, 3], None, true)]),
            waiting_status("waiting for replica changes to finish on 1 shard")
        );
        assert_eq!(status(&all_shards[2..]), ShardWaitStatus::TargetReached);
        let needing = |id: u32| [Shard { needed_draining_nodes: vec![id], ..Shard::default() }];
        assert_ne!(status(&needing(2)), ShardWaitStatus::TargetReached);
        assert_eq!(status(&needing(4)), ShardWaitStatus::TargetReached, "node 4 may wait for this removal");
    }
}
