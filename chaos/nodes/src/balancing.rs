//! Unbalances the first region, so that a plan's faults meet automatic moves. Afterwards, the region must obey a pause,
//! become balanced, and stay as it is.

use std::time::Duration;

use meridian_sdk::v1;
use meridian_sdk::v1::get_balance_response::State;
use tokio::time::{Instant, sleep};

use crate::cluster::Cluster;
use crate::node::Node;
use crate::plan::REGION_NAMES;
use crate::plan::balancing::REPLICATION_FACTOR;
use crate::violation::Invariant::{LoadIsBalanced, PausedBalancingMovesNothing, Progress};
use crate::violation::Violation;

const REGION: &str = REGION_NAMES[0];
const BALANCING_TIME_LIMIT: Duration = Duration::from_secs(300);
/// Exceeds the time for which the balancer waits after a restart.
const OBSERVATION_TIME: Duration = Duration::from_secs(35);
const RECOVERY_TIME: Duration = Duration::from_secs(10);

/// Leaves one node without leaders and, if possible, without replicas. Returns some time before the first move.
pub async fn unbalance(cluster: &Cluster) -> Result<(), Violation> {
    sleep(RECOVERY_TIME).await;
    let node = busiest_node(cluster).await?;
    if cluster.plan.nodes_per_region > REPLICATION_FACTOR {
        for flag in ["--wait", "--undo"] {
            cluster.command(REGION, &format!("node drain {} {flag}", node.id)).await.require_success()?;
        }
        sleep(OBSERVATION_TIME + RECOVERY_TIME).await;
    } else {
        crash(cluster, node).await;
    }
    Ok(())
}

pub async fn wait_for_first_move(cluster: &Cluster) {
    if wait_for_state(cluster, State::Moving, OBSERVATION_TIME).await.is_ok() {
        cluster.count("balancing: faults began during moves");
    }
}

pub async fn check(cluster: &Cluster) -> Result<(), Violation> {
    cluster.command(REGION, "balance pause").await.require_success()?;
    crash(cluster, busiest_node(cluster).await?).await;
    if let Some(change) = observe_change(cluster).await? {
        return Err(PausedBalancingMovesNothing.violated(change));
    }
    cluster.command(REGION, "balance resume").await.require_success()?;
    wait_for_state(cluster, State::Balanced, BALANCING_TIME_LIMIT).await?;
    let shards = list_shards(cluster).await?;
    let load_of = |node: &Node| {
        led_count(&shards, node)
            + shards.iter().filter(|shard| shard.members.contains(&(node.id as u32))).count()
    };
    let loads: Vec<usize> = cluster.nodes_in(REGION).map(load_of).collect();
    if loads.iter().any(|load| 10 * load * loads.len() > 12 * loads.iter().sum::<usize>())
        || cluster.nodes_in(REGION).any(|node| led_count(&shards, node) == 0)
    {
        return Err(
            LoadIsBalanced.violated(format!("the nodes have the loads {loads:?}: {:?}", describe(&shards)))
        );
    }
    if let Some(change) = observe_change(cluster).await? {
        return Err(LoadIsBalanced.violated(format!("in a balanced region, {change}")));
    }
    cluster.count("balancing: region settled");
    Ok(())
}

async fn crash(cluster: &Cluster, node: &Node) {
    cluster.add_to_timeline(format_args!("{} is killed, and loses its leaders", node.name()));
    node.holds.update(|holds| holds + 1);
    node.kill();
    sleep(RECOVERY_TIME / 2).await;
    node.holds.update(|holds| holds - 1);
    sleep(RECOVERY_TIME).await;
}

async fn wait_for_state(cluster: &Cluster, state: State, time_limit: Duration) -> Result<(), Violation> {
    let (admin, started_at) = (cluster.admin(REGION), Instant::now());
    loop {
        let status = Box::pin(admin.balance()).await;
        if status.as_ref().is_ok_and(|status| status.state() == state) {
            cluster.add_to_timeline(format_args!("balancing reports {state:?}"));
            return Ok(());
        }
        if started_at.elapsed() > time_limit {
            return Err(LoadIsBalanced.violated(format!("not {state:?} after {time_limit:?}: {status:?}")));
        }
        sleep(Duration::from_millis(500)).await;
    }
}

async fn observe_change(cluster: &Cluster) -> Result<Option<String>, Violation> {
    let before = describe(&list_shards(cluster).await?);
    sleep(OBSERVATION_TIME).await;
    let after = describe(&list_shards(cluster).await?);
    Ok(before
        .iter()
        .zip(&after)
        .find(|(old, new)| old != new)
        .map(|(old, new)| format!("{old} became {new}")))
}

fn describe(shards: &[v1::Shard]) -> Vec<String> {
    shards
        .iter()
        .map(|row| {
            format!(
                "shard {} on {:?} with leader {:?} in epoch {}",
                row.number, row.members, row.leader, row.epoch
            )
        })
        .collect()
}

fn led_count(shards: &[v1::Shard], node: &Node) -> usize {
    shards.iter().filter(|shard| shard.leader == Some(node.id as u32)).count()
}

async fn busiest_node(cluster: &Cluster) -> Result<&Node, Violation> {
    let shards = list_shards(cluster).await?;
    Ok(cluster.nodes_in(REGION).max_by_key(|node| led_count(&shards, node)).expect("the region has nodes"))
}

async fn list_shards(cluster: &Cluster) -> Result<Vec<v1::Shard>, Violation> {
    let response = Box::pin(cluster.admin(REGION).list_shards()).await;
    Ok(response
        .map_err(|error| Progress.violated(format!("cannot list the shards of a healthy region: {error}")))?
        .shards)
}
