//! A user-space WAN simulator that delays, drops and rate-limits packets between regions.
//!
//! IP packets are read from a TUN device in each region's router and written to the destination region's device. Each
//! direction has a [`LinkProfile`], which can change at any time. Packets in one direction are never reordered, and
//! only the profile's queue and the in-flight packets are buffered.

mod link;
mod profile;
mod relay;

pub use link::{Link, LinkStats};
pub use profile::LinkProfile;
pub use relay::WanSimulator;
