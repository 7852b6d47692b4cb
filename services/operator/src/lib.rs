//! The Kubernetes operator: runs regions as pods, and keeps a cluster's streams, accounts and tenants in line with custom resources.

pub mod application;
pub mod conditions;
pub mod context;
pub mod crds;
pub mod election;
pub mod finalizer;
pub mod health;
mod lease;
pub mod metrics;
pub mod region;
