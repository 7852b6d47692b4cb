//! ClusterService: operators see nodes, shards, links and what is at risk, and change them.
//!
//! Flows in: calls of ClusterService, on whichever node. Flows out: the cluster's state, and changes for the catalog and
//! placement. Must never carry a change out itself: the groups' leaders do.

pub mod address_checks;
pub mod at_risk;
pub(crate) mod cluster_service;
pub mod gauges;
mod group_gauges;
pub mod node_proxy;
pub(crate) mod nodes;
pub mod overview;
mod root_cause;
pub(crate) mod rows;
pub(crate) mod shards;
pub mod stalled_transactions;
