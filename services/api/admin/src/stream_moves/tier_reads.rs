//! Reads this region's bucket for the nodes that copy a lane.

use meridian_mirror::join_frames;
use meridian_reads::lane_read::LaneBatch;
use meridian_reads::tier::read::read_bucket;
use meridian_shard::gap_frame;
use meridian_storage::{ChainHash, CopySource, Frame, FrameHeader};
use meridian_types::{Hlc, Lane, Offset, TenantId};
use meridian_wire::{ApiError, v1};

use super::layout::MoveLayout;
use crate::admin::Admin;

const MAX_BYTES_PER_READ: usize = 512 * 1024;

/// Returns the bucket's first consecutive batches in the range. Their markers rebuild the outcomes of transactions.
pub(super) async fn read_tiered_frames(
    admin: &Admin,
    layout: &MoveLayout,
    range: &v1::CopyLane,
) -> Result<v1::CopyResult, ApiError> {
    let (lane, offsets) = (layout.route(range)?.lane, Offset(range.from)..Offset(range.end));
    let batches = Box::pin(read_bucket(admin.reads(), lane, offsets, MAX_BYTES_PER_READ)).await?;
    let restored_before = layout.catalog.restores().restored_before(lane.stream);
    let frames: Vec<Frame> =
        batches.into_iter().map(|batch| to_frame(layout.row.tenant, lane, batch, restored_before)).collect();
    Ok(v1::CopyResult {
        frames: join_frames(&frames),
        frame_count: frames.len() as u32,
        ..Default::default()
    })
}

pub(super) fn to_frame(tenant: TenantId, lane: Lane, batch: LaneBatch, restored_before: Offset) -> Frame {
    let hlc = Hlc(batch.hlc);
    let placed = gap_frame(tenant, lane, batch.previous_end()..batch.base_offset.plus(1), hlc).header;
    let mut header = FrameHeader { event_count: batch.event_count, ..placed };
    header.extension.source = placed.extension.source.map(|source| CopySource { is_gap: false, ..source });
    if batch.base_offset < restored_before {
        header.extension.original_hlc = hlc;
    }
    Frame::build(header, ChainHash::GENESIS, batch.batch)
}
