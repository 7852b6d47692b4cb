//! Tests of Raft groups on real files and sockets, and of stored catalog data.

mod common;
mod golden;
mod group;
mod kill;
mod members;
mod runtime;
