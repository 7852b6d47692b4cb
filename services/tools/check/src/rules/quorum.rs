//! Checks how many failures each region and the catalog can tolerate.

use std::collections::BTreeMap;

use meridian_connect::names::host_name_or_ip;

use super::super::facts::{ClusterDiagnostics, NodeDiagnostics};
use super::super::finding::{Check, Finding, Verdict};

const RECOMMENDED_SETTINGS_LINK: &str = "docs/operate/configuration.md#recommended-settings";

pub fn check_quorum(facts: &ClusterDiagnostics) -> Vec<Finding> {
    let regions = facts.overview.regions.iter().map(|region| region.name.as_str());
    let mut findings: Vec<Finding> = regions
        .flat_map(|region| {
            [
                Some(check_node_count(facts, region)),
                check_replication(facts, region),
                check_shared_hosts(facts, region),
            ]
        })
        .flatten()
        .collect();
    findings.extend(check_catalog_quorum(facts));
    findings
}

/// Checks that the region has enough nodes to tolerate a failure.
fn check_node_count(facts: &ClusterDiagnostics, region: &str) -> Finding {
    let node_count = facts.nodes_in_service(region).count();
    let is_single_region = facts.overview.regions.len() == 1;
    let (verdict, message) = match node_count {
        0 | 1 if is_single_region => {
            (Verdict::Problem, "a single node stores the only replica of all data".to_owned())
        }
        0 | 1 => {
            let message = "only one node: if the node goes down, the region cannot accept events. Events that are not \
             yet mirrored exist only on this node's disk";
            (Verdict::Warning, message.to_owned())
        }
        2 => {
            (Verdict::Warning, "only two nodes: a majority needs both, so no failure is tolerated".to_owned())
        }
        _ => {
            let even_count_note =
                if node_count.is_multiple_of(2) { " (the same as with one node fewer)" } else { "" };
            (
                Verdict::Ok,
                format!(
                    "{node_count} nodes, of which {} can fail at the same time{even_count_note}",
                    (node_count - 1) / 2
                ),
            )
        }
    };
    Finding::new(Check::Quorum, verdict, message)
        .in_region(region)
        .with_measurement(node_count as f64, 3.0, "nodes")
        .with_advice("Run three nodes to tolerate the failure of one", RECOMMENDED_SETTINGS_LINK)
}

/// Checks the region's replication factor. Skips a region with fewer than three nodes, because `check_node_count`
/// already reports such a region.
fn check_replication(facts: &ClusterDiagnostics, region: &str) -> Option<Finding> {
    let nodes = facts.nodes_in_service(region).count();
    let replication_factor = facts.region(region)?.topology.replication as usize;
    let replica_count = replication_factor.min(nodes);
    if nodes < 3 || replication_factor == 0 {
        return None;
    }
    let (verdict, message) = match replica_count {
        1 => (Verdict::Problem, "one replica per shard: no node failure is tolerated".to_owned()),
        2 => (
            Verdict::Warning,
            "two replicas per shard: a majority needs both, so no failure is tolerated".to_owned(),
        ),
        even_replica_count if even_replica_count.is_multiple_of(2) => {
            let odd_replica_count = even_replica_count - 1;
            (
                Verdict::Warning,
                format!(
                    "{even_replica_count} replicas per shard tolerate no more failures than {odd_replica_count}"
                ),
            )
        }
        odd_replica_count => (
            Verdict::Ok,
            format!("{odd_replica_count} replicas per shard, of which {} can fail", odd_replica_count / 2),
        ),
    };
    let finding = Finding::new(Check::Quorum, verdict, message).in_region(region);
    Some(finding.with_advice(
        "Set an odd replication factor, usually 3, with `meridian region set-replication`",
        RECOMMENDED_SETTINGS_LINK,
    ))
}

/// Warns if several nodes of a region run on the same host.
fn check_shared_hosts(facts: &ClusterDiagnostics, region: &str) -> Option<Finding> {
    let mut nodes_by_host: BTreeMap<&str, Vec<u32>> = BTreeMap::new();
    for NodeDiagnostics { topology_entry, .. } in
        facts.nodes_in_service(region).filter(|node| !node.topology_entry.endpoint.is_empty())
    {
        nodes_by_host.entry(host_name_or_ip(&topology_entry.endpoint)).or_default().push(topology_entry.id);
    }
    let (host, nodes) = nodes_by_host.into_iter().find(|(_, nodes)| nodes.len() > 1)?;
    let message = format!(
        "nodes {} share the host {host} and would fail together",
        facts.node_names.format_node_list(&nodes)
    );
    let finding = Finding::new(Check::Quorum, Verdict::Warning, message).in_region(region);
    Some(finding.with_advice(
        "Run each node on its own machine",
        "docs/get-started/install.md#three-nodes-on-three-hosts",
    ))
}

/// Checks that the catalog keeps its quorum after the loss of any one region.
fn check_catalog_quorum(facts: &ClusterDiagnostics) -> Option<Finding> {
    let voters = &facts.overview.catalog_voters;
    if voters.is_empty() {
        return None;
    }
    if facts.overview.regions.len() == 1 {
        let message = "the cluster has only one region, so no data is mirrored";
        let finding = Finding::new(Check::Quorum, Verdict::Warning, message);
        return Some(finding.with_advice(
            "To tolerate the loss of a region, add two regions, or one region and a witness",
            "docs/operate/add-remove-regions.md",
        ));
    }
    let witnesses = &facts.overview.witnesses;
    if let Some(witness) = witnesses.iter().find(|witness| witness.live == Some(false)) {
        let message = format!("witness {} (node {}) does not respond", witness.region, witness.id);
        let finding = Finding::new(Check::Quorum, Verdict::Problem, message);
        return Some(finding.with_advice("Start the node, or replace it", "docs/operate/witness.md"));
    }
    let voters_in_region = |region: &str| {
        facts
            .nodes
            .iter()
            .filter(|node| node.topology_entry.region == region && voters.contains(&node.topology_entry.id))
            .count()
    };
    let regions = facts.overview.regions.iter().map(|region| region.name.as_str());
    let critical_regions: Vec<&str> =
        regions.filter(|region| (voters.len() - voters_in_region(region)) * 2 <= voters.len()).collect();
    let (verdict, message) = if critical_regions.is_empty() {
        (Verdict::Ok, "streams can be created and deleted while any one region is down".to_owned())
    } else {
        let message = format!(
            "streams cannot be created or deleted if region {} goes down",
            critical_regions.join(" or ")
        );
        (Verdict::Warning, message)
    };
    let finding = Finding::new(Check::Quorum, verdict, message);
    Some(finding.with_advice(
        "Three regions, or two regions and a witness, can tolerate the loss of any one region",
        "docs/operate/nodes.md#raft-voters",
    ))
}
