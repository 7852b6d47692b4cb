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

pub use cycles::{ImportCycle, KNOWN_CYCLIC_MODULES, check_cycles, find_cycles};
pub use features::{FeaturesByPackage, check_workspace_hack_dependents, check_workspace_hack_features};
pub use layers::{LAYER_RULES, LayerRule, check_layers};
pub use manifest::WorkspaceMetadata;
pub use sizes::{check_crate_size, check_type_sizes};
pub use sources::{IO_FREE_MODULE_PATHS, check_source};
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
