//! Usage metering: writes usage frames to the `system/usage` stream and reads them into the ledger. This is the I/O
//! layer around `meridian_ledger`.
//!
//! Frames come from the gateway's counters, the lane index and the catalog's billing facts. Metering never blocks a
//! publisher or reader and never decides prices. A frame that cannot be written yet is retried later.

mod counter_reports;
mod ledger;
mod ledger_files;
mod ledger_reader;
pub mod ledger_state;
pub mod meter;
mod pending_reports;
mod readings;
mod replay;
pub mod tasks;
mod tiered_bytes;
mod usage_writer;
pub(crate) mod writing;
