//! Checks published batches against a stream's contract, and caches compiled schemas.
//!
//! The crate does no I/O. [`check_batch`] locks the cache once for each schema that a batch uses, and allocates nothing for
//! a valid event.

mod cache;
mod check;
#[cfg(test)]
mod check_tests;
mod part;
mod schemas;
mod violations;

pub use cache::{SchemaCache, to_format};
pub use check::{Verdict, check_batch, is_enforced};
pub use part::{Part, SCHEMA_ID_HEADERS};
pub use schemas::{Schemas, describe_id};
pub use violations::{Violations, renumber_events};
