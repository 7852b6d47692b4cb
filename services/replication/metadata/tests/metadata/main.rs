//! Tests of Raft groups on real files and sockets.

mod common;
mod group;
mod kill;
mod members;
mod runtime;
