//! Implements GetWorld and GetNode, through which one node reports on all regions.
//!
//! This module only gathers the regions' status reports. The `meridian_overview` crate evaluates them.

pub(crate) mod get_node;
pub(crate) mod get_world;
mod legacy_nodes;
pub(crate) mod local_region;
mod remote_regions;
pub mod samples;
pub mod server;
