//! GetWorld and GetNode: one node answers for all regions.
//!
//! Flows in: what this node's region says, and the others when they are asked. Flows out: the whole cluster, as far as it is known here.
//! Must never judge what it gathers: `world` does.

mod far_regions;
mod get_node;
mod get_world;
mod older_nodes;
mod own_region;
mod samples;
pub(crate) mod world_server;
