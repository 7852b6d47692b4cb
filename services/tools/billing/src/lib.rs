//! Billing commands: organisations, quotas, budgets, rate cards, usage and invoices.
//!
//! Text from other users is escaped before it is printed, so that it cannot control the terminal. Amounts are always
//! computed the same way as on the invoice.

pub mod budget;
mod common;
pub mod cost;
pub mod invoice;
pub mod metering;
pub mod organisation;
pub mod quota;
pub mod rate_card;
pub mod sink;
mod text;
pub mod usage;
