//! Renders the effective configuration, including defaults, for display.

use serde::Serialize;

use super::{
    AuthSection, ClusterSection, ConsoleSection, KafkaSection, LimitsSection, ListenSection, LogSection,
    NodeConfig, NodeSection, PlacementSection, RaftSection, RuntimeSection, StorageSection, TelemetrySection,
    TieringSection, TlsSection, WanRoundTripTable,
};

/// Like [`NodeConfig`], but also serialises the sections that have only default values.
#[derive(Serialize)]
struct EffectiveConfig<'a> {
    node: &'a NodeSection,
    cluster: &'a ClusterSection,
    listen: &'a ListenSection,
    tls: &'a TlsSection,
    auth: &'a AuthSection,
    console: &'a ConsoleSection,
    kafka: &'a KafkaSection,
    limits: &'a LimitsSection,
    storage: &'a StorageSection,
    #[serde(skip_serializing_if = "Option::is_none")]
    tiering: Option<&'a TieringSection>,
    raft: &'a RaftSection,
    placement: &'a PlacementSection,
    wan: &'a WanRoundTripTable,
    log: &'a LogSection,
    telemetry: &'a TelemetrySection,
    runtime: &'a RuntimeSection,
}

impl NodeConfig {
    /// Renders every setting as TOML, without secrets, for callers with permission to view the cluster. Private keys
    /// appear only as file names, and the values of collector headers are redacted.
    ///
    /// # Errors
    /// A path is not valid UTF-8.
    pub fn effective_toml(&self) -> Result<String, toml::ser::Error> {
        let Self {
            node,
            cluster,
            listen,
            tls,
            auth,
            console,
            kafka,
            limits,
            storage,
            tiering,
            raft,
            placement,
            wan,
            log,
            telemetry,
            runtime,
            file: _,
        } = self;
        toml::to_string_pretty(&EffectiveConfig {
            node,
            cluster,
            listen,
            tls,
            auth,
            console,
            kafka,
            limits,
            storage,
            tiering: tiering.url.is_some().then_some(tiering),
            raft,
            placement,
            wan,
            log,
            telemetry: &telemetry.without_secrets(),
            runtime,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::config::Secret;
    use crate::config::tests_support::node_config;

    #[test]
    fn effective_toml_includes_defaults_and_round_trips() {
        let config = node_config(1, Path::new("x"));
        let rendered_toml = config.effective_toml().unwrap();
        for line in ["publish_bytes_in_flight = \"64MiB\"", "dead_after = \"1s\"", "[runtime]"] {
            assert!(rendered_toml.contains(line), "{line} in:\n{rendered_toml}");
        }
        assert_eq!(NodeConfig::parse(&config.file, &rendered_toml).unwrap(), config);
    }

    #[test]
    fn redacts_secrets() {
        let mut config = node_config(1, Path::new("x"));
        config.telemetry.headers.insert("x-api-key".to_owned(), Secret("do not tell".to_owned()));
        let rendered_toml = config.effective_toml().unwrap();
        assert!(
            rendered_toml.contains("x-api-key = \"(hidden)\"") && !rendered_toml.contains("do not tell"),
            "{rendered_toml}"
        );
        assert!(config.to_toml().unwrap().contains("do not tell"), "a file that is written says it all");
    }
}
