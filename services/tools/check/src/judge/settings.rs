//! Checks that all nodes run the same version, and that their settings are consistent and suit the latency between
//! regions.

use std::collections::BTreeMap;
use std::time::Duration;

use meridian_node::config::{RaftSection, Span};

use super::super::facts::{Facts, NodeFacts};
use super::super::finding::{Check, Finding, Verdict};

pub fn judge_versions(facts: &Facts) -> Vec<Finding> {
    let mut versions: BTreeMap<&str, Vec<u32>> = BTreeMap::new();
    for node in &facts.nodes {
        if let Some(usage) = node.told().and_then(|told| told.answer.usage.as_ref()) {
            versions.entry(&usage.version).or_default().push(node.row.id);
        }
    }
    let (verdict, found) = match versions.keys().next() {
        None => return Vec::new(),
        Some(only) if versions.len() == 1 => (Verdict::Ok, format!("all nodes run version {only}")),
        Some(_) => {
            let each =
                versions.iter().map(|(version, nodes)| format!("{version} on {}", facts.names.list(nodes)));
            (Verdict::Warning, format!("versions differ: {}", each.collect::<Vec<_>>().join("; ")))
        }
    };
    let finding = Finding::new(Check::Versions, verdict, found);
    let mut findings =
        vec![finding.advise("Upgrade the remaining nodes", "docs/operate/upgrading.md#upgrading")];
    findings.extend(held_back(facts));
    findings
}

/// Reports the nodes that hold the cluster at a lower feature level than the others support.
fn held_back(facts: &Facts) -> Option<Finding> {
    let levels =
        || facts.nodes.iter().filter_map(|node| Some((node.row.id, node.condition()?.max_feature_level)));
    let highest = levels().map(|(_, level)| level).max()?;
    let behind: Vec<u32> = levels().filter(|(_, level)| *level < highest).map(|(node, _)| node).collect();
    if behind.is_empty() {
        return None;
    }
    let found = format!(
        "the cluster stays at feature level {} until you upgrade {}; the other nodes already support \
         level {highest}",
        facts.world.feature_level,
        facts.names.list(&behind)
    );
    let finding = Finding::new(Check::Versions, Verdict::Warning, found);
    let finding = finding.measured(facts.world.feature_level.into(), highest.into(), "feature level");
    Some(finding.advise("Upgrade the listed nodes", "docs/operate/upgrading.md#feature-levels"))
}

pub fn judge(facts: &Facts) -> Vec<Finding> {
    let regions = facts.world.regions.iter().filter_map(|region| placement(facts, &region.name));
    let mut findings: Vec<Finding> = regions.chain(facts.nodes.iter().filter_map(simulated)).collect();
    findings.extend(facts.nodes.iter().filter_map(|node| elections(facts, node)));
    findings
}

/// Checks that all nodes of a region have the same `[placement]` settings.
fn placement(facts: &Facts, region: &str) -> Option<Finding> {
    let mut nodes = facts.in_use(region).filter_map(|node| Some((node.row.id, &node.settings()?.placement)));
    let (first, placement) = nodes.next()?;
    let other = nodes.find(|(_, other)| *other != placement);
    let (verdict, found) = match other {
        None => (Verdict::Ok, "all nodes have the same [placement] settings".to_owned()),
        Some((other, _)) => {
            let nodes = facts.names.list(&[first, other]);
            (Verdict::Warning, format!("[placement] differs between nodes {nodes}"))
        }
    };
    let finding = Finding::new(Check::Settings, verdict, found).in_region(region);
    Some(finding.advise(
        "Use the same [placement] settings on all nodes of the region",
        "docs/operate/configuration.md#recommended-settings",
    ))
}

fn simulated(node: &NodeFacts) -> Option<Finding> {
    let longest = node.settings()?.wan.longest();
    let finding = || {
        let found = "the [wan] section adds simulated latency between regions";
        let finding =
            Finding::new(Check::Settings, Verdict::Problem, found).at(&node.row.region, node.row.id);
        finding.advise("Remove the section; it is only for local clusters", "docs/reference/configuration.md")
    };
    (longest > Duration::ZERO).then(finding)
}

/// Checks that the node's election timeout is long enough for the slowest link between regions.
fn elections(facts: &Facts, node: &NodeFacts) -> Option<Finding> {
    let set = node.settings()?.raft.election_min;
    let links = facts.world.links.iter().filter_map(|link| link.link.as_ref()?.round_trip_us);
    let longest = Duration::from_micros(links.max()?);
    let least: Span = RaftSection::least_election(longest);
    let seconds = |span: Span| Duration::from(span).as_secs_f64();
    let (verdict, found) = if set < least {
        (
            Verdict::Problem,
            format!("raft.election_min is {set}, but the latency between regions requires at least {least}"),
        )
    } else {
        (Verdict::Ok, format!("raft.election_min is {set}; at least {least} is required"))
    };
    let finding = Finding::new(Check::Settings, verdict, found).at(&node.row.region, node.row.id);
    let finding = finding.measured(seconds(set), seconds(least), "seconds");
    Some(finding.advise(
        "Increase raft.election_min on all nodes",
        "docs/operate/configuration.md#high-latency-links-between-regions",
    ))
}
