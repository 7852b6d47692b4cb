//! Implements `meridian region restore`, which recovers a region that lost a majority of its disks. The region restarts
//! as a new incarnation.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use clap::Args;
use futures::future::join_all;
use meridian_connect::names::{NodeArg, NodeNames};
use meridian_connect::target::ClusterConnectionFlags;
use meridian_sdk::v1::{self, GetLagResponse, GetTopologyResponse, ListShardsResponse};
use meridian_sdk::{Client, ClientOptions};
use meridian_terminal::change::{ChangeArgs, Confirm};
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::{human, output, suggest};
use meridian_types::NodeId;
use meridian_types::feature_level::FeatureLevel;
use serde::Serialize;

/// A node that does not respond within this time is treated as unreachable.
const NODE_RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

/// Arguments for `region restore`.
#[derive(Debug, Args)]
pub struct RestoreRegionArgs {
    /// Name of the region to restore.
    region: String,
    /// Nodes of the region whose disks are lost or abandoned. These nodes and disks can never rejoin, and any data
    /// stored only on them is lost.
    #[arg(long, value_name = "NODE", value_delimiter = ',', required = true)]
    lost: Vec<NodeArg>,
    /// Start new offsets above the old ones instead of at 0, so that Kafka consumers that store their own offsets skip
    /// no new events. Requires feature level 14.
    #[arg(long)]
    continue_offsets: bool,
    /// Show which data would be recovered and which is missing, without changing anything.
    #[arg(long)]
    dry_run: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    /// How long to wait for a node to respond.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = human::parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    connection: ClusterConnectionFlags,
}

/// The expected effect of a restore.
#[derive(Debug, PartialEq, Serialize)]
struct RegionRestorePlan {
    region: String,
    /// The region's current incarnation (generation), which the restore ends.
    #[serde(rename = "incarnation")]
    current_incarnation: u32,
    /// The voting nodes of the region. The catalog accepts the restore only if they have lost their majority.
    voters: Vec<u32>,
    #[serde(rename = "lost")]
    lost_nodes: Vec<u32>,
    /// The surviving nodes that bootstrap the new incarnation.
    founders: Vec<u32>,
    /// The recoverable data of each shard, in shard order.
    shards: Vec<RecoverableShard>,
    /// For each region incarnation that has ended or that this restore ends: how much of each shard survives, and on
    /// which nodes.
    #[serde(skip)]
    past_incarnation_shards: Vec<v1::PastShards>,
    /// Number of events that the region is known to have accepted but that no reachable node stores. `None` if unknown.
    missing_events: Option<u64>,
    missing_bytes: Option<u64>,
    /// Nodes in any region that did not respond and may store more data.
    #[serde(rename = "silent")]
    unreachable_nodes: Vec<u32>,
}

/// The recoverable part of one shard.
#[derive(Debug, PartialEq, Serialize)]
struct RecoverableShard {
    #[serde(rename = "number")]
    shard_number: u32,
    /// Sequence number of the shard's last frame on any reachable node.
    #[serde(rename = "through")]
    recoverable_through_seq: u64,
    /// The node with the longest copy of the shard. `None` if no reachable node has any of it.
    #[serde(rename = "node")]
    source_node: Option<u32>,
    #[serde(rename = "region")]
    source_region: Option<String>,
}

/// A node's responses about its shards, topology and links.
struct SurvivingNodeReport {
    shards: ListShardsResponse,
    topology: GetTopologyResponse,
    /// The node's link lag. `None` if the node is not ready, as is likely in a region that has lost its majority.
    lag: Option<GetLagResponse>,
}

pub async fn run(args: RestoreRegionArgs) -> CommandOutcome {
    let client = args.connection.client(Vec::new(), args.timeout)?;
    let topology = client.admin().topology().await?;
    // Earlier releases would ignore the option.
    if args.continue_offsets && topology.active_feature_level < FeatureLevel::V0_4.number() {
        return Err(CommandFailure {
            exit_code: CommandExitCode::Rejected,
            message: "--continue-offsets requires feature level 14; restore the region without it".to_owned(),
        });
    }
    // Unreachable nodes are expected and listed in the plan, so use a client that prints no retry notices.
    let no_retry_notice_options = ClientOptions { retry_for: args.timeout, ..ClientOptions::default() };
    let quiet_client = client.with_options(no_retry_notice_options)?;
    let reports =
        fetch_node_reports(&quiet_client, &topology, NODE_RESPONSE_TIMEOUT.min(args.timeout / 3)).await;
    let node_names = args.connection.node_names(&topology)?;
    let lost_nodes: Vec<u32> = args
        .lost
        .iter()
        .map(|node| Ok(node_names.resolve(node)?.0))
        .collect::<Result<_, CommandFailure>>()?;
    let plan = build_restore_plan(&topology, &args.region, &lost_nodes, &reports)?;
    if args.json {
        output::print_json(&plan)?;
    } else {
        print_restore_plan(&plan, &node_names)?;
    }
    for warning in
        outcome_warnings(topology.active_feature_level, &plan.unreachable_nodes, args.continue_offsets)
    {
        eprintln!("{warning}");
    }
    let request = v1::RestoreRegionRequest {
        region: plan.region.clone(),
        incarnation: plan.current_incarnation,
        voters: plan.voters.clone(),
        lost: plan.lost_nodes.clone(),
        past: plan.past_incarnation_shards.clone(),
        continue_offsets: args.continue_offsets,
        ..v1::RestoreRegionRequest::default()
    };
    if args.dry_run && reports.is_empty() {
        return Err(CommandFailure {
            exit_code: CommandExitCode::Unreachable,
            message: format!(
                "cannot determine the recoverable data of region {}: no node reported its shards; \
                 try again when some nodes are running",
                plan.region
            ),
        });
    }
    let change: ChangeArgs = ChangeArgs { dry_run: args.dry_run, yes: true, json: false };
    let admin = quiet_client.admin();
    // The dry run waits for unreachable nodes, as the restore does.
    change
        .review_within(args.timeout / 2, &admin, Confirm::IfHarmful, async |admin| {
            Ok(admin.restore_region(request.clone()).await?)
        })
        .await?;
    if args.dry_run {
        return Ok(CommandExitCode::Ok);
    }
    let incarnation = client.admin().restore_region(request).await?;
    eprintln!(
        "restored region {} as incarnation {incarnation}. Publishing resumes when the remaining nodes \
         ({}) have recovered the data listed above. The lost nodes ({}) can never rejoin the cluster",
        plan.region,
        node_names.format_node_list(&plan.founders),
        node_names.format_node_list(&plan.lost_nodes)
    );
    Ok(CommandExitCode::Ok)
}

/// Describes how the restore can lose, duplicate or renumber events that a surviving node stores.
fn outcome_warnings(
    feature_level: u32,
    unreachable_nodes: &[u32],
    continue_offsets: bool,
) -> Vec<&'static str> {
    if feature_level < FeatureLevel::V0_4.number() {
        return vec![
            "below feature level 14, a restore can lose the last acknowledged events, and store retried events \
             twice; stop the publishers first",
        ];
    }
    let late_events = (!unreachable_nodes.is_empty()).then_some(
        "the region's last writes may be recovered only once the unreachable nodes have returned or been removed. \
         Consumers then receive them late, and twice if a publisher has retried them, even an idempotent one. To \
         avoid this, start those nodes before the restore. A new node that is running and waiting for the restore \
         is listed too, but causes no delay",
    );
    let offsets = (!continue_offsets).then_some(
        "offsets restart at 0; Kafka consumers that store their own offsets need --continue-offsets",
    );
    late_events.into_iter().chain(offsets).collect()
}

/// Queries every node through the connected node, because the nodes' advertised addresses may not be reachable from
/// this machine.
async fn fetch_node_reports(
    client: &Client,
    topology: &GetTopologyResponse,
    timeout: Duration,
) -> Vec<SurvivingNodeReport> {
    let requests = topology.nodes.iter().map(|node| async {
        let admin = client.admin().at([NodeId(node.id)]);
        let request = async {
            let shards = admin.list_durable_shards().await.ok()?;
            let topology = admin.topology().await.ok()?;
            Some((shards, topology))
        };
        let (shards, topology) = tokio::time::timeout(timeout, request).await.ok()??;
        // A node reports its shards and voters before it is ready, but not its link lag.
        let link_lag = tokio::time::timeout(timeout, admin.lag()).await.ok().and_then(Result::ok);
        Some(SurvivingNodeReport { shards, topology, lag: link_lag })
    });
    join_all(requests).await.into_iter().flatten().collect()
}

fn build_restore_plan(
    topology: &GetTopologyResponse,
    region: &str,
    lost_nodes: &[u32],
    reports: &[SurvivingNodeReport],
) -> Result<RegionRestorePlan, CommandFailure> {
    let Some(row) = topology.regions.iter().find(|row| row.name == region) else {
        let region_names: Vec<&str> = topology.regions.iter().map(|row| row.name.as_str()).collect();
        return Err(suggest::unknown_region_error(region, &region_names));
    };
    let nodes: Vec<u32> =
        topology.nodes.iter().filter(|node| node.region == region).map(|node| node.id).collect();
    let mut lost_nodes = lost_nodes.to_vec();
    lost_nodes.sort_unstable();
    lost_nodes.dedup();
    if let Some(other) = lost_nodes.iter().find(|node| !nodes.contains(node)) {
        return Err(CommandFailure::bad_input(format!(
            "node {other} is not in region {region}; the region's nodes are: {}",
            NodeNames::default().format_node_list(&nodes)
        )));
    }
    let has_responded = |node: &u32| reports.iter().any(|reports| reports.shards.node == *node);
    if let Some(node) = lost_nodes.iter().find(|node| has_responded(node)) {
        return Err(CommandFailure {
            exit_code: CommandExitCode::Rejected,
            message: format!(
                "node {node} is reachable, so it cannot be declared lost; to abandon the node, stop it first"
            ),
        });
    }
    let founders: Vec<u32> = nodes.iter().filter(|node| !lost_nodes.contains(node)).copied().collect();
    let set_shards =
        surviving_shards_in_shard_sets(v1::Origin { region: row.id, incarnation: row.incarnation }, reports);
    let shard_numbers = (0..row.shards).chain(set_shards);
    let shards = shard_numbers.map(|number| find_longest_replica(topology, row, number, reports)).collect();
    let past_incarnations = collect_past_incarnation_shards(topology, row, &founders, reports);
    let unreachable_nodes = topology.nodes.iter().map(|node| node.id).filter(|node| !has_responded(node));
    let missing_counts = estimate_missing_data(region, reports);
    Ok(RegionRestorePlan {
        region: region.to_owned(),
        current_incarnation: row.incarnation,
        voters: select_voters_for_restore(row, &nodes, &lost_nodes, reports),
        founders,
        shards,
        past_incarnation_shards: past_incarnations,
        missing_events: missing_counts.map(|(events, _)| events),
        missing_bytes: missing_counts.map(|(_, bytes)| bytes),
        unreachable_nodes: unreachable_nodes.filter(|node| !lost_nodes.contains(node)).collect(),
        lost_nodes,
    })
}

/// Selects the voter set for the restore request. The catalog checks this one set, and rejects the restore if more than
/// half of it survives.
///
/// - If the region's placement Raft group still has a majority: a shard's replica set that lost its majority, or else
///   the placement voters.
/// - If the placement group lost its majority: the voter set that lost it.
/// - If no survivor knows the placement voters: all nodes of the region, so more of them must be declared lost.
fn select_voters_for_restore(
    region_info: &v1::Region,
    nodes: &[u32],
    lost_nodes: &[u32],
    reports: &[SurvivingNodeReport],
) -> Vec<u32> {
    let has_lost_majority =
        |set: &[u32]| 2 * set.iter().filter(|node| !lost_nodes.contains(node)).count() <= set.len();
    let survivor_reports = || reports.iter().filter(|reports| reports.shards.region == region_info.name);
    let voter_sets: Vec<Vec<&[u32]>> = survivor_reports()
        .map(|reports| reports.topology.deciders.iter().map(|set| &set.nodes[..]).collect::<Vec<_>>())
        .filter(|sets: &Vec<_>| !sets.is_empty())
        .collect();
    // During a membership change, a node reports both the old and the new voter set, and each needs a majority. A node
    // that was down during the change reports outdated sets.
    let has_majority = |sets: &&Vec<&[u32]>| !sets.iter().any(|set| has_lost_majority(set));
    if let Some(sets) = voter_sets.iter().find(has_majority) {
        return find_replica_set_without_majority(region_info.id, &survivor_reports, has_lost_majority)
            .unwrap_or_else(|| sets[0].to_vec());
    }
    let voters_without_majority = voter_sets.iter().flatten().find(|set| has_lost_majority(set));
    voters_without_majority.map_or_else(|| nodes.to_vec(), |set| set.to_vec())
}

/// Returns a replica set that has lost its majority, using the newest known version of each set.
fn find_replica_set_without_majority<'a, S: Iterator<Item = &'a SurvivingNodeReport>>(
    region: u32,
    survivors: &impl Fn() -> S,
    has_lost_majority: impl Fn(&[u32]) -> bool,
) -> Option<Vec<u32>> {
    // Ignore mirrored shards, which can be fetched from their origin again.
    let is_local_origin = |shard: &&v1::Shard| shard.origin.is_some_and(|origin| origin.region == region);
    let mut newest_replica_sets: BTreeMap<(u32, u32, u32), (u32, &[u32])> = BTreeMap::new();
    for shard in survivors()
        .flat_map(|report| &report.shards.shards)
        .filter(|shard| !shard.members.is_empty() && is_local_origin(shard))
    {
        let origin = shard.origin.unwrap_or_default();
        let newest_set =
            newest_replica_sets.entry((origin.region, origin.incarnation, shard.number)).or_default();
        if shard.version >= newest_set.0 {
            *newest_set = (shard.version, &shard.members);
        }
    }
    newest_replica_sets
        .into_values()
        .map(|(_, members)| members)
        .find(|members| has_lost_majority(members))
        .map(<[u32]>::to_vec)
}

/// Returns, in ascending order, the numbers of `origin`'s shards that belong to a shard set and have frames on any
/// surviving node.
fn surviving_shards_in_shard_sets(origin: v1::Origin, reports: &[SurvivingNodeReport]) -> Vec<u32> {
    let shards = reports.iter().flat_map(|report| &report.shards.shards);
    let surviving = shards.filter(|shard| shard.origin == Some(origin) && shard.applied > 0);
    let numbers: BTreeSet<u32> = surviving.map(|shard| shard.number).collect();
    numbers.range(u32::from(meridian_types::limits::SHARDS)..).copied().collect()
}

/// Finds the copy of a shard with the most applied frames. Mirrors count too, because applied frames are always
/// committed.
fn find_longest_replica(
    topology: &GetTopologyResponse,
    region_info: &v1::Region,
    shard_number: u32,
    reports: &[SurvivingNodeReport],
) -> RecoverableShard {
    let is_requested_shard = |shard: &&v1::Shard| {
        let origin = shard.origin.unwrap_or_default();
        (origin.region, origin.incarnation, shard.number)
            == (region_info.id, region_info.incarnation, shard_number)
    };
    let applied_by_node = reports.iter().filter_map(|reports| {
        let shard = reports.shards.shards.iter().find(is_requested_shard)?;
        Some((shard.applied, std::cmp::Reverse(reports.shards.node)))
    });
    let longest_replica = applied_by_node.max().filter(|(through, _)| *through > 0);
    let node = longest_replica.map(|(_, node)| node.0);
    let region = node.and_then(|node| topology.nodes.iter().find(|entry| entry.id == node));
    RecoverableShard {
        shard_number,
        recoverable_through_seq: longest_replica.map_or(0, |(through, _)| through),
        source_node: node,
        source_region: region.map(|entry| entry.region.clone()),
    }
}

/// Returns each shard's highest applied seq and how far each surviving node is behind that seq. Covers every past
/// region incarnation, and the current incarnation of `region`, which the restore will end.
fn collect_past_incarnation_shards(
    topology: &GetTopologyResponse,
    region: &v1::Region,
    founders: &[u32],
    reports: &[SurvivingNodeReport],
) -> Vec<v1::PastShards> {
    let applied_seq_of = |reports: &SurvivingNodeReport, origin: v1::Origin, number: u32| {
        let mut shards = reports.shards.shards.iter();
        let shard = shards.find(|shard| (shard.origin, shard.number) == (Some(origin), number));
        shard.map_or(0, |shard| shard.applied)
    };
    let ended_origins = topology.regions.iter().flat_map(|row| {
        let next_incarnation = row.incarnation + u32::from(row.id == region.id);
        (1..next_incarnation).map(move |incarnation| (v1::Origin { region: row.id, incarnation }, row.shards))
    });
    ended_origins
        .map(|(origin, shards)| {
            let set_shards = surviving_shards_in_shard_sets(origin, reports);
            let numbers: Vec<u32> = (0..shards).chain(set_shards.iter().copied()).collect();
            let applied_seqs_of_node = |reports: &SurvivingNodeReport| {
                numbers.iter().map(|number| applied_seq_of(reports, origin, *number)).collect::<Vec<u64>>()
            };
            let reports: Vec<(u32, Vec<u64>)> =
                reports.iter().map(|reports| (reports.shards.node, applied_seqs_of_node(reports))).collect();
            let find_max_applied_seq = |index: usize, is_founder: Option<bool>| {
                let matching_reports = reports.iter().filter(|(node, _)| {
                    is_founder.is_none_or(|is_founder| founders.contains(node) == is_founder)
                });
                matching_reports.map(|(_, applied)| applied[index]).max().unwrap_or(0)
            };
            let highest_seq_by_shard: Vec<u64> =
                (0..numbers.len()).map(|index| find_max_applied_seq(index, None)).collect();
            let compute_lag = |applied: &[u64]| {
                highest_seq_by_shard
                    .iter()
                    .zip(applied)
                    .map(|(highest_seq, seq)| highest_seq - seq)
                    .collect::<Vec<u64>>()
            };
            let non_founder_applied_seqs: Vec<u64> =
                (0..numbers.len()).map(|index| find_max_applied_seq(index, Some(false))).collect();
            let is_founder_with_data = |(node, applied): &&(u32, Vec<u64>)| {
                founders.contains(node) && applied.iter().any(|seq| *seq > 0)
            };
            let to_past_holder = |(node, applied): &(u32, Vec<u64>)| v1::PastHolder {
                node: *node,
                lacks: compute_lag(applied),
            };
            let past_holders = reports.iter().filter(is_founder_with_data).map(to_past_holder).collect();
            let non_founder_lag = compute_lag(&non_founder_applied_seqs);
            v1::PastShards {
                origin: Some(origin),
                holders: past_holders,
                elsewhere_lacks: non_founder_lag,
                through: highest_seq_by_shard,
                set_shards,
            }
        })
        .collect()
}

/// Estimates how many of the region's events and bytes no other region stores. Takes the last known mirroring backlog
/// of each other region, and uses the smallest.
fn estimate_missing_data(region: &str, reports: &[SurvivingNodeReport]) -> Option<(u64, u64)> {
    let mut backlog_by_region: BTreeMap<&str, (u64, u64)> = BTreeMap::new();
    for report in reports.iter().filter(|report| report.shards.region != region) {
        let Some(lag) = &report.lag else { continue };
        for link in lag.inbound.iter().filter(|link| link.origin == region) {
            let backlog = link.backlog.unwrap_or_default();
            let (events, bytes) = backlog_by_region.entry(&report.shards.region).or_default();
            *events += backlog.events;
            *bytes += backlog.bytes;
        }
    }
    // If a node of the lost region survives, assume that it has all of the region's data.
    let has_survivor = reports.iter().any(|reports| reports.shards.region == region);
    if has_survivor { Some((0, 0)) } else { backlog_by_region.into_values().min() }
}

fn print_restore_plan(plan: &RegionRestorePlan, names: &NodeNames) -> Result<(), CommandFailure> {
    output::print_line(format_args!(
        "region {}: incarnation {} will be replaced by {}. Current voting nodes: {}; lost nodes: {}; \
         nodes that will form the restored region: {}",
        plan.region,
        plan.current_incarnation,
        plan.current_incarnation + 1,
        names.format_node_list(&plan.voters),
        names.format_node_list(&plan.lost_nodes),
        names.format_node_list(&plan.founders)
    ))?;
    output::print_line(format_shard_recovery_row("SHARD", "RECOVERED", "FROM"))?;
    for shard in &plan.shards {
        output::print_line(shard.to_table_row(&plan.region, names))?;
    }
    match (plan.missing_events, plan.missing_bytes) {
        (Some(0), _) => output::print_line(format_args!(
            "no events are known to be missing, but events stored only on the lost nodes cannot be recovered"
        )),
        (Some(events), Some(bytes)) => output::print_line(format_args!(
            "missing: at least {} ({}). These events were published in the region, but no reachable node \
             stores them",
            human::format_event_count(events),
            human::format_bytes(bytes)
        )),
        _ => {
            output::print_line(format_args!("cannot count the missing events: no other region is reachable"))
        }
    }?;
    if !plan.unreachable_nodes.is_empty() {
        output::print_line(format_args!(
            "these nodes are unreachable and may store more recoverable data: {}",
            names.format_node_list(&plan.unreachable_nodes)
        ))?;
    }
    Ok(())
}

fn format_shard_recovery_row(shard: &str, recovered: &str, from: &str) -> String {
    format!("{shard:<12} {recovered:>22}  {from}")
}

impl RecoverableShard {
    /// Formats the shard as a table row.
    fn to_table_row(&self, region: &str, names: &NodeNames) -> String {
        let (recovered, from) = match (&self.source_node, &self.source_region) {
            (Some(node), Some(region)) => (
                format!("to frame {}", human::format_count(self.recoverable_through_seq)),
                format!("node {} of {region}", names.format_node(*node)),
            ),
            _ => ("nothing".to_owned(), "no reachable node has this shard".to_owned()),
        };
        format_shard_recovery_row(&format!("{region}/{}", self.shard_number), &recovered, &from)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn topology(deciders: &[u32]) -> GetTopologyResponse {
        let node = |id: u32, region: &str| v1::Node { id, region: region.into(), ..v1::Node::default() };
        let decider_set = v1::Deciders { nodes: deciders.to_vec() };
        GetTopologyResponse {
            regions: vec![v1::Region {
                id: 1,
                name: "us".into(),
                incarnation: 1,
                shards: 2,
                ..Default::default()
            }],
            nodes: vec![
                node(1, "us"),
                node(2, "us"),
                node(3, "us"),
                node(4, "us"),
                node(7, "eu"),
                node(8, "ap"),
            ],
            deciders: if deciders.is_empty() { vec![] } else { vec![decider_set] },
            ..GetTopologyResponse::default()
        }
    }

    fn node_report(node: u32, region: &str, applied: [u64; 2], lag: u64) -> SurvivingNodeReport {
        let shard = |number: usize| v1::Shard {
            origin: Some(v1::Origin { region: 1, incarnation: 1 }),
            number: number as u32,
            applied: applied[number],
            ..v1::Shard::default()
        };
        let backlog = Some(v1::Backlog { events: lag, bytes: 10 * lag, ..v1::Backlog::default() });
        let link = v1::Link { origin: "us".into(), backlog, ..v1::Link::default() };
        SurvivingNodeReport {
            shards: ListShardsResponse { node, region: region.into(), shards: vec![shard(0), shard(1)] },
            topology: topology(&[1, 2, 3]),
            lag: Some(GetLagResponse { inbound: vec![link], ..GetLagResponse::default() }),
        }
    }

    #[test]
    fn recovers_each_shard_from_longest_replica() {
        let reports = [
            node_report(3, "us", [5, 0], 0),
            node_report(7, "eu", [9, 4], 3),
            node_report(8, "ap", [7, 6], 1),
        ];
        let plan = build_restore_plan(&topology(&[]), "us", &[2, 1], &reports).unwrap();
        let shard_ends_and_nodes: Vec<_> =
            plan.shards.iter().map(|shard| (shard.recoverable_through_seq, shard.source_node)).collect();
        assert_eq!(shard_ends_and_nodes, [(9, Some(7)), (6, Some(8))]);
        assert_eq!((plan.voters, plan.lost_nodes, plan.founders), (vec![1, 2, 3], vec![1, 2], vec![3, 4]));
        assert_eq!((plan.missing_events, plan.unreachable_nodes), (Some(0), vec![4]));
        assert!(
            plan.shards[0].to_table_row("us", &NodeNames::default()).ends_with(" to frame 9  node 7 of eu"),
            "with its unit"
        );
    }

    #[test]
    fn warns_of_duplicates_unless_all_logs_are_sealed() {
        let warns = |level: u32, unreachable: &[u32]| {
            outcome_warnings(level, unreachable, false).concat().contains("twice")
        };
        assert_eq!([warns(13, &[]), warns(14, &[4]), warns(14, &[])], [true, true, false]);
    }

    #[test]
    fn lists_holders_of_each_past_incarnation() {
        let mut topology = topology(&[]);
        topology.regions[0].incarnation = 2;
        topology.regions.push(v1::Region {
            id: 2,
            name: "eu".into(),
            incarnation: 2,
            shards: 1,
            ..Default::default()
        });
        let mut reports = [
            node_report(3, "us", [5, 0], 0),
            node_report(4, "us", [0, 0], 0),
            node_report(7, "eu", [9, 4], 3),
        ];
        let mut add_shard = |index: usize, region: u32, incarnation: u32, applied: u64| {
            let origin = Some(v1::Origin { region, incarnation });
            reports[index].shards.shards.push(v1::Shard { origin, applied, ..v1::Shard::default() });
        };
        add_shard(2, 1, 2, 30);
        add_shard(0, 1, 2, 20);
        add_shard(0, 2, 1, 8);
        add_shard(0, 2, 2, 99);
        let past_incarnations =
            build_restore_plan(&topology, "us", &[2, 1], &reports).unwrap().past_incarnation_shards;
        let to_past_holder = |node: u32, lag: &[u64]| v1::PastHolder { node, lacks: lag.to_vec() };
        let make_past_shards =
            |region: u32, incarnation: u32, through: &[u64], holders, elsewhere_lacks: &[u64]| {
                v1::PastShards {
                    origin: Some(v1::Origin { region, incarnation }),
                    through: through.to_vec(),
                    holders,
                    elsewhere_lacks: elsewhere_lacks.to_vec(),
                    set_shards: Vec::new(),
                }
            };
        let expected = [
            make_past_shards(1, 1, &[9, 4], vec![to_past_holder(3, &[4, 4])], &[0, 0]),
            make_past_shards(1, 2, &[30, 0], vec![to_past_holder(3, &[10, 0])], &[0, 0]),
            make_past_shards(2, 1, &[8], vec![to_past_holder(3, &[0])], &[8]),
        ];
        assert_eq!(
            past_incarnations, expected,
            "nothing of what eu writes, nothing of nodes that are of elsewhere or have nothing"
        );
        let origin = Some(v1::Origin { region: 1, incarnation: 2 });
        reports[0].shards.shards.push(v1::Shard { origin, number: 1030, applied: 6, ..v1::Shard::default() });
        let plan = build_restore_plan(&topology, "us", &[2, 1], &reports).unwrap();
        assert_eq!(
            (&plan.past_incarnation_shards[1].set_shards[..], &plan.past_incarnation_shards[1].through[..]),
            (&[1030][..], &[30, 0, 6][..])
        );
        assert_eq!(
            plan.shards.last().map(|shard| (shard.shard_number, shard.recoverable_through_seq)),
            Some((1030, 6))
        );
    }

    #[test]
    fn estimates_missing_data_from_other_regions() {
        let other_region_reports = [node_report(7, "eu", [9, 4], 3), node_report(8, "ap", [7, 6], 1)];
        let all_lost_plan =
            build_restore_plan(&topology(&[]), "us", &[1, 2, 3], &other_region_reports).unwrap();
        assert_eq!((all_lost_plan.missing_events, all_lost_plan.missing_bytes), (Some(1), Some(10)));
        assert_eq!(all_lost_plan.voters, [1, 2, 3, 4], "nobody can say who decided: all that there are");
        let no_reports_plan = build_restore_plan(&topology(&[]), "us", &[1, 2, 3], &[]).unwrap();
        assert_eq!((no_reports_plan.missing_events, no_reports_plan.shards[0].source_node), (None, None));
    }

    #[test]
    fn prefers_voter_set_with_surviving_majority() {
        let report_with_voter_sets = |node: u32, deciders: &[&[u32]]| {
            let mut report = node_report(node, "us", [5, 5], 0);
            report.topology.deciders =
                deciders.iter().map(|set| v1::Deciders { nodes: set.to_vec() }).collect();
            report
        };
        let voters = |lost_nodes: &[u32], report: &[SurvivingNodeReport]| {
            build_restore_plan(&topology(&[]), "us", lost_nodes, report).unwrap().voters
        };
        let build_outdated_report = || report_with_voter_sets(3, &[&[1, 2, 3]]);
        assert_eq!(voters(&[1, 2], &[build_outdated_report()]), [1, 2, 3]);
        assert_eq!(voters(&[1], &[build_outdated_report()]), [1, 2, 3], "the catalog rejects it");
        // Node 4 has joined, but does not vote yet or has never been contacted.
        assert_eq!(
            voters(&[1, 2], &[build_outdated_report(), report_with_voter_sets(4, &[&[1, 2, 3]])]),
            [1, 2, 3]
        );
        assert_eq!(voters(&[1, 2], &[report_with_voter_sets(4, &[]), build_outdated_report()]), [1, 2, 3]);
        assert_eq!(voters(&[1, 2], &[report_with_voter_sets(4, &[])]), [1, 2, 3, 4], "nobody knows");
        // Node 3's report is outdated: node 4 became the only voter while node 3 was down. The plan uses node 4's
        // report, and the catalog would reject that plan.
        assert_eq!(voters(&[1, 2], &[build_outdated_report(), report_with_voter_sets(4, &[&[4]])]), [4]);
        let joint_consensus_report = report_with_voter_sets(3, &[&[2, 3, 4], &[1, 2, 3]]);
        assert_eq!(voters(&[1, 2], &[joint_consensus_report]), [1, 2, 3], "both would have to agree");
    }

    #[test]
    fn selects_lost_replica_set_if_placement_has_quorum() {
        let report_with_replica_sets = |node: u32, sets: &[(u32, &[u32])]| {
            let mut report = node_report(node, "us", [5, 5], 0);
            report.topology.deciders = vec![v1::Deciders { nodes: vec![1, 2, 3, 4, 5] }];
            for (shard, (version, members)) in report.shards.shards.iter_mut().zip(sets) {
                (shard.version, shard.members) = (*version, members.to_vec());
            }
            report
        };
        let voters = |report: &[SurvivingNodeReport]| {
            build_restore_plan(&topology(&[]), "us", &[1, 2], report).unwrap().voters
        };
        let (minority_set, majority_set): (&[u32], &[u32]) = (&[1, 2, 4], &[2, 3, 4]);
        assert_eq!(
            voters(&[report_with_replica_sets(3, &[(1, majority_set), (1, minority_set)])]),
            minority_set
        );
        assert_eq!(
            voters(&[report_with_replica_sets(3, &[(1, majority_set), (2, majority_set)])]),
            [1, 2, 3, 4, 5],
            "the catalog rejects it"
        );
        let repaired_reports = [
            report_with_replica_sets(3, &[(1, majority_set), (1, minority_set)]),
            report_with_replica_sets(4, &[(1, majority_set), (2, majority_set)]),
        ];
        assert_eq!(voters(&repaired_reports), [1, 2, 3, 4, 5], "it was repaired meanwhile");
    }

    #[test]
    fn uses_survivor_that_is_not_ready() {
        let mut survivor = node_report(3, "us", [5, 0], 0);
        survivor.lag = None;
        let plan =
            build_restore_plan(&topology(&[]), "us", &[1, 2], &[survivor, node_report(7, "eu", [4, 4], 3)])
                .unwrap();
        assert_eq!((plan.unreachable_nodes, plan.missing_events), (vec![4, 8], Some(0)));
        let shard_ends_and_nodes: Vec<_> =
            plan.shards.iter().map(|shard| (shard.recoverable_through_seq, shard.source_node)).collect();
        assert_eq!(shard_ends_and_nodes, [(5, Some(3)), (4, Some(7))]);
    }

    #[test]
    fn rejects_reachable_or_foreign_lost_node() {
        let reports = [node_report(1, "us", [5, 5], 0), node_report(7, "eu", [9, 4], 3)];
        assert_eq!(
            build_restore_plan(&topology(&[]), "us", &[1, 2], &reports).unwrap_err().exit_code,
            CommandExitCode::Rejected
        );
        assert_eq!(
            build_restore_plan(&topology(&[]), "us", &[2, 7], &reports).unwrap_err().exit_code,
            CommandExitCode::BadInput
        );
        assert_eq!(
            build_restore_plan(&topology(&[]), "sa", &[2], &reports).unwrap_err().exit_code,
            CommandExitCode::BadInput
        );
    }
}
