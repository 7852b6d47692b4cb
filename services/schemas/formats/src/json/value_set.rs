//! The values that a writer may send at one location.
//!
//! A set is described by subschemas that its values match and subschemas that they do not. Every operation may
//! overestimate the set, which can make a compatible change look incompatible, but never the reverse.

use std::collections::{BTreeMap, BTreeSet};

use jsonschema::json::JsonText;

use super::budget::Budget;
use super::evaluate::accepts;
use super::graph::{ANY, Assertions, Edge, NEVER, Node, NodeId, PropertyName, Subschema};
use super::keywords::{Bound, Count, Types};

/// How many levels of properties and unions are searched for a proof that two sets are disjoint.
const MAX_DISJOINT_DEPTH: usize = 4;

#[derive(Clone)]
pub(super) struct ValueSet<'a> {
    pub(super) types: Types,
    /// The subschemas that each value matches, by address. Includes their `allOf` subschemas.
    matched: BTreeMap<usize, Subschema<'a>>,
    /// The subschemas that no value matches, by address.
    excluded: BTreeMap<usize, Subschema<'a>>,
    /// The unions of which one alternative was chosen, by address and keyword.
    chosen: BTreeSet<(usize, &'static str)>,
    /// Whether objects are assumed to have only declared properties.
    is_lenient: bool,
    budget: &'a Budget,
}

impl<'a> ValueSet<'a> {
    pub(super) fn anything(is_lenient: bool, budget: &'a Budget) -> Self {
        let (matched, excluded) = (BTreeMap::new(), BTreeMap::new());
        Self { types: Types::ALL, matched, excluded, chosen: BTreeSet::new(), is_lenient, budget }
    }

    /// Returns all values that match `schema`.
    pub(super) fn of(schema: Subschema<'a>, budget: &'a Budget) -> Self {
        Self::anything(false, budget).matching(schema)
    }

    pub(super) fn matching(mut self, schema: Subschema<'a>) -> Self {
        let mut pending = vec![schema];
        while let Some(schema) = pending.pop().filter(|_| self.budget.spend(1)) {
            if self.matched.insert(schema.address(), schema).is_none() {
                self.types = self.types.and(schema.node.assertions.types);
                pending.extend(schema.node.all_of.iter().map(|&id| schema.at(id)));
                if let Some(id) = schema.node.not {
                    self = self.excluding(schema.at(id));
                }
            }
        }
        self
    }

    pub(super) fn excluding(mut self, schema: Subschema<'a>) -> Self {
        if schema.id == ANY {
            self.types = Types::NONE;
        }
        self.excluded.insert(schema.address(), schema);
        self
    }

    /// Returns the values that have one of `types`.
    pub(super) fn only(&self, types: Types) -> Self {
        self.budget.spend(self.matched.len() + self.excluded.len());
        Self { types: self.types.and(types), ..self.clone() }
    }

    pub(super) fn schemas(&self) -> impl Iterator<Item = Subschema<'a>> {
        self.budget.spend(self.matched.len());
        self.matched.values().copied().take_while(|_| !self.budget.is_exhausted())
    }

    pub(super) fn excluded_schemas(&self) -> impl Iterator<Item = Subschema<'a>> {
        self.excluded.values().copied()
    }

    pub(super) fn assertions(&self) -> impl Iterator<Item = &'a Assertions> {
        self.schemas().map(|schema| &schema.node.assertions)
    }

    /// Returns a key that is equal for two sets only if they have the same description.
    pub(super) fn key(&self) -> Vec<usize> {
        // A `$ref` and its target get the same key, so that a change in a recursive schema is reported once.
        let matched = self.matched.iter().filter(|(_, schema)| !schema.node.is_plain_reference());
        let mut key =
            vec![self.types.0.into(), self.is_lenient.into(), matched.clone().count(), self.excluded.len()];
        key.extend(matched.map(|(address, _)| address).chain(self.excluded.keys()));
        key.extend(self.chosen.iter().map(|(address, keyword)| address + usize::from(*keyword == "oneOf")));
        key
    }

    /// Divides the set by the alternatives of one union. Returns `None` if no union is left.
    pub(super) fn cases(&self) -> Option<impl Iterator<Item = Self>> {
        let (schema, keyword, alternatives) = self
            .schemas()
            .flat_map(|schema| {
                [(schema, "anyOf", &schema.node.any_of), (schema, "oneOf", &schema.node.one_of)]
            })
            .find(|(schema, keyword, alternatives)| {
                !alternatives.is_empty() && !self.chosen.contains(&(schema.address(), *keyword))
            })?;
        let indexes = (0..alternatives.len()).take_while(|_| !self.budget.is_exhausted());
        Some(indexes.map(move |index| {
            let mut case = self.only(Types::ALL).matching(schema.at(alternatives[index]));
            case.chosen.insert((schema.address(), keyword));
            if keyword == "oneOf" && self.budget.spend(alternatives.len()) {
                for &other in alternatives[..index].iter().chain(&alternatives[index + 1..]) {
                    case = case.excluding(schema.at(other));
                }
            }
            case
        }))
    }

    /// Lists the set as JSON text, if it is limited to an `enum`, a `const`, booleans or null.
    pub(super) fn values(&self) -> Option<Vec<&'a str>> {
        let shortest =
            self.assertions().filter_map(|own| own.values.as_ref()).min_by_key(|values| values.len());
        let mut values: Vec<&str> = match shortest {
            Some(values) if self.budget.spend(values.len()) => values.iter().map(String::as_str).collect(),
            None if self.types.without(Types::NULL.or(Types::BOOLEAN)).is_empty() => {
                vec!["null", "true", "false"]
            }
            _ => return None,
        };
        values.retain(|value| self.contains(value));
        Some(values)
    }

    fn contains(&self, json: &str) -> bool {
        self.schemas().all(|schema| accepts(schema, json, self.budget))
            && !self.excluded_schemas().any(|schema| accepts(schema, json, self.budget))
            && JsonText::parse(json.as_bytes())
                .is_ok_and(|value| self.types.intersects(Types::of(value.root())))
    }

    /// Whether every number of the set is within `bound`.
    pub(super) fn is_within(&self, bound: &Bound) -> bool {
        let has_fractions = self.types.intersects(Types::FRACTION);
        let mut bounds = self.assertions().flat_map(|own| &own.bounds);
        bounds.any(|own| own.implies(bound) || !has_fractions && own.for_integers().implies(bound))
    }

    pub(super) fn count(&self, keyword: impl Fn(&Node) -> Count) -> Count {
        self.schemas().map(|schema| keyword(schema.node)).fold(Count::default(), Count::and)
    }

    pub(super) fn required(&self) -> BTreeSet<&'a str> {
        let names = self.assertions().flat_map(|own| &own.required);
        names.take_while(|_| self.budget.spend(1)).map(String::as_str).collect()
    }

    /// Returns the subschemas that may apply to a value, apart from alternatives that were not chosen.
    pub(super) fn possible_schemas(&self) -> Vec<Subschema<'a>> {
        reachable(self.schemas().collect(), self.budget, |schema, edge| {
            !self.chosen.contains(&(schema.address(), edge.keyword))
        })
    }

    /// Returns the subschemas that may evaluate a property, and so exempt it from `unevaluatedProperties` in `schema`.
    pub(super) fn possible_evaluators(&self, schema: Subschema<'a>) -> Vec<Subschema<'a>> {
        reachable(vec![schema], self.budget, |schema, edge| {
            !self.excluded.contains_key(&schema.at(edge.target).address())
        })
    }

    /// Returns the values of the items at `index`.
    pub(super) fn item(&self, index: usize) -> Self {
        let is_lenient = self.is_lenient
            && self.is_only_source(&self.possible_schemas(), |node| node.item_schema(index).is_some());
        let schemas = self.schemas().filter_map(|schema| Some(schema.at(schema.node.item_schema(index)?)));
        schemas.fold(Self::anything(is_lenient, self.budget), Self::matching)
    }

    /// Returns the values of a property. The set is empty if the property is always absent.
    pub(super) fn property(&self, name: PropertyName<'_>) -> Self {
        let mut values = Self::anything(false, self.budget);
        for schema in self.schemas() {
            self.budget.spend(lookup_cost(schema.node));
            let unevaluated = schema.node.unevaluated_properties.filter(|_| {
                !self.possible_evaluators(schema).into_iter().any(|evaluator| {
                    evaluates(evaluator, schema, name) || evaluator.node.has_overlapping_pattern(name)
                })
            });
            for id in schema.node.property_schemas(name).into_iter().chain(unevaluated) {
                values = values.matching(schema.at(id));
            }
        }
        if self.is_lenient {
            let possible = self.possible_schemas();
            // An object without any declared properties is free-form, so it must have others.
            let is_free_form = !matches!(name, PropertyName::Exact(_))
                && possible.iter().all(|schema| schema.node.properties.is_empty());
            if !is_free_form && !possible.iter().any(|schema| declares(schema.node, name)) {
                values.types = Types::NONE;
            }
            values.is_lenient = self
                .is_only_source(&possible, |node| node.property_schemas(name).into_iter().any(constrains));
        }
        values
    }

    /// Whether the subschemas that describe an item or a property are among those that always apply. If not, they may
    /// declare nested properties that [`Self::item`] and [`Self::property`] do not see.
    fn is_only_source(&self, possible: &[Subschema<'a>], describes: impl Fn(&Node) -> bool) -> bool {
        possible.iter().all(|schema| self.matched.contains_key(&schema.address()) || !describes(schema.node))
    }

    /// Returns true only if the sets have no value in common.
    pub(super) fn is_disjoint(&self, other: &Self) -> bool {
        self.is_disjoint_within(other, MAX_DISJOINT_DEPTH)
    }

    fn is_disjoint_within(&self, other: &Self, depth: usize) -> bool {
        let common = self.types.and(other.types);
        if common.is_empty() {
            return true;
        }
        let both_ways = [(self, other), (other, self)];
        if let Some((values, other)) = both_ways.iter().find_map(|(own, other)| Some((own.values()?, other)))
        {
            return !values.iter().any(|value| other.contains(value));
        }
        if depth == 0 || self.budget.is_exhausted() {
            return false;
        }
        let differs_in = |single: Types| match single {
            Types::INTEGER | Types::FRACTION => {
                other.assertions().flat_map(|own| &own.bounds).any(|bound| self.is_within(&bound.negated()))
            }
            Types::OBJECT => self.required().union(&other.required()).any(|name| {
                let name = PropertyName::Exact(name);
                self.property(name).is_disjoint_within(&other.property(name), depth - 1)
            }),
            _ => false,
        };
        common.each().all(differs_in)
            || both_ways.iter().any(|(own, other)| {
                own.cases()
                    .is_some_and(|mut cases| cases.all(|case| case.is_disjoint_within(other, depth - 1)))
            })
    }
}

/// Returns `start` and the subschemas that it applies to the same value through the edges that `follow` selects.
/// Subschemas under `not` are left out.
pub(super) fn reachable<'a>(
    mut start: Vec<Subschema<'a>>,
    budget: &Budget,
    mut follow: impl FnMut(Subschema<'a>, Edge<'a>) -> bool,
) -> Vec<Subschema<'a>> {
    let mut seen = BTreeSet::new();
    let mut found = Vec::new();
    while let Some(schema) = start.pop() {
        if seen.insert(schema.address()) && budget.spend(lookup_cost(schema.node)) {
            found.push(schema);
            let edges = schema.node.in_place_edges().take_while(|_| budget.spend(1));
            let followed = edges.filter(|edge| edge.keyword != "not" && follow(schema, *edge));
            start.extend(followed.map(|edge| schema.at(edge.target)));
        }
    }
    found
}

/// Whether `evaluator`, if it matches, exempts a property from `unevaluatedProperties` in `owner`.
pub(super) fn evaluates(evaluator: Subschema<'_>, owner: Subschema<'_>, name: PropertyName<'_>) -> bool {
    !evaluator.node.property_schemas(name).is_empty()
        || evaluator.id != owner.id && evaluator.node.unevaluated_properties.is_some()
}

/// Returns the steps that it takes to find what a subschema says about one property.
fn lookup_cost(node: &Node) -> usize {
    1 + node.pattern_properties.len() + node.assertions.dependent_required.len()
}

fn constrains(id: NodeId) -> bool {
    id != ANY && id != NEVER
}

/// Whether a subschema mentions a property, or gives a schema to the properties that it does not mention.
pub(super) fn declares(node: &Node, name: PropertyName<'_>) -> bool {
    let is_mentioned = match name {
        PropertyName::Exact(name) => {
            node.properties.contains_key(name)
                || node.assertions.required.contains(name)
                || node.assertions.dependent_required.values().any(|names| names.contains(name))
                || node.pattern_properties.iter().any(|(pattern, _)| pattern.matches(name))
        }
        _ => node.has_overlapping_pattern(name),
    };
    is_mentioned || node.additional_properties.or(node.unevaluated_properties).is_some_and(constrains)
}
