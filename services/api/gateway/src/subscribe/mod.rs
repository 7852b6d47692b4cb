//! Subscriptions, which deliver all lanes of a stream at the reader's pace. Events are read from any node of this
//! region or, if no node here has them, from another region.
//!
//! Batches or events are sent in order, with cursors to resume from. A subscription never skips an offset and never
//! moves a cursor past what it has sent.

pub(crate) mod credits;
pub(crate) mod delivery_format;
pub mod delivery_tracker;
pub mod event_filter;
pub(crate) mod filter_scan;
pub(crate) mod filtered_batch;
pub(crate) mod lane_merge;
pub mod latest;
pub(crate) mod linger;
pub(crate) mod newest_by_key;
pub mod next_event;
pub(crate) mod pending_repairs;
pub(crate) mod purged_tombstones;
pub(crate) mod read_plan;
pub mod response_decoder;
pub(crate) mod response_packer;
pub(crate) mod searched_gaps;
pub(crate) mod stall_ends;
pub mod subscription;
pub(crate) mod time_filter;
pub mod uneven_drops;
