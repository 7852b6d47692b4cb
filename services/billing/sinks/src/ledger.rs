//! Builds a usage ledger in a client process, by reading `system/usage` from the cluster.

use std::collections::BTreeMap;

use meridian_ledger::{FrameOutOfOrderError, Ledger, LedgerEvent};
use meridian_sdk::{SdkError, v1};
use meridian_types::{Offset, Origin};

use crate::error::SinkError;
use crate::source::{UsageStreamInfo, UsageStreamSource, read_usage_frames};

/// Builds a ledger from `system/usage`, up to the lane end offsets in `cut`. Without a cut, reads all usage frames that
/// the region stores. `on_ledger_event` receives the ledger events that each frame causes.
///
/// # Errors
/// Fails if the stream cannot be read, or the region lacks frames before those offsets.
pub async fn build_ledger(
    source: &impl UsageStreamSource,
    cut: Option<&v1::UsageCut>,
    on_ledger_event: &mut dyn FnMut(LedgerEvent),
) -> Result<Ledger, SinkError> {
    let extent = source.stream_info().await?;
    let parse_lane_end = |lane: &v1::UsageCutLane| match meridian_wire::parse_origin(lane.origin.as_ref()) {
        Ok(origin) => Ok((origin, Offset(lane.end))),
        Err(error) => Err(SdkError::Protocol(error.to_string())),
    };
    let end_offsets = match cut {
        Some(cut) => cut.lanes.iter().map(parse_lane_end).collect::<Result<_, _>>()?,
        None => extent.lane_ends.clone(),
    };
    build_ledger_up_to(source, &extent, &end_offsets, on_ledger_event).await
}

/// Builds a ledger from the usage frames before `end_offsets`. Lanes are applied in ascending origin order, so that
/// each region's incarnations are applied oldest first.
pub(crate) async fn build_ledger_up_to(
    source: &impl UsageStreamSource,
    extent: &UsageStreamInfo,
    end_offsets: &BTreeMap<Origin, Offset>,
    watcher: &mut dyn FnMut(LedgerEvent),
) -> Result<Ledger, SinkError> {
    let mut ledger = Ledger::default();
    for (&origin, &end) in end_offsets {
        while ledger.next_offset(origin) < end {
            for (offset, value) in
                read_usage_frames(source, extent, origin, ledger.next_offset(origin), end).await?
            {
                ledger
                    .apply_with_watcher(origin, offset, &value, watcher)
                    .map_err(frames_out_of_order_error)?;
            }
        }
    }
    Ok(ledger)
}

pub(crate) fn frames_out_of_order_error(error: FrameOutOfOrderError) -> SinkError {
    SinkError::MissingFrames(error.to_string())
}
