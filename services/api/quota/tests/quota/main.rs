//! Tests rate and connection limits on one node, and a rate shared by a region's nodes.

mod connection_limit;
mod rate;
mod region;
