//! Aggregates usage frames, decides when usage windows are sealed (made final), and detects counts that disagree. Does
//! no I/O, except on the [`LedgerArchive`] that the caller may provide.
//!
//! [`Ledger`] consumes the events of the `system/usage` stream. [`UsageReporter`], [`ShardUsageScanner`] and [`UsageWriter`] turn
//! gateway counts, shard scans and the time into the frames to publish. The crate never reads a clock, and the ledger's
//! state depends only on how far each lane has been applied. See docs/internals/metering.md for the reasons.

mod accounts;
mod archive;
mod archived;
mod boots;
mod codec;
mod differences;
mod events;
mod facts;
mod gateway_check;
mod id_map;
mod invoices;
mod lane;
mod ledger;
mod mirror_check;
mod organisations;
mod posting;
mod query;
mod reconcile;
mod region;
mod region_clock;
mod reporter;
mod shard_scanner;
mod snapshot;
mod streams;
mod sums;
mod time;
mod usage_writer;

pub use archive::LedgerArchive;
pub use events::{
    Adjustment, AdjustmentReason, LedgerEvent, SealedUsage, UsageAdded, UsageFramePosition, UsageSource,
};
pub use facts::{BillingHistory, RateCardVersion};
pub use invoices::StoredInvoice;
pub use ledger::{DailyUsage, FrameOutOfOrderError, Ledger, StreamPrincipalUsage};
pub use organisations::OrganisationHistory;
pub use reporter::{UsageCounts, UsageReporter};
pub use shard_scanner::ShardUsageScanner;
pub use snapshot::{SNAPSHOT_FORMAT_VERSION, SnapshotError};
pub use usage_writer::{UsageWriter, UsageWriterInputs};

/// The stream of tenant `system` whose events are usage frames.
pub const USAGE_STREAM_NAME: &str = "usage";
