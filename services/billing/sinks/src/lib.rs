//! Carries sealed usage and invoices to webhooks, billing services and PostgreSQL.
//!
//! Flows in: the stream system/usage, and a file that names the sinks. Flows out: records, each at least once and under an id that every run
//! comes to alike. Must never pass a record that was neither taken nor set aside, keep in memory what waits, let one sink wait for another,
//! or tell a secret. See docs/billing/sinks.md.

mod carrier;
mod config;
mod error;
mod fold;
mod follower;
mod http;
mod names;
mod position;
mod postgres;
mod receiver;
mod record;
mod refused;
mod restore;
mod retry;
mod run;
mod secret;
mod source;
mod state;
mod verdict;

pub use config::Config;
pub use error::SinkError;
pub use fold::fold;
pub use retry::{News, Pace};
pub use run::{Checked, Standing, check, run, status};
pub use source::{Held, Source};
pub use state::Trouble;
