//! Rates that publishers take from without a lock, and how a region's nodes share them.
//!
//! Flows in: amounts, the time, and what other nodes say that they owe. Flows out: whether somebody must wait, and for how long. Must never
//! read a clock, or take a lock.

mod places;
mod rate;
mod share;

pub use places::{Places, Seat, places_of};
pub use rate::{Mark, Over, Pace, Rate};
pub use share::{BURST, Share, TELL_EVERY, TOLD_FOR};
