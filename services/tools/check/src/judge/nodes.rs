//! Checks that regions and nodes are reachable and in service.

use super::super::facts::{Facts, NodeFacts, Silence};
use super::super::finding::{Check, Finding, Verdict};

pub fn judge(facts: &Facts) -> Vec<Finding> {
    let silent = facts.world.regions.iter().filter(|region| !region.unreachable.is_empty());
    let regions = silent.map(|region| {
        Finding::new(Check::Nodes, Verdict::Problem, format!("unreachable: {}", region.unreachable))
            .in_region(&region.name)
            .advise(
                "Check that the region's nodes are running and that the network is up",
                "docs/operate/failures.md#a-region-fails",
            )
    });
    regions.chain(facts.nodes.iter().filter_map(node)).collect()
}

fn node(node: &NodeFacts) -> Option<Finding> {
    use Verdict::{Ok, Problem, Warning};
    let (verdict, found, advice, manual) = match &node.told {
        // An unreachable region has its own finding.
        Err(Silence::OfRegion) => return None,
        Err(silence @ (Silence::Dead | Silence::Because(_))) => (
            Problem,
            silence.to_string(),
            "Restart or replace the node",
            "docs/operate/failures.md#a-node-fails",
        ),
        Err(silence @ Silence::NotJoined) => {
            (Warning, silence.to_string(), "Start or remove the node", "docs/operate/nodes.md#add-a-node")
        }
        Err(silence @ Silence::Older) => (
            Warning,
            silence.to_string(),
            "Upgrade the node so that it can be checked",
            "docs/operate/upgrading.md#upgrading",
        ),
        // Only the node itself knows that it is cut off.
        Result::Ok(told) if told.answer.node.as_ref().is_some_and(|own| own.cut_off) => (
            Problem,
            "running, but cannot reach a cluster leader".to_owned(),
            "Check the network, the node's certificate, and that a majority of the other nodes is running",
            "docs/operate/tls.md#troubleshoot-tls-errors",
        ),
        Result::Ok(_) => match node.row.unreached.first() {
            Some(unreached) => (
                Problem,
                format!("unreachable at its advertised address {}: {}", unreached.address, unreached.why),
                "Correct the advertised address",
                "docs/operate/nodes.md#change-a-nodes-addresses",
            ),
            None if node.row.draining == Some(true) => (
                Warning,
                "draining: its replicas are being moved to other nodes".to_owned(),
                "Remove the node when it is empty, or cancel the drain with `meridian node drain --undo`",
                "docs/operate/nodes.md#drain-and-remove-a-node",
            ),
            None => (Ok, "running".to_owned(), "", "docs/operate/nodes.md"),
        },
    };
    let finding = Finding::new(Check::Nodes, verdict, found).at(&node.row.region, node.row.id);
    Some(finding.advise(advice, manual))
}
