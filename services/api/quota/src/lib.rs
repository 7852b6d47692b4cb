//! Lock-free rate and connection limits, shared between the nodes of a region.
//!
//! The caller passes in the time and the other nodes' reported debt. This crate never reads a clock or takes a lock.

mod places;
mod rate;
mod share;

pub use places::{Places, Seat, places_of};
pub use rate::{Mark, Over, Pace, Rate};
pub use share::{BURST, Share, TELL_EVERY, TOLD_FOR};
