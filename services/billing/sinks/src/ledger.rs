//! Builds a usage ledger on the client by reading `system/usage`.

use std::collections::BTreeMap;

use meridian_ledger::{Ledger, LedgerEvent, OutOfOrderError};
use meridian_sdk::{SdkError, v1};
use meridian_types::{Offset, Origin};

use crate::error::SinkError;
use crate::source::{Source, StreamExtent, read_chunk};

/// Builds a ledger from `system/usage` up to `cut`, or from everything that the region stores. `watcher` receives each
/// frame's effects.
///
/// # Errors
/// Fails if the stream cannot be read, or the region does not store all of the cut.
pub async fn build_ledger(
    source: &impl Source,
    cut: Option<&v1::UsageCut>,
    watcher: &mut dyn FnMut(LedgerEvent),
) -> Result<Ledger, SinkError> {
    let extent = source.extent().await?;
    let end = |lane: &v1::UsageCutLane| match meridian_wire::parse_origin(lane.origin.as_ref()) {
        Ok(origin) => Ok((origin, Offset(lane.end))),
        Err(error) => Err(SdkError::Protocol(error.to_string())),
    };
    let ends = match cut {
        Some(cut) => cut.lanes.iter().map(end).collect::<Result<_, _>>()?,
        None => extent.ends.clone(),
    };
    build_ledger_to(source, &extent, &ends, watcher).await
}

/// Applies lanes in ascending origin order, so each region's incarnations are applied in sequence.
pub(crate) async fn build_ledger_to(
    source: &impl Source,
    extent: &StreamExtent,
    ends: &BTreeMap<Origin, Offset>,
    watcher: &mut dyn FnMut(LedgerEvent),
) -> Result<Ledger, SinkError> {
    let mut ledger = Ledger::default();
    for (&origin, &end) in ends {
        while ledger.next_offset(origin) < end {
            for (offset, value) in read_chunk(source, extent, origin, ledger.next_offset(origin), end).await?
            {
                ledger.apply_watched(origin, offset, &value, watcher).map_err(out_of_order)?;
            }
        }
    }
    Ok(ledger)
}

pub(crate) fn out_of_order(error: OutOfOrderError) -> SinkError {
    SinkError::MissingFrames(error.to_string())
}
