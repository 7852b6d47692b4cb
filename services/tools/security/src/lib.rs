//! The commands for access control, certificates and the audit log.

pub mod access;
pub mod audit;
pub mod pki;
