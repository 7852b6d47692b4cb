//! Who uses what, what it costs, and how much anybody may use: organisations, quotas, budgets, rate cards, usage, invoices.
//!
//! Flows in: what nodes answer, and the stream system/usage. Flows out: tables, JSON and files. Must never let others' text move a terminal's
//! cursor, or reckon with an amount other than as the invoice does.

mod asking;
pub mod budget;
pub mod cost;
pub mod invoice;
pub mod metering;
pub mod organisation;
pub mod quota;
pub mod rate_card;
pub mod sink;
pub mod usage;
mod words;
