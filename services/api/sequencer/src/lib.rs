//! Runs the order protocol of ordered streams on a node, and looks up their order for readers
//! (docs/internals/ordered-streams.md). The protocol's decisions are in `meridian-order`.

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
