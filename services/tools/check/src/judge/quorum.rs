//! Checks how many failures each region and the catalog can tolerate.

use std::collections::BTreeMap;

use meridian_connect::names::host_or_address;

use super::super::facts::{Facts, NodeFacts};
use super::super::finding::{Check, Finding, Verdict};

const CHOICES: &str = "docs/operate/configuration.md#recommended-settings";

pub fn judge(facts: &Facts) -> Vec<Finding> {
    let regions = facts.world.regions.iter().map(|region| region.name.as_str());
    let mut findings: Vec<Finding> = regions
        .flat_map(|region| [Some(nodes(facts, region)), replicas(facts, region), machines(facts, region)])
        .flatten()
        .collect();
    findings.extend(catalog(facts));
    findings
}

/// Checks that the region has enough nodes to tolerate a failure.
fn nodes(facts: &Facts, region: &str) -> Finding {
    let count = facts.in_use(region).count();
    let is_alone = facts.world.regions.len() == 1;
    let (verdict, found) = match count {
        0 | 1 if is_alone => {
            (Verdict::Problem, "a single node stores the only replica of all data".to_owned())
        }
        0 | 1 => {
            let found = "only one node: if the node goes down, the region cannot accept events. Events that are not \
             yet mirrored exist only on this node's disk";
            (Verdict::Warning, found.to_owned())
        }
        2 => {
            (Verdict::Warning, "only two nodes: a majority needs both, so no failure is tolerated".to_owned())
        }
        _ => {
            let spare = if count.is_multiple_of(2) {
                " (one node fewer would tolerate as many failures)"
            } else {
                ""
            };
            (
                Verdict::Ok,
                format!("{count} nodes, of which {} can fail at the same time{spare}", (count - 1) / 2),
            )
        }
    };
    Finding::new(Check::Quorum, verdict, found)
        .in_region(region)
        .measured(count as f64, 3.0, "nodes")
        .advise("Run three nodes to tolerate the failure of one", CHOICES)
}

/// Checks the region's replication factor. Skipped below three nodes, which `check_node_count` already reports.
fn replicas(facts: &Facts, region: &str) -> Option<Finding> {
    let nodes = facts.in_use(region).count();
    let kept = facts.region(region)?.topology.replication as usize;
    let replicas = kept.min(nodes);
    if nodes < 3 || kept == 0 {
        return None;
    }
    let (verdict, found) = match replicas {
        1 => (Verdict::Problem, "one replica per shard: no node failure is tolerated".to_owned()),
        2 => (
            Verdict::Warning,
            "two replicas per shard: a majority needs both, so no failure is tolerated".to_owned(),
        ),
        even if even.is_multiple_of(2) => {
            let odd = even - 1;
            (Verdict::Warning, format!("{even} replicas per shard tolerate no more failures than {odd}"))
        }
        odd => (Verdict::Ok, format!("{odd} replicas per shard, of which {} can fail", odd / 2)),
    };
    let finding = Finding::new(Check::Quorum, verdict, found).in_region(region);
    Some(
        finding.advise(
            "Set an odd replication factor, usually 3, with `meridian region set-replication`",
            CHOICES,
        ),
    )
}

/// Warns if several nodes of a region run on the same host.
fn machines(facts: &Facts, region: &str) -> Option<Finding> {
    let mut machines: BTreeMap<&str, Vec<u32>> = BTreeMap::new();
    for NodeFacts { row, .. } in facts.in_use(region).filter(|node| !node.row.endpoint.is_empty()) {
        machines.entry(host_or_address(&row.endpoint)).or_default().push(row.id);
    }
    let (machine, nodes) = machines.into_iter().find(|(_, nodes)| nodes.len() > 1)?;
    let found =
        format!("nodes {} share the host {machine} and would fail together", facts.names.list(&nodes));
    let finding = Finding::new(Check::Quorum, Verdict::Warning, found).in_region(region);
    Some(
        finding.advise(
            "Run each node on its own machine",
            "docs/get-started/install.md#three-nodes-on-three-hosts",
        ),
    )
}

/// Checks that the catalog keeps its quorum after the loss of any one region.
fn catalog(facts: &Facts) -> Option<Finding> {
    let voters = &facts.world.catalog_voters;
    if voters.is_empty() {
        return None;
    }
    if facts.world.regions.len() == 1 {
        let found = "the cluster has only one region, so no data is mirrored";
        let finding = Finding::new(Check::Quorum, Verdict::Warning, found);
        return Some(finding.advise(
            "Regions are fixed when a cluster is bootstrapped; use three to tolerate the loss of one",
            CHOICES,
        ));
    }
    let votes = |region: &str| {
        facts.nodes.iter().filter(|node| node.row.region == region && voters.contains(&node.row.id)).count()
    };
    let regions = facts.world.regions.iter().map(|region| region.name.as_str());
    let needed: Vec<&str> =
        regions.filter(|region| (voters.len() - votes(region)) * 2 <= voters.len()).collect();
    let (verdict, found) = if needed.is_empty() {
        (Verdict::Ok, "streams can be created and deleted while any one region is down".to_owned())
    } else {
        let found = format!("while {} is down, no stream can be created or deleted", needed.join(" or "));
        (Verdict::Warning, found)
    };
    let finding = Finding::new(Check::Quorum, verdict, found);
    Some(finding.advise(
        "Three regions with equal numbers of nodes tolerate the loss of any one region",
        "docs/operate/nodes.md#raft-voters",
    ))
}
