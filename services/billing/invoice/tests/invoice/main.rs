//! Invoices from usage frames, as a cluster writes them.

mod corrections;
mod costs;
mod drafts;
mod files;
mod once;
mod proofs;
mod restored;
mod world;
