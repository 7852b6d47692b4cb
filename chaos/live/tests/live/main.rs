//! Tests of the fault injection tools, and a short run of the scenarios.

mod cluster;
mod disks;
mod network;
mod short;
