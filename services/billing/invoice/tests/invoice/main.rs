//! Integration tests that compute invoices from usage frames like those a cluster writes.

mod corrections;
mod costs;
mod drafts;
mod files;
mod once;
mod proofs;
mod restored;
mod world;
