//! Tests rate and connection limits on one node, and a rate shared by a region's nodes.

mod places;
mod rate;
mod region;
