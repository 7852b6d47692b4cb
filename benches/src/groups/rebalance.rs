//! Measures the time until every partition is consumed again after a member joins or leaves a large group.

use std::time::{Duration, Instant};

use meridian_sdk::v1::StreamSettings;
use meridian_sdk::{Client, GroupOptions};
use tokio::time::sleep;

use super::members::{RunningGroupMembers, wait_until};
use super::{BenchMeasurement, WorkloadScale, duration_measurement, start_cluster};
use crate::DEFAULT_STEP_TIMEOUT;
use crate::error::BenchError;
use crate::measure::BenchRunner;
use crate::plan::Topology;

const STREAM: &str = "shared";
const GROUP: &str = "workers";
const MEMBER_COUNT: u64 = 100;
const PARTITIONS_PER_MEMBER: usize = 2;
const REBALANCE_POLL_INTERVAL: Duration = Duration::from_millis(50);

pub async fn measure(
    bench: &BenchRunner<'_>,
    scale: WorkloadScale,
) -> Result<Vec<BenchMeasurement>, BenchError> {
    let mut cluster = start_cluster(bench, Topology::SingleNode).await?;
    let region = &cluster.as_meridian()?.regions()[0];
    let (client, endpoint) = (region.client.clone(), region.endpoint.clone());
    let member_count = scale.scale_count(MEMBER_COUNT).max(2) as usize;
    let partitions = member_count * PARTITIONS_PER_MEMBER;
    let settings = StreamSettings { partitions: partitions as u32, ..StreamSettings::default() };
    client.admin().create_stream(STREAM, settings).await?;
    let mut members = RunningGroupMembers::default();
    for _ in 1..member_count {
        members.join(&endpoint, (STREAM, GROUP), GroupOptions::default()).await?;
    }
    wait_until_balanced(&client, partitions / (member_count - 1)).await?;
    wait_until("all partitions are read", Instant::now(), || {
        members.assigned_partition_count() == partitions
    })
    .await?;

    let mut last_member = RunningGroupMembers::default();
    let started = Instant::now();
    last_member.join(&endpoint, (STREAM, GROUP), GroupOptions::default()).await?;
    let is_rebalanced = || {
        last_member.assigned_partition_count() == PARTITIONS_PER_MEMBER
            && members.assigned_partition_count() == partitions - PARTITIONS_PER_MEMBER
    };
    let join_duration = wait_until("the last member has its share", started, is_rebalanced).await?;
    let started = Instant::now();
    last_member.stop();
    let leave_rebalance_duration = wait_until("others have what it had", started, || {
        members.assigned_partition_count() == partitions && last_member.assigned_partition_count() == 0
    })
    .await?;
    last_member.wait_until_all_left().await?;
    members.stop();
    members.wait_until_all_left().await?;
    cluster.shutdown().await?;
    Ok(vec![
        duration_measurement(
            format!("until all {partitions} partitions are read again, member {member_count} joins"),
            join_duration,
            1.0,
        ),
        duration_measurement("the same when it leaves".to_owned(), leave_rebalance_duration, 1.0),
    ])
}

/// Waits until each member is assigned `per_member` partitions, or one more.
async fn wait_until_balanced(client: &Client, per_member: usize) -> Result<(), BenchError> {
    let started = Instant::now();
    loop {
        let group = client.admin().get_group(STREAM, GROUP).await?;
        let is_fair_share = |partitions: u32| [per_member, per_member + 1].contains(&(partitions as usize));
        if group.members.iter().all(|member| is_fair_share(member.partitions)) {
            return Ok(());
        }
        if started.elapsed() > DEFAULT_STEP_TIMEOUT {
            return Err(BenchError::other("the members do not come to equal shares"));
        }
        sleep(REBALANCE_POLL_INTERVAL).await;
    }
}
