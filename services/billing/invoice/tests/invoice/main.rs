//! Integration tests that compute invoices from usage frames like those a cluster writes.

mod corrections;
mod costs;
mod double_billing;
mod drafts;
mod files;
mod harness;
mod restored;
mod verification;
