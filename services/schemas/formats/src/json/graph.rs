//! A schema as a graph of subschemas, in which a `$ref` is an edge and the differences between drafts are gone.

use std::collections::{BTreeMap, BTreeSet};

use super::keywords::{Bound, Count, Divisor, Types};
use super::pattern::Pattern;

/// The index of a node in its graph.
pub(super) type NodeId = usize;

/// The schemas `true` and `{}`.
pub(super) const ANY: NodeId = 0;
/// The schema `false`.
pub(super) const NEVER: NodeId = 1;

#[derive(Debug)]
pub(super) struct Graph {
    pub(super) nodes: Vec<Node>,
    pub(super) root: NodeId,
}

impl Graph {
    pub(super) fn root(&self) -> Subschema<'_> {
        Subschema { nodes: &self.nodes, id: self.root, node: &self.nodes[self.root] }
    }
}

/// The keywords of a subschema that contain no other subschemas.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Assertions {
    pub(super) types: Types,
    /// The values that `enum` and `const` allow, as canonical text.
    pub(super) values: Option<BTreeSet<String>>,
    pub(super) bounds: Vec<Bound>,
    pub(super) multiple_of: Option<Box<Divisor>>,
    pub(super) length: Count,
    pub(super) pattern: Option<Pattern>,
    /// Compared between versions, but not validated.
    pub(super) format: Option<String>,
    pub(super) item_count: Count,
    pub(super) unique_items: bool,
    pub(super) contains_count: Count,
    /// Whether `unevaluatedItems` skips the items that match `contains`, as it does since 2020-12.
    pub(super) contains_evaluates: bool,
    pub(super) property_count: Count,
    pub(super) required: BTreeSet<String>,
    pub(super) dependent_required: BTreeMap<String, BTreeSet<String>>,
}

/// A subschema, with the keywords of 2020-12.
#[derive(Debug, Default)]
pub(super) struct Node {
    pub(super) assertions: Assertions,
    /// Whether `1.0` is not an integer, as in draft 4.
    pub(super) has_strict_integers: bool,
    pub(super) prefix_items: Vec<NodeId>,
    pub(super) items: Option<NodeId>,
    pub(super) contains: Option<NodeId>,
    pub(super) unevaluated_items: Option<NodeId>,
    pub(super) properties: BTreeMap<String, NodeId>,
    pub(super) pattern_properties: Vec<(Pattern, NodeId)>,
    pub(super) additional_properties: Option<NodeId>,
    pub(super) unevaluated_properties: Option<NodeId>,
    pub(super) property_names: Option<NodeId>,
    pub(super) dependent_schemas: Vec<(String, NodeId)>,
    /// Includes the target of `$ref`.
    pub(super) all_of: Vec<NodeId>,
    pub(super) any_of: Vec<NodeId>,
    pub(super) one_of: Vec<NodeId>,
    pub(super) not: Option<NodeId>,
    /// `if`, `then` and `else`.
    pub(super) conditional: Option<[NodeId; 3]>,
}

/// A keyword's use of a subschema.
#[derive(Clone, Copy)]
pub(super) struct Edge<'a> {
    pub(super) keyword: &'static str,
    /// The property name or pattern, or empty if the keyword has none.
    pub(super) name: &'a str,
    pub(super) target: NodeId,
}

fn unnamed<'a>(keyword: &'static str, targets: &'a [NodeId]) -> impl Iterator<Item = Edge<'a>> {
    targets.iter().map(move |&target| Edge { keyword, name: "", target })
}

/// One property name, or a class of the names that no schema in a comparison lists.
#[derive(Clone, Copy)]
pub(super) enum PropertyName<'a> {
    Exact(&'a str),
    Matching(&'a Pattern),
    /// Names that match none of the writer's patterns.
    Unmatched,
}

impl Node {
    /// Returns the subschemas that apply to the same value as this one.
    pub(super) fn in_place_edges(&self) -> impl Iterator<Item = Edge<'_>> {
        let dependent = self.dependent_schemas.iter();
        unnamed("allOf", &self.all_of)
            .chain(unnamed("anyOf", &self.any_of))
            .chain(unnamed("oneOf", &self.one_of))
            .chain(unnamed("not", self.not.as_slice()))
            .chain(unnamed("if", self.conditional.as_slice().as_flattened()))
            .chain(dependent.map(|(name, target)| Edge {
                keyword: "dependentSchemas",
                name,
                target: *target,
            }))
    }

    /// Returns the subschemas that apply to the value's items and properties.
    pub(super) fn child_edges(&self) -> impl Iterator<Item = Edge<'_>> {
        let properties =
            self.properties.iter().map(|(name, &target)| Edge { keyword: "properties", name, target });
        let patterns = self.pattern_properties.iter().map(|(pattern, target)| Edge {
            keyword: "patternProperties",
            name: &pattern.source,
            target: *target,
        });
        unnamed("prefixItems", &self.prefix_items)
            .chain(unnamed("items", self.items.as_slice()))
            .chain(unnamed("contains", self.contains.as_slice()))
            .chain(unnamed("unevaluatedItems", self.unevaluated_items.as_slice()))
            .chain(properties)
            .chain(patterns)
            .chain(unnamed("additionalProperties", self.additional_properties.as_slice()))
            .chain(unnamed("unevaluatedProperties", self.unevaluated_properties.as_slice()))
            .chain(unnamed("propertyNames", self.property_names.as_slice()))
    }

    pub(super) fn edges(&self) -> impl Iterator<Item = Edge<'_>> {
        self.in_place_edges().chain(self.child_edges())
    }

    /// Whether the node only applies one other subschema, as a `$ref` without other keywords does.
    pub(super) fn is_plain_reference(&self) -> bool {
        self.all_of.len() == 1 && self.edges().nth(1).is_none() && self.assertions == Assertions::default()
    }

    pub(super) fn item_schema(&self, index: usize) -> Option<NodeId> {
        self.prefix_items.get(index).copied().or(self.items)
    }

    /// Returns the subschemas that certainly apply to a property, apart from `unevaluatedProperties`.
    pub(super) fn property_schemas(&self, name: PropertyName<'_>) -> Vec<NodeId> {
        let patterns = self.pattern_properties.iter();
        let mut schemas: Vec<NodeId> = match name {
            PropertyName::Exact(name) => {
                let matching = patterns.filter(|(pattern, _)| pattern.matches(name)).map(|(_, id)| *id);
                self.properties.get(name).copied().into_iter().chain(matching).collect()
            }
            PropertyName::Matching(other) => {
                patterns.filter(|(pattern, _)| pattern == other).map(|(_, id)| *id).collect()
            }
            PropertyName::Unmatched => Vec::new(),
        };
        if schemas.is_empty() && !self.has_overlapping_pattern(name) {
            schemas.extend(self.additional_properties);
        }
        schemas
    }

    /// Whether `name` is a pattern, and some of its names may match one of `patternProperties`.
    pub(super) fn has_overlapping_pattern(&self, name: PropertyName<'_>) -> bool {
        let PropertyName::Matching(other) = name else { return false };
        self.pattern_properties.iter().any(|(pattern, _)| pattern.may_overlap(other))
    }
}

/// A node together with its graph.
#[derive(Clone, Copy)]
pub(super) struct Subschema<'a> {
    nodes: &'a [Node],
    pub(super) id: NodeId,
    pub(super) node: &'a Node,
}

impl Subschema<'_> {
    /// Returns another node of the same graph.
    pub(super) fn at(self, id: NodeId) -> Self {
        Self { nodes: self.nodes, id, node: &self.nodes[id] }
    }

    /// Identifies the node among the nodes of all graphs.
    pub(super) fn address(self) -> usize {
        std::ptr::from_ref(self.node).addr()
    }
}
