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
    let mut plan = find_diverged_shards(&admin, region).await?;
    if plan.is_empty() {
        if args.json {
            output::print_json(&repair_json(&args, &[]))?;
        }
        eprintln!("no mirror of region {region} has diverged; nothing was changed");
        return Ok(CommandExitCode::Ok);
    }
    // A dry run finds the obstacles before anything is published.
    let mut shards = run_steps(&admin, region, plan.clone(), true).await?;
    let is_refused = |shard: &v1::MirrorRepair| shard.phase() == Phase::Refused;
    plan.retain(|planned| !shards.iter().any(|shard| shard.number == planned.number && is_refused(shard)));
    let changes_mirrors = !args.dry_run && !plan.is_empty();
    if changes_mirrors {
        shards.retain(is_refused);
        shards.extend(run_steps(&admin, region, plan, false).await?);
    }
    if args.json {
        output::print_json(&repair_json(&args, &shards))?;
    }
    let (refused, repaired): (Vec<_>, Vec<_>) = shards.into_iter().partition(is_refused);
    if !args.json {
        for shard in &repaired {
            let nodes = diverged_nodes(shard);
            output::print_line(format!("{}: diverged on {}", shard.name, names.format_node_list(&nodes)))?;
            for row in &shard.lanes {
                output::print_line(format!(
                    "  {} partition {}: {} of the mirrors, then {} of the origin{}",
                    row.stream,
                    row.lane.unwrap_or_default().partition,
                    human::format_count_with_noun(row.mirror_events, "event"),
                    human::format_count(row.origin_events),
                    if row.has_deleted_events {
                        "; others were already deleted, and consumers may have missed them"
                    } else {
                        ""
                    }
                ))?;
            }
        }
        for shard in &refused {
            output::print_line(format!(
                "{}: cannot be repaired, because it stores {}",
                shard.name, shard.obstacle
            ))?;
        }
    }
    if changes_mirrors {
        eprintln!(
            "published these events again, so consumers can receive them twice; waiting for the nodes to restart and mirror them"
        );
        let admin = args.connection.named_region_client(region, endpoints, RESTART_TIMEOUT)?.admin();
        let remaining = find_diverged_shards(&admin, region).await?;
        if let Some(shard) =
            remaining.iter().find(|shard| refused.iter().all(|other| other.number != shard.number))
        {
            return Err(rejection(format!(
                "a mirror of shard {} still differs; check its nodes' logs for errors, and run the command again",
                shard.name
            )));
        }
        // A dry run of a finished repair succeeds once the origin and the mirrors have the published events.
        run_steps(&admin, region, repaired.clone(), true).await?;
        eprintln!(
            "repaired the mirrors of {}",
            human::format_count_with_noun(repaired.len() as u64, "shard")
        );
    } else if !repaired.is_empty() {
        eprintln!("the repair would publish these events again, and restart these nodes at the same time");
    }
    if refused.is_empty() {
        return Ok(CommandExitCode::Ok);
    }
    Err(rejection(format!(
        "cannot repair the mirrors of {}; see docs/operate/disks.md#repair-a-diverged-mirror",
        human::format_count_with_noun(refused.len() as u64, "shard")
    )))
}

fn diverged_nodes(shard: &v1::MirrorRepair) -> Vec<u32> {
    // The entry without a node is the last frame that the repair has published.
    shard.copies.iter().map(|copy| copy.node).filter(|node| *node != 0).collect()
}

fn repair_json(args: &RepairMirrorsArgs, shards: &[v1::MirrorRepair]) -> Value {
    let lane_json = |row: &v1::RepairedLane| {
        json!({
            "stream": row.stream, "partition": row.lane.unwrap_or_default().partition,
            "mirror_events": row.mirror_events, "origin_events": row.origin_events,
            "has_deleted_events": row.has_deleted_events,
        })
    };
    let shard_json = |shard: &v1::MirrorRepair| {
        let lanes: Vec<Value> = shard.lanes.iter().map(lane_json).collect();
        let obstacle = (shard.phase() == Phase::Refused).then_some(&shard.obstacle);
        json!({
            "name": shard.name, "number": shard.number, "nodes": diverged_nodes(shard),
            "lanes": lanes, "obstacle": obstacle,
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
) -> Result<Vec<v1::MirrorRepair>, SdkError> {
    loop {
        let request = v1::RepairMirrorsRequest { region: region.to_owned(), dry_run, shards };
        let response = Box::pin(admin.repair_mirrors(request)).await?;
        if response.is_done {
            return Ok(response.shards);
        }
        shards = response.shards;
    }
}
