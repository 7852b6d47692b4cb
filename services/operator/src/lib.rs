//! The Kubernetes operator: runs regions as pods, and keeps a cluster's streams, accounts and tenants in line with custom resources.

pub mod conditions;
pub mod context;
pub mod finalizer;
pub mod metrics;
pub mod region;
