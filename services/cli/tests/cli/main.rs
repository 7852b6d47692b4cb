//! Tests of the `meridian` command.

mod client_commands;
mod dev_cluster;
mod disk;
mod secure_cluster;
mod serve_and_dev;
mod tutorial;
