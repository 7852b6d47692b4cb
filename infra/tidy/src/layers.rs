//! Checks that crates depend only on lower layers and avoid their forbidden libraries.

// Long because it is one table, with a rule for each crate.

use crate::Violation;
use crate::manifest::{WORKSPACE_HACK_CRATE, WorkspaceMetadata};

/// The dependency rule of one crate.
#[derive(Clone, Copy, Debug)]
pub struct LayerRule {
    /// Name of the crate.
    pub crate_name: &'static str,
    /// Workspace crates that this crate may depend on.
    pub allowed_crates: &'static [&'static str],
    /// Libraries that this crate may use only in tests.
    pub forbidden_libraries: &'static [&'static str],
}

const ASYNC_AND_NETWORK_LIBRARIES: [&str; 6] =
    ["tokio", "tokio-stream", "tonic", "hyper-util", "axum", "tower"];

/// Libraries forbidden in crates that contain only pure logic.
const LIBRARIES_FORBIDDEN_IN_IO_FREE_CRATES: &[&str] =
    &["tokio", "tokio-stream", "tonic", "hyper-util", "axum", "tower", "rocksdb", "prost", "nix", "rand"];

/// The allowed imports and forbidden libraries of every crate, which define the layers shown in docs/architecture.md.
pub const LAYER_RULES: &[LayerRule] = &[
    LayerRule {
        crate_name: "meridian-types",
        allowed_crates: &[],
        forbidden_libraries: LIBRARIES_FORBIDDEN_IN_IO_FREE_CRATES,
    },
    LayerRule {
        crate_name: "meridian-files",
        allowed_crates: &[],
        forbidden_libraries: LIBRARIES_FORBIDDEN_IN_IO_FREE_CRATES,
    },
    LayerRule {
        crate_name: "meridian-access",
        allowed_crates: &["meridian-types", "meridian-wire"],
        forbidden_libraries: LIBRARIES_FORBIDDEN_IN_IO_FREE_CRATES,
    },
    LayerRule {
        crate_name: "meridian-console",
        allowed_crates: &[],
        forbidden_libraries: LIBRARIES_FORBIDDEN_IN_IO_FREE_CRATES,
    },
    LayerRule {
        crate_name: "meridian-tls",
        allowed_crates: &["meridian-types", "meridian-files"],
        forbidden_libraries: &["tonic", "rocksdb", "openraft", "axum"],
    },
    LayerRule {
        crate_name: "meridian-oidc",
        allowed_crates: &["meridian-access", "meridian-files", "meridian-tls", "meridian-types"],
        forbidden_libraries: &["tonic", "rocksdb", "openraft", "axum"],
    },
    LayerRule {
        crate_name: "meridian-batch",
        allowed_crates: &["meridian-types"],
        forbidden_libraries: &[
            "tokio",
            "tokio-stream",
            "tonic",
            "hyper-util",
            "axum",
            "tower",
            "rocksdb",
            "prost",
            "nix",
        ],
    },
    LayerRule {
        crate_name: "meridian-wire",
        allowed_crates: &["meridian-types", "meridian-batch"],
        forbidden_libraries: &["rocksdb", "openraft", "axum", "nix"],
    },
    LayerRule {
        crate_name: "meridian-storage",
        allowed_crates: &["meridian-types", "meridian-files", "meridian-batch"],
        forbidden_libraries: &["tonic", "prost", "openraft", "axum", "hyper-util", "tower"],
    },
    LayerRule {
        crate_name: "meridian-bucket",
        allowed_crates: &["meridian-files", "meridian-tls"],
        forbidden_libraries: &["rocksdb", "openraft", "axum"],
    },
    LayerRule {
        crate_name: "meridian-segments",
        allowed_crates: &[
            "meridian-batch",
            "meridian-bucket",
            "meridian-files",
            "meridian-storage",
            "meridian-types",
        ],
        forbidden_libraries: &["rocksdb", "openraft", "axum"],
    },
    LayerRule {
        crate_name: "meridian-metadata",
        allowed_crates: &[
            "meridian-types",
            "meridian-files",
            "meridian-access",
            "meridian-wire",
            "meridian-schema-store",
        ],
        forbidden_libraries: &["axum", "meridian-storage", "meridian-batch"],
    },
    LayerRule {
        crate_name: "meridian-driver",
        allowed_crates: &["meridian-types", "meridian-metadata"],
        forbidden_libraries: LIBRARIES_FORBIDDEN_IN_IO_FREE_CRATES,
    },
    LayerRule {
        crate_name: "meridian-shard",
        allowed_crates: &["meridian-types", "meridian-batch", "meridian-storage"],
        forbidden_libraries: &["tonic", "prost", "rocksdb", "openraft", "axum", "hyper-util", "tower"],
    },
    LayerRule {
        crate_name: "meridian-mirror",
        allowed_crates: &["meridian-types", "meridian-wire", "meridian-storage", "meridian-shard"],
        forbidden_libraries: &["rocksdb", "openraft", "axum"],
    },
    LayerRule {
        crate_name: "meridian-region",
        allowed_crates: &[
            "meridian-types",
            "meridian-tls",
            "meridian-batch",
            "meridian-wire",
            "meridian-storage",
            "meridian-metadata",
            "meridian-driver",
            "meridian-shard",
            "meridian-mirror",
            "meridian-schema-store",
        ],
        forbidden_libraries: &["rocksdb", "openraft", "axum"],
    },
    LayerRule {
        crate_name: "meridian-coordination",
        allowed_crates: &["meridian-types", "meridian-batch", "meridian-wire", "meridian-storage"],
        forbidden_libraries: &["tokio", "rocksdb", "openraft", "tonic"],
    },
    LayerRule {
        crate_name: "meridian-quota",
        allowed_crates: &["meridian-types"],
        forbidden_libraries: LIBRARIES_FORBIDDEN_IN_IO_FREE_CRATES,
    },
    LayerRule {
        crate_name: "meridian-rating",
        allowed_crates: &["meridian-types"],
        forbidden_libraries: LIBRARIES_FORBIDDEN_IN_IO_FREE_CRATES,
    },
    LayerRule {
        crate_name: "meridian-ledger",
        allowed_crates: &["meridian-types", "meridian-wire", "meridian-rating"],
        forbidden_libraries: LIBRARIES_FORBIDDEN_IN_IO_FREE_CRATES,
    },
    LayerRule {
        crate_name: "meridian-invoice",
        allowed_crates: &["meridian-types", "meridian-wire", "meridian-rating", "meridian-ledger"],
        forbidden_libraries: LIBRARIES_FORBIDDEN_IN_IO_FREE_CRATES,
    },
    LayerRule {
        crate_name: "meridian-transport",
        allowed_crates: &[
            "meridian-metadata",
            "meridian-quota",
            "meridian-tls",
            "meridian-types",
            "meridian-wire",
        ],
        forbidden_libraries: &["rocksdb", "openraft"],
    },
    LayerRule {
        crate_name: "meridian-overview",
        allowed_crates: &[
            "meridian-metadata",
            "meridian-shard",
            "meridian-storage",
            "meridian-types",
            "meridian-wire",
        ],
        forbidden_libraries: LIBRARIES_FORBIDDEN_IN_IO_FREE_CRATES,
    },
    LayerRule {
        crate_name: "meridian-reads",
        allowed_crates: &[
            "meridian-bucket",
            "meridian-segments",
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
        forbidden_libraries: &["rocksdb", "openraft"],
    },
    LayerRule {
        crate_name: "meridian-order",
        allowed_crates: &["meridian-types"],
        forbidden_libraries: LIBRARIES_FORBIDDEN_IN_IO_FREE_CRATES,
    },
    LayerRule {
        crate_name: "meridian-sequencer",
        allowed_crates: &[
            "meridian-batch",
            "meridian-metadata",
            "meridian-order",
            "meridian-reads",
            "meridian-region",
            "meridian-shard",
            "meridian-storage",
            "meridian-types",
            "meridian-wire",
        ],
        forbidden_libraries: &["rocksdb", "openraft"],
    },
    LayerRule {
        crate_name: "meridian-gateway",
        allowed_crates: &[
            "meridian-filter",
            "meridian-schema-store",
            "meridian-oidc",
            "meridian-sequencer",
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
            "meridian-enforcement",
        ],
        forbidden_libraries: &["rocksdb", "openraft"],
    },
    LayerRule {
        crate_name: "meridian-groups",
        allowed_crates: &[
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
        forbidden_libraries: &["rocksdb", "openraft"],
    },
    LayerRule {
        crate_name: "meridian-metering",
        allowed_crates: &[
            "meridian-access",
            "meridian-batch",
            "meridian-files",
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
        forbidden_libraries: &["rocksdb", "openraft"],
    },
    LayerRule {
        crate_name: "meridian-compaction",
        allowed_crates: &[
            "meridian-segments",
            "meridian-batch",
            "meridian-coordination",
            "meridian-gateway",
            "meridian-metadata",
            "meridian-mirror",
            "meridian-order",
            "meridian-reads",
            "meridian-sequencer",
            "meridian-shard",
            "meridian-storage",
            "meridian-transport",
            "meridian-types",
            "meridian-wire",
        ],
        forbidden_libraries: &["rocksdb", "openraft"],
    },
    LayerRule {
        crate_name: "meridian-search",
        allowed_crates: &[
            "meridian-enforcement",
            "meridian-filter",
            "meridian-gateway",
            "meridian-metadata",
            "meridian-schema",
            "meridian-schema-store",
            "meridian-transport",
            "meridian-types",
            "meridian-wire",
        ],
        forbidden_libraries: &["rocksdb", "openraft", "axum"],
    },
    LayerRule {
        crate_name: "meridian-sessions",
        allowed_crates: &[
            "meridian-oidc",
            "meridian-order",
            "meridian-sequencer",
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
        forbidden_libraries: &["rocksdb", "openraft"],
    },
    LayerRule {
        crate_name: "meridian-tiering",
        allowed_crates: &[
            "meridian-batch",
            "meridian-bucket",
            "meridian-compaction",
            "meridian-gateway",
            "meridian-metadata",
            "meridian-reads",
            "meridian-region",
            "meridian-segments",
            "meridian-storage",
            "meridian-transport",
            "meridian-types",
            "meridian-wire",
        ],
        forbidden_libraries: &["rocksdb", "openraft", "axum"],
    },
    LayerRule {
        crate_name: "meridian-admin",
        allowed_crates: &[
            "meridian-schema-store",
            "meridian-oidc",
            "meridian-order",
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
        forbidden_libraries: &["rocksdb", "openraft"],
    },
    LayerRule {
        crate_name: "meridian-stats",
        allowed_crates: &[
            "meridian-access",
            "meridian-admin",
            "meridian-gateway",
            "meridian-groups",
            "meridian-metadata",
            "meridian-mirror",
            "meridian-reads",
            "meridian-transport",
            "meridian-types",
            "meridian-wire",
        ],
        forbidden_libraries: &["rocksdb", "openraft"],
    },
    LayerRule {
        crate_name: "meridian-kafka",
        allowed_crates: &[
            "meridian-types",
            "meridian-access",
            "meridian-batch",
            "meridian-wire",
            "meridian-coordination",
        ],
        forbidden_libraries: &["rocksdb", "openraft", "axum", "tonic"],
    },
    LayerRule {
        crate_name: "meridian-node",
        allowed_crates: &[
            "meridian-bucket",
            "meridian-segments",
            "meridian-tiering",
            "meridian-oidc",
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
            "meridian-stats",
            "meridian-kafka",
            "meridian-console",
            "meridian-wan",
            "meridian-registry",
            "meridian-registry-rest",
            "meridian-http",
            "meridian-search",
            "meridian-compaction",
        ],
        forbidden_libraries: &["rocksdb", "openraft", "prost"],
    },
    LayerRule {
        crate_name: "meridian-fake",
        allowed_crates: &["meridian-types", "meridian-batch", "meridian-wire"],
        forbidden_libraries: &["rocksdb", "openraft", "axum", "nix"],
    },
    LayerRule {
        crate_name: "meridian-sdk",
        allowed_crates: &[
            "meridian-fake",
            "meridian-types",
            "meridian-files",
            "meridian-tls",
            "meridian-access",
            "meridian-batch",
            "meridian-wire",
        ],
        forbidden_libraries: &["rocksdb", "openraft", "axum", "nix"],
    },
    LayerRule {
        crate_name: "meridian-backup",
        allowed_crates: &[
            "meridian-bucket",
            "meridian-types",
            "meridian-tls",
            "meridian-batch",
            "meridian-wire",
            "meridian-sdk",
            "meridian-invoice",
            "meridian-resources",
            "meridian-schema",
            "meridian-schema-store",
        ],
        forbidden_libraries: &["rocksdb", "openraft", "axum", "nix", "tonic"],
    },
    LayerRule {
        crate_name: "meridian-import",
        allowed_crates: &[
            "meridian-types",
            "meridian-files",
            "meridian-tls",
            "meridian-batch",
            "meridian-sdk",
            "meridian-schema",
            "meridian-schema-store",
        ],
        forbidden_libraries: &["rocksdb", "openraft", "axum", "nix", "tonic"],
    },
    LayerRule {
        crate_name: "meridian-sinks",
        allowed_crates: &[
            "meridian-types",
            "meridian-files",
            "meridian-tls",
            "meridian-wire",
            "meridian-sdk",
            "meridian-rating",
            "meridian-ledger",
        ],
        forbidden_libraries: &["rocksdb", "openraft", "axum", "nix", "tonic"],
    },
    LayerRule {
        crate_name: "meridian-wan",
        allowed_crates: &[],
        forbidden_libraries: &["rocksdb", "openraft", "axum", "tonic"],
    },
    LayerRule {
        crate_name: "meridian-terminal",
        allowed_crates: &["meridian-files", "meridian-sdk", "meridian-tls", "meridian-types"],
        forbidden_libraries: &["rocksdb", "openraft", "axum", "tonic"],
    },
    LayerRule {
        crate_name: "meridian-connect",
        allowed_crates: &[
            "meridian-oidc",
            "meridian-files",
            "meridian-sdk",
            "meridian-terminal",
            "meridian-types",
        ],
        forbidden_libraries: &["rocksdb", "openraft", "axum", "tonic"],
    },
    LayerRule {
        crate_name: "meridian-ingest",
        allowed_crates: &["meridian-sdk", "meridian-terminal", "meridian-types"],
        forbidden_libraries: &["rocksdb", "openraft", "axum", "tonic"],
    },
    LayerRule {
        crate_name: "meridian-check",
        allowed_crates: &[
            "meridian-connect",
            "meridian-node",
            "meridian-sdk",
            "meridian-terminal",
            "meridian-types",
        ],
        forbidden_libraries: &["rocksdb", "openraft", "axum", "tonic"],
    },
    LayerRule {
        crate_name: "meridian-disk",
        allowed_crates: &[
            "meridian-batch",
            "meridian-metadata",
            "meridian-node",
            "meridian-shard",
            "meridian-storage",
            "meridian-terminal",
            "meridian-types",
        ],
        forbidden_libraries: &["rocksdb", "openraft", "axum", "tonic"],
    },
    LayerRule {
        crate_name: "meridian-dev",
        allowed_crates: &[
            "meridian-segments",
            "meridian-files",
            "meridian-node",
            "meridian-tls",
            "meridian-types",
        ],
        forbidden_libraries: &["rocksdb", "openraft", "axum", "tonic"],
    },
    LayerRule {
        crate_name: "meridian-billing-cli",
        allowed_crates: &[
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
        forbidden_libraries: &["rocksdb", "openraft", "axum", "tonic"],
    },
    LayerRule {
        crate_name: "meridian-security-cli",
        allowed_crates: &[
            "meridian-oidc",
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
        forbidden_libraries: &["rocksdb", "openraft", "axum", "tonic"],
    },
    LayerRule {
        crate_name: "meridian-topology",
        allowed_crates: &[
            "meridian-connect",
            "meridian-node",
            "meridian-sdk",
            "meridian-terminal",
            "meridian-types",
            "meridian-wire",
        ],
        forbidden_libraries: &["rocksdb", "openraft", "axum", "tonic"],
    },
    LayerRule {
        crate_name: "meridian-cli",
        allowed_crates: &[
            "meridian-access",
            "meridian-apply",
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
            "meridian-topology",
            "meridian-types",
            "meridian-schema-cli",
        ],
        forbidden_libraries: &["rocksdb", "openraft", "axum"],
    },
    LayerRule {
        crate_name: "meridian-schema",
        allowed_crates: &[],
        forbidden_libraries: &ASYNC_AND_NETWORK_LIBRARIES,
    },
    LayerRule {
        crate_name: "meridian-schema-store",
        allowed_crates: &["meridian-types", "meridian-wire"],
        forbidden_libraries: LIBRARIES_FORBIDDEN_IN_IO_FREE_CRATES,
    },
    LayerRule {
        crate_name: "meridian-enforcement",
        allowed_crates: &["meridian-batch", "meridian-schema", "meridian-schema-store", "meridian-wire"],
        forbidden_libraries: LIBRARIES_FORBIDDEN_IN_IO_FREE_CRATES,
    },
    LayerRule {
        crate_name: "meridian-filter",
        allowed_crates: &[
            "meridian-batch",
            "meridian-enforcement",
            "meridian-schema",
            "meridian-types",
            "meridian-wire",
        ],
        forbidden_libraries: LIBRARIES_FORBIDDEN_IN_IO_FREE_CRATES,
    },
    LayerRule {
        crate_name: "meridian-registry",
        allowed_crates: &[
            "meridian-access",
            "meridian-batch",
            "meridian-enforcement",
            "meridian-gateway",
            "meridian-metadata",
            "meridian-reads",
            "meridian-schema",
            "meridian-schema-store",
            "meridian-types",
            "meridian-wire",
        ],
        forbidden_libraries: &["rocksdb", "openraft", "axum"],
    },
    LayerRule {
        crate_name: "meridian-http",
        allowed_crates: &[
            "meridian-batch",
            "meridian-gateway",
            "meridian-transport",
            "meridian-types",
            "meridian-wire",
        ],
        forbidden_libraries: &["rocksdb", "openraft"],
    },
    LayerRule {
        crate_name: "meridian-registry-rest",
        allowed_crates: &["meridian-wire"],
        forbidden_libraries: &["rocksdb", "openraft"],
    },
    LayerRule {
        crate_name: "meridian-typed",
        allowed_crates: &["meridian-schema", "meridian-sdk"],
        forbidden_libraries: &["rocksdb", "openraft", "axum", "nix", "tonic"],
    },
    LayerRule {
        crate_name: "meridian-schema-cli",
        allowed_crates: &[
            "meridian-connect",
            "meridian-files",
            "meridian-ingest",
            "meridian-schema",
            "meridian-schema-store",
            "meridian-sdk",
            "meridian-terminal",
        ],
        forbidden_libraries: &["rocksdb", "openraft", "axum", "tonic"],
    },
    LayerRule {
        crate_name: "meridian-resources",
        allowed_crates: &["meridian-access", "meridian-sdk", "meridian-types", "meridian-wire"],
        forbidden_libraries: &["rocksdb", "openraft", "axum", "tonic", "kube", "k8s-openapi"],
    },
    LayerRule {
        crate_name: "meridian-apply",
        allowed_crates: &[
            "meridian-connect",
            "meridian-files",
            "meridian-resources",
            "meridian-sdk",
            "meridian-terminal",
            "meridian-types",
        ],
        forbidden_libraries: &["rocksdb", "openraft", "axum", "tonic", "kube", "k8s-openapi"],
    },
    LayerRule {
        crate_name: "meridian-operator",
        allowed_crates: &[
            "meridian-access",
            "meridian-resources",
            "meridian-sdk",
            "meridian-tls",
            "meridian-types",
        ],
        forbidden_libraries: &["rocksdb", "openraft", "tonic"],
    },
    // Test and simulation crates may depend on all other crates.
    LayerRule {
        crate_name: "meridian-chaos",
        allowed_crates: CRATES_ALLOWED_IN_CHAOS_TESTS,
        forbidden_libraries: &[],
    },
    LayerRule {
        crate_name: "meridian-chaos-live",
        allowed_crates: CRATES_ALLOWED_IN_CHAOS_TESTS,
        forbidden_libraries: &[],
    },
    LayerRule {
        crate_name: "meridian-sim",
        allowed_crates: CRATES_ALLOWED_IN_CHAOS_TESTS,
        forbidden_libraries: &[],
    },
    LayerRule { crate_name: "meridian-sim-hosts", allowed_crates: &[], forbidden_libraries: &[] },
    // Its checkers may use only what a client sees.
    LayerRule {
        crate_name: "meridian-sim-nodes",
        allowed_crates: &["meridian-sdk", "meridian-sim-hosts"],
        forbidden_libraries: &[],
    },
    // The benchmarks use the networks and WAN emulation of chaos-live.
    LayerRule {
        crate_name: "meridian-benches",
        allowed_crates: &[
            "meridian-bucket",
            "meridian-wan",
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
            "meridian-schema",
        ],
        forbidden_libraries: &["rocksdb", "openraft"],
    },
    LayerRule {
        crate_name: "meridian-tidy",
        allowed_crates: &[],
        forbidden_libraries: &ASYNC_AND_NETWORK_LIBRARIES,
    },
    LayerRule { crate_name: WORKSPACE_HACK_CRATE, allowed_crates: &[], forbidden_libraries: &[] },
    LayerRule {
        crate_name: "base2histogram",
        allowed_crates: &[],
        forbidden_libraries: &ASYNC_AND_NETWORK_LIBRARIES,
    },
];

const CRATES_ALLOWED_IN_CHAOS_TESTS: &[&str] = &[
    "meridian-oidc",
    "meridian-driver",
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
    "meridian-stats",
    "meridian-kafka",
    "meridian-console",
    "meridian-node",
    "meridian-sdk",
    "meridian-backup",
    "meridian-import",
    "meridian-cli",
];

/// Programs that are never shipped, and may therefore list `workspace-hack` in `[dependencies]`.
const UNSHIPPED_CRATES: [&str; 3] = ["meridian-chaos-live", "meridian-sim", "meridian-sim-nodes"];

/// Checks each workspace crate against its entry in `LAYER_RULES`. A dev-dependency may be any crate that is not in a
/// higher layer.
pub fn check_layers(manifest: &WorkspaceMetadata) -> Vec<Violation> {
    let mut violations = Vec::new();
    for package in &manifest.packages {
        let mut report_violation =
            |message: String| violations.push(Violation { location: package.name.clone(), message });
        let Some(rule) = LAYER_RULES.iter().find(|rule| rule.crate_name == package.name) else {
            report_violation(
                "has no layer rule: add one to LAYER_RULES in infra/tidy/src/layers.rs".to_owned(),
            );
            continue;
        };
        for dependency in &package.dependencies {
            let name = dependency.name.as_str();
            let is_dev = dependency.kind.as_deref() == Some("dev");
            if name == WORKSPACE_HACK_CRATE {
                if !is_dev && !UNSHIPPED_CRATES.contains(&rule.crate_name) {
                    report_violation(format!(
                        "move {WORKSPACE_HACK_CRATE} to [dev-dependencies]: shipped code must not depend on it"
                    ));
                }
            } else if name.starts_with("meridian-") {
                let is_allowed = rule.allowed_crates.contains(&name)
                    || (is_dev && (name == package.name || !is_higher_layer(name, rule)));
                if !is_allowed {
                    report_violation(format!(
                        "may not import {name}: crates may import only lower layers (docs/architecture.md)"
                    ));
                }
            } else if rule.forbidden_libraries.contains(&name) && !is_dev && dependency.kind.is_none() {
                report_violation(format!("may not depend on {name} (docs/architecture.md)"));
            }
        }
    }
    violations
}

/// Returns whether `name` may import the crate of `rule`, and is therefore a higher layer.
fn is_higher_layer(name: &str, rule: &LayerRule) -> bool {
    LAYER_RULES
        .iter()
        .any(|other| other.crate_name == name && other.allowed_crates.contains(&rule.crate_name))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn violation_count(package: &str, dependency: &str, kind: Option<&str>) -> usize {
        check_layers(&WorkspaceMetadata::with_one_dependency(package, dependency, kind)).len()
    }

    #[test]
    fn rejects_upward_dependencies() {
        assert_eq!(violation_count("meridian-shard", "meridian-storage", None), 0);
        assert_eq!(violation_count("meridian-storage", "meridian-shard", None), 1);
        assert_eq!(violation_count("meridian-sdk", "meridian-gateway", None), 1);
        assert_eq!(violation_count("meridian-cli", "meridian-shard", None), 1);
        assert_eq!(violation_count("meridian-storage", "meridian-shard", Some("dev")), 1, "nor for tests");
        assert_eq!(violation_count("meridian-new", "serde", None), 1, "a crate without a rule");
    }

    #[test]
    fn rejects_forbidden_libraries() {
        assert_eq!(violation_count("meridian-types", "tokio", None), 1);
        assert_eq!(violation_count("meridian-types", "tokio", Some("dev")), 0);
        assert_eq!(violation_count("meridian-gateway", "rocksdb", None), 1);
        assert_eq!(violation_count("meridian-storage", "rocksdb", None), 0);
    }

    #[test]
    fn shipped_crates_may_have_workspace_hack_only_as_dev_dependency() {
        assert_eq!(violation_count("meridian-sdk", WORKSPACE_HACK_CRATE, Some("dev")), 0);
        assert_eq!(violation_count("meridian-sdk", WORKSPACE_HACK_CRATE, None), 1);
        assert_eq!(violation_count("meridian-sdk", WORKSPACE_HACK_CRATE, Some("build")), 1);
        assert_eq!(violation_count("meridian-sim", WORKSPACE_HACK_CRATE, None), 0);
    }

    #[test]
    fn rules_have_no_mutual_imports() {
        for rule in LAYER_RULES {
            for name in rule.allowed_crates {
                let dependency_rule = LAYER_RULES.iter().find(|other| other.crate_name == *name).expect(name);
                assert!(
                    !dependency_rule.allowed_crates.contains(&rule.crate_name),
                    "{} and {name} import each other",
                    rule.crate_name
                );
            }
        }
    }
}
