//! Serves the peer calls of a mirror repair: reads this node's copy of a log, and schedules its rewind.

use std::collections::BTreeMap;
use std::sync::Weak;

use meridian_mirror::{FaultReason, join_frames};
use meridian_shard::histories::first_uncommitted_seq;
use meridian_shard::{LogReader, ReadError};
use meridian_storage::{ChainHash, DroppedFrameRun};
use meridian_types::{RegionName, Seq, ShardId};
use meridian_wire::v1;
use tonic::Status;

use crate::batch_outcome::{BatchOutcome, batch_outcome};
use crate::inputs::RewindRequest;
use crate::region::Region;

const MAX_BYTES_PER_READ: usize = 2 << 20;
const MAX_FRAMES_PER_READ: usize = 2048;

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

/// Returns the shards whose mirror link on this node has reported a divergence.
pub fn diverged_shards(region: &Region) -> Vec<ShardId> {
    let links = region.0.links.get().and_then(Weak::upgrade);
    let faults = links.into_iter().flat_map(|links| links.statuses()).flat_map(|status| status.faults);
    faults
        .filter(|fault| {
            matches!(fault.reason, FaultReason::ChainHashMismatch | FaultReason::OriginLogShorter)
        })
        .map(|fault| fault.shard)
        .collect()
}

async fn read_blocking<T: Send + 'static>(
    region: &Region,
    read: impl FnOnce(&LogReader) -> Result<T, ReadError> + Send + 'static,
) -> Result<T, Status> {
    let reader = region.0.shard_host.get().ok_or_else(not_running)?.reader();
    let result = tokio::task::spawn_blocking(move || read(&reader)).await.map_err(|_| not_running())?;
    result.map_err(|error| Status::data_loss(error.to_string()))
}

/// Returns checkpoints for deleted events even before their compaction, so that a repair does not bring them back.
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
    let catalog = region.0.cluster.get().ok_or_else(not_running)?.catalog.state();
    let replica = region.0.shard_host.get().and_then(|host| host.get(shard));
    let applied_seq = replica.map_or(0, |replica| replica.progress().applied_seq.0);
    let (from, is_faulted) = (Seq(request.from_seq.max(1)), diverged_shards(region).contains(&shard));
    read_blocking(region, move |reader| {
        let mut response = v1::InspectLogResponse { is_faulted, applied_seq, ..Default::default() };
        let mut frames = reader.read_log_frames(shard, from, max_bytes)?;
        frames.truncate(MAX_FRAMES_PER_READ);
        for frame in &mut frames {
            if reader.deletion_of(&frame.header).is_some() {
                *frame = DroppedFrameRun::new(&frame.header, frame.header.hlc.time()).to_checkpoint();
            }
            match batch_outcome(&catalog, reader, frame)? {
                BatchOutcome::Withheld => response.withheld_seqs.push(frame.header.seq.0),
                BatchOutcome::Aborted => response.aborted_seqs.push(frame.header.seq.0),
                BatchOutcome::Committed => {}
            }
        }
        if request.finds_transactions {
            response.first_uncommitted_seq = first_uncommitted_seq(reader, shard, from)?.0;
        }
        Ok(v1::InspectLogResponse { frames: join_frames(&frames), count: frames.len() as u32, ..response })
    })
    .await
}

/// Skips a log that has changed since the repair read it: it is rewound already, or has frames that were not copied.
pub(crate) async fn rewind_local_mirrors(
    region: &Region,
    hello: &v1::Hello,
    rewinds: Vec<v1::MirrorRewind>,
) -> Result<v1::RewindMirrorsResponse, Status> {
    let host = region.0.shard_host.get().ok_or_else(not_running)?;
    let mut requested = BTreeMap::new();
    for rewind in rewinds {
        let (shard, copy) =
            (shard_of_peer(region, hello, rewind.shard.as_ref())?, rewind.copy.unwrap_or_default());
        let mut published_end = None;
        if let Some(end) = rewind.published_end {
            let hash = <[u8; 16]>::try_from(&end.chain_hash[..])
                .map_err(|_| Status::invalid_argument("a chain hash must have 16 bytes"))?;
            published_end = Some((Seq(end.seq), ChainHash(hash)));
        }
        let Some(mirror) = host.get(shard).filter(|_| shard.origin != host.local_origin()) else { continue };
        let end_seq = mirror.describe_log().await.ok_or_else(not_running)?.end.seq;
        if (end_seq.0, mirror.progress().applied_seq.0) != (copy.end_seq, copy.applied_seq)
            || (copy.common_seq >= copy.end_seq && !diverged_shards(region).contains(&shard))
        {
            continue;
        }
        let last_frame =
            read_blocking(region, move |reader| reader.read_log_frames(shard, end_seq, 1)).await?.pop();
        if last_frame.is_some_and(|frame| frame.header.chain_hash.0[..] == copy.end_chain[..]) {
            let last_kept_seq = end_seq.min(Seq(copy.common_seq));
            requested.insert(shard, RewindRequest { last_kept_seq, end_seq, published_end });
        }
    }
    region.0.requested_rewinds.send_modify(|shards| shards.extend(requested));
    Ok(v1::RewindMirrorsResponse {})
}
