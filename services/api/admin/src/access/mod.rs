//! AccessService: who may do what, as rows of the catalog.
//!
//! Flows in: names, roles and resources as text. Flows out: proposals for the catalog, and its rows in pages. Must never show a
//! key's secret but to who made it.

pub mod access_service;
pub mod new_key;
pub(crate) mod pages;
