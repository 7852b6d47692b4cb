//! Serves the peer calls of a mirror repair: reads this node's copy of a log, and schedules its rewind.

use std::collections::BTreeMap;
use std::sync::Weak;

use meridian_mirror::{FaultReason, join_frames};
use meridian_storage::{ChainHash, DroppedFrameRun, Frame};
use meridian_types::{RegionName, Seq, ShardId};
use meridian_wire::v1;
use tonic::Status;

use crate::inputs::RewindRequest;
use crate::region::Region;

const MAX_BYTES_PER_READ: usize = 2 << 20;

/// Whether this entry of a repair's copies names no replica, but the last frame that the repair has published.
pub(crate) fn is_published_end(copy: &v1::DivergedCopy) -> bool {
    copy.node == 0
}

/// Waits until a repair asks this node to rewind mirrors.
pub async fn wait_for_rewind_request(region: &Region) -> BTreeMap<ShardId, RewindRequest> {
    let mut requests = region.0.requested_rewinds.subscribe();
    // The region owns the sender, so the channel stays open.
    let requested = requests.wait_for(|shards| !shards.is_empty()).await;
    requested.map(|shards| BTreeMap::clone(&shards)).unwrap_or_default()
}

fn not_running() -> Status {
    Status::unavailable("the node is starting or stopping")
}

/// Only the region that writes a shard may repair its mirrors.
fn shard_of_peer(
    region: &Region,
    hello: &v1::Hello,
    shard: Option<&v1::ShardRef>,
) -> Result<ShardId, Status> {
    let catalog = region.0.cluster.get().ok_or_else(not_running)?.catalog.state();
    let name = RegionName::new(hello.region.as_str()).ok();
    let origin = name.and_then(|name| catalog.region_by_name(&name).map(|row| row.origin()));
    let shard =
        shard.and_then(|shard| ShardId::try_from(shard).ok()).filter(|shard| Some(shard.origin) == origin);
    shard
        .ok_or_else(|| Status::permission_denied(format!("region {} does not write the shard", hello.region)))
}

fn is_link_faulted(region: &Region, shard: ShardId) -> bool {
    let links = region.0.links.get().and_then(Weak::upgrade);
    links.into_iter().flat_map(|links| links.statuses()).flat_map(|status| status.faults).any(|fault| {
        fault.shard == shard
            && matches!(fault.reason, FaultReason::ChainHashMismatch | FaultReason::OriginLogShorter)
    })
}

/// Returns checkpoints for deleted events even before their compaction, so that a repair does not bring them back.
async fn read_frames(
    region: &Region,
    shard: ShardId,
    from: Seq,
    max_bytes: usize,
) -> Result<Vec<Frame>, Status> {
    let reader = region.0.shard_host.get().ok_or_else(not_running)?.reader();
    let blocking_reader = reader.clone();
    let mut frames =
        tokio::task::spawn_blocking(move || blocking_reader.read_log_frames(shard, from, max_bytes))
            .await
            .map_err(|_| not_running())?
            .map_err(|error| Status::data_loss(error.to_string()))?;
    for frame in frames.iter_mut().filter(|frame| reader.deletion_of(&frame.header).is_some()) {
        *frame = DroppedFrameRun::new(&frame.header, frame.header.hlc.time()).to_checkpoint();
    }
    Ok(frames)
}

pub(crate) async fn inspect_local_log(
    region: &Region,
    hello: &v1::Hello,
    request: v1::InspectLogRequest,
) -> Result<v1::InspectLogResponse, Status> {
    let shard = shard_of_peer(region, hello, request.shard.as_ref())?;
    if !region.0.requested_rewinds.borrow().is_empty() {
        return Err(not_running());
    }
    let max_bytes = if request.is_single_frame { 1 } else { MAX_BYTES_PER_READ };
    let frames = read_frames(region, shard, Seq(request.from_seq.max(1)), max_bytes).await?;
    let is_faulted = is_link_faulted(region, shard);
    Ok(v1::InspectLogResponse { frames: join_frames(&frames), count: frames.len() as u32, is_faulted })
}

/// Skips a log that has changed since the repair read it: it is rewound already, or has frames that were not copied.
/// A shard's published end must precede its rewind.
pub(crate) async fn rewind_local_mirrors(
    region: &Region,
    hello: &v1::Hello,
    rewinds: Vec<v1::MirrorRewind>,
) -> Result<v1::RewindMirrorsResponse, Status> {
    let host = region.0.shard_host.get().ok_or_else(not_running)?;
    let (mut requested, mut published_ends) = (BTreeMap::new(), BTreeMap::new());
    for rewind in rewinds {
        let (shard, copy) =
            (shard_of_peer(region, hello, rewind.shard.as_ref())?, rewind.copy.unwrap_or_default());
        if is_published_end(&copy) {
            let hash = <[u8; 16]>::try_from(&copy.end_chain[..])
                .map_err(|_| Status::invalid_argument("a chain hash must have 16 bytes"))?;
            published_ends.insert(shard, (Seq(copy.end_seq), ChainHash(hash)));
            continue;
        }
        let Some(mirror) = host.get(shard).filter(|_| shard.origin != host.local_origin()) else { continue };
        let end_seq = mirror.describe_log().await.ok_or_else(not_running)?.end.seq;
        if end_seq.0 != copy.end_seq || (copy.common_seq >= copy.end_seq && !is_link_faulted(region, shard)) {
            continue;
        }
        let last_frame = read_frames(region, shard, end_seq, 1).await?.pop();
        if last_frame.is_some_and(|frame| frame.header.chain_hash.0[..] == copy.end_chain[..]) {
            let (last_kept_seq, published_end) =
                (end_seq.min(Seq(copy.common_seq)), published_ends.get(&shard).copied());
            requested.insert(shard, RewindRequest { last_kept_seq, end_seq, published_end });
        }
    }
    region.0.requested_rewinds.send_modify(|shards| shards.extend(requested));
    Ok(v1::RewindMirrorsResponse {})
}
