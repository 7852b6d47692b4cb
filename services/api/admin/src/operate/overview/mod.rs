//! Implements GetWorld and GetNode, through which one node reports on all regions.
//!
//! This module only gathers the regions' status reports. The top-level `world` module evaluates them.

mod far_regions;
pub(crate) mod get_node;
pub(crate) mod get_world;
mod older_nodes;
pub(crate) mod own_region;
pub mod samples;
pub mod world_server;
