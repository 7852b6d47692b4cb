//! Builds the overview of all regions from the status reports of nodes and regions.
//!
//! Stale data is marked as such and unknown data is omitted. This module makes no calls and reads no clock.

mod arrivals;
mod disk;
mod ear;
mod history;
mod links;
mod region_word;
mod stalls;
mod view;

pub use arrivals::{ArrivalLooks, arrivals_together};
pub use disk::DiskLooks;
pub use disk::DiskUse;
pub use ear::{Ear, Question};
pub use history::{RegionHistory, SAMPLED_EVERY_MS, STORED_MS};
pub use links::together;
pub use links::{gather, is_known};
pub use region_word::RegionParts;
pub use stalls::{STALLED_AFTER, Stalls, review_skip};
pub use view::{Heard, view};
