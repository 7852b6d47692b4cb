//! Decides whether two subschemas have the same keywords throughout, apart from annotations.

use std::collections::{HashMap, HashSet};

use super::budget::Budget;
use super::graph::Subschema;

/// Caches the results by the addresses of the two subschemas.
#[derive(Default)]
pub(super) struct Equivalence(HashMap<(usize, usize), bool>);

impl Equivalence {
    pub(super) fn is_same(&mut self, left: Subschema<'_>, right: Subschema<'_>, budget: &Budget) -> bool {
        // Breadth-first search for a difference. Each pair has the index of the pair that led to it.
        let mut pairs: Vec<(Subschema<'_>, Subschema<'_>, Option<usize>)> = vec![(left, right, None)];
        let mut seen = HashSet::from([(left.address(), right.address())]);
        let mut next = 0;
        while let Some(&(left, right, _)) = pairs.get(next) {
            let known = self.0.get(&(left.address(), right.address())).copied();
            if !budget.spend(1) || !known.unwrap_or_else(|| has_same_keywords(left, right, budget)) {
                let mut ancestor = Some(next);
                while let Some((left, right, parent)) = ancestor.map(|index| pairs[index]) {
                    self.0.insert((left.address(), right.address()), false);
                    ancestor = parent;
                }
                return false;
            }
            if known.is_none() {
                for (left_edge, right_edge) in left.node.edges().zip(right.node.edges()) {
                    let (left, right) = (left.at(left_edge.target), right.at(right_edge.target));
                    if seen.insert((left.address(), right.address())) {
                        pairs.push((left, right, Some(next)));
                    }
                }
            }
            next += 1;
        }
        self.0.extend(seen.into_iter().map(|pair| (pair, true)));
        true
    }

    /// Whether both apply the same subschemas, whatever their own assertions are.
    pub(super) fn has_same_subschemas(
        &mut self,
        left: Subschema<'_>,
        right: Subschema<'_>,
        budget: &Budget,
    ) -> bool {
        has_same_edges(left, right, budget)
            && left.node.assertions.contains_evaluates == right.node.assertions.contains_evaluates
            && left.node.edges().zip(right.node.edges()).all(|(left_edge, right_edge)| {
                self.is_same(left.at(left_edge.target), right.at(right_edge.target), budget)
            })
    }
}

fn has_same_keywords(left: Subschema<'_>, right: Subschema<'_>, budget: &Budget) -> bool {
    left.node.assertions == right.node.assertions && has_same_edges(left, right, budget)
}

fn has_same_edges(left: Subschema<'_>, right: Subschema<'_>, budget: &Budget) -> bool {
    let labels = left.node.edges().take_while(|_| budget.spend(1)).map(|edge| (edge.keyword, edge.name));
    labels.eq(right.node.edges().map(|edge| (edge.keyword, edge.name)))
}
