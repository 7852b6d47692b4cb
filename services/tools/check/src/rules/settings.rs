//! Checks that all nodes run the same version, and that their settings are consistent and suit the latency between
//! regions.

use std::collections::BTreeMap;
use std::time::Duration;

use meridian_node::config::{ConfigDuration, RaftSection};
use meridian_types::feature_level::is_finalisation_pending;

use super::super::facts::{ClusterDiagnostics, NodeDiagnostics};
use super::super::finding::{Check, Finding, Verdict};

pub fn check_versions(facts: &ClusterDiagnostics) -> Vec<Finding> {
    let mut nodes_by_version: BTreeMap<&str, Vec<u32>> = BTreeMap::new();
    for node in &facts.nodes {
        if let Some(usage) = node.report().and_then(|report| report.response.usage.as_ref()) {
            nodes_by_version.entry(&usage.version).or_default().push(node.topology_entry.id);
        }
    }
    let (verdict, message) = match nodes_by_version.keys().next() {
        None => return Vec::new(),
        Some(only_version) if nodes_by_version.len() == 1 => {
            (Verdict::Ok, format!("all nodes run version {only_version}"))
        }
        Some(_) => {
            let version_descriptions = nodes_by_version
                .iter()
                .map(|(version, nodes)| format!("{version} on {}", facts.node_names.format_node_list(nodes)));
            (
                Verdict::Warning,
                format!("versions differ: {}", version_descriptions.collect::<Vec<_>>().join("; ")),
            )
        }
    };
    let finding = Finding::new(Check::Versions, verdict, message);
    let mut findings =
        vec![finding.with_advice("Upgrade the remaining nodes", "docs/operate/upgrading.md#upgrading")];
    findings.extend(check_feature_level(facts).or_else(|| check_finalisation(facts)));
    findings
}

/// Reports outdated nodes that stop the cluster from moving to a higher feature level.
fn check_feature_level(facts: &ClusterDiagnostics) -> Option<Finding> {
    let node_feature_levels = || {
        facts.nodes.iter().filter_map(|node| {
            Some((node.topology_entry.id, node.process_and_machine_state()?.max_feature_level))
        })
    };
    let highest_feature_level = node_feature_levels().map(|(_, level)| level).max()?;
    let outdated_nodes: Vec<u32> = node_feature_levels()
        .filter(|(_, level)| *level < highest_feature_level)
        .map(|(node, _)| node)
        .collect();
    if outdated_nodes.is_empty() {
        return None;
    }
    let message = format!(
        "the cluster stays at feature level {} until you upgrade {}; the other nodes already support \
         level {highest_feature_level}",
        facts.overview.feature_level,
        facts.node_names.format_node_list(&outdated_nodes)
    );
    let finding = Finding::new(Check::Versions, Verdict::Warning, message);
    let finding = finding.with_measurement(
        facts.overview.feature_level.into(),
        highest_feature_level.into(),
        "feature level",
    );
    Some(finding.with_advice("Upgrade the listed nodes", "docs/operate/upgrading.md#feature-levels"))
}

/// Reports an upgrade that has reached all nodes but is not finalised.
fn check_finalisation(facts: &ClusterDiagnostics) -> Option<Finding> {
    let active = facts.overview.feature_level;
    let supported = facts.regions.iter().map(|region| region.topology.supported_feature_level).min()?;
    is_finalisation_pending(active, supported).then(|| {
        let message = format!(
            "the upgrade is not finalised: all nodes support feature level {supported}, but the cluster is at \
             level {active}"
        );
        Finding::new(Check::Versions, Verdict::Warning, message)
            .with_measurement(active.into(), supported.into(), "feature level")
            .with_advice(
                "Once you no longer need to downgrade, run `meridian upgrade finalize`",
                "docs/operate/upgrading.md#finalise-an-upgrade",
            )
    })
}

pub fn check_settings(facts: &ClusterDiagnostics) -> Vec<Finding> {
    let regions =
        facts.overview.regions.iter().filter_map(|region| check_placement_settings(facts, &region.name));
    let mut findings: Vec<Finding> =
        regions.chain(facts.nodes.iter().filter_map(check_simulated_wan)).collect();
    findings.extend(facts.nodes.iter().filter_map(|node| check_election_timeout(facts, node)));
    findings
}

/// Checks that all nodes of a region have the same `[placement]` settings.
fn check_placement_settings(facts: &ClusterDiagnostics, region: &str) -> Option<Finding> {
    let mut nodes = facts
        .nodes_in_service(region)
        .filter_map(|node| Some((node.topology_entry.id, &node.settings()?.placement)));
    let (first_node_id, placement) = nodes.next()?;
    let differing_node = nodes.find(|(_, other)| *other != placement);
    let (verdict, message) = match differing_node {
        None => (Verdict::Ok, "all nodes have the same [placement] settings".to_owned()),
        Some((differing_node, _)) => {
            let nodes = facts.node_names.format_node_list(&[first_node_id, differing_node]);
            (Verdict::Warning, format!("[placement] differs between nodes {nodes}"))
        }
    };
    let finding = Finding::new(Check::Settings, verdict, message).in_region(region);
    Some(finding.with_advice(
        "Use the same [placement] settings on all nodes of the region",
        "docs/operate/configuration.md#recommended-settings",
    ))
}

fn check_simulated_wan(node: &NodeDiagnostics) -> Option<Finding> {
    let max_round_trip = node.settings()?.wan.max_round_trip();
    let build_finding = || {
        let message = "the [wan] section adds simulated latency between regions";
        let finding = Finding::new(Check::Settings, Verdict::Problem, message)
            .at_node(&node.topology_entry.region, node.topology_entry.id);
        finding.with_advice(
            "Remove the [wan] section from the node's configuration; it is only for local clusters",
            "docs/reference/configuration.md",
        )
    };
    (max_round_trip > Duration::ZERO).then(build_finding)
}

/// Checks that the node's election timeout is long enough for the slowest link between regions.
fn check_election_timeout(facts: &ClusterDiagnostics, node: &NodeDiagnostics) -> Option<Finding> {
    let configured_timeout = node.settings()?.raft.election_min;
    let round_trips_us = facts.overview.links.iter().filter_map(|link| link.link.as_ref()?.round_trip_us);
    let max_round_trip = Duration::from_micros(round_trips_us.max()?);
    let required_timeout: ConfigDuration = RaftSection::min_election_timeout(max_round_trip);
    let to_seconds = |span: ConfigDuration| Duration::from(span).as_secs_f64();
    let (verdict, message) = if configured_timeout < required_timeout {
        (
            Verdict::Problem,
            format!(
                "raft.election_min is {configured_timeout}, but the latency between regions requires at least {required_timeout}"
            ),
        )
    } else {
        (
            Verdict::Ok,
            format!("raft.election_min is {configured_timeout}; at least {required_timeout} is required"),
        )
    };
    let finding = Finding::new(Check::Settings, verdict, message)
        .at_node(&node.topology_entry.region, node.topology_entry.id);
    let finding =
        finding.with_measurement(to_seconds(configured_timeout), to_seconds(required_timeout), "seconds");
    Some(finding.with_advice(
        "Increase raft.election_min on all nodes",
        "docs/operate/configuration.md#high-latency-links-between-regions",
    ))
}
