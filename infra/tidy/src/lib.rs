//! Checks repository rules that the compiler does not: crate layering (docs/architecture.md), import cycles, APIs
//! forbidden in pure cores, file headers and length, unused dependencies, and features that differ between development
//! builds.
//!
//! The checks read `cargo metadata`, `cargo tree` and source text, and return a list of violations. They never modify
//! anything.

mod cycles;
mod features;
mod layers;
mod manifest;
mod modules;
mod sizes;
mod sources;
mod unused;

pub use cycles::{Cycle, KNOWN_CYCLES, check_cycles, find_cycles};
pub use features::{FeatureTree, check_features, check_workspace_hack_dependents};
pub use layers::{LAYER_RULES, LayerRule, check_layers};
pub use manifest::Manifest;
pub use sizes::check_sizes;
pub use sources::{PURE_CORES, check_source};
pub use unused::{check_unused_dependencies, check_workspace_dependencies};

/// A violation of a repository rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The crate or file that violates the rule.
    pub location: String,
    /// Description of the problem and the rule.
    pub message: String,
}

impl std::fmt::Display for Violation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}", self.location, self.message)
    }
}
