//! Records when the newest trimmed event of a lane was stored, so that readers can tell whether it superseded events of
//! other lanes.

use std::collections::BTreeMap;

use meridian_types::{Hlc, Lane, StreamId};
use meridian_wire::v1;

use super::error::{CatalogError, malformed};

/// The HLC of the newest trimmed event, for some lanes of a stream.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TrimTimes {
    pub stream: StreamId,
    /// Only lanes whose trim left older events in another lane are listed.
    pub hlc_by_lane: BTreeMap<Lane, Hlc>,
}

impl From<&TrimTimes> for v1::CatalogTrimTimes {
    fn from(times: &TrimTimes) -> Self {
        let time =
            |(lane, hlc): (&Lane, &Hlc)| v1::CatalogTrimTime { lane: Some((*lane).into()), hlc: hlc.0 };
        Self { stream_id: times.stream.0, lanes: times.hlc_by_lane.iter().map(time).collect() }
    }
}

impl TryFrom<v1::CatalogTrimTimes> for TrimTimes {
    type Error = CatalogError;

    fn try_from(wire: v1::CatalogTrimTimes) -> Result<Self, CatalogError> {
        let mut times = Self { stream: StreamId(wire.stream_id), hlc_by_lane: BTreeMap::new() };
        for time in wire.lanes {
            let lane = Lane::try_from(&time.lane.unwrap_or_default());
            times.hlc_by_lane.insert(lane.map_err(|error| malformed(error.to_string()))?, Hlc(time.hlc));
        }
        Ok(times)
    }
}
