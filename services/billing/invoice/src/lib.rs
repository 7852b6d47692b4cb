//! Invoices and costs from the ledger, and their files: pure.
//!
//! Flows in: the books, as folded from the stream system/usage. Flows out: drafts, credit notes, costs and files. Must never use what is
//! not in the books, or come to other bytes for the same cut, in any later release either: sealed invoices are computed again.

mod account;
mod budget;
mod cost;
mod credit_note;
mod document;
mod draft;
mod explain;
mod files;
mod left;
mod line;
mod month;
mod opening_balance;
mod paging;
mod past;
mod reconcile;
mod replay;

pub use budget::standing;
pub use cost::cost;
pub use credit_note::credit_note;
pub use document::{seal, summary};
pub use draft::{check_billed, draft, final_draft, find, is_due, unbilled, whose};
pub use explain::Explanation;
pub use files::{File, render};
pub use opening_balance::{check_opening_balance, opening_balance};
pub use reconcile::reconcile;
pub use replay::replay;
