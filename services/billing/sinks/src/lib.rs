//! Exports finalised usage and invoices to webhooks, billing services and PostgreSQL.
//!
//! The sinks are configured in a file and read the `system/usage` stream. Each record is delivered at least once, with
//! an id that is the same in every run. A sink advances past a record only once the record is accepted or saved for a
//! later retry. Backlogs are not buffered in memory, sinks never block each other, and secrets are never printed. See
//! docs/billing/sinks.md.

mod config;
mod delivery;
mod error;
mod facts_reader;
mod follower;
mod http;
mod ledger;
mod outcome;
mod position;
mod postgres;
mod receiver;
mod record;
mod restore;
mod retry;
mod retry_file;
mod run;
mod secret;
mod source;
mod state;

pub use config::SinksFileConfig;
pub use error::SinkError;
pub use ledger::build_ledger;
pub use retry::{SinkEvent, SinkRunOptions};
pub use run::{SinkCheckResult, SinkStatus, check_sinks, read_sink_statuses, run_sinks};
pub use source::{UsageStreamInfo, UsageStreamSource};
pub use state::SinkFailure;
