//! Measures how many position commits per second a node handles when many consumer groups commit as fast as they can.

use std::time::Instant;

use futures::{StreamExt as _, TryStreamExt as _};
use meridian_sdk::LaneExtent;
use meridian_sdk::types::{Cursor, Offset};
use meridian_sdk::v1::{CommitRequest, HeartbeatRequest, HeldPartition, StreamRef};
use tokio::task::JoinSet;

use super::{BenchMeasurement, WorkloadScale, start_cluster};
use crate::error::BenchError;
use crate::measure::BenchRunner;
use crate::meridian::{GroupClient, connect_group_client};
use crate::plan::{TargetBound, Topology};
use crate::text::format_count;

const STREAM: &str = "committed";
const GROUP_COUNT: u64 = 1_000;
const EVENT_COUNT: u64 = 100_000;
/// Minimum number of events in a scaled-down run, so that each commit still changes the group's position.
const MIN_EVENT_COUNT: u64 = 1_000;
const CONNECTION_COUNT: u64 = 8;
const JOIN_CONCURRENCY: usize = 64;
/// The longest session timeout that the server allows. With this timeout, members need no further heartbeat during the
/// run.
const SESSION_TIMEOUT_MS: u64 = 1_800_000;

/// The only member of a group, using the gRPC API directly.
struct CommittingMember {
    client: GroupClient,
    stream: StreamRef,
    group: String,
    assigned_partitions: Vec<HeldPartition>,
    lane_extents: Vec<LaneExtent>,
}

pub async fn measure(
    bench: &BenchRunner<'_>,
    scale: WorkloadScale,
) -> Result<Vec<BenchMeasurement>, BenchError> {
    let mut cluster = start_cluster(bench, Topology::SingleNode).await?;
    cluster.create_stream(STREAM).await?;
    bench.fill_stream(&cluster, STREAM, scale.scale_count(EVENT_COUNT).max(MIN_EVENT_COUNT)).await?;
    let region = &cluster.as_meridian()?.regions()[0];
    let lanes = region.client.admin().list_lanes(STREAM).await?;
    let mut clients = Vec::new();
    for _ in 0..CONNECTION_COUNT {
        clients.push(connect_group_client(region).await?);
    }
    let group_count = scale.scale_count(GROUP_COUNT);
    let join_futures =
        futures::stream::iter((0..group_count).zip(clients.iter().cycle())).map(|(group_index, client)| {
            CommittingMember::join(client.clone(), format!("group-{group_index}"), lanes.clone())
        });
    let members: Vec<CommittingMember> =
        join_futures.buffer_unordered(JOIN_CONCURRENCY).try_collect().await?;

    let measurement_starts_at = Instant::now() + bench.timings.warm_up_period;
    let measure_end = measurement_starts_at + bench.timings.measured_period;
    let mut tasks = JoinSet::new();
    for member in members {
        tasks.spawn(member.commit_repeatedly(measurement_starts_at, measure_end));
    }
    let mut committed_positions = 0;
    while let Some(result) = tasks.join_next().await {
        committed_positions += result??;
    }
    cluster.shutdown().await?;
    let positions_per_sec = committed_positions as f64 / bench.timings.measured_period.as_secs_f64();
    Ok(vec![BenchMeasurement {
        label: format!(
            "positions committed a second by {} groups, {} at a time",
            format_count(group_count),
            lanes.len()
        ),
        measured_text: format_count(positions_per_sec.round() as u64),
        baseline_text: "–".to_owned(),
        value_checked_against_target: positions_per_sec,
        target_bound: Some(TargetBound::AtLeast(10_000.0)),
    }])
}

impl CommittingMember {
    async fn join(
        mut client: GroupClient,
        group: String,
        lane_extents: Vec<LaneExtent>,
    ) -> Result<Self, BenchError> {
        let stream = StreamRef { tenant: "default".to_owned(), stream: STREAM.to_owned() };
        let request = HeartbeatRequest {
            stream: Some(stream.clone()),
            group: group.clone(),
            member: group.clone(),
            session_timeout_ms: SESSION_TIMEOUT_MS,
            ..HeartbeatRequest::default()
        };
        let response = client.heartbeat(request).await?.into_inner();
        let assignments = response.partitions.iter();
        let assigned_partitions = assignments
            .map(|assignment| HeldPartition { partition: assignment.partition, epoch: assignment.epoch })
            .collect();
        Ok(Self { client, stream, group, assigned_partitions, lane_extents })
    }

    /// Commits all partitions in a loop. Returns the number of positions committed between `measure_start` and
    /// `measure_end`.
    async fn commit_repeatedly(
        mut self,
        measure_start: Instant,
        measure_end: Instant,
    ) -> Result<u64, BenchError> {
        let stream = self.lane_extents.first().map(|lane| lane.lane.stream).unwrap_or_default();
        let mut committed_positions = 0;
        for iteration in 0.. {
            let mut cursor = Cursor::start(stream);
            for extent in &self.lane_extents {
                cursor.set(
                    extent.lane.origin,
                    extent.lane.partition,
                    Offset(1 + iteration % extent.end.0.max(1)),
                );
            }
            let request = CommitRequest {
                stream: Some(self.stream.clone()),
                group: self.group.clone(),
                member: self.group.clone(),
                holds: self.assigned_partitions.clone(),
                cursor: cursor.to_bytes().into(),
                ..CommitRequest::default()
            };
            let response = self.client.commit(request).await?.into_inner();
            if !response.lost.is_empty() || self.assigned_partitions.len() != self.lane_extents.len() {
                return Err(BenchError::other(format!("{} does not have all partitions", self.group)));
            }
            let now = Instant::now();
            if now >= measure_end {
                break;
            }
            committed_positions += if now >= measure_start { self.lane_extents.len() as u64 } else { 0 };
        }
        Ok(committed_positions)
    }
}
