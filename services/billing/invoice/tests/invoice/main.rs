//! Integration tests that compute invoices from usage frames like those a cluster writes.

mod corrections;
mod costs;
mod drafts;
mod files;
mod double_billing;
mod verification;
mod restored;
mod harness;
