//! Usage metering: writes usage frames to the `system/usage` stream and reads them into the ledger. This is the I/O
//! layer around `meridian_ledger`.
//!
//! Frames come from the gateway's counters, the lane index and the catalog's billing facts. Metering never blocks a
//! publisher or reader and never decides prices. Frames that cannot be written now wait.

pub mod ledger_state;
mod ledger;
mod usage_writer;
mod counter_reports;
mod replay;
mod pending_reports;
pub mod meter;
mod readings;
pub mod tasks;
pub(crate) mod writing;
