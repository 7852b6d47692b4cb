//! Selects the cluster and the credentials of a command.

pub mod contexts;
pub mod names;
pub mod options;
pub mod target;
