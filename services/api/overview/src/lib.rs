//! Builds the overview of all regions from the status reports of nodes and regions.
//!
//! Stale data is marked as such and unknown data is omitted. This crate makes no calls and reads no clock.

mod disk;
mod gap_forecast;
mod history;
mod ingest_rate;
mod links;
mod region_status;
mod stalls;
mod status_cache;
mod view;

pub use disk::DiskSamples;
pub use disk::DiskUsage;
pub use gap_forecast::GapForecast;
pub use history::{
    FULL_RESOLUTION_RETENTION_MS, HISTORY_RETENTION_MS, RegionHistory, SAMPLE_INTERVAL_MS,
    downsample_link_histories,
};
pub use ingest_rate::{IngestSamples, sum_ingest_rates};
pub use links::merge_links;
pub use links::{is_backlog_known, merge_lag_reports};
pub use region_status::RegionStatusParts;
pub use stalls::{STALL_THRESHOLD, StallTracker, skipped_transaction_update};
pub use status_cache::{RegionStatusCache, StatusQuery};
pub use view::{RegionReport, build_overview};
