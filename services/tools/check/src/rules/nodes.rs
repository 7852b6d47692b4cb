//! Checks that regions and nodes are reachable and in service.

use super::super::facts::{ClusterDiagnostics, NoReportReason, NodeDiagnostics};
use super::super::finding::{Check, Finding, Verdict};

pub fn check_nodes(facts: &ClusterDiagnostics) -> Vec<Finding> {
    let unreachable_regions = facts.overview.regions.iter().filter(|region| !region.unreachable.is_empty());
    let region_findings = unreachable_regions.map(|region| {
        Finding::new(Check::Nodes, Verdict::Problem, format!("unreachable: {}", region.unreachable))
            .in_region(&region.name)
            .with_advice(
                "Check that the region's nodes are running and that the network is up",
                "docs/operate/failures.md#a-region-fails",
            )
    });
    region_findings.chain(facts.nodes.iter().filter_map(check_node)).collect()
}

fn check_node(node: &NodeDiagnostics) -> Option<Finding> {
    use Verdict::{Ok, Problem, Warning};
    let (verdict, message, advice, manual) = match &node.report {
        // An unreachable region has its own finding.
        Err(NoReportReason::RegionUnreachable) => return None,
        Err(reason @ (NoReportReason::Dead | NoReportReason::RequestFailed(_))) => (
            Problem,
            reason.to_string(),
            "Restart or replace the node",
            "docs/operate/failures.md#a-node-fails",
        ),
        Err(reason @ NoReportReason::NotJoined) => {
            (Warning, reason.to_string(), "Start or remove the node", "docs/operate/nodes.md#add-a-node")
        }
        Err(reason @ NoReportReason::OldVersion) => (
            Warning,
            reason.to_string(),
            "Upgrade the node so that it can be checked",
            "docs/operate/upgrading.md#upgrading",
        ),
        // Use the node's own report, because only the node knows that it cannot reach a cluster leader.
        Result::Ok(report) if report.response.node.as_ref().is_some_and(|info| info.cut_off) => (
            Problem,
            "running, but cannot reach a cluster leader".to_owned(),
            "Check the network and the node's certificate. Make sure that a majority of the other nodes \
             is running",
            "docs/operate/tls.md#troubleshoot-tls-errors",
        ),
        Result::Ok(_) => match node.topology_entry.unreached.first() {
            Some(failed_address) => (
                Problem,
                format!(
                    "unreachable at its advertised address {}: {}",
                    failed_address.address, failed_address.why
                ),
                "Correct the advertised address",
                "docs/operate/nodes.md#change-a-nodes-addresses",
            ),
            None if node.topology_entry.draining == Some(true) => (
                Warning,
                "draining: its replicas are being moved to other nodes".to_owned(),
                "Remove the node when it is empty, or cancel the drain with `meridian node drain --undo`",
                "docs/operate/nodes.md#drain-and-remove-a-node",
            ),
            None => (Ok, "running".to_owned(), "", "docs/operate/nodes.md"),
        },
    };
    let finding = Finding::new(Check::Nodes, verdict, message)
        .at_node(&node.topology_entry.region, node.topology_entry.id);
    Some(finding.with_advice(advice, manual))
}
