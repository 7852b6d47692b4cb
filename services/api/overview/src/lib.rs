//! The view of the whole cluster.
//!
//! Flows in: what nodes say of themselves, their regions and links, and when they said it. Flows out: one answer for all regions, in
//! which what is old is marked as that, and what is not known is absent. Must never ask anybody, or read a clock.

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
