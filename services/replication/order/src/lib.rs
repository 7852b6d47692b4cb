//! The protocol by which regions agree on the order of an ordered stream (docs/internals/ordered-streams.md). Performs
//! no I/O and reads no clock.
//!
//! Each region appends [`OrderRecord`]s to its own order lane, which is mirrored like any other lane. The home's records are
//! [`Cut`]s, and the other regions' records are votes. Every decision depends only on the catalog's `StreamHome` and on
//! the last record of each region.

mod consecutive_cuts;
mod cut;
pub mod log;
mod protocol;
mod segment_cuts;

pub use consecutive_cuts::ConsecutiveCuts;
pub use cut::Cut;
pub use protocol::{
    LastOrderRecord, LastOrderRecords, OrderRecord, choose_voters, decided_cut_count, home_move_end_offsets,
    include_lost_votes, next_order_record,
};
pub use segment_cuts::{add_trailing_holes, segments_as_cuts};
