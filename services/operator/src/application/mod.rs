//! The application resources: streams, groups, schemas, service accounts, grants and tenants.
//!
//! One controller serves all six kinds, because they depend on each other: a tenant decides where the resources of a namespace go,
//! and two resources may describe one object. Watches fill the `inventory`, which turns a resource into a job; the `queue` schedules
//! jobs; `reconcile` runs them. Changes on the Meridian side are found in bulk by `drift`, so a resource in sync costs no request.

mod connection;
mod controller;
mod crd;
mod drift;
mod failure;
mod inventory;
mod item;
mod keys;
mod queue;
mod reconcile;
mod secret;

pub use controller::run;
pub use crd::application_crds;
