//! Makes all development builds in the workspace share one build of the third-party crates. This crate has no code,
//! only dependencies.
//!
//! Cargo chooses the features of a dependency from the packages that one command selects, so `cargo test -p one` and `cargo test -p other`
//! would each compile their own copy of tokio, tonic and everything above them. This crate depends on every third-party crate of the
//! workspace, and every crate has it as a development dependency. All those commands therefore share one build. Released binaries and
//! users of the Rust client do not depend on it. The tests of `meridian-tidy` report a dependency that is missing here.
