//! `AccessService`: manages tenants, service accounts, API keys and grants in the catalog.
//!
//! The secret of an API key is returned only to the caller that created it.

pub mod access_service;
pub mod new_key;
pub(crate) mod pages;
pub(crate) mod survival;
