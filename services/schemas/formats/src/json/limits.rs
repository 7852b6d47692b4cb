//! Refuses schemas whose validation could loop, take exponential time or overflow the stack.

use super::graph::{NodeId, SchemaGraph};
use crate::error::SchemaError;

/// Maximum number of subschemas that one subschema applies to the same value, counting repetitions.
const MAX_SUBSCHEMAS_PER_VALUE: usize = 10_000;
/// Maximum number of nested subschemas that validating a payload may pass through.
pub(super) const MAX_EVALUATION_DEPTH: usize = 1_200;
/// Maximum nesting depth of a payload. The JSON parser rejects deeper payloads.
pub(super) const MAX_PAYLOAD_DEPTH: usize = 127;

pub(super) fn check_graph_limits(graph: &SchemaGraph) -> Result<(), SchemaError> {
    let in_place: Vec<Vec<NodeId>> = graph
        .nodes
        .iter()
        .map(|node| node.edges_applied_to_same_value().map(|edge| edge.target).collect())
        .collect();
    let order = reverse_topological_order(&in_place).ok_or_else(|| {
        SchemaError(
            "a $ref cycle applies a schema to the same value forever; a recursive $ref must be inside \
             properties or items"
                .to_owned(),
        )
    })?;

    let mut fan_out = vec![0; in_place.len()];
    for &id in &order {
        fan_out[id] = in_place[id].iter().fold(1, |sum: usize, &target| sum.saturating_add(fan_out[target]));
        if fan_out[id] > MAX_SUBSCHEMAS_PER_VALUE {
            return Err(SchemaError(format!(
                "the schema applies more than {MAX_SUBSCHEMAS_PER_VALUE} subschemas to one value; use fewer nested allOf, \
                 anyOf, oneOf and $ref"
            )));
        }
    }

    // Compute the deepest possible evaluation. Each iteration accounts for one more level of nesting in the payload.
    let children: Vec<Vec<NodeId>> =
        graph.nodes.iter().map(|node| node.child_edges().map(|edge| edge.target).collect()).collect();
    let mut depths = vec![0; in_place.len()];
    for _ in 0..=MAX_PAYLOAD_DEPTH {
        let previous = depths.clone();
        for &id in &order {
            let same_value = in_place[id].iter().map(|&target| depths[target]);
            let nested = children[id].iter().map(|&target| previous[target]);
            depths[id] = 1 + same_value.chain(nested).max().unwrap_or(0);
        }
        if depths[graph.root] > MAX_EVALUATION_DEPTH {
            return Err(SchemaError(format!(
                "validating a payload could pass through more than {MAX_EVALUATION_DEPTH} nested subschemas; \
                 shorten the chains of $ref, allOf, anyOf and oneOf"
            )));
        }
        if depths == previous {
            break;
        }
    }
    Ok(())
}

/// Orders nodes so that each comes after its targets. Returns `None` if there is a cycle.
fn reverse_topological_order(targets: &[Vec<NodeId>]) -> Option<Vec<NodeId>> {
    let mut incoming = vec![0_usize; targets.len()];
    for &target in targets.iter().flatten() {
        incoming[target] += 1;
    }
    let mut ready: Vec<NodeId> = (0..targets.len()).filter(|&id| incoming[id] == 0).collect();
    let mut order = Vec::with_capacity(targets.len());
    while let Some(id) = ready.pop() {
        order.push(id);
        for &target in &targets[id] {
            incoming[target] -= 1;
            if incoming[target] == 0 {
                ready.push(target);
            }
        }
    }
    order.reverse();
    (order.len() == targets.len()).then_some(order)
}
