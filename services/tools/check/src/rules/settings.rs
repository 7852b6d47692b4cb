//! Checks that all nodes run the same version, and that their settings are consistent and suit the latency between
//! regions.

use std::collections::BTreeMap;
use std::time::Duration;

use meridian_node::config::{RaftSection, Span};

use super::super::facts::{ClusterFacts, NodeFacts};
use super::super::finding::{Check, Finding, Verdict};

pub fn check_versions(facts: &ClusterFacts) -> Vec<Finding> {
    let mut versions: BTreeMap<&str, Vec<u32>> = BTreeMap::new();
    for node in &facts.nodes {
        if let Some(usage) = node.report().and_then(|report| report.response.usage.as_ref()) {
            versions.entry(&usage.version).or_default().push(node.info.id);
        }
    }
    let (verdict, message) = match versions.keys().next() {
        None => return Vec::new(),
        Some(only) if versions.len() == 1 => (Verdict::Ok, format!("all nodes run version {only}")),
        Some(_) => {
            let entries =
                versions.iter().map(|(version, nodes)| format!("{version} on {}", facts.names.labels(nodes)));
            (Verdict::Warning, format!("versions differ: {}", entries.collect::<Vec<_>>().join("; ")))
        }
    };
    let finding = Finding::new(Check::Versions, verdict, message);
    let mut findings =
        vec![finding.with_advice("Upgrade the remaining nodes", "docs/operate/upgrading.md#upgrading")];
    findings.extend(check_feature_level(facts));
    findings
}

/// Reports outdated nodes that stop the cluster from moving to a higher feature level.
fn check_feature_level(facts: &ClusterFacts) -> Option<Finding> {
    let levels =
        || facts.nodes.iter().filter_map(|node| Some((node.info.id, node.condition()?.max_feature_level)));
    let highest = levels().map(|(_, level)| level).max()?;
    let behind: Vec<u32> = levels().filter(|(_, level)| *level < highest).map(|(node, _)| node).collect();
    if behind.is_empty() {
        return None;
    }
    let message = format!(
        "the cluster stays at feature level {} until you upgrade {}; the other nodes already support \
         level {highest}",
        facts.overview.feature_level,
        facts.names.labels(&behind)
    );
    let finding = Finding::new(Check::Versions, Verdict::Warning, message);
    let finding =
        finding.with_measurement(facts.overview.feature_level.into(), highest.into(), "feature level");
    Some(finding.with_advice("Upgrade the listed nodes", "docs/operate/upgrading.md#feature-levels"))
}

pub fn check(facts: &ClusterFacts) -> Vec<Finding> {
    let regions = facts.overview.regions.iter().filter_map(|region| check_placement(facts, &region.name));
    let mut findings: Vec<Finding> =
        regions.chain(facts.nodes.iter().filter_map(check_simulated_wan)).collect();
    findings.extend(facts.nodes.iter().filter_map(|node| check_election_timeout(facts, node)));
    findings
}

/// Checks that all nodes of a region have the same `[placement]` settings.
fn check_placement(facts: &ClusterFacts, region: &str) -> Option<Finding> {
    let mut nodes =
        facts.nodes_in_service(region).filter_map(|node| Some((node.info.id, &node.settings()?.placement)));
    let (first, placement) = nodes.next()?;
    let other = nodes.find(|(_, other)| *other != placement);
    let (verdict, message) = match other {
        None => (Verdict::Ok, "all nodes have the same [placement] settings".to_owned()),
        Some((other, _)) => {
            let nodes = facts.names.labels(&[first, other]);
            (Verdict::Warning, format!("[placement] differs between nodes {nodes}"))
        }
    };
    let finding = Finding::new(Check::Settings, verdict, message).in_region(region);
    Some(finding.with_advice(
        "Use the same [placement] settings on all nodes of the region",
        "docs/operate/configuration.md#recommended-settings",
    ))
}

fn check_simulated_wan(node: &NodeFacts) -> Option<Finding> {
    let max_round_trip = node.settings()?.wan.max_round_trip();
    let finding = || {
        let message = "the [wan] section adds simulated latency between regions";
        let finding =
            Finding::new(Check::Settings, Verdict::Problem, message).at_node(&node.info.region, node.info.id);
        finding.with_advice(
            "Remove the section; it is only for local clusters",
            "docs/reference/configuration.md",
        )
    };
    (max_round_trip > Duration::ZERO).then(finding)
}

/// Checks that the node's election timeout is long enough for the slowest link between regions.
fn check_election_timeout(facts: &ClusterFacts, node: &NodeFacts) -> Option<Finding> {
    let configured = node.settings()?.raft.election_min;
    let links = facts.overview.links.iter().filter_map(|link| link.link.as_ref()?.round_trip_us);
    let max_round_trip = Duration::from_micros(links.max()?);
    let required: Span = RaftSection::min_election_timeout(max_round_trip);
    let seconds = |span: Span| Duration::from(span).as_secs_f64();
    let (verdict, message) = if configured < required {
        (
            Verdict::Problem,
            format!(
                "raft.election_min is {configured}, but the latency between regions requires at least {required}"
            ),
        )
    } else {
        (Verdict::Ok, format!("raft.election_min is {configured}; at least {required} is required"))
    };
    let finding = Finding::new(Check::Settings, verdict, message).at_node(&node.info.region, node.info.id);
    let finding = finding.with_measurement(seconds(configured), seconds(required), "seconds");
    Some(finding.with_advice(
        "Increase raft.election_min on all nodes",
        "docs/operate/configuration.md#high-latency-links-between-regions",
    ))
}
