//! Moves the workloads' streams to other shards during the faults. The workloads keep all their invariants.

use std::time::Duration;

use futures::future::join_all;
use meridian_sdk::v1::{Stream, StreamPriority, StreamSettings};
use meridian_sdk::{Admin, SdkError};
use tokio::time::{Instant, sleep};

use crate::cluster::Cluster;
use crate::conversions::with_crash;
use crate::plan::moves::{Change, StreamMove};
use crate::violation::{Invariant, Violation};

/// Matches the steps of both streams and tenants.
pub const STEP_MESSAGE: &str = "move step";
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Faults and overlapping transactions may hold up a move for longer. It must then finish after the workloads.
const TIMEOUT_UNDER_LOAD: Duration = Duration::from_secs(45);
const TIMEOUT_WHEN_IDLE: Duration = Duration::from_secs(120);

fn admin(cluster: &Cluster, tenant: &str) -> Admin {
    let regions = cluster.plan.region_names();
    cluster
        .client(regions[rand::random_range(0..regions.len())], tenant, cluster.owner_api_key().as_deref())
        .admin()
}

pub async fn run(cluster: &Cluster) {
    let streams = cluster.created_streams.borrow().clone();
    for StreamMove { change, crash } in
        cluster.plan.moves.iter().filter(|planned| !planned.change.is_restriction())
    {
        sleep(Duration::from_millis(rand::random_range(1000..5000))).await;
        let moves = streams.iter().map(|(tenant, stream)| async move {
            let admin = admin(cluster, tenant);
            let outcome = match Box::pin(request(&admin, stream, *change)).await {
                Ok(()) => wait_until_moved(&admin, stream, TIMEOUT_UNDER_LOAD).await.map(drop),
                Err(error) => Err(error.to_string()),
            };
            cluster.add_to_timeline(format_args!("move of {stream} ({change:?}): {outcome:?}"));
            cluster
                .count(format!("move: {change:?} {}", if outcome.is_ok() { "finished" } else { "held up" }));
        });
        Box::pin(with_crash(cluster, STEP_MESSAGE, "move:", Some(crash), join_all(moves))).await;
    }
}

async fn request(admin: &Admin, name: &str, change: Change) -> Result<(), SdkError> {
    let stream = Box::pin(admin.get_stream(name)).await?;
    if change == Change::Priority {
        let mut settings = StreamSettings { home: None, ..stream.settings.unwrap_or_default() };
        let is_high = settings.priority() == StreamPriority::High;
        settings.set_priority(if is_high { StreamPriority::Normal } else { StreamPriority::High });
        return Box::pin(admin.update_stream(name, settings, stream.version)).await.map(drop);
    }
    // Every other move returns to shards that have stored the stream before. No plan has three shards of its own.
    let shards = if stream.shards.is_some_and(|shards| shards.count == 3) { 0 } else { 3 };
    Box::pin(admin.move_stream(name, shards)).await?;
    if change == Change::Cancel {
        sleep(Duration::from_millis(rand::random_range(0..2000))).await;
        Box::pin(admin.cancel_stream_move(name)).await?;
    }
    Ok(())
}

/// Returns the stream, or its last state if the move does not finish in time.
pub async fn wait_until_moved(admin: &Admin, name: &str, timeout: Duration) -> Result<Stream, String> {
    let deadline = Instant::now() + timeout;
    loop {
        match Box::pin(admin.get_stream(name)).await {
            Ok(stream) if stream.shard_move.is_none() => return Ok(stream),
            result if Instant::now() >= deadline => {
                return Err(format!("{:?}", result.map(|stream| stream.shard_move)));
            }
            _ => sleep(POLL_INTERVAL).await,
        }
    }
}

/// After the workloads, every move must finish, and leave identical copies in all regions.
pub async fn check(cluster: &Cluster) -> Result<(), Violation> {
    let streams = cluster.created_streams.take();
    for (tenant, stream) in streams.iter().filter(|_| !cluster.plan.moves.is_empty()) {
        let moved = wait_until_moved(&admin(cluster, tenant), stream, TIMEOUT_WHEN_IDLE).await;
        moved.map_err(|state| {
            Invariant::Progress.violated(format!("the move of {stream} is stuck: {state}"))
        })?;
        let args = format!("verify {stream} --tenant {tenant} --wait 60s");
        let output = cluster.command(cluster.plan.region_names()[0], &args).await;
        let detail = output.describe(&args);
        output.require_success().map_err(|_| Invariant::ReadersAgree.violated(detail))?;
        cluster.count("move: copies verified");
    }
    Ok(())
}
