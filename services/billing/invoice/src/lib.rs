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
pub use credit_note::create_credit_note;
pub use document::{invoice_summary, seal_invoice};
pub use draft::{
    check_fully_billed, check_sealable, draft_final_invoice, draft_invoice, find_invoice,
    resolve_organisation_id, unbilled_months,
};
pub use explain::InvoiceLineExplainer;
pub use files::{InvoiceFile, render_invoice_file};
pub use meridian_rating::RateCard;
pub use opening_balance::{check_opening_balance, opening_balance};
pub use reconcile::reconcile_usage_with_invoices;
pub use replay::recompute_and_check_invoice;
