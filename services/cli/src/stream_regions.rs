//! The options of `meridian stream create` and `stream update` that choose a stream's regions and priority.

use clap::Args;
use meridian_sdk::v1::{StreamPriority, StreamRegions, StreamSettings};
use meridian_types::{Priority, RegionName};

#[derive(Debug, Args)]
pub struct PlacementArgs {
    /// Store the stream only in these regions, such as `eu,uk`. Default: all regions that the tenant may use. This can
    /// be changed later only if the stream is created with `--regions`, or with a low or high priority.
    #[arg(long, value_name = "REGIONS", value_delimiter = ',')]
    regions: Vec<RegionName>,
    /// The stream's share of a saturated link between regions: low, normal or high. Default: normal.
    #[arg(long, value_name = "PRIORITY")]
    priority: Option<Priority>,
}

impl PlacementArgs {
    pub fn region_names(&self) -> Vec<String> {
        self.regions.iter().map(ToString::to_string).collect()
    }

    pub fn apply_to(&self, settings: &mut StreamSettings) {
        if !self.regions.is_empty() {
            settings.regions = Some(StreamRegions { names: self.region_names() });
        }
        match self.priority {
            Some(Priority::Low) => settings.set_priority(StreamPriority::Low),
            Some(Priority::Normal) => settings.set_priority(StreamPriority::Normal),
            Some(Priority::High) => settings.set_priority(StreamPriority::High),
            None => {}
        }
    }
}

/// Returns the name of a priority other than the default.
pub fn priority_name(settings: &StreamSettings) -> Option<&'static str> {
    match settings.priority() {
        StreamPriority::Low => Some("low"),
        StreamPriority::High => Some("high"),
        StreamPriority::Normal | StreamPriority::Unspecified => None,
    }
}
