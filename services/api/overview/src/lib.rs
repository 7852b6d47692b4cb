//! Builds the overview of all regions from the status reports of nodes and regions.
//!
//! Stale data is marked as such and unknown data is omitted. This module makes no calls and reads no clock.

mod ingest_rate;
mod disk;
mod status_cache;
mod history;
mod links;
mod region_status;
mod stalls;
mod view;

pub use ingest_rate::{IngestSamples, sum_ingest_rates};
pub use disk::DiskSamples;
pub use disk::DiskUsage;
pub use status_cache::{RegionStatusCache, StatusQuery};
pub use history::{RegionHistory, SAMPLE_INTERVAL_MS, HISTORY_RETENTION_MS};
pub use links::merge_links;
pub use links::{merge_lag_reports, is_backlog_known};
pub use region_status::RegionStatusParts;
pub use stalls::{STALLED_AFTER, StallTracker, review_skip};
pub use view::{RegionReport, build_overview};
