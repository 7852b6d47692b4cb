//! Computes invoices, credit notes and cost reports from the ledger, and renders them as files.
//!
//! Results depend only on the ledger, which is built from the stream `system/usage`. Sealed invoices are verified by
//! recomputing them, so every later release must produce the same bytes from the same cut.

mod account;
mod balances;
mod budget;
mod cost;
mod credit_note;
mod document;
mod draft;
mod explain;
mod files;
mod line;
mod month;
mod opening_balance;
mod paging;
mod prior_months;
mod reconcile;
mod replay;

pub use budget::budget_status;
pub use cost::cost_report;
pub use credit_note::credit_note;
pub use document::{seal, to_summary};
pub use draft::{
    check_fully_billed, check_sealable, draft_invoice, final_draft, find_invoice, resolve_organisation_id,
    unbilled_months,
};
pub use explain::LineExplainer;
pub use files::{InvoiceFile, render};
pub use meridian_rating::RateCard;
pub use opening_balance::{check_opening_balance, opening_balance};
pub use reconcile::reconcile;
pub use replay::replay;
