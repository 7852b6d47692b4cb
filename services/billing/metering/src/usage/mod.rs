//! Usage metering: writes usage frames to the `system/usage` stream and reads them into the ledger. This is the I/O
//! layer around `meridian_ledger`.
//!
//! Frames come from the gateway's counters, the lane index and the catalog's billing facts. Metering never blocks a
//! publisher or reader and never decides prices. Frames that cannot be written now wait.

pub mod bookkeeping;
mod books;
mod clerk;
mod counts;
mod folding;
mod kept_reports;
pub mod meter;
mod readings;
pub mod tasks;
pub(crate) mod writing;
