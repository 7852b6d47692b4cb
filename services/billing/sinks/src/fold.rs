//! Builds a usage ledger on the client by reading `system/usage`.

use std::collections::BTreeMap;

use meridian_ledger::{Booked, Books, OutOfOrder};
use meridian_sdk::{SdkError, v1};
use meridian_types::{Offset, Origin};

use crate::error::SinkError;
use crate::source::{Held, Source, part};

/// Builds a ledger from `system/usage` up to `cut`, or from everything that the region stores. `watcher` receives each
/// frame's effects.
///
/// # Errors
/// Fails if the stream cannot be read, or the region does not store all of the cut.
pub async fn fold(
    source: &impl Source,
    cut: Option<&v1::UsageCut>,
    watch: &mut dyn FnMut(Booked),
) -> Result<Books, SinkError> {
    let held = source.held().await?;
    let end = |lane: &v1::UsageCutLane| match meridian_wire::origin(lane.origin.as_ref()) {
        Ok(origin) => Ok((origin, Offset(lane.end))),
        Err(error) => Err(SdkError::Protocol(error.to_string())),
    };
    let ends = match cut {
        Some(cut) => cut.lanes.iter().map(end).collect::<Result<_, _>>()?,
        None => held.ends.clone(),
    };
    fold_to(source, &held, &ends, watch).await
}

/// Applies lanes in ascending origin order, so each region's incarnations are applied in sequence.
pub(crate) async fn fold_to(
    source: &impl Source,
    held: &Held,
    ends: &BTreeMap<Origin, Offset>,
    watch: &mut dyn FnMut(Booked),
) -> Result<Books, SinkError> {
    let mut books = Books::default();
    for (&origin, &end) in ends {
        while books.next(origin) < end {
            for (offset, value) in part(source, held, origin, books.next(origin), end).await? {
                books.apply_watched(origin, offset, &value, watch).map_err(out_of_order)?;
            }
        }
    }
    Ok(books)
}

pub(crate) fn out_of_order(error: OutOfOrder) -> SinkError {
    SinkError::Lacking(error.to_string())
}
