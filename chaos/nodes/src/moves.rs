//! Moves the workloads' streams to other shards during the faults. The workloads keep all their invariants.

use std::time::Duration;

use futures::future::{join, join_all};
use meridian_sdk::v1::Stream;
use tokio::sync::SetOnce;
use tokio::time::{sleep, timeout};

use crate::cluster::Cluster;
use crate::conversions::{crash_region, wait_for_step};
use crate::node::Node;
use crate::plan::conversions::Crash;
use crate::plan::moves::{Change, MoveFault, REQUEST_STEP};
use crate::plan::tiering::WARM_UP_MS;
use crate::plan::{Action, Step, Workload};
use crate::violation::{Invariant, Violation};

/// Matches the steps of both streams and tenants.
const STEP_MESSAGE: &str = "move step";
pub const RETRY_DELAY: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const MOVE_TIMEOUT: Duration = Duration::from_secs(70);
/// Outlasts the plan's steps.
const MOVE_TIMEOUT_WITH_STEPS: Duration = Duration::from_secs(160);
/// A tenant's move purges files up to four times, and each purge waits for the readers of those files.
const TENANT_PURGE_TIME: Duration = Duration::from_secs(60);

/// Makes the plan's moves, unless the Restriction workload does.
pub async fn run(cluster: &Cluster) -> Result<(), Violation> {
    if cluster.plan.runs(Workload::Restriction) {
        return Ok(());
    }
    let streams = cluster.created_streams.borrow().clone();
    for index in 0..cluster.plan.moves.len() {
        let moves =
            streams.iter().map(|(tenant, stream)| Box::pin(move_stream(cluster, index, tenant, stream)));
        Box::pin(run_move(cluster, index, join_all(moves))).await?;
    }
    Ok(())
}

/// Runs `work`, which makes the plan's move number `index`, together with that move's fault.
pub async fn run_move(cluster: &Cluster, index: usize, work: impl Future) -> Result<(), Violation> {
    let (plan, finished) = (&cluster.plan, SetOnce::<()>::new());
    let planned = &plan.moves[index];
    let warm_up_ms = if index == 0 && plan.tiering.is_some() { WARM_UP_MS } else { 0 };
    sleep(Duration::from_millis(warm_up_ms + rand::random_range(500..3000_u64))).await;
    cluster.add_to_timeline(planned);
    let mut limit = if plan.has_only_moves() { MOVE_TIMEOUT } else { MOVE_TIMEOUT_WITH_STEPS };
    if matches!(plan.moves[0].change, Change::RestrictTenant | Change::TenantState) {
        limit += TENANT_PURGE_TIME;
    }
    let work = async {
        let is_in_time = timeout(limit, work).await.is_ok();
        finished.set(()).expect("a move finishes once");
        is_in_time
    };
    let fault = async {
        let Some(fault) = &planned.fault else { return };
        let node = match fault.after_step.as_str() {
            REQUEST_STEP => cluster.nodes.last(),
            step => wait_for_step(cluster, STEP_MESSAGE, step, &finished).await,
        };
        if let Some(node) = node {
            Box::pin(inject(cluster, fault, node)).await;
        }
    };
    if !join(fault, work).await.1 {
        let (output, moves) = (cluster.unfinished_output(), unfinished_moves(cluster).await);
        let last_line = output.lines().last().unwrap_or_default();
        return Err(Invariant::Progress
            .violated(format!("{planned} did not finish in {limit:?}: {moves:?}; {last_line}")));
    }
    cluster.add_to_timeline("the move has finished");
    cluster.count(format!("move: {:?} finished", planned.change));
    Ok(())
}

async fn inject(cluster: &Cluster, fault: &MoveFault, node: &Node) {
    cluster.count(format!("move: {fault}"));
    let (region, for_ms) = (fault.region.as_deref().unwrap_or(node.region), fault.for_ms);
    // A step would stop a region's nodes one after another, and so miss the moment.
    if fault.is_crash() && (fault.region.is_some() || cluster.plan.nodes_per_region == 1) {
        cluster.possible_forced_failovers.update(|count| count + u32::from(cluster.plan.regions > 1));
        let (after_step, loses_power) = (fault.after_step.clone(), fault.action == Action::PowerLoss);
        return crash_region(cluster, region, &Crash { after_step, region: None, loses_power, for_ms }).await;
    }
    let other_region = cluster.plan.region_names().iter().copied().find(|other| *other != region);
    let step = Step {
        round: 0,
        at_ms: 0,
        after_confirmation: false,
        during_takeover: false,
        for_ms,
        action: fault.action,
        region: region.to_owned(),
        node: fault.region.is_none().then_some(node.number),
        other_region: other_region.unwrap_or(region).to_owned(),
    };
    crate::steps::run(cluster, &step).await;
}

/// Makes a move that keeps the stream's regions. Every other move returns to shards that have stored the stream before.
pub async fn move_stream(cluster: &Cluster, index: usize, tenant: &str, stream: &str) {
    let (moves, is_odd) = (&cluster.plan.moves, index % 2 == 1);
    let change = moves[index].change;
    let goes_back = is_odd && moves[..index].iter().all(|earlier| earlier.change == change);
    let (shards, priority) = match (goes_back, is_odd) {
        (true, _) => ("auto", "normal"),
        (_, true) => ("2", "low"),
        _ => ("3", "high"),
    };
    if matches!(change, Change::Cancel | Change::Race) {
        operate_until_success(cluster, tenant, &format!("stream move {stream} --shards {}", 5 + index)).await;
        sleep(Duration::from_millis(rand::random_range(0..1500))).await;
    }
    let args = match change {
        Change::TenantState => {
            format!("tenant update {tenant} --regions {} --wait", cluster.plan.region_names().join(","))
        }
        Change::Cancel => format!("stream move {stream} --cancel --wait"),
        Change::Priority | Change::Race => format!("stream update {stream} --priority {priority} --wait"),
        _ => format!("stream move {stream} --shards {shards} --wait"),
    };
    operate_until_success(cluster, tenant, &args).await;
    let has_shards = |row: &Stream| row.shards.map(|range| range.count) == shards.parse::<u32>().ok();
    while change == Change::Shards
        && !describe(cluster, tenant, stream).await.as_ref().is_some_and(has_shards)
    {
        sleep(POLL_INTERVAL).await;
    }
}

/// Runs a command in a random region, and returns whether it succeeded.
pub async fn operate(cluster: &Cluster, tenant: &str, args: &str) -> bool {
    let regions = cluster.plan.region_names();
    let index: usize = rand::random_range(0..regions.len());
    let output = cluster.command(regions[index], &format!("{args} --yes --tenant {tenant}")).await;
    let result = output.require_success();
    if let Err(error) = &result {
        let cause = error.detail.lines().last().unwrap_or_default();
        cluster.add_to_timeline(format_args!("`{args}` failed in {}: {cause}", regions[index]));
        cluster.count("move: command failed");
    }
    result.is_ok()
}

async fn operate_until_success(cluster: &Cluster, tenant: &str, args: &str) {
    while !operate(cluster, tenant, args).await {
        sleep(RETRY_DELAY).await;
    }
}

pub async fn describe(cluster: &Cluster, tenant: &str, stream: &str) -> Option<Stream> {
    let admin = cluster.client(cluster.nodes[0].region, tenant, cluster.owner_api_key().as_deref()).admin();
    Box::pin(admin.get_stream(stream)).await.ok()
}

/// Includes the moves of dead-letter streams.
async fn unfinished_moves(cluster: &Cluster) -> Vec<String> {
    let mut moves = Vec::new();
    for tenant in cluster.tenants() {
        let admin =
            cluster.client(cluster.nodes[0].region, tenant, cluster.owner_api_key().as_deref()).admin();
        match Box::pin(admin.list_streams()).await {
            Ok(streams) => moves.extend(streams.into_iter().filter_map(|row| {
                let (name, state) = row.name.zip(row.shard_move)?;
                Some(format!("{}: {state:?}", name.stream))
            })),
            Err(error) => moves.push(error.to_string()),
        }
    }
    moves
}

/// After the workloads, every move must finish, and leave identical copies in the stream's regions and none elsewhere.
pub async fn check(cluster: &Cluster) -> Result<(), Violation> {
    if cluster.plan.moves.is_empty() || !cluster.report.borrow().failures.is_empty() {
        return Ok(());
    }
    if cluster.plan.has_transparent_moves()
        && cluster.report.borrow().coverage.contains_key("events: publish failed")
    {
        return Err(Invariant::Progress.violated("a publish failed during a move"));
    }
    let finish = async {
        while !unfinished_moves(cluster).await.is_empty() {
            sleep(POLL_INTERVAL).await;
        }
    };
    if timeout(MOVE_TIMEOUT, finish).await.is_err() {
        let moves = unfinished_moves(cluster).await;
        return Err(Invariant::Progress.violated(format!("moves are stuck in an idle cluster: {moves:?}")));
    }
    for (tenant, stream) in cluster.created_streams.take() {
        let args = format!("verify {stream} --tenant {tenant} --wait 30s");
        let output = cluster.command(cluster.nodes[0].region, &args).await;
        let detail = output.describe(&args);
        output.require_success().map_err(|_| Invariant::ReadersAgree.violated(detail))?;
        cluster.count("move: copies verified");
    }
    Ok(())
}
