//! Implements `meridian shard repair`.

use std::time::Duration;

use meridian_connect::target::ClusterConnectionFlags;
use meridian_sdk::v1::mirror_repair::Phase;
use meridian_sdk::{Admin, SdkError, v1};
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::{human, output};
use serde_json::{Value, json};

/// A node reads its whole volume when it rewinds a mirror.
const RESTART_TIMEOUT: Duration = Duration::from_secs(3600);

/// Arguments for `shard repair`.
#[derive(Debug, clap::Args)]
pub struct RepairMirrorsArgs {
    /// Name of the origin region, from which the mirrors have diverged.
    region: String,
    /// Show which events would be published again and which nodes would restart, without changing anything.
    #[arg(long)]
    dry_run: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    /// How long to wait for a node to respond.
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = human::parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    connection: ClusterConnectionFlags,
}

fn rejection(message: String) -> CommandFailure {
    CommandFailure { exit_code: CommandExitCode::Rejected, message }
}

pub async fn run(args: RepairMirrorsArgs) -> CommandOutcome {
    let region = args.region.as_str();
    let topology = args.connection.client(Vec::new(), args.timeout)?.admin().topology().await?;
    let names = args.connection.node_names(&topology)?;
    let nodes = topology.nodes.iter().filter(|node| node.region == region);
    let endpoints: Vec<String> = nodes.map(|node| node.endpoint.clone()).collect();
    if endpoints.is_empty() {
        return Err(rejection(format!(
            "region {region:?} does not exist or has no nodes; see `meridian region list`"
        )));
    }
    let admin = args.connection.named_region_client(region, endpoints.clone(), args.timeout)?.admin();
    let plan = find_diverged_shards(&admin, region).await?;
    if plan.is_empty() {
        if !args.dry_run {
            // An interrupted repair may not have released the trimmed events for erasure.
            let request = v1::RepairMirrorsRequest { region: region.to_owned(), ..Default::default() };
            Box::pin(admin.repair_mirrors(request)).await?;
        }
        if args.json {
            output::print_json(&repair_json(&args, &[]))?;
        }
        eprintln!("no mirror of region {region} has diverged; nothing was changed");
        return Ok(CommandExitCode::Ok);
    }
    let shards = run_steps(&admin, region, plan, args.dry_run, Phase::Published).await?;
    // Report before the rewind, after which a repeated command would find nothing to report.
    if args.json {
        output::print_json(&repair_json(&args, &shards))?;
    } else {
        for shard in &shards {
            let nodes = diverged_nodes(shard);
            if nodes.is_empty() {
                output::print_line(format!(
                    "{}: an interrupted repair must still resume its ordered streams",
                    shard.name
                ))?;
                continue;
            }
            output::print_line(format!("{}: diverged on {}", shard.name, names.format_node_list(&nodes)))?;
            for line in shard.lanes.iter().map(describe_lane).chain(shard.effects.iter().cloned()) {
                output::print_line(format!("  {line}"))?;
            }
        }
    }
    eprintln!(
        "consumers can receive these events twice, outside their transactions, and after newer events of their keys"
    );
    if args.dry_run {
        eprintln!("the repair would publish these events again, and restart these nodes at the same time");
        return Ok(CommandExitCode::Ok);
    }
    eprintln!("published the events again; waiting for the nodes to restart and mirror them");
    let admin = args.connection.named_region_client(region, endpoints, RESTART_TIMEOUT)?.admin();
    let shards = run_steps(&admin, region, shards, false, Phase::Done).await?;
    if let Some(shard) = find_diverged_shards(&admin, region).await?.first() {
        return Err(rejection(format!(
            "a mirror of shard {} differs too; run the command again",
            shard.name
        )));
    }
    eprintln!("repaired the mirrors of {}", human::format_count_with_noun(shards.len() as u64, "shard"));
    Ok(CommandExitCode::Ok)
}

fn describe_lane(row: &v1::RepairedLane) -> String {
    let events = |count: u64| human::format_count_with_noun(count, "event");
    let mut parts = vec![format!(
        "{} partition {}: {} of the mirrors, then {} of the origin",
        row.stream,
        row.lane.unwrap_or_default().partition,
        events(row.mirror_events),
        human::format_count(row.origin_events),
    )];
    if !row.home_region.is_empty() {
        parts.push(format!("appended in the stream's home, {}", row.home_region));
    }
    for (count, place) in [
        (row.withheld_mirror_events, "volume/withheld-*.jsonl on the diverged nodes"),
        (row.withheld_origin_events, "the origin's log"),
    ] {
        if count > 0 {
            parts.push(format!("{} not known to be committed, kept only in {place}", events(count)));
        }
    }
    if row.has_deleted_events {
        parts.push("others were already deleted, and consumers may have missed them".to_owned());
    }
    parts.join("; ")
}

fn diverged_nodes(shard: &v1::MirrorRepair) -> Vec<u32> {
    shard.copies.iter().map(|copy| copy.node).collect()
}

fn repair_json(args: &RepairMirrorsArgs, shards: &[v1::MirrorRepair]) -> Value {
    let lane_json = |row: &v1::RepairedLane| {
        json!({
            "stream": row.stream, "partition": row.lane.unwrap_or_default().partition,
            "mirror_events": row.mirror_events, "origin_events": row.origin_events,
            "has_deleted_events": row.has_deleted_events,
            "withheld_mirror_events": row.withheld_mirror_events,
            "withheld_origin_events": row.withheld_origin_events,
            "home_region": (!row.home_region.is_empty()).then_some(&row.home_region),
        })
    };
    let shard_json = |shard: &v1::MirrorRepair| {
        let lanes: Vec<Value> = shard.lanes.iter().map(lane_json).collect();
        json!({
            "name": shard.name, "number": shard.number, "nodes": diverged_nodes(shard),
            "lanes": lanes, "effects": shard.effects,
        })
    };
    let shards: Vec<Value> = shards.iter().map(shard_json).collect();
    json!({ "region": args.region, "dry_run": args.dry_run, "shards": shards })
}

async fn find_diverged_shards(admin: &Admin, region: &str) -> Result<Vec<v1::MirrorRepair>, CommandFailure> {
    let request = v1::RepairMirrorsRequest { region: region.to_owned(), dry_run: true, shards: Vec::new() };
    match Box::pin(admin.repair_mirrors(request)).await {
        Err(SdkError::Foreign { code, .. }) if code == "Unimplemented" => Err(rejection(
            "the contacted node runs a release that cannot repair mirrors; upgrade the cluster".to_owned(),
        )),
        result => Ok(result?.shards),
    }
}

async fn run_steps(
    admin: &Admin,
    region: &str,
    mut shards: Vec<v1::MirrorRepair>,
    dry_run: bool,
    last_phase: Phase,
) -> Result<Vec<v1::MirrorRepair>, SdkError> {
    loop {
        let request = v1::RepairMirrorsRequest { region: region.to_owned(), dry_run, shards };
        let response = Box::pin(admin.repair_mirrors(request)).await?;
        if response.shards.iter().all(|shard| shard.phase() == last_phase) {
            return Ok(response.shards);
        }
        shards = response.shards;
    }
}
