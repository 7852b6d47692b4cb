//! The rules of this repository that a compiler does not know: which crate may import which (docs/architecture.md), that files do not import
//! each other in circles, what a pure core may not name, and what a file owes its reader. It also finds unused dependencies, and
//! features that differ between development builds.
//!
//! Flows in: `cargo metadata`, `cargo tree` and source text. Flows out: a list of breaches, each saying where and what rule. Must never
//! change anything.

mod circles;
mod features;
mod layers;
mod manifest;
mod modules;
mod sizes;
mod sources;
mod unused;

pub use circles::{Circle, KNOWN, check_circles, circles};
pub use features::{FeatureTree, check_features, check_hack_dependents};
pub use layers::{RULES, Rule, check_layers};
pub use manifest::Manifest;
pub use sizes::check_sizes;
pub use sources::{CORES, check_source};
pub use unused::{check_unused, check_workspace_dependencies};

/// A rule that was broken.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Breach {
    /// A crate or a file.
    pub place: String,
    /// What is wrong, and what the rule is.
    pub what: String,
}

impl std::fmt::Display for Breach {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}", self.place, self.what)
    }
}
