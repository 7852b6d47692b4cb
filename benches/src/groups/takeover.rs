//! Measures the failover time of a global group after its active region is killed.

use std::time::{Duration, Instant};

use meridian_sdk::{GroupOptions, GroupScope};
use tokio::time::sleep;

use super::members::{RunningGroupMembers, wait_until};
use super::{BenchMeasurement, duration_measurement, start_cluster};
use crate::DEFAULT_STEP_TIMEOUT;
use crate::error::BenchError;
use crate::measure::BenchRunner;
use crate::plan::{PARTITIONS_PER_STREAM, Topology};

const STREAM: &str = "bills";
const GROUP: &str = "billing";
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Long enough for the standby region to receive several notifications that the global group is active elsewhere.
const WAIT_UNTIL_STANDBY_NOTIFIED: Duration = Duration::from_secs(3);

pub async fn measure(bench: &BenchRunner<'_>) -> Result<Vec<BenchMeasurement>, BenchError> {
    let mut cluster = start_cluster(bench, Topology::TwoRegions).await?;
    cluster.create_stream(STREAM).await?;
    let meridian_cluster = cluster.as_meridian()?;
    let [active_endpoint, standby_endpoint] =
        [0, 1].map(|region| meridian_cluster.regions()[region].endpoint.clone());
    let admin = meridian_cluster.regions()[1].client.admin();
    let options = || GroupOptions::default().scope(GroupScope::Global);
    let (mut active_members, mut standby_members) =
        (RunningGroupMembers::default(), RunningGroupMembers::default());
    active_members.join(&active_endpoint, (STREAM, GROUP), options()).await?;
    let started = Instant::now();
    wait_until("the first region is active", started, || {
        active_members.assigned_partition_count() == PARTITIONS_PER_STREAM as usize
    })
    .await?;
    // Wait until the standby region knows the group, because joining earlier would create a second group.
    while admin.list_groups(Some(STREAM)).await?.is_empty() {
        if started.elapsed() > DEFAULT_STEP_TIMEOUT {
            return Err(BenchError::other("the other region does not hear of the group"));
        }
        sleep(POLL_INTERVAL).await;
    }
    standby_members.join(&standby_endpoint, (STREAM, GROUP), options()).await?;
    sleep(WAIT_UNTIL_STANDBY_NOTIFIED).await;
    if standby_members.assigned_partition_count() > 0 {
        return Err(BenchError::other("two regions are active"));
    }

    let started = Instant::now();
    meridian_cluster.first_node().kill().await?;
    let failover_time = wait_until("the other region takes over", started, || {
        standby_members.assigned_partition_count() == PARTITIONS_PER_STREAM as usize
    })
    .await?;
    drop(active_members);
    standby_members.stop();
    standby_members.wait_until_all_left().await?;
    meridian_cluster.first_node().restart(bench.binaries.meridian_path())?;
    meridian_cluster.first_node().wait_until_ready().await?;
    cluster.shutdown().await?;
    Ok(vec![duration_measurement(
        "until another region is active, after the active one is killed".to_owned(),
        failover_time,
        5.0,
    )])
}
