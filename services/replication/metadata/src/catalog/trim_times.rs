//! Lets latest-by-key reads detect that a trim may have deleted a key's newest value. The catalog records the timestamp
//! of each lane's newest trimmed event, because an older value may remain in another lane.

use std::collections::BTreeMap;

use meridian_types::{Hlc, Lane, Offset, StreamId};
use meridian_wire::v1;

use super::error::{CatalogError, malformed_error};

const MAX_LANES_PER_COMMAND: usize = 800;

/// The HLC of the newest trimmed event in each lane of a stream. Recorded only if the trim left older events in another
/// lane.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TrimTimes {
    pub stream: StreamId,
    /// The HLC of the newest trimmed event in each lane. A lane is listed only if another lane still has events older
    /// than that HLC after the trim.
    pub hlc_by_lane: BTreeMap<Lane, Hlc>,
    /// The offset and HLC of a batch at or after each lane's last trimmed event, which identify the trimmed history.
    pub anchors: BTreeMap<Lane, (Offset, Hlc)>,
}

impl TrimTimes {
    /// In a command, an anchor with this HLC removes the lane's anchor, unless that has a higher offset.
    pub const REMOVED_ANCHOR_HLC: Hlc = Hlc(u64::MAX);

    /// Splits the lanes into parts that each fit in a catalog command.
    pub fn into_parts(self) -> Vec<Self> {
        let stream = self.stream;
        let (hlcs, anchors): (Vec<_>, Vec<_>) =
            (self.hlc_by_lane.into_iter().collect(), self.anchors.into_iter().collect());
        let mut parts = Vec::new();
        for chunk in hlcs.chunks(MAX_LANES_PER_COMMAND) {
            parts.push(Self {
                stream,
                hlc_by_lane: chunk.iter().copied().collect(),
                anchors: BTreeMap::new(),
            });
        }
        for chunk in anchors.chunks(MAX_LANES_PER_COMMAND) {
            parts.push(Self {
                stream,
                hlc_by_lane: BTreeMap::new(),
                anchors: chunk.iter().copied().collect(),
            });
        }
        parts
    }
}

impl From<&TrimTimes> for v1::CatalogTrimTimes {
    fn from(trim_times: &TrimTimes) -> Self {
        let to_wire_entry =
            |(lane, hlc): (&Lane, &Hlc)| v1::CatalogTrimTime { lane: Some((*lane).into()), hlc: hlc.0 };
        let to_wire_anchor = |(lane, (offset, hlc)): (&Lane, &(Offset, Hlc))| v1::CatalogTrimAnchor {
            lane: Some((*lane).into()),
            offset: offset.0,
            hlc: hlc.0,
        };
        Self {
            stream_id: trim_times.stream.0,
            lanes: trim_times.hlc_by_lane.iter().map(to_wire_entry).collect(),
            anchors: trim_times.anchors.iter().map(to_wire_anchor).collect(),
        }
    }
}

impl TryFrom<v1::CatalogTrimTimes> for TrimTimes {
    type Error = CatalogError;

    fn try_from(wire: v1::CatalogTrimTimes) -> Result<Self, CatalogError> {
        let mut trim_times = Self { stream: StreamId(wire.stream_id), ..Self::default() };
        for time in wire.lanes {
            let lane = Lane::try_from(&time.lane.unwrap_or_default());
            trim_times
                .hlc_by_lane
                .insert(lane.map_err(|error| malformed_error(error.to_string()))?, Hlc(time.hlc));
        }
        for anchor in wire.anchors {
            let lane = Lane::try_from(&anchor.lane.unwrap_or_default())
                .map_err(|error| malformed_error(error.to_string()))?;
            trim_times.anchors.insert(lane, (Offset(anchor.offset), Hlc(anchor.hlc)));
        }
        Ok(trim_times)
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::{Origin, Partition};
    use prost::Message as _;

    use super::*;
    use crate::machine::MAX_COMMAND_BYTES;

    #[test]
    fn trim_of_many_lanes_fits_in_catalog_commands() {
        let (stream, origin) = (StreamId(u64::MAX), Origin::from_u32(u32::MAX));
        let mut times = TrimTimes { stream, ..TrimTimes::default() };
        for partition in (0..2000).map(Partition) {
            let lane = Lane { stream, partition, origin };
            times.hlc_by_lane.insert(lane, Hlc(u64::MAX));
            times.anchors.insert(lane, (Offset(u64::MAX), Hlc(u64::MAX)));
        }
        let mut entry_count = 0;
        for part in times.into_parts() {
            assert!(v1::CatalogTrimTimes::from(&part).encoded_len() + 1024 < MAX_COMMAND_BYTES);
            entry_count += part.hlc_by_lane.len() + part.anchors.len();
        }
        assert_eq!(entry_count, 4000);
    }
}
