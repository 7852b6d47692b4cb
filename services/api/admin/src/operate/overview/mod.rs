//! GetWorld and GetNode: one node answers for all regions.
//!
//! Flows in: what this node's region says, and the others when they are asked. Flows out: the whole cluster, as far as it is known here.
//! Must never judge what it gathers: `world` does.

mod far_regions;
pub(crate) mod get_node;
pub(crate) mod get_world;
mod older_nodes;
pub(crate) mod own_region;
pub mod samples;
pub mod world_server;
