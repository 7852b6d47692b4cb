//! ClusterService: operators see nodes, shards, links and what is at risk, and change them.
//!
//! Flows in: calls of ClusterService, on whichever node. Flows out: the cluster's state, and changes for the catalog and
//! placement. Must never carry a change out itself: the groups' leaders do.

pub(crate) mod address_checks;
pub(crate) mod at_risk;
pub(crate) mod cluster_service;
pub(crate) mod gauges;
mod group_gauges;
pub(crate) mod node_proxy;
pub(crate) mod nodes;
pub(crate) mod overview;
pub(crate) mod rows;
pub(crate) mod shards;
