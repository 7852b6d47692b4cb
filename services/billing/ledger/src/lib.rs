//! Aggregates usage frames, decides when windows are sealed, and detects counts that disagree. Does no I/O.
//!
//! [`Ledger`] consumes the events of the `system/usage` stream. [`Reporter`], [`Reader`] and [`UsageWriter`] turn
//! counts, readings and the time into the frames to publish. The crate never reads a clock, and the ledger's state
//! depends only on its cut. See docs/internals/metering.md for the reasons.

mod accounts;
mod events;
mod ledger;
mod boots;
mod usage_writer;
mod mirror_check;
mod differences;
mod facts;
mod gateway_check;
mod id_map;
mod lane;
mod organisations;
mod posting;
mod region_clock;
mod query;
mod reader;
mod reconcile;
mod region;
mod reporter;
mod streams;
mod sums;
mod time;

pub use events::{UsageAdded, Adjustment, AdjustmentReason, LedgerEvent, FramePosition, SealedUsage, UsageSource};
pub use ledger::{Ledger, DailyUsage, DetailedUsage, OutOfOrderError};
pub use usage_writer::{UsageWriter, UsageWriterView};
pub use facts::{CardVersion, Facts};
pub use organisations::OrganisationHistory;
pub use reader::Reader;
pub use reporter::{Counts, Reporter};

/// The stream of tenant `system` whose events are usage frames.
pub const USAGE_STREAM: &str = "usage";
