//! Implements `meridian shard`, which lists each shard's leader, replicas and progress, and moves replicas.

mod repair;
mod restore;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use futures::future::try_join_all;
use meridian_connect::names::{NodeArg, NodeNames};
use meridian_connect::target::{ConnectionFlags, RegionClient, ResolvedNode};
use meridian_sdk::v1::{self, GetTopologyResponse, ListShardsResponse, Shard, shard::Role};
use meridian_sdk::{Reason, SdkError};
use meridian_terminal::change::{ChangeArgs, Confirm};
use meridian_terminal::colour::Severity;
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::output::TextPage;
use meridian_terminal::{human, output, suggest};
use meridian_types::{Incarnation, NodeId, Origin, RegionId, ShardId, ShardNo, writer_name};
use serde::Serialize;
use serde_json::{Value, json};

use crate::shard_wait;
use crate::shard_wait::ShardWaitStatus;

/// How long to wait for a scheduled replica move to start before treating the move as cancelled.
const REPLICA_MOVE_START_TIMEOUT: Duration = Duration::from_secs(15);

/// Shard commands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// List a region's own shards and the shards that it mirrors from other regions, as reported by one of its nodes.
    List(ListShardsArgs),
    /// Move a replica to another node in the same region. Returns when the move is scheduled; `shard list` shows the
    /// progress. Balancing then leaves the shard's replicas in place, until `balance unpin`. Safe to repeat.
    #[command(visible_alias = "reassign")]
    Move(MoveReplicaArgs),
    /// Spread new streams over more shards, in every region. For an existing stream, use `stream move --shards auto`. Safe to repeat.
    Grow(meridian_topology::shard_count::Args),
    /// Restore the shards that have lost a majority of their replicas, or whose replicas are damaged. The region's other
    /// shards keep running. Safe to repeat.
    Restore(restore::RestoreShardsArgs),
    /// Repair the mirrors that have diverged from a region. Publishes the events of both histories again, and restarts
    /// the diverged nodes. If it is interrupted, run it again.
    Repair(repair::RepairMirrorsArgs),
}

/// Arguments for `shard list`.
#[derive(Debug, Args)]
pub struct ListShardsArgs {
    /// Print JSON.
    #[arg(long)]
    json: bool,
    /// How long to wait for each region to respond.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = human::parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    connection: ConnectionFlags,
}

/// Arguments for `shard move`.
#[derive(Debug, Args)]
pub struct MoveReplicaArgs {
    /// Shard to move. Give the origin region and shard number (us/3), or the form used in logs (r1.1/3).
    #[arg(long, value_name = "ORIGIN/NUMBER", value_parser = parse_shard)]
    shard: (String, u16),
    /// Name or ID of the node that currently stores the replica.
    #[arg(long, value_name = "NODE")]
    from: NodeArg,
    /// Name or ID of the destination node.
    #[arg(long, value_name = "NODE")]
    to: NodeArg,
    /// Wait until the move is complete.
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

/// A shard as reported by one node of the region that stores it.
#[derive(Debug, PartialEq, Serialize)]
struct ShardRow {
    /// The region that writes the shard.
    origin: String,
    incarnation: u32,
    number: u32,
    /// Display name, such as `us/3`.
    #[serde(skip)]
    name: String,
    /// The region that stores this replica set.
    region: String,
    leader: Option<u32>,
    epoch: u32,
    members: Vec<u32>,
    #[serde(rename = "learner")]
    learner_node: Option<u32>,
    #[serde(rename = "version")]
    replica_set_version: u32,
    #[serde(rename = "changing")]
    is_replica_set_changing: bool,
    /// The node that reported this shard. `role` and the `_seq` fields describe that node's replica.
    #[serde(rename = "node")]
    reporting_node: u32,
    role: &'static str,
    #[serde(rename = "appended")]
    appended_seq: u64,
    #[serde(rename = "committed")]
    committed_seq: u64,
    #[serde(rename = "applied")]
    applied_seq: u64,
    #[serde(rename = "damaged")]
    is_damaged: bool,
}

pub async fn run(command: Command) -> CommandOutcome {
    match command {
        Command::List(args) => list_shards(args).await,
        Command::Move(args) => move_replica(args).await,
        Command::Restore(args) => restore::run(args).await,
        Command::Repair(args) => Box::pin(repair::run(args)).await,
        Command::Grow(args) => meridian_topology::shard_count::run(args).await,
    }
}

async fn move_replica(args: MoveReplicaArgs) -> CommandOutcome {
    let ResolvedNode { id: source_node, region_client, node_names } =
        args.connection.resolve_node(&args.from, args.timeout).await?;
    let destination_node = node_names.resolve(&args.to)?;
    let (origin, number) = &args.shard;
    let replica_move = ReplicaMove {
        shard: resolve_shard(&region_client.admin.topology().await?, origin, *number)?,
        source_node,
        destination_node,
    };
    let replica_label = format!("region {}'s replica of shard {origin}/{number}", region_client.name);
    let is_moving = args.change.run(&region_client.admin, Confirm::IfHarmful, async |admin| {
        match admin.move_shard(replica_move.shard, source_node, destination_node).await {
            Err(SdkError::Refused(error)) if error.reason == Reason::PlacementRefused => {
                // The move may have been rejected because it is already complete.
                let is_done =
                    replica_move.stage(&admin.list_shards().await?.shards) == ReplicaMoveStage::Done;
                if is_done { Ok(false) } else { Err(SdkError::Refused(error).into()) }
            }
            result => result.map(|()| true).map_err(CommandFailure::from),
        }
    });
    if !is_moving.await? {
        eprintln!("{replica_label} is already on node {}", node_names.format_node(destination_node.0));
        return Ok(CommandExitCode::Ok);
    }
    let (source_node, destination_node) =
        (node_names.format_node(source_node.0), node_names.format_node(destination_node.0));
    if !args.wait {
        eprintln!(
            "{replica_label} is moving from node {source_node} to node {destination_node}; `meridian shard list` shows the progress"
        );
        return Ok(CommandExitCode::Ok);
    }
    let mut idle_since = None;
    let exit_code = shard_wait::wait_for_shard_placement(&region_client.admin, |shards| match replica_move.stage(shards) {
        ReplicaMoveStage::Done => ShardWaitStatus::TargetReached,
        ReplicaMoveStage::InProgress => {
            idle_since = None;
            ShardWaitStatus::Waiting(format!("{replica_label} is moving from node {source_node} to node {destination_node}"))
        }
        // The responding node may not know of the move yet.
        ReplicaMoveStage::NotStarted if idle_since.get_or_insert_with(Instant::now).elapsed() < REPLICA_MOVE_START_TIMEOUT => {
            ShardWaitStatus::Waiting(format!("{replica_label} is scheduled to move from node {source_node} to node {destination_node}"))
        }
        ReplicaMoveStage::NotStarted => ShardWaitStatus::Failed(format!(
            "{replica_label} is still on node {source_node}: the region cancelled the move; check that node {destination_node} is \
             running and try again"
        )),
    })
    .await?;
    if exit_code == CommandExitCode::Ok {
        eprintln!("{replica_label} is now on node {destination_node}");
    }
    Ok(exit_code)
}

/// A requested move of one replica between two nodes.
struct ReplicaMove {
    shard: ShardId,
    source_node: NodeId,
    destination_node: NodeId,
}

/// The progress of a replica move.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReplicaMoveStage {
    /// The replica has not moved, and the replica set is not changing.
    NotStarted,
    InProgress,
    Done,
}

impl ReplicaMove {
    fn stage(&self, shards: &[Shard]) -> ReplicaMoveStage {
        let (origin, number) = (v1::Origin::from(self.shard.origin), u32::from(self.shard.no.0));
        let Some(shard) = shards.iter().find(|row| (row.origin, row.number) == (Some(origin), number)) else {
            return ReplicaMoveStage::NotStarted;
        };
        let [is_on_source, is_on_destination] =
            [self.source_node, self.destination_node].map(|node| shard.members.contains(&node.0));
        match (shard.changing, is_on_source, is_on_destination) {
            (true, _, _) => ReplicaMoveStage::InProgress,
            (false, false, true) => ReplicaMoveStage::Done,
            (false, _, _) => ReplicaMoveStage::NotStarted,
        }
    }
}

/// Resolves an origin given as `us`, as `us@1` for a past incarnation, or numerically as `r1.1`.
fn resolve_origin<'a>(topology: &'a GetTopologyResponse, origin: &str) -> Option<(&'a v1::Region, u32)> {
    let regions = || topology.regions.iter().chain(&topology.removed_regions);
    let find_region = |name: &str| regions().find(|row| row.name == name);
    if let Some(row) = find_region(origin) {
        return Some((row, row.incarnation));
    }
    let (row, incarnation) = match (origin.rsplit_once('@'), origin.parse::<Origin>()) {
        (Some((name, incarnation)), _) => (find_region(name)?, incarnation.parse().ok()?),
        (None, Ok(Origin { region, incarnation })) => {
            let row = regions().find(|row| row.id == u32::from(region.0))?;
            (row, u32::from(incarnation.0))
        }
        _ => return None,
    };
    (1..=row.incarnation).contains(&incarnation).then_some((row, incarnation))
}

/// Resolves an origin and a shard number to a shard ID.
fn resolve_shard(
    topology: &GetTopologyResponse,
    origin: &str,
    number: u16,
) -> Result<ShardId, CommandFailure> {
    let Some((row, incarnation)) = resolve_origin(topology, origin) else {
        let names: Vec<&str> = topology.regions.iter().map(|row| row.name.as_str()).collect();
        return Err(suggest::unknown_region_error(origin, &names));
    };
    if u32::from(number) >= row.shards {
        return Err(CommandFailure::bad_input(format!(
            "shard {origin}/{number} does not exist: region {origin} has shards {origin}/0 to {origin}/{}",
            row.shards.saturating_sub(1)
        )));
    }
    match (u16::try_from(row.id), u16::try_from(incarnation)) {
        (Ok(region), Ok(incarnation)) => Ok(ShardId {
            origin: Origin { region: RegionId(region), incarnation: Incarnation(incarnation) },
            no: ShardNo(number),
        }),
        _ => Err(CommandFailure {
            exit_code: CommandExitCode::Rejected,
            message: format!(
                "invalid response from the node: the ID ({}) or incarnation number of region {origin} is out of range",
                row.id
            ),
        }),
    }
}

fn parse_shard(text: &str) -> Result<(String, u16), String> {
    let invalid_shard_error = || format!("invalid shard {text:?}: expected ORIGIN/NUMBER, such as us/3");
    let (origin, number) =
        text.rsplit_once('/').filter(|(origin, _)| !origin.is_empty()).ok_or_else(invalid_shard_error)?;
    Ok((origin.to_owned(), number.parse().map_err(|_| invalid_shard_error())?))
}

async fn list_shards(args: ListShardsArgs) -> CommandOutcome {
    let regions = args.connection.selected_region_clients(args.timeout).await?;
    let (topologies, rows): (Vec<_>, Vec<_>) =
        try_join_all(regions.iter().map(fetch_region_shards)).await?.into_iter().unzip();
    let rows: Vec<ShardRow> = rows.into_iter().flatten().collect();
    if args.json {
        output::print_json(&rows)?;
        return Ok(CommandExitCode::Ok);
    }
    let names = topologies.first().map(|topology| args.connection.node_names(topology)).transpose()?;
    output::print_text(render_page(&rows, &names.unwrap_or_default()).as_str())?;
    Ok(CommandExitCode::Ok)
}

/// Renders the shard lists of several regions as JSON and as text.
pub fn render_shard_list<'a>(
    regions: impl IntoIterator<Item = (&'a GetTopologyResponse, &'a ListShardsResponse)>,
    names: &NodeNames,
) -> (Value, TextPage) {
    let rows: Vec<ShardRow> =
        regions.into_iter().flat_map(|(topology, response)| shard_rows(topology, response)).collect();
    (json!(rows), render_page(&rows, names))
}

async fn fetch_region_shards(
    region: &RegionClient,
) -> Result<(GetTopologyResponse, Vec<ShardRow>), CommandFailure> {
    let topology = region.admin.topology().await?;
    let rows = shard_rows(&topology, &region.admin.list_shards().await?);
    Ok((topology, rows))
}

fn shard_rows(topology: &GetTopologyResponse, response: &ListShardsResponse) -> Vec<ShardRow> {
    let regions = topology.regions.iter().chain(&topology.removed_regions);
    let regions: BTreeMap<u32, &v1::Region> = regions.map(|row| (row.id, row)).collect();
    let to_shard_row = |shard: &Shard| {
        let v1::Origin { region, incarnation } = shard.origin.unwrap_or_default();
        let (origin, origin_label) = match regions.get(&region) {
            Some(row) => (row.name.clone(), writer_name(&row.name, incarnation, row.incarnation)),
            None => (format!("r{region}"), format!("r{region}.{incarnation}")),
        };
        ShardRow {
            origin,
            incarnation,
            number: shard.number,
            name: format!("{origin_label}/{}", shard.number),
            region: response.region.clone(),
            leader: shard.leader,
            epoch: shard.epoch,
            members: shard.members.clone(),
            learner_node: shard.learner,
            replica_set_version: shard.version,
            is_replica_set_changing: shard.changing,
            reporting_node: response.node,
            role: match shard.role() {
                Role::Unspecified => "unknown",
                Role::Leader => "leader",
                Role::Follower => "follower",
                Role::Idle => "idle",
                Role::NotHere => "not here",
            },
            appended_seq: shard.appended,
            committed_seq: shard.committed,
            applied_seq: shard.applied,
            is_damaged: shard.damaged,
        }
    };
    let mut rows: Vec<ShardRow> = response.shards.iter().map(to_shard_row).collect();
    // List a region's own shards before mirrored ones.
    rows.sort_by(|a, b| {
        let sort_key =
            |row: &ShardRow| (row.origin != row.region, row.origin.clone(), row.incarnation, row.number);
        sort_key(a).cmp(&sort_key(b))
    });
    rows
}

fn render_page(rows: &[ShardRow], names: &NodeNames) -> TextPage {
    let mut page = TextPage::default();
    let mut last_heading = None;
    for row in rows {
        if last_heading.replace((&row.region, row.reporting_node)) != Some((&row.region, row.reporting_node))
        {
            page.append_line(format_args!(
                "region {}, as reported by node {}:",
                row.region,
                names.format_node(row.reporting_node)
            ));
            page.append_line(format_args!(
                "{:<12} {:>6} {:>6} {:<16} {:>7} {:<9} {:>12} {:>12} {:>12}  {}",
                "SHARD",
                "LEADER",
                "EPOCH",
                "NODES",
                "VERSION",
                "ROLE",
                "APPENDED",
                "COMMITTED",
                "APPLIED",
                "NAMES, LEADER FIRST"
            ));
        }
        let has_local_replica = row.role != "not here";
        let format_seq = |seq: u64| if has_local_replica { human::format_count(seq) } else { "-".to_owned() };
        let leader = row.leader.map_or_else(|| "none".to_owned(), |node| node.to_string());
        let tone = if row.leader.is_none() { Severity::Error } else { Severity::Normal };
        page.append_line(format_args!(
            "{:<12} {} {:>6} {:<16} {:>7} {:<9} {:>12} {:>12} {:>12}  {}{}",
            row.name,
            tone.paint(format_args!("{leader:>6}")),
            row.epoch,
            row.member_ids(),
            row.replica_set_version,
            row.role,
            format_seq(row.appended_seq),
            format_seq(row.committed_seq),
            format_seq(row.applied_seq),
            row.member_names(names),
            row.warning_labels(),
        ));
    }
    page
}

impl ShardRow {
    /// Formats the member IDs. A learner is prefixed with `+`.
    fn member_ids(&self) -> String {
        let mut nodes: Vec<String> = self.members.iter().map(ToString::to_string).collect();
        nodes.extend(self.learner_node.map(|node| format!("+{node}")));
        if nodes.is_empty() { "?".to_owned() } else { nodes.join(",") }
    }

    /// Formats the member names, leader first.
    fn member_names(&self, names: &NodeNames) -> String {
        let mut members = self.members.clone();
        members.sort_by_key(|node| Some(*node) != self.leader);
        let display_name = |node: &u32| names.get(*node).map_or_else(|| node.to_string(), str::to_owned);
        members.iter().map(display_name).collect::<Vec<_>>().join(",")
    }

    fn warning_labels(&self) -> String {
        let mut flags = String::new();
        if self.is_replica_set_changing {
            flags += &Severity::Warning.paint("  changing");
        }
        if self.is_damaged {
            flags += &Severity::Error.paint("  DAMAGED");
        }
        flags
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn topology() -> GetTopologyResponse {
        let region = |id, name: &str| v1::Region {
            id,
            name: name.into(),
            incarnation: 2,
            shards: 4,
            ..Default::default()
        };
        let regions = vec![region(1, "eu"), region(2, "us")];
        GetTopologyResponse { regions, region: "us".into(), ..GetTopologyResponse::default() }
    }

    #[test]
    fn resolves_shard_by_origin_and_number() {
        assert_eq!(parse_shard("us/3"), Ok(("us".to_owned(), 3)));
        for invalid_input in ["", "us", "us/", "/3", "us/-1", "us/x", "us/70000"] {
            assert!(parse_shard(invalid_input).is_err(), "{invalid_input:?}");
        }
        for (origin, expected) in
            [("us", "r2.2/3"), ("r2.2", "r2.2/3"), ("us@1", "r2.1/3"), ("r1.1", "r1.1/3")]
        {
            assert_eq!(resolve_shard(&topology(), origin, 3).unwrap().to_string(), expected);
        }
        for (origin, number) in [("sa", 0), ("us", 4), ("us@3", 0), ("us@0", 0), ("r2.3", 0), ("r3.1", 0)] {
            assert_eq!(
                resolve_shard(&topology(), origin, number).unwrap_err().exit_code,
                CommandExitCode::BadInput
            );
        }
    }

    #[test]
    fn lists_local_shards_before_mirrored_ones() {
        let shard = |region, incarnation, number| Shard {
            origin: Some(v1::Origin { region, incarnation }),
            number,
            members: vec![1, 2],
            learner: Some(3),
            role: Role::Leader.into(),
            ..Shard::default()
        };
        let shards = vec![shard(1, 2, 0), shard(2, 2, 1), shard(1, 1, 0), shard(2, 2, 0), shard(9, 2, 0)];
        let response = ListShardsResponse { node: 1, region: "us".into(), shards };
        let rows = shard_rows(&topology(), &response);
        let names: Vec<&str> = rows.iter().map(|row| row.name.as_str()).collect();
        assert_eq!(names, ["us/0", "us/1", "eu@1/0", "eu/0", "r9.2/0"]);
        assert_eq!((rows[0].member_ids().as_str(), rows[0].role), ("1,2,+3", "leader"));
        let row = ShardRow { leader: Some(2), ..rows.into_iter().next().unwrap() };
        assert_eq!(row.member_names(&NodeNames::default()), "2,1");
    }

    #[test]
    fn move_completes_when_replica_set_settles() {
        let replica_move = ReplicaMove {
            shard: resolve_shard(&topology(), "us", 3).unwrap(),
            source_node: NodeId(1),
            destination_node: NodeId(4),
        };
        let stage_for = |members: &[u32], changing| {
            let origin = Some(v1::Origin { region: 2, incarnation: 2 });
            replica_move.stage(&[Shard {
                origin,
                number: 3,
                members: members.to_vec(),
                changing,
                ..Shard::default()
            }])
        };
        assert_eq!(stage_for(&[1, 2], false), ReplicaMoveStage::NotStarted);
        assert_eq!(stage_for(&[1, 2], true), ReplicaMoveStage::InProgress);
        assert_eq!(stage_for(&[2, 4], true), ReplicaMoveStage::InProgress, "the old set may still count");
        assert_eq!(stage_for(&[2, 4], false), ReplicaMoveStage::Done);
        assert_eq!(stage_for(&[1, 4], false), ReplicaMoveStage::NotStarted, "it was at both before");
        assert_eq!(replica_move.stage(&[]), ReplicaMoveStage::NotStarted);
    }
}
