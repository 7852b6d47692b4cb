//! Tests of the fault injection tools, and a short run of the scenarios.

mod disks;
mod network;
mod short;
mod cluster;
