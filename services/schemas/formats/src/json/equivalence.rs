//! Decides whether two parts of JSON Schemas are equivalent: they have the same keywords at every level, ignoring
//! annotations.

use std::collections::{HashMap, HashSet};

use super::budget::AnalysisStepBudget;
use super::graph::Subschema;

/// Caches whether two subschemas are equivalent, keyed by their node addresses.
#[derive(Default)]
pub(super) struct EquivalenceCache(HashMap<(usize, usize), bool>);

impl EquivalenceCache {
    pub(super) fn is_equivalent(
        &mut self,
        left: Subschema<'_>,
        right: Subschema<'_>,
        budget: &AnalysisStepBudget,
    ) -> bool {
        // Breadth-first search for a difference. Each pair has the index of the pair that led to it.
        let mut pairs: Vec<(Subschema<'_>, Subschema<'_>, Option<usize>)> = vec![(left, right, None)];
        let mut seen = HashSet::from([(left.node_address(), right.node_address())]);
        let mut next = 0;
        while let Some(&(left, right, _)) = pairs.get(next) {
            let known = self.0.get(&(left.node_address(), right.node_address())).copied();
            if !budget.spend(1) || !known.unwrap_or_else(|| has_same_keywords(left, right, budget)) {
                let mut ancestor = Some(next);
                while let Some((left, right, parent)) = ancestor.map(|index| pairs[index]) {
                    self.0.insert((left.node_address(), right.node_address()), false);
                    ancestor = parent;
                }
                return false;
            }
            if known.is_none() {
                for (left_edge, right_edge) in left.node.edges().zip(right.node.edges()) {
                    let (left, right) =
                        (left.subschema_at(left_edge.target), right.subschema_at(right_edge.target));
                    if seen.insert((left.node_address(), right.node_address())) {
                        pairs.push((left, right, Some(next)));
                    }
                }
            }
            next += 1;
        }
        self.0.extend(seen.into_iter().map(|pair| (pair, true)));
        true
    }

    /// Whether `left` and `right` apply equivalent subschemas. Their own assertions may differ.
    pub(super) fn has_same_subschemas(
        &mut self,
        left: Subschema<'_>,
        right: Subschema<'_>,
        budget: &AnalysisStepBudget,
    ) -> bool {
        has_same_edges(left, right, budget)
            && left.node.assertions.contains_affects_unevaluated_items
                == right.node.assertions.contains_affects_unevaluated_items
            && left.node.edges().zip(right.node.edges()).all(|(left_edge, right_edge)| {
                self.is_equivalent(
                    left.subschema_at(left_edge.target),
                    right.subschema_at(right_edge.target),
                    budget,
                )
            })
    }
}

fn has_same_keywords(left: Subschema<'_>, right: Subschema<'_>, budget: &AnalysisStepBudget) -> bool {
    left.node.assertions == right.node.assertions && has_same_edges(left, right, budget)
}

fn has_same_edges(left: Subschema<'_>, right: Subschema<'_>, budget: &AnalysisStepBudget) -> bool {
    let labels = left
        .node
        .edges()
        .take_while(|_| budget.spend(1))
        .map(|edge| (edge.keyword, edge.property_or_pattern));
    labels.eq(right.node.edges().map(|edge| (edge.keyword, edge.property_or_pattern)))
}
