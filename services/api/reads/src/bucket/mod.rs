//! A node's access to its region's bucket, below the read path.

pub mod access;
pub mod bucket_wait;
pub mod errors;
pub(crate) mod loads;
