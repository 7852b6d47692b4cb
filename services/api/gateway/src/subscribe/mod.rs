//! Subscriptions: all lanes of a stream, from whichever nodes of the region hold them, or else from another region, at the reader's pace.
//!
//! Flows in: where a reader starts, and its credit. Flows out: batches or events in order, and cursors to go on from. Must never
//! skip an offset, or move a cursor past what was sent.

pub(crate) mod awaited_repairs;
pub(crate) mod credits;
pub mod delivered;
pub(crate) mod delivery_format;
pub(crate) mod lane_merge;
pub mod latest;
pub(crate) mod newest_by_key;
pub(crate) mod packing;
pub(crate) mod read_plan;
pub(crate) mod rest;
pub mod subscription;
pub(crate) mod time_filter;
pub mod uneven_drops;
