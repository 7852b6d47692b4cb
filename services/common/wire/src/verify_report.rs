//! The verification report, in the form that `meridian verify --json` prints.

use serde::Serialize;

/// The result of a verification.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Report {
    /// Whether verification passed: every region responded, every lane has the same end offset and digest in all
    /// regions, and no data is corrupt.
    pub agree: bool,
    /// The number of events compared. This counts the events that all responding regions store, plus older events that
    /// some regions have deleted but at least two still retain.
    pub events: u64,
    /// The stream's name.
    pub stream: String,
    /// The regions that were queried.
    pub regions: Vec<RegionReport>,
    /// The results per lane, ordered by partition and origin.
    pub lanes: Vec<LaneReport>,
}

/// The result for one region.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct RegionReport {
    /// The region's name.
    pub region: String,
    /// Whether the region responded.
    #[serde(flatten)]
    pub status: RegionStatus,
}

/// The outcome of querying a region.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "status", rename_all = "snake_case")]
pub enum RegionStatus {
    /// The region responded.
    Answered,
    /// No node of the region is reachable.
    Unreachable {
        /// The error message.
        error: String,
    },
    /// The region rejected the request, for example because it has not applied the stream's creation yet.
    Refused {
        /// The server's error message.
        error: String,
    },
}

/// The result for one lane.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct LaneReport {
    /// The stream's name.
    pub stream: String,
    /// The partition.
    pub partition: u32,
    /// The name of the region that writes the lane.
    pub origin: String,
    /// The incarnation of the region that writes the lane.
    pub incarnation: u16,
    /// Whether the lane is identical in all regions.
    pub agree: bool,
    /// The results per region, in the order in which the regions were given.
    pub copies: Vec<CopyReport>,
}

/// The result for one lane in one region.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct CopyReport {
    /// The region's name.
    pub region: String,
    /// The earliest retained offset, or `None` if the region could not be queried.
    pub start: Option<u64>,
    /// The offset after the last event.
    pub end: Option<u64>,
    /// The hex-encoded BLAKE3 digest of the frames that all regions store, or `None` if nothing could be read.
    pub digest: Option<String>,
    /// The result of the comparison with the other regions.
    #[serde(flatten)]
    pub status: CopyStatus,
}

/// The result of comparing a lane in one region with the other regions. If several statuses apply, the most severe one
/// is reported.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "status", rename_all = "snake_case")]
pub enum CopyStatus {
    /// The lane is complete and matches the other regions.
    Ok,
    /// The stored events match, but another region has newer events.
    Behind {
        /// The number of missing offsets.
        behind_by: u64,
    },
    /// The data differs from the reference. The reference is the origin's data if that is intact, and otherwise the
    /// data on which the most regions agree.
    Differs {
        /// The first offset of the first frame that differs.
        differs_at: u64,
        /// The region whose copy this copy was compared with.
        from: String,
    },
    /// The data on disk is corrupt.
    Damaged {
        /// The offset of the corruption, if known.
        damaged_at: Option<u64>,
        /// A description of the corruption.
        damage: String,
    },
    /// The region is unreachable.
    Unreachable,
    /// The region rejected the request.
    Refused {
        /// The server's error message.
        error: String,
    },
}

impl Report {
    /// Returns the number of regions from which nothing could be read.
    #[doc(alias = "unreachable_regions")]
    pub fn silent_regions(&self) -> usize {
        self.regions.iter().filter(|region| region.status != RegionStatus::Answered).count()
    }

    /// Returns the lanes that are not identical in all regions.
    #[doc(alias = "mismatched_lanes")]
    pub fn disagreeing(&self) -> impl Iterator<Item = &LaneReport> {
        self.lanes.iter().filter(|lane| !lane.agree)
    }
}
