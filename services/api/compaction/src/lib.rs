//! Log compaction (docs/internals/compaction.md). A coordinator advances each compacted stream's *horizon* in the
//! catalog, and every node then removes the superseded events before it from its own disk and its region's bucket.

mod batch_filter;
mod compactor;
mod horizon;
mod key_table;
mod lane_scan;
mod order_records;
mod pass;
mod pass_error;
mod quarantined_tail;
mod reference;
mod selection;
mod tier_selection;

pub use batch_filter::BatchFilter;
pub use compactor::run_compactor;
pub use horizon::coordinator::run_horizon_coordinator;
pub use horizon::monitor::CompactionMonitor;
pub use horizon::peers::{NodeCompactionServer, find_missed_purges};
pub use key_table::KeyTableBudget;
pub use pass_error::PassError;
pub use tier_selection::{check_tier_history, select_tier_survivors};
