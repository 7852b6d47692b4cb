//! Integration tests of volume and index inspection.

#[allow(dead_code, reason = "these tests use only some of the storage crate's test helpers")]
#[path = "../../../../log/storage/tests/storage/common/mod.rs"]
mod common;
mod inspect;
mod sealed_files;
