//! Checks that `infra/workspace-hack` gives each third-party crate the same features in every development build.

use std::collections::{BTreeMap, BTreeSet};

use crate::Violation;
use crate::manifest::{WORKSPACE_HACK_CRATE, WorkspaceMetadata};

const WORKSPACE_HACK_MANIFEST: &str = "infra/workspace-hack/Cargo.toml";
/// Crates that need not depend on `workspace-hack`. `base2histogram` cannot, because `workspace-hack` depends on it.
/// `meridian-tidy` is built separately: see `lto` in the workspace's `Cargo.toml`.
const WORKSPACE_HACK_EXEMPT_CRATES: [&str; 4] =
    [WORKSPACE_HACK_CRATE, "meridian-benches", "meridian-tidy", "base2histogram"];

/// The feature sets of each third-party package, by name and version. A package can have two: Cargo resolves the dependencies of
/// build scripts and procedural macros separately.
#[derive(Clone, Debug)]
pub struct FeaturesByPackage(BTreeMap<String, BTreeSet<String>>);

impl FeaturesByPackage {
    /// Reads the output of `cargo tree --prefix none --format '{p} {f}'`, leaving out the members of the workspace.
    pub fn parse(output: &str, manifest: &WorkspaceMetadata) -> Self {
        let mut packages: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for line in output.lines() {
            let mut words = line.split_whitespace();
            let (Some(name), Some(version)) = (words.next(), words.next()) else { continue };
            if manifest.packages.iter().all(|member| member.name != name) {
                // Skip `cargo tree` annotations such as `(proc-macro)` and `(*)`.
                let features = words.find(|word| !word.starts_with('(')).unwrap_or_default();
                packages.entry(format!("{name} {version}")).or_default().insert(features.to_owned());
            }
        }
        Self(packages)
    }
}

/// Reports packages that `workspace-hack` lacks or builds with other features than the whole workspace does. Packages
/// used only by benchmarks may be absent.
pub fn check_workspace_hack_features(
    workspace_hack: &FeaturesByPackage,
    workspace_tree: &FeaturesByPackage,
    tree_without_benches: &FeaturesByPackage,
) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (package, workspace_features) in &workspace_tree.0 {
        let problem = match workspace_hack.0.get(package) {
            None if tree_without_benches.0.contains_key(package) => {
                format!("{package} is missing: add it, or the crate that pulls it in,")
            }
            Some(hack_features) if hack_features != workspace_features => {
                format!(
                    "{package} has the features {hack_features:?} here but {workspace_features:?} in the workspace: add it with the missing features"
                )
            }
            _ => continue,
        };
        let message = format!(
            "{problem} to [dependencies], or to [build-dependencies] if a build script or procedural macro uses it"
        );
        violations.push(Violation { location: WORKSPACE_HACK_MANIFEST.to_owned(), message });
    }
    violations
}

/// Reports workspace crates that do not depend on `workspace-hack`.
pub fn check_workspace_hack_dependents(manifest: &WorkspaceMetadata) -> Vec<Violation> {
    manifest
        .packages
        .iter()
        .filter(|package| !WORKSPACE_HACK_EXEMPT_CRATES.contains(&package.name.as_str()))
        .filter(|package| package.dependencies.iter().all(|dependency| dependency.name != WORKSPACE_HACK_CRATE))
        .map(|package| Violation {
            location: package.name.clone(),
            message: format!("add `{WORKSPACE_HACK_CRATE}.workspace = true` to [dev-dependencies], so that its tests share the workspace's build"),
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn violations_text(workspace_hack: &str, workspace: &str, without_benches: &str) -> String {
        let manifest = WorkspaceMetadata::with_one_dependency("member", WORKSPACE_HACK_CRATE, Some("dev"));
        let parse_tree = |output| FeaturesByPackage::parse(output, &manifest);
        let violations = check_workspace_hack_features(
            &parse_tree(workspace_hack),
            &parse_tree(workspace),
            &parse_tree(without_benches),
        );
        violations.iter().map(Violation::to_string).collect()
    }

    #[test]
    fn ignores_workspace_members_and_cargo_tree_annotations() {
        let workspace_hack = "a v1.0.0 std\nb v1.0.0 (proc-macro) \n";
        let workspace_tree = "member v0.1.0 (/a b) fake\na v1.0.0 std (*)\n\nb v1.0.0 (proc-macro)  (*)\n";
        assert_eq!(violations_text(workspace_hack, workspace_tree, workspace_tree), "");
    }

    #[test]
    fn reports_feature_missing_from_workspace_hack() {
        let workspace_hack = "a v1.0.0 (proc-macro) std";
        assert!(
            violations_text(workspace_hack, "a v1.0.0 (proc-macro) serde,std", workspace_hack)
                .contains("serde,std")
        );
        assert!(
            violations_text(workspace_hack, "a v1.0.0 std\na v1.0.0 alloc", workspace_hack).contains("alloc"),
            "a second feature set"
        );
    }

    #[test]
    fn only_benchmark_packages_may_be_missing() {
        let (workspace_hack, workspace_tree) = ("a v1.0.0 ", "a v1.0.0 \na v2.0.0 ");
        assert!(
            violations_text(workspace_hack, workspace_tree, workspace_tree).contains("a v2.0.0 is missing")
        );
        assert_eq!(violations_text(workspace_hack, workspace_tree, workspace_hack), "");
    }

    #[test]
    fn members_must_depend_on_workspace_hack() {
        let count_violations = |package, dependency| {
            check_workspace_hack_dependents(&WorkspaceMetadata::with_one_dependency(
                package,
                dependency,
                Some("dev"),
            ))
            .len()
        };
        assert_eq!(count_violations("meridian-types", WORKSPACE_HACK_CRATE), 0);
        assert_eq!(count_violations("meridian-types", "serde"), 1);
        assert_eq!(count_violations("meridian-benches", "serde"), 0);
    }
}
