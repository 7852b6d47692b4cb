//! Implements `BillingService`, the billing API. It stores billing settings, such as rate cards, in the catalog, and
//! reads usage and charges from the ledger.
//!
//! This module never computes amounts itself, and never shows a caller another customer's data.

pub mod billing_service;
mod budgets;
pub mod gauges;
mod invoices;
mod organisations;
pub mod proposals;
pub(crate) mod quota_status;
mod quotas;
mod rate_cards;
mod requests;
mod sealing;
pub mod state;
mod usage;
mod visibility;
