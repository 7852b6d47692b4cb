//! `BillingService`: stores billing terms in the catalog, and reads usage and charges from the ledger.
//!
//! This module never computes amounts itself, and never shows a caller another customer's data.

pub mod billing_service;
mod budgets;
mod rate_cards;
mod invoices;
mod organisations;
pub mod proposals;
pub(crate) mod quota_status;
mod quotas;
mod requests;
mod sealing;
mod visibility;
pub mod state;
mod usage;
pub mod gauges;
