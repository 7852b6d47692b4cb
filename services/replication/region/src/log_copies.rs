//! Describes and reads the copies of a shard's log on the nodes of any region, for a refill.

use std::collections::BTreeMap;
use std::sync::Weak;
use std::time::Duration;

use futures::future::join_all;
use meridian_mirror::{join_frames, split_frames};
use meridian_shard::{LogCopy, LogReader, ReadError, gap_frame};
use meridian_storage::Frame;
use meridian_types::{Lane, LeaderEpoch, LogEnd, LogEpoch, NodeId, Offset, RegionName, Seq, ShardId};
use meridian_wire::v1;
use meridian_wire::v1::region_service_client::RegionServiceClient;
use tonic::Status;
use tonic::transport::Channel;

use crate::inputs::ClusterAccess;
use crate::peer_connection::MAX_MESSAGE_BYTES;
use crate::region::Region;

const READ_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_BYTES_PER_READ: usize = 2 << 20;
const CATALOG_POLL_INTERVAL: Duration = Duration::from_millis(20);
const CATALOG_TIMEOUT: Duration = Duration::from_secs(5);

/// The copies that a set of nodes has reported.
#[derive(Default)]
pub(crate) struct Survey {
    pub copies: BTreeMap<ShardId, BTreeMap<NodeId, LogCopy>>,
    pub unreachable_nodes: Vec<NodeId>,
    /// The highest era that a node has reported for any of the shards.
    pub highest_era: u32,
}

pub(crate) fn client(cluster: &ClusterAccess, node: NodeId) -> Option<RegionServiceClient<Channel>> {
    let channel = cluster.peers.channel(node).ok()?;
    Some(RegionServiceClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES))
}

/// Asks `nodes` for their copies of `shards`, once they have applied `catalog_revision`. The replicas in this region
/// are first fenced with a shard's epoch, unless that is 0.
pub(crate) async fn survey_logs(
    region: &Region,
    cluster: &ClusterAccess,
    nodes: Vec<NodeId>,
    shards: &[(ShardId, LeaderEpoch)],
    catalog_revision: u64,
    timeout: Duration,
) -> Survey {
    let request = &v1::DescribeLogsRequest {
        hello: Some(region.0.identity.to_hello()),
        shards: shards
            .iter()
            .map(|(shard, epoch)| v1::FenceShard { shard: Some((*shard).into()), epoch: epoch.0 })
            .collect(),
        catalog_revision,
    };
    let ask = |node: NodeId| async move {
        let mut client = client(cluster, node)?;
        let response = tokio::time::timeout(timeout, client.describe_logs(request.clone()))
            .await
            .ok()?
            .ok()?
            .into_inner();
        (response.node == node.0).then_some(response)
    };
    let responses = join_all(nodes.clone().into_iter().map(ask)).await;
    let mut survey = Survey::default();
    for (node, response) in nodes.into_iter().zip(responses) {
        let Some(response) = response else {
            survey.unreachable_nodes.push(node);
            continue;
        };
        for log in response.logs {
            let Some(Ok(shard)) = log.shard.as_ref().map(ShardId::try_from) else { continue };
            let copy = LogCopy {
                committed_seq: Seq(log.committed_seq),
                end: LogEnd { epoch: LogEpoch(log.end_epoch), seq: Seq(log.end_seq) },
                is_in_doubt: log.is_in_doubt,
                is_unsure: log.is_unsure,
                has_queued_frames: log.has_queued_frames,
            };
            survey.highest_era = survey.highest_era.max(log.shard_era);
            survey.copies.entry(shard).or_default().insert(node, copy);
        }
    }
    survey
}

/// Reads at least one frame of a node's log, applied or not. Returns `None` if the node cannot supply frame `from_seq`.
pub(crate) async fn read_remote_log(
    region: &Region,
    cluster: &ClusterAccess,
    node: NodeId,
    shard: ShardId,
    from_seq: Seq,
) -> Option<Vec<Frame>> {
    let request = v1::ReadLogFramesRequest { from_seq: from_seq.0, ..Default::default() };
    let frames = request_frames(region, cluster, node, shard, request).await?;
    let first = frames.first()?.header;
    (first.seq..=first.last_seq()).contains(&from_seq).then_some(frames)
}

/// Reads the frames that continue a lane at `from`: its next batches, or one gap frame. Empty at the lane's end.
pub(crate) async fn read_remote_lane(
    region: &Region,
    cluster: &ClusterAccess,
    node: NodeId,
    shard: ShardId,
    lane: Lane,
    from: Offset,
) -> Option<Vec<Frame>> {
    let request =
        v1::ReadLogFramesRequest { lane: Some(lane.into()), from_offset: from.0, ..Default::default() };
    request_frames(region, cluster, node, shard, request).await
}

async fn request_frames(
    region: &Region,
    cluster: &ClusterAccess,
    node: NodeId,
    shard: ShardId,
    mut request: v1::ReadLogFramesRequest,
) -> Option<Vec<Frame>> {
    (request.hello, request.shard) = (Some(region.0.identity.to_hello()), Some(shard.into()));
    let mut client = client(cluster, node)?;
    let response =
        tokio::time::timeout(READ_TIMEOUT, client.read_log_frames(request)).await.ok()?.ok()?.into_inner();
    if response.count == 0 { Some(Vec::new()) } else { split_frames(response.frames, response.count).ok() }
}

fn read_lane(reader: &LogReader, shard: ShardId, lane: Lane, from: Offset) -> Result<Vec<Frame>, ReadError> {
    let stored = reader.stored_lane(lane);
    let Some(state) = reader.stored().lane_state(stored)?.filter(|state| state.shard == shard) else {
        return Ok(Vec::new());
    };
    let frames = reader.frames_to_copy(stored, from, MAX_BYTES_PER_READ)?;
    let (start, hlc) = match frames.first() {
        Some(first) => (first.header.previous_end(), first.header.event_hlc()),
        None => (Offset(state.end_offset.0.saturating_sub(state.trailing_hole_len)), state.last_hlc),
    };
    Ok(if from < start { vec![gap_frame(state.tenant, lane, from..start, hlc)] } else { frames })
}

/// Where a read of a shard's frames starts.
#[derive(Clone, Copy)]
pub(crate) enum ReadStart {
    Log(Seq),
    Lane(Lane, Offset),
}

pub(crate) async fn wait_for_catalog_revision(region: &Region, catalog_revision: u64) -> Result<(), Status> {
    let deadline = tokio::time::Instant::now() + CATALOG_TIMEOUT;
    while region.0.shard_catalog.revision() < catalog_revision {
        if tokio::time::Instant::now() >= deadline {
            return Err(Status::unavailable("this node's catalog is out of date"));
        }
        tokio::time::sleep(CATALOG_POLL_INTERVAL).await;
    }
    Ok(())
}

pub(crate) async fn describe_local_logs(
    region: &Region,
    shards: Vec<(ShardId, LeaderEpoch)>,
    catalog_revision: u64,
) -> Result<v1::DescribeLogsResponse, Status> {
    let not_running = || Status::unavailable("this node is starting or stopping");
    let host = region.0.shard_host.get().ok_or_else(not_running)?;
    let links = region.0.links.get().and_then(Weak::upgrade).ok_or_else(not_running)?;
    wait_for_catalog_revision(region, catalog_revision).await?;
    // The links now reject the frames of every node that was removed up to that revision.
    let shards_with_queued_frames = links.shards_with_queued_frames().await;
    let mut logs = Vec::new();
    for (shard, _) in shards {
        let may_store = region.0.shard_catalog.may_store(&region.0.identity.region, shard);
        let Some(handle) = host.get(shard).filter(|_| may_store) else { continue };
        let copy = handle.describe_log().await.ok_or_else(not_running)?;
        logs.push(v1::LogDescription {
            shard: Some(shard.into()),
            committed_seq: copy.committed_seq.0,
            end_seq: copy.end.seq.0,
            end_epoch: copy.end.epoch.0,
            is_in_doubt: copy.is_in_doubt,
            is_unsure: copy.is_unsure,
            shard_era: region.0.cluster.get().map_or(0, |cluster| cluster.catalog.state().shard_era(shard)),
            has_queued_frames: copy.has_queued_frames || shards_with_queued_frames.contains(&shard),
        });
    }
    Ok(v1::DescribeLogsResponse { node: region.0.identity.node.0, logs })
}

pub(crate) async fn read_local_log(
    region: &Region,
    peer_region: &str,
    shard: ShardId,
    start: ReadStart,
) -> Result<v1::ReadLogFramesResponse, Status> {
    let peer_region = RegionName::new(peer_region)
        .ok()
        .filter(|name| region.0.shard_catalog.may_store(name, shard))
        .ok_or_else(|| {
            Status::permission_denied(format!("region {peer_region} may not store shard {shard}"))
        })?;
    let reader =
        region.0.shard_host.get().ok_or_else(|| Status::unavailable("this node is starting"))?.reader();
    let read = move || match start {
        ReadStart::Log(seq) => reader.read_log_frames(shard, seq, MAX_BYTES_PER_READ),
        ReadStart::Lane(lane, offset) => read_lane(&reader, shard, lane, offset),
    };
    let mut frames = tokio::task::spawn_blocking(read)
        .await
        .map_err(|error| Status::unavailable(error.to_string()))?
        .map_err(|error| Status::data_loss(error.to_string()))?;
    if let (ReadStart::Log(_), Some(limit)) = (start, region.0.shard_catalog.history_limit(&peer_region)) {
        frames = limit.replace_excluded_frames(frames);
    }
    Ok(v1::ReadLogFramesResponse { frames: join_frames(&frames), count: frames.len() as u32 })
}
