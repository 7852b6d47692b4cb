//! Decides whether a home stream or an ordered stream keeps its order if its lanes are restored unchanged.

use std::collections::BTreeSet;

use bytes::Bytes;
use meridian_sdk::v1;
use meridian_types::{Offset, Origin};

use crate::manifest::StreamEntry;

/// Returns the `order` for `EndStreamRestore`, or the reason why the lanes must be merged. `settings` are those of the
/// restored stream.
pub(crate) fn restored_order(entry: &StreamEntry, settings: &v1::StreamSettings) -> Result<Bytes, String> {
    let used_lanes = entry.lanes.iter().filter(|lane| lane.end_position.next_offset > Offset::ZERO);
    let origins: BTreeSet<Origin> = used_lanes.map(|lane| lane.lane.origin()).collect();
    match &settings.home {
        Some(home) if home.global_order || origins.len() > 1 || entry.may_have_late_events => {
            Err("the backup does not record the order of the stream's lanes".to_owned())
        }
        _ => Ok(Bytes::new()),
    }
}
