//! BillingService: what is agreed, as rows of the catalog, and what is used and owed, from the books.
//!
//! Flows in: callers' requests. Flows out: proposals for the catalog, and answers. Must never compute an amount itself, or show
//! somebody what is another's.

pub mod billing_service;
mod budgets;
mod cards;
mod invoices;
mod organisations;
pub mod proposing;
pub(crate) mod quota_status;
mod quotas;
mod requests;
mod sealing;
mod sight;
pub mod state;
mod usage;
pub mod watch;
