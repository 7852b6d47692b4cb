//! Quotas: who is slowed or refused, and what is counted as somebody's usage.
//!
//! Flows in: the catalog's quotas, what clients publish and read, what the region's other nodes use, and the books. Flows out: waits and
//! refusals, counts for the tally, metrics. Must never have a caller wait while it holds bytes of a budget that its neighbours need.

pub mod counting;
pub mod holding;
