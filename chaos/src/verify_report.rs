//! Parses the fields of `meridian verify --json` that tests use.

use serde::Deserialize;

/// The output of `meridian verify`.
#[derive(Clone, Debug, Deserialize)]
pub struct VerifyReport {
    /// Whether all regions hold complete, identical data.
    #[serde(rename = "agree")]
    pub regions_agree: bool,
    /// Number of events that all regions hold.
    #[serde(rename = "events")]
    pub common_event_count: u64,
    /// Response status of each region.
    pub regions: Vec<RegionReport>,
    /// Result for each partition and origin.
    pub lanes: Vec<LaneReport>,
}

/// Whether one region responded to `meridian verify`, and the error if it did not.
#[derive(Clone, Debug, Deserialize)]
pub struct RegionReport {
    pub region: String,
    /// `answered`, `unreachable` or `refused`.
    pub status: String,
    /// Error message, or empty if the region responded.
    #[serde(default)]
    pub error: String,
}

/// The verification result of one lane.
#[derive(Clone, Debug, Deserialize)]
pub struct LaneReport {
    pub partition: u32,
    /// Name of the origin region.
    pub origin: String,
    /// Whether the lane is identical in all regions.
    #[serde(rename = "agree")]
    pub regions_agree: bool,
    /// State of the lane in each region.
    #[serde(rename = "copies")]
    pub region_reports: Vec<LaneRegionReport>,
}

/// The state of a lane in one region.
#[derive(Clone, Debug, Deserialize)]
pub struct LaneRegionReport {
    pub region: String,
    /// First stored offset.
    #[serde(rename = "start")]
    pub start_offset: Option<u64>,
    /// Offset after the last stored event.
    #[serde(rename = "end")]
    pub end_offset: Option<u64>,
    /// Digest of the range that all regions hold.
    pub digest: Option<String>,
    /// `ok`, `behind`, `differs`, `damaged`, `unreachable` or `refused`.
    pub status: String,
    /// First offset at which the data differs.
    #[serde(rename = "differs_at")]
    pub first_differing_offset: Option<u64>,
    /// First offset at which the data is damaged.
    #[serde(rename = "damaged_at")]
    pub first_damaged_offset: Option<u64>,
}

impl VerifyReport {
    /// Describes each lane that differs or is damaged in some region, which waiting will not fix.
    pub fn mismatches(&self) -> Vec<String> {
        let entries =
            self.lanes.iter().flat_map(|lane| lane.region_reports.iter().map(move |entry| (lane, entry)));
        entries
            .filter(|(_, entry)| matches!(entry.status.as_str(), "differs" | "damaged"))
            .map(|(lane, entry)| format!("partition {} of {}: {entry:?}", lane.partition, lane.origin))
            .collect()
    }

    /// Returns the state of a lane in one region.
    ///
    /// # Panics
    /// The report has no such entry.
    pub fn lane_in_region(&self, partition: u32, origin: &str, region: &str) -> &LaneRegionReport {
        let lane = self.lanes.iter().find(|lane| lane.partition == partition && lane.origin == origin);
        lane.and_then(|lane| lane.region_reports.iter().find(|entry| entry.region == region)).unwrap_or_else(
            || panic!("no entry for partition {partition} of {origin} in {region}: {self:#?}"),
        )
    }
}
