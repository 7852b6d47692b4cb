//! Selects the cluster and the credentials of a command.

pub mod cluster_file;
pub mod contexts;
pub mod credentials;
pub mod names;
pub mod settings;
pub mod target;
