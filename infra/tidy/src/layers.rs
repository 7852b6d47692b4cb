//! Checks that crates depend only on lower layers and avoid their forbidden libraries.

use crate::Breach;
use crate::manifest::{HACK, Manifest};

/// The dependency rule of one crate.
#[derive(Clone, Copy, Debug)]
pub struct Rule {
    /// Name of the crate.
    pub name: &'static str,
    /// Workspace crates that this crate may depend on.
    pub may_import: &'static [&'static str],
    /// Libraries that this crate may use only in tests.
    pub never: &'static [&'static str],
}

const ASYNC_AND_NET: [&str; 6] = ["tokio", "tokio-stream", "tonic", "hyper-util", "axum", "tower"];

/// Libraries forbidden in crates that contain only pure logic.
const NOT_IN_RULES: &[&str] =
    &["tokio", "tokio-stream", "tonic", "hyper-util", "axum", "tower", "rocksdb", "prost", "nix", "rand"];

/// The complete layering table of docs/architecture.md.
pub const RULES: &[Rule] = &[
    Rule { name: "meridian-types", may_import: &[], never: NOT_IN_RULES },
    Rule { name: "meridian-files", may_import: &[], never: NOT_IN_RULES },
    Rule { name: "meridian-access", may_import: &["meridian-types", "meridian-wire"], never: NOT_IN_RULES },
    Rule { name: "meridian-console", may_import: &[], never: NOT_IN_RULES },
    Rule {
        name: "meridian-tls",
        may_import: &["meridian-types", "meridian-files"],
        never: &["tonic", "rocksdb", "openraft", "axum"],
    },
    Rule {
        name: "meridian-batch",
        may_import: &["meridian-types"],
        never: &["tokio", "tokio-stream", "tonic", "hyper-util", "axum", "tower", "rocksdb", "prost", "nix"],
    },
    Rule {
        name: "meridian-wire",
        may_import: &["meridian-types", "meridian-batch"],
        never: &["rocksdb", "openraft", "axum", "nix"],
    },
    Rule {
        name: "meridian-storage",
        may_import: &["meridian-types", "meridian-files", "meridian-batch"],
        never: &["tonic", "prost", "openraft", "axum", "hyper-util", "tower"],
    },
    Rule {
        name: "meridian-metadata",
        may_import: &["meridian-types", "meridian-files", "meridian-access", "meridian-wire"],
        never: &["axum", "meridian-storage", "meridian-batch"],
    },
    Rule {
        name: "meridian-shard",
        may_import: &["meridian-types", "meridian-batch", "meridian-storage"],
        never: &["tonic", "prost", "rocksdb", "openraft", "axum", "hyper-util", "tower"],
    },
    Rule {
        name: "meridian-mirror",
        may_import: &["meridian-types", "meridian-wire", "meridian-storage", "meridian-shard"],
        never: &["rocksdb", "openraft", "axum"],
    },
    Rule {
        name: "meridian-region",
        may_import: &[
            "meridian-types",
            "meridian-tls",
            "meridian-batch",
            "meridian-wire",
            "meridian-storage",
            "meridian-metadata",
            "meridian-shard",
            "meridian-mirror",
        ],
        never: &["rocksdb", "openraft", "axum"],
    },
    Rule {
        name: "meridian-coordination",
        may_import: &["meridian-types", "meridian-batch", "meridian-wire", "meridian-storage"],
        never: &["tokio", "rocksdb", "openraft", "tonic"],
    },
    Rule { name: "meridian-quota", may_import: &["meridian-types"], never: NOT_IN_RULES },
    Rule { name: "meridian-rating", may_import: &["meridian-types"], never: NOT_IN_RULES },
    Rule {
        name: "meridian-ledger",
        may_import: &["meridian-types", "meridian-wire", "meridian-rating"],
        never: NOT_IN_RULES,
    },
    Rule {
        name: "meridian-invoice",
        may_import: &["meridian-types", "meridian-wire", "meridian-rating", "meridian-ledger"],
        never: NOT_IN_RULES,
    },
    Rule {
        name: "meridian-transport",
        may_import: &[
            "meridian-metadata",
            "meridian-quota",
            "meridian-tls",
            "meridian-types",
            "meridian-wire",
        ],
        never: &["rocksdb", "openraft"],
    },
    Rule {
        name: "meridian-overview",
        may_import: &[
            "meridian-metadata",
            "meridian-shard",
            "meridian-storage",
            "meridian-types",
            "meridian-wire",
        ],
        never: NOT_IN_RULES,
    },
    Rule {
        name: "meridian-reads",
        may_import: &[
            "meridian-batch",
            "meridian-metadata",
            "meridian-mirror",
            "meridian-overview",
            "meridian-region",
            "meridian-shard",
            "meridian-storage",
            "meridian-transport",
            "meridian-types",
            "meridian-wire",
        ],
        never: &["rocksdb", "openraft"],
    },
    Rule {
        name: "meridian-gateway",
        may_import: &[
            "meridian-access",
            "meridian-batch",
            "meridian-metadata",
            "meridian-mirror",
            "meridian-overview",
            "meridian-quota",
            "meridian-rating",
            "meridian-reads",
            "meridian-region",
            "meridian-shard",
            "meridian-storage",
            "meridian-tls",
            "meridian-transport",
            "meridian-types",
            "meridian-wire",
        ],
        never: &["rocksdb", "openraft"],
    },
    Rule {
        name: "meridian-groups",
        may_import: &[
            "meridian-access",
            "meridian-batch",
            "meridian-coordination",
            "meridian-gateway",
            "meridian-metadata",
            "meridian-reads",
            "meridian-region",
            "meridian-shard",
            "meridian-storage",
            "meridian-types",
            "meridian-wire",
        ],
        never: &["rocksdb", "openraft"],
    },
    Rule {
        name: "meridian-metering",
        may_import: &[
            "meridian-access",
            "meridian-batch",
            "meridian-gateway",
            "meridian-invoice",
            "meridian-ledger",
            "meridian-metadata",
            "meridian-quota",
            "meridian-rating",
            "meridian-reads",
            "meridian-region",
            "meridian-shard",
            "meridian-storage",
            "meridian-transport",
            "meridian-types",
            "meridian-wire",
        ],
        never: &["rocksdb", "openraft"],
    },
    Rule {
        name: "meridian-sessions",
        may_import: &[
            "meridian-access",
            "meridian-batch",
            "meridian-coordination",
            "meridian-gateway",
            "meridian-groups",
            "meridian-metadata",
            "meridian-reads",
            "meridian-region",
            "meridian-shard",
            "meridian-storage",
            "meridian-tls",
            "meridian-transport",
            "meridian-types",
            "meridian-wire",
        ],
        never: &["rocksdb", "openraft"],
    },
    Rule {
        name: "meridian-admin",
        may_import: &[
            "meridian-access",
            "meridian-coordination",
            "meridian-gateway",
            "meridian-groups",
            "meridian-metadata",
            "meridian-metering",
            "meridian-mirror",
            "meridian-overview",
            "meridian-reads",
            "meridian-region",
            "meridian-shard",
            "meridian-storage",
            "meridian-tls",
            "meridian-transport",
            "meridian-types",
            "meridian-wire",
        ],
        never: &["rocksdb", "openraft"],
    },
    Rule {
        name: "meridian-kafka",
        may_import: &[
            "meridian-types",
            "meridian-access",
            "meridian-batch",
            "meridian-wire",
            "meridian-coordination",
        ],
        never: &["rocksdb", "openraft", "axum", "tonic"],
    },
    Rule {
        name: "meridian-node",
        may_import: &[
            "meridian-types",
            "meridian-files",
            "meridian-tls",
            "meridian-access",
            "meridian-batch",
            "meridian-wire",
            "meridian-storage",
            "meridian-metadata",
            "meridian-shard",
            "meridian-mirror",
            "meridian-region",
            "meridian-transport",
            "meridian-overview",
            "meridian-reads",
            "meridian-gateway",
            "meridian-groups",
            "meridian-metering",
            "meridian-sessions",
            "meridian-admin",
            "meridian-kafka",
            "meridian-console",
            "meridian-wan",
        ],
        never: &["rocksdb", "openraft", "prost"],
    },
    Rule {
        name: "meridian-sdk",
        may_import: &[
            "meridian-types",
            "meridian-files",
            "meridian-tls",
            "meridian-access",
            "meridian-batch",
            "meridian-wire",
        ],
        never: &["rocksdb", "openraft", "axum", "nix"],
    },
    Rule {
        name: "meridian-backup",
        may_import: &[
            "meridian-types",
            "meridian-tls",
            "meridian-batch",
            "meridian-wire",
            "meridian-sdk",
            "meridian-invoice",
        ],
        never: &["rocksdb", "openraft", "axum", "nix", "tonic"],
    },
    Rule {
        name: "meridian-import",
        may_import: &["meridian-types", "meridian-files", "meridian-tls", "meridian-batch", "meridian-sdk"],
        never: &["rocksdb", "openraft", "axum", "nix", "tonic"],
    },
    Rule {
        name: "meridian-sinks",
        may_import: &[
            "meridian-types",
            "meridian-files",
            "meridian-tls",
            "meridian-wire",
            "meridian-sdk",
            "meridian-rating",
            "meridian-ledger",
        ],
        never: &["rocksdb", "openraft", "axum", "nix", "tonic"],
    },
    Rule { name: "meridian-wan", may_import: &[], never: &["rocksdb", "openraft", "axum", "tonic"] },
    Rule {
        name: "meridian-terminal",
        may_import: &["meridian-files", "meridian-sdk", "meridian-tls", "meridian-types"],
        never: &["rocksdb", "openraft", "axum", "tonic"],
    },
    Rule {
        name: "meridian-connect",
        may_import: &["meridian-files", "meridian-sdk", "meridian-terminal", "meridian-types"],
        never: &["rocksdb", "openraft", "axum", "tonic"],
    },
    Rule {
        name: "meridian-ingest",
        may_import: &["meridian-sdk", "meridian-terminal", "meridian-types"],
        never: &["rocksdb", "openraft", "axum", "tonic"],
    },
    Rule {
        name: "meridian-check",
        may_import: &[
            "meridian-connect",
            "meridian-node",
            "meridian-sdk",
            "meridian-terminal",
            "meridian-types",
        ],
        never: &["rocksdb", "openraft", "axum", "tonic"],
    },
    Rule {
        name: "meridian-disk",
        may_import: &[
            "meridian-metadata",
            "meridian-node",
            "meridian-shard",
            "meridian-storage",
            "meridian-terminal",
            "meridian-types",
        ],
        never: &["rocksdb", "openraft", "axum", "tonic"],
    },
    Rule {
        name: "meridian-dev",
        may_import: &["meridian-files", "meridian-node", "meridian-tls", "meridian-types"],
        never: &["rocksdb", "openraft", "axum", "tonic"],
    },
    Rule {
        name: "meridian-billing-cli",
        may_import: &[
            "meridian-access",
            "meridian-connect",
            "meridian-files",
            "meridian-invoice",
            "meridian-ledger",
            "meridian-rating",
            "meridian-sdk",
            "meridian-sinks",
            "meridian-terminal",
            "meridian-types",
        ],
        never: &["rocksdb", "openraft", "axum", "tonic"],
    },
    Rule {
        name: "meridian-security-cli",
        may_import: &[
            "meridian-access",
            "meridian-connect",
            "meridian-files",
            "meridian-node",
            "meridian-sdk",
            "meridian-terminal",
            "meridian-tls",
            "meridian-types",
            "meridian-wire",
        ],
        never: &["rocksdb", "openraft", "axum", "tonic"],
    },
    Rule {
        name: "meridian-cli",
        may_import: &[
            "meridian-access",
            "meridian-backup",
            "meridian-billing-cli",
            "meridian-check",
            "meridian-connect",
            "meridian-dev",
            "meridian-disk",
            "meridian-import",
            "meridian-ingest",
            "meridian-invoice",
            "meridian-ledger",
            "meridian-node",
            "meridian-rating",
            "meridian-sdk",
            "meridian-security-cli",
            "meridian-terminal",
            "meridian-tls",
            "meridian-types",
        ],
        never: &["rocksdb", "openraft", "axum"],
    },
    // Test and simulation crates may depend on all other crates.
    Rule { name: "meridian-chaos", may_import: ALL, never: &[] },
    Rule { name: "meridian-chaos-live", may_import: ALL, never: &[] },
    Rule { name: "meridian-sim", may_import: ALL, never: &[] },
    // The benchmarks use the networks and WAN emulation of chaos-live.
    Rule {
        name: "meridian-benches",
        may_import: &[
            "meridian-types",
            "meridian-tls",
            "meridian-batch",
            "meridian-sdk",
            "meridian-chaos-live",
            "meridian-wire",
            "meridian-quota",
            "meridian-rating",
            "meridian-ledger",
            "meridian-invoice",
        ],
        never: &["rocksdb", "openraft"],
    },
    Rule { name: "meridian-tidy", may_import: &[], never: &ASYNC_AND_NET },
    Rule { name: HACK, may_import: &[], never: &[] },
    Rule { name: "base2histogram", may_import: &[], never: &ASYNC_AND_NET },
];

const ALL: &[&str] = &[
    "meridian-quota",
    "meridian-rating",
    "meridian-ledger",
    "meridian-invoice",
    "meridian-sinks",
    "meridian-types",
    "meridian-files",
    "meridian-tls",
    "meridian-access",
    "meridian-batch",
    "meridian-wire",
    "meridian-storage",
    "meridian-metadata",
    "meridian-shard",
    "meridian-mirror",
    "meridian-region",
    "meridian-coordination",
    "meridian-transport",
    "meridian-overview",
    "meridian-reads",
    "meridian-gateway",
    "meridian-groups",
    "meridian-metering",
    "meridian-sessions",
    "meridian-admin",
    "meridian-kafka",
    "meridian-console",
    "meridian-node",
    "meridian-sdk",
    "meridian-backup",
    "meridian-import",
    "meridian-cli",
];

/// Crates that are never shipped and are built as programs, so they may have the workspace hack as a normal dependency.
const UNSHIPPED: [&str; 2] = ["meridian-chaos-live", "meridian-sim"];

/// Checks each workspace crate against its rule. Dev-dependencies are unrestricted, except that they must not include a
/// higher layer.
pub fn check_layers(manifest: &Manifest) -> Vec<Breach> {
    let mut breaches = Vec::new();
    for package in &manifest.packages {
        let mut breach = |what: String| breaches.push(Breach { place: package.name.clone(), what });
        let Some(rule) = RULES.iter().find(|rule| rule.name == package.name) else {
            breach("has no rule: give it one in infra/tidy/src/layers.rs".to_owned());
            continue;
        };
        for dependency in &package.dependencies {
            let name = dependency.name.as_str();
            let of_tests = dependency.kind.as_deref() == Some("dev");
            if name == HACK {
                if !of_tests && !UNSHIPPED.contains(&rule.name) {
                    breach(format!("move {HACK} to [dev-dependencies]: shipped code must not depend on it"));
                }
            } else if name.starts_with("meridian-") {
                let allowed = rule.may_import.contains(&name)
                    || (of_tests && (name == package.name || !is_above(name, rule)));
                if !allowed {
                    breach(format!("may not import {name}: imports point down only (docs/architecture.md)"));
                }
            } else if rule.never.contains(&name) && !of_tests && dependency.kind.is_none() {
                breach(format!("may not depend on {name} (docs/architecture.md)"));
            }
        }
    }
    breaches
}

/// Returns whether `name` may import the crate of `rule`, and is therefore a higher layer.
fn is_above(name: &str, rule: &Rule) -> bool {
    RULES.iter().any(|other| other.name == name && other.may_import.contains(&rule.name))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn breaches(package: &str, dependency: &str, kind: Option<&str>) -> usize {
        check_layers(&Manifest::single(package, dependency, kind)).len()
    }

    #[test]
    fn imports_point_down_only() {
        assert_eq!(breaches("meridian-shard", "meridian-storage", None), 0);
        assert_eq!(breaches("meridian-storage", "meridian-shard", None), 1);
        assert_eq!(breaches("meridian-sdk", "meridian-gateway", None), 1);
        assert_eq!(breaches("meridian-cli", "meridian-shard", None), 1);
        assert_eq!(breaches("meridian-storage", "meridian-shard", Some("dev")), 1, "nor for tests");
        assert_eq!(breaches("meridian-new", "serde", None), 1, "a crate without a rule");
    }

    #[test]
    fn some_libraries_are_not_for_some_crates() {
        assert_eq!(breaches("meridian-types", "tokio", None), 1);
        assert_eq!(breaches("meridian-types", "tokio", Some("dev")), 0);
        assert_eq!(breaches("meridian-gateway", "rocksdb", None), 1);
        assert_eq!(breaches("meridian-storage", "rocksdb", None), 0);
    }

    #[test]
    fn shipped_crates_have_the_hack_only_for_tests() {
        assert_eq!(breaches("meridian-sdk", HACK, Some("dev")), 0);
        assert_eq!(breaches("meridian-sdk", HACK, None), 1);
        assert_eq!(breaches("meridian-sdk", HACK, Some("build")), 1);
        assert_eq!(breaches("meridian-sim", HACK, None), 0);
    }

    #[test]
    fn every_rule_points_at_crates_that_point_not_back() {
        for rule in RULES {
            for name in rule.may_import {
                let below = RULES.iter().find(|other| other.name == *name).expect(name);
                assert!(!below.may_import.contains(&rule.name), "{} and {name} import each other", rule.name);
            }
        }
    }
}
