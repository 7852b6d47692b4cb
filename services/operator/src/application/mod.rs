//! The operator's controller for application resources: streams, groups, schemas, service accounts, grants and tenants.
//!
//! One controller serves all six kinds, because they depend on each other: a tenant resource decides where its
//! namespace's resources are created, and two resources may describe one Meridian object. Watches fill the `inventory`,
//! which turns each resource into a job. `queue` schedules the jobs, and `reconcile` runs them. `drift` finds changes
//! in the Meridian cluster in bulk, so a resource that is in sync costs no request.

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
