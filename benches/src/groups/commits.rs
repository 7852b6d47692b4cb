//! Measures the positions that a node commits per second when many groups commit as fast as they can.

use std::time::Instant;

use futures::{StreamExt as _, TryStreamExt as _};
use meridian_sdk::LaneExtent;
use meridian_sdk::types::{Cursor, Offset};
use meridian_sdk::v1::{CommitRequest, HeartbeatRequest, HeldPartition, StreamRef};
use tokio::task::JoinSet;

use super::{Figure, Part, cluster};
use crate::error::BenchError;
use crate::measure::Bench;
use crate::meridian::{GroupClient, connect_groups};
use crate::plan::{Bound, Place};
use crate::text::count;

const STREAM: &str = "committed";
const GROUPS: u64 = 1_000;
const EVENTS: u64 = 100_000;
/// Minimum for scaled-down runs, so that each commit still changes the position.
const LEAST_EVENTS: u64 = 1_000;
const CONNECTIONS: u64 = 8;
const JOIN_AT_ONCE: usize = 64;
/// The maximum session timeout, so that no further heartbeat is needed during the run.
const SESSION_MS: u64 = 1_800_000;

/// The only member of a group, using the gRPC API directly.
struct Member {
    client: GroupClient,
    stream: StreamRef,
    group: String,
    holds: Vec<HeldPartition>,
    lanes: Vec<LaneExtent>,
}

pub async fn measure(bench: &Bench<'_>, part: Part) -> Result<Vec<Figure>, BenchError> {
    let mut cluster = cluster(bench, Place::Alone).await?;
    cluster.create(STREAM).await?;
    bench.fill(&cluster, STREAM, part.count(EVENTS).max(LEAST_EVENTS)).await?;
    let region = &cluster.meridian()?.regions()[0];
    let lanes = region.client.admin().list_lanes(STREAM).await?;
    let mut clients = Vec::new();
    for _ in 0..CONNECTIONS {
        clients.push(connect_groups(region).await?);
    }
    let groups = part.count(GROUPS);
    let joining = futures::stream::iter((0..groups).zip(clients.iter().cycle()))
        .map(|(number, client)| Member::join(client.clone(), format!("group-{number}"), lanes.clone()));
    let members: Vec<Member> = joining.buffer_unordered(JOIN_AT_ONCE).try_collect().await?;

    let from = Instant::now() + bench.spans.warm;
    let end = from + bench.spans.counted;
    let mut committing = JoinSet::new();
    for member in members {
        committing.spawn(member.commit(from, end));
    }
    let mut positions = 0;
    while let Some(ended) = committing.join_next().await {
        positions += ended??;
    }
    cluster.end().await?;
    let rate = positions as f64 / bench.spans.counted.as_secs_f64();
    Ok(vec![Figure {
        what: format!("positions committed a second by {} groups, {} at a time", count(groups), lanes.len()),
        ours: count(rate.round() as u64),
        beside: "–".to_owned(),
        value: rate,
        bound: Some(Bound::AtLeast(10_000.0)),
    }])
}

impl Member {
    async fn join(
        mut client: GroupClient,
        group: String,
        lanes: Vec<LaneExtent>,
    ) -> Result<Self, BenchError> {
        let stream = StreamRef { tenant: "default".to_owned(), stream: STREAM.to_owned() };
        let request = HeartbeatRequest {
            stream: Some(stream.clone()),
            group: group.clone(),
            member: group.clone(),
            session_timeout_ms: SESSION_MS,
            ..HeartbeatRequest::default()
        };
        let answer = client.heartbeat(request).await?.into_inner();
        let held = answer.partitions.iter();
        let holds = held.map(|its| HeldPartition { partition: its.partition, epoch: its.epoch }).collect();
        Ok(Self { client, stream, group, holds, lanes })
    }

    /// Commits all partitions in a loop. Returns the number of positions committed between `from` and `end`.
    async fn commit(mut self, from: Instant, end: Instant) -> Result<u64, BenchError> {
        let stream = self.lanes.first().map(|lane| lane.lane.stream).unwrap_or_default();
        let mut kept = 0;
        for turn in 0.. {
            let mut cursor = Cursor::start(stream);
            for row in &self.lanes {
                cursor.set(row.lane.origin, row.lane.partition, Offset(1 + turn % row.end.0.max(1)));
            }
            let request = CommitRequest {
                stream: Some(self.stream.clone()),
                group: self.group.clone(),
                member: self.group.clone(),
                holds: self.holds.clone(),
                cursor: cursor.to_bytes().into(),
                ..CommitRequest::default()
            };
            let answer = self.client.commit(request).await?.into_inner();
            if !answer.lost.is_empty() || self.holds.len() != self.lanes.len() {
                return Err(BenchError::wrong(format!("{} does not have all partitions", self.group)));
            }
            let now = Instant::now();
            if now >= end {
                break;
            }
            kept += if now >= from { self.lanes.len() as u64 } else { 0 };
        }
        Ok(kept)
    }
}
