//! The sequencer, which gives the events of an ordered stream the same order in every region. This crate runs the
//! ordering protocol on a node, and looks up the order for readers. The protocol's logic is in `meridian-order`. See
//! docs/internals/ordered-streams.md.

mod cut_log;
mod follower;
mod order;
mod records;
mod retention;
mod sequencer;
mod stall;
mod state;
mod watcher;
mod writer;

pub use order::StreamOrder;
pub use retention::run_order_retention;
pub use sequencer::Sequencer;
pub use state::DecidedOrder;
pub use watcher::run_order_watcher;
