//! The cluster overview: implements `GetWorld` and `GetNode`, through which any node reports the status of all regions
//! or of one node.
//!
//! This module only gathers the regions' status reports. The `meridian_overview` crate evaluates them.

pub(crate) mod get_node;
pub(crate) mod get_world;
mod legacy_nodes;
pub(crate) mod local_region;
mod remote_regions;
pub mod samples;
pub mod server;
