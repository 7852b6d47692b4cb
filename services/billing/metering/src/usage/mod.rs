//! Metering: what a node writes to the stream system/usage, and how it reads that. The shells around the cores of `meridian_ledger`.
//!
//! Flows in: what the gateway has counted, what the index says of lanes, the catalog's facts. Flows out: usage frames, and the books that
//! they add up to. Must never hold up a publisher or a reader, or decide what anything costs: what cannot be written now waits.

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
