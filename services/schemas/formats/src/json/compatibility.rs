//! Proves that a reader's schema accepts every value of a writer's schema, or reports where the proof fails.

use std::collections::{BTreeSet, HashMap};

use super::budget::Budget;
use super::equivalence::Equivalence;
use super::evaluate::accepts;
use super::graph::{ANY, NEVER, NodeId, PropertyName, Subschema};
use super::keywords::{CHARACTERS, Count, ITEMS, PROPERTIES, Types};
use super::pattern::Pattern;
use super::text::{list_values, path_segment, quote};
use super::value_set::{ValueSet, declares, evaluates, reachable};
use crate::error::Incompatibility;
use crate::source::JsonPolicy;

const MAX_STEPS: usize = 3_000_000;
const MAX_REPORTED: usize = 20;

/// The failures of a proof, with paths relative to the compared location.
type Issues = Vec<Incompatibility>;

pub(super) fn compare(reader: Subschema<'_>, writer: Subschema<'_>, policy: JsonPolicy) -> Issues {
    let budget = Budget::new(MAX_STEPS);
    let values = ValueSet::anything(policy == JsonPolicy::Lenient, &budget).matching(writer);
    let mut comparison = Comparison {
        budget: &budget,
        equivalence: Equivalence::default(),
        results: HashMap::new(),
        assumed: Vec::new(),
    };
    let issues = comparison.check(reader, &values);
    if budget.is_exhausted() {
        let reason = "the schemas are too complex to compare; make the change in smaller steps, or set the \
                      subject's compatibility to NONE";
        return vec![issue("TOO_COMPLEX", reason)];
    }
    issues
}

fn issue(rule: &'static str, reason: impl Into<String>) -> Incompatibility {
    Incompatibility { path: "$".to_owned(), rule, reason: reason.into() }
}

/// Reports a constraint that the reader has and the writer does not guarantee.
fn unmet(rule: &'static str, requirement: impl AsRef<str>) -> Incompatibility {
    let requirement = requirement.as_ref();
    issue(
        rule,
        format!("the reader requires {requirement}, but the writer does not; relax the reader's schema"),
    )
}

fn located(mut issues: Issues, segment: &str) -> Issues {
    for issue in &mut issues {
        issue.path.insert_str(1, segment);
    }
    issues
}

struct Comparison<'a> {
    budget: &'a Budget,
    equivalence: Equivalence,
    /// Results by reader and writer. A comparison that is in progress counts as successful, which ends recursion. That
    /// is sound because every cycle of subschemas descends into the value.
    results: HashMap<Vec<usize>, Issues>,
    /// The keys of the successes in `results`, oldest first. Each may rely on earlier ones.
    assumed: Vec<Vec<usize>>,
}

impl<'a> Comparison<'a> {
    fn check(&mut self, reader: Subschema<'a>, writer: &ValueSet<'a>) -> Issues {
        let budget = self.budget;
        if reader.id == ANY || writer.types.is_empty() || budget.is_exhausted() {
            return Vec::new();
        }
        let mut key = writer.key();
        key.push(reader.address());
        budget.spend(key.len());
        if let Some(issues) = self.results.get(&key) {
            budget.spend(issues.iter().map(|issue| 1 + issue.path.len() / 8).sum());
            return issues.clone();
        }
        if writer.schemas().any(|schema| self.is_same(reader, schema)) {
            return Vec::new();
        }
        let first_dependent = self.assumed.len();
        self.results.insert(key.clone(), Vec::new());
        self.assumed.push(key.clone());
        let mut issues = budget.nested(|| self.check_cases(reader, writer)).unwrap_or_default();
        if !issues.is_empty() {
            issues = first_distinct(issues);
            budget.spend(issues.iter().map(|issue| 10 + issue.path.len() / 8).sum());
            for dependent in self.assumed.drain(first_dependent..) {
                self.results.remove(&dependent);
            }
            self.results.insert(key, issues.clone());
        }
        issues
    }

    fn is_same(&mut self, left: Subschema<'a>, right: Subschema<'a>) -> bool {
        self.equivalence.is_same(left, right, self.budget)
    }

    fn always_matches(&mut self, reader: Subschema<'a>, writer: &ValueSet<'a>) -> bool {
        self.check(reader, writer).is_empty()
    }

    fn is_subset(&mut self, inner: Subschema<'a>, outer: Subschema<'a>, types: Types) -> bool {
        self.always_matches(outer, &ValueSet::of(inner, self.budget).only(types))
    }

    fn never_matches(&mut self, reader: Subschema<'a>, writer: &ValueSet<'a>) -> bool {
        writer.is_disjoint(&ValueSet::of(reader, self.budget))
            || writer.excluded_schemas().any(|excluded| self.is_same(reader, excluded))
            || writer.excluded_schemas().any(|excluded| self.is_subset(reader, excluded, writer.types))
    }

    /// Checks the writer's values one by one, as a whole, or by the alternatives of a union.
    fn check_cases(&mut self, reader: Subschema<'a>, writer: &ValueSet<'a>) -> Issues {
        if let Some(values) = writer.values() {
            return check_values(reader, values, self.budget);
        }
        let issues = self.check_keywords(reader, writer);
        match writer.cases() {
            Some(cases) if !issues.is_empty() => {
                cases.flat_map(|case| self.check(reader, &case)).take(MAX_REPORTED).collect()
            }
            _ => issues,
        }
    }

    fn check_keywords(&mut self, reader: Subschema<'a>, writer: &ValueSet<'a>) -> Issues {
        let mut issues = check_assertions(reader, writer);
        let writer = &writer.only(reader.node.assertions.types);
        if writer.types.intersects(Types::ARRAY) {
            issues.extend(self.check_items(reader, writer));
            issues.extend(self.check_contains(reader, writer));
        }
        if writer.types.intersects(Types::OBJECT) {
            issues.extend(self.check_dependencies(reader, writer));
            issues.extend(self.check_properties(reader, writer));
        }
        for &id in &reader.node.all_of {
            issues.extend(self.check(reader.at(id), writer));
        }
        issues.extend(self.check_union(reader, false, writer));
        issues.extend(self.check_union(reader, true, writer));
        issues.extend(self.check_conditional(reader, writer));
        if reader.node.not.is_some_and(|id| !self.never_matches(reader.at(id), writer)) {
            issues.push(unmet("NOT_CHANGED", "a value that does not match its schema under \"not\""));
        }
        issues
    }

    fn check_union(&mut self, reader: Subschema<'a>, is_one_of: bool, writer: &ValueSet<'a>) -> Issues {
        let alternatives_of = |schema: Subschema<'a>| -> Vec<Subschema<'a>> {
            let ids = if is_one_of { &schema.node.one_of } else { &schema.node.any_of };
            ids.iter().map(|&id| schema.at(id)).collect()
        };
        let alternatives = alternatives_of(reader);
        if alternatives.is_empty()
            || !self.budget.spend(alternatives.len())
            || writer.schemas().map(alternatives_of).any(|own| {
                own.len() == alternatives.len()
                    && own.iter().zip(&alternatives).all(|(a, b)| self.is_same(*a, *b))
            })
        {
            return Vec::new();
        }
        let mut issues = Vec::new();
        let mut unmatched = Types::NONE;
        for single in writer.types.each() {
            let values = writer.only(single);
            if values.values().is_some_and(|values| values.is_empty()) {
                continue;
            }
            let mut candidates = alternatives.clone();
            candidates.retain(|alternative| !values.is_disjoint(&ValueSet::of(*alternative, self.budget)));
            match self.check_candidates(&candidates, is_one_of, &values) {
                Some(closest) => issues.extend(closest),
                None => unmatched = unmatched.or(single),
            }
        }
        if !unmatched.is_empty() {
            let keyword = if is_one_of { "oneOf" } else { "anyOf" };
            let reason = format!(
                "the writer allows {unmatched} that matches no alternative of the reader's {keyword}; add an \
                 alternative for it"
            );
            issues.push(issue("ALTERNATIVE_MISSING", reason));
        }
        issues
    }

    /// Returns the issues of the alternative that has the fewest, or `None` if there is no alternative.
    fn check_candidates(
        &mut self,
        candidates: &[Subschema<'a>],
        is_one_of: bool,
        writer: &ValueSet<'a>,
    ) -> Option<Issues> {
        let mut closest: Option<Issues> = None;
        for (index, &candidate) in candidates.iter().enumerate() {
            let issues = self.check(candidate, writer);
            if issues.is_empty() {
                let mut others = candidates[..index].iter().chain(&candidates[index + 1..]);
                if is_one_of && !others.all(|other| self.never_matches(*other, writer)) {
                    let reason = "a value of the writer may match several alternatives of the reader's oneOf; use \
                                  anyOf, or give each alternative a required property with its own const";
                    return Some(vec![issue("ONE_OF_AMBIGUOUS", reason)]);
                }
                return Some(issues);
            }
            if closest.as_ref().is_none_or(|closest| issues.len() < closest.len()) {
                closest = Some(issues);
            }
        }
        closest
    }

    fn check_conditional(&mut self, reader: Subschema<'a>, writer: &ValueSet<'a>) -> Issues {
        let Some([condition, then, otherwise]) =
            reader.node.conditional.map(|ids| ids.map(|id| reader.at(id)))
        else {
            return Vec::new();
        };
        let mut if_true = writer.only(Types::ALL).matching(condition);
        let mut if_false = writer.only(Types::ALL).excluding(condition);
        for schema in writer.schemas() {
            if let Some([own_condition, own_then, own_otherwise]) = schema.node.conditional
                && self.is_same(condition, schema.at(own_condition))
            {
                if_true = if_true.matching(schema.at(own_then));
                if_false = if_false.matching(schema.at(own_otherwise));
            }
        }
        let mut issues = Vec::new();
        if !self.never_matches(condition, writer) {
            issues.extend(self.check(then, &if_true));
        }
        if !self.always_matches(condition, writer) {
            issues.extend(self.check(otherwise, &if_false));
        }
        for issue in &mut issues {
            issue.reason.insert_str(0, "under a condition (if), ");
        }
        issues
    }

    fn check_items(&mut self, reader: Subschema<'a>, writer: &ValueSet<'a>) -> Issues {
        let node = reader.node;
        // Treating every later item as unevaluated is stricter than the reader is, so avoid it if nothing changed.
        if node.unevaluated_items.is_some()
            && writer
                .schemas()
                .any(|schema| self.equivalence.has_same_subschemas(reader, schema, self.budget))
        {
            return Vec::new();
        }
        let prefix_length = writer
            .schemas()
            .map(|schema| schema.node.prefix_items.len())
            .fold(node.prefix_items.len(), usize::max);
        let max_items = item_count(writer).max;
        let mut issues = Vec::new();
        // The last index stands for all items after the prefixes.
        for index in (0..=prefix_length).take_while(|index| (*index as u64) < max_items) {
            let Some(id) = node.item_schema(index).or(node.unevaluated_items) else { break };
            let mut found = self.check(reader.at(id), &writer.item(index));
            if id == NEVER && !found.is_empty() {
                found = vec![issue(
                    "ITEM_NOT_ALLOWED",
                    "the writer allows this item, but the reader does not; allow it",
                )];
            }
            let segment = if index < prefix_length { format!("[{index}]") } else { "[]".to_owned() };
            issues.extend(located(found, &segment));
        }
        issues
    }

    fn check_contains(&mut self, reader: Subschema<'a>, writer: &ValueSet<'a>) -> Option<Incompatibility> {
        let contains = reader.at(reader.node.contains?);
        let required = reader.node.assertions.contains_count;
        let mut guaranteed = Count { min: 0, max: item_count(writer).max };
        for schema in writer.schemas() {
            let Some(own) = schema.node.contains.map(|id| schema.at(id)) else { continue };
            let count = schema.node.assertions.contains_count;
            if self.is_subset(own, contains, Types::ALL) {
                guaranteed.min = guaranteed.min.max(count.min);
            }
            if self.is_subset(contains, own, Types::ALL) {
                guaranteed.max = guaranteed.max.min(count.max);
            }
        }
        let limit = required.exceeded_by(guaranteed, ITEMS)?;
        Some(unmet("CONTAINS_CHANGED", format!("{limit} to match its schema under \"contains\"")))
    }

    /// Checks the keywords that constrain which properties an object has.
    fn check_dependencies(&mut self, reader: Subschema<'a>, writer: &ValueSet<'a>) -> Issues {
        let node = reader.node;
        let required = writer.required();
        let may_have = |name: &str| !writer.property(PropertyName::Exact(name)).types.is_empty();
        let mut issues = Vec::new();
        for name in node.assertions.required.iter().filter(|name| !required.contains(name.as_str())) {
            if !self.budget.spend(10) {
                break;
            }
            let reason = "the reader requires this property, but the writer may omit it; make it optional";
            issues.extend(located(
                vec![issue("PROPERTY_REQUIRED", reason)],
                &format!(".{}", path_segment(name)),
            ));
        }
        for (name, needed) in node.assertions.dependent_required.iter().filter(|(name, _)| may_have(name)) {
            let is_guaranteed = |other: &String| {
                required.contains(other.as_str())
                    || writer.assertions().any(|own| {
                        own.dependent_required.get(name).is_some_and(|names| names.contains(other))
                    })
            };
            if let Some(missing) = needed.iter().find(|other| !is_guaranteed(other)) {
                let requirement =
                    format!("the property {} whenever {} is present", quote(missing), quote(name));
                issues.push(unmet("DEPENDENCY_ADDED", requirement));
            }
        }
        for (name, id) in node.dependent_schemas.iter().filter(|(name, _)| may_have(name)) {
            let mut values = writer.only(Types::OBJECT);
            for schema in writer.schemas() {
                self.budget.spend(schema.node.dependent_schemas.len());
                for (_, own) in schema.node.dependent_schemas.iter().filter(|(own, _)| own == name) {
                    values = values.matching(schema.at(*own));
                }
            }
            for mut issue in self.check(reader.at(*id), &values) {
                issue.reason.insert_str(0, &format!("if {} is present, ", quote(name)));
                issues.push(issue);
            }
        }
        if let Some(id) = node.property_names {
            let schemas = writer.schemas().filter_map(|schema| Some(schema.at(schema.node.property_names?)));
            let names = schemas.fold(ValueSet::anything(false, self.budget), ValueSet::matching);
            if !self.always_matches(reader.at(id), &names.only(Types::STRING)) {
                issues.push(unmet(
                    "PROPERTY_NAMES_CHANGED",
                    "names that match its schema under \"propertyNames\"",
                ));
            }
        }
        issues
    }

    /// Checks each property that either schema lists, each of the writer's patterns, and then all other names.
    fn check_properties(&mut self, reader: Subschema<'a>, writer: &ValueSet<'a>) -> Issues {
        let (node, budget) = (reader.node, self.budget);
        let evaluators = match node.unevaluated_properties {
            Some(_)
                if writer.schemas().any(|own| self.equivalence.has_same_subschemas(reader, own, budget)) =>
            {
                return Vec::new();
            }
            Some(_) => reachable(vec![reader], budget, |schema, edge| match edge.keyword {
                "anyOf" | "oneOf" => self.always_matches(schema.at(edge.target), &writer.only(Types::OBJECT)),
                keyword => keyword == "allOf",
            }),
            None => Vec::new(),
        };
        let (mut names, patterns) = listed_properties(writer, budget);
        names.extend(node.properties.keys().map(String::as_str));
        let names = names.into_iter().map(PropertyName::Exact);
        let classes = patterns.iter().copied().map(PropertyName::Matching).chain([PropertyName::Unmatched]);
        let mut issues = Vec::new();
        for name in names.chain(classes) {
            if !budget.spend(1 + evaluators.len() + node.pattern_properties.len()) {
                break;
            }
            let mut schemas = reader_property_schemas(reader, name, &patterns);
            if !evaluators.iter().any(|evaluator| evaluates(*evaluator, reader, name)) {
                schemas.extend(node.unevaluated_properties);
            }
            for id in schemas {
                let found = self.check(reader.at(id), &writer.property(name));
                if !found.is_empty() {
                    issues.extend(describe_property(found, reader.at(id), name, writer));
                }
            }
        }
        issues
    }
}

fn first_distinct(issues: Issues) -> Issues {
    let mut distinct = Vec::new();
    for issue in issues {
        if distinct.len() < MAX_REPORTED && !distinct.contains(&issue) {
            distinct.push(issue);
        }
    }
    distinct
}

fn check_values(reader: Subschema<'_>, mut values: Vec<&str>, budget: &Budget) -> Issues {
    values.retain(|value| !accepts(reader, value, budget));
    if values.is_empty() {
        return Vec::new();
    }
    let list = list_values(values.into_iter());
    vec![issue(
        "VALUE_NOT_ALLOWED",
        format!("the writer allows {list}, but the reader does not; relax the reader's schema"),
    )]
}

/// Checks the keywords that involve no other subschemas, for a writer whose values cannot be listed.
fn check_assertions(reader: Subschema<'_>, writer: &ValueSet<'_>) -> Issues {
    let required = &reader.node.assertions;
    let mut issues = Vec::new();
    if !writer.types.without(required.types).is_empty() {
        let (read, written) = (required.types, writer.types);
        let reason =
            format!("the reader expects {read}, but the writer allows {written}; widen the reader's type");
        issues.push(issue("TYPE_NARROWED", reason));
    }
    let writer = writer.only(required.types);
    if let Some(values) = required.values.as_ref().filter(|_| !writer.types.is_empty()) {
        issues
            .push(unmet("ENUM_ADDED", format!("one of {}", list_values(values.iter().map(String::as_str)))));
    }
    if writer.types.intersects(Types::NUMBER) {
        let exceeded = required.bounds.iter().filter(|bound| !writer.is_within(bound));
        issues.extend(exceeded.map(|bound| unmet("RANGE_NARROWED", bound.to_string())));
        if let Some(divisor) = &required.multiple_of {
            let one = (!writer.types.intersects(Types::FRACTION)).then(|| serde_json::Number::from(1));
            let own = writer.assertions().filter_map(|own| Some(own.multiple_of.as_ref()?.number.clone()));
            if !own.chain(one).any(|number| number == divisor.number || divisor.divides(&number)) {
                issues.push(unmet("MULTIPLE_OF_CHANGED", format!("a multiple of {}", divisor.number)));
            }
        }
    }
    let mut exceeded = Vec::new();
    if writer.types.intersects(Types::STRING) {
        exceeded.extend(required.length.exceeded_by(writer.count(|node| node.assertions.length), CHARACTERS));
        if let Some(pattern) = &required.pattern
            && !writer.assertions().any(|own| own.pattern == required.pattern)
        {
            issues.push(unmet("PATTERN_CHANGED", format!("the pattern {}", quote(&pattern.source))));
        }
        if let Some(format) = &required.format
            && !writer.assertions().any(|own| own.format == required.format)
        {
            issues.push(unmet("STRING_FORMAT_CHANGED", format!("the format {}", quote(format))));
        }
    }
    if writer.types.intersects(Types::ARRAY) {
        let count = item_count(&writer);
        exceeded.extend(required.item_count.exceeded_by(count, ITEMS));
        if required.unique_items && count.max > 1 && !writer.assertions().any(|own| own.unique_items) {
            issues.push(unmet("UNIQUE_ITEMS_ADDED", "unique items"));
        }
    }
    if writer.types.intersects(Types::OBJECT) {
        let mut count = writer.count(|node| node.assertions.property_count);
        count.min = count.min.max(writer.required().len() as u64);
        exceeded.extend(required.property_count.exceeded_by(count, PROPERTIES));
    }
    issues.extend(exceeded.into_iter().map(|limit| unmet("SIZE_NARROWED", limit)));
    issues
}

fn item_count(writer: &ValueSet<'_>) -> Count {
    writer.count(|node| {
        let max = if node.items == Some(NEVER) { node.prefix_items.len() as u64 } else { u64::MAX };
        node.assertions.item_count.and(Count { min: 0, max })
    })
}

/// Returns the property names and the patterns that can influence the values of the writer's properties.
fn listed_properties<'a>(writer: &ValueSet<'a>, budget: &Budget) -> (BTreeSet<&'a str>, Vec<&'a Pattern>) {
    let mut schemas = writer.possible_schemas();
    for schema in writer.schemas().filter(|schema| schema.node.unevaluated_properties.is_some()) {
        schemas.extend(writer.possible_evaluators(schema));
    }
    let mut names = BTreeSet::new();
    let mut patterns = Vec::new();
    for node in schemas.iter().map(|schema| schema.node) {
        let dependent = node.assertions.dependent_required.values().flatten();
        let own = node.properties.keys().chain(&node.assertions.required).chain(dependent);
        names.extend(own.take_while(|_| budget.spend(1)).map(String::as_str));
        patterns.extend(node.pattern_properties.iter().map(|(pattern, _)| pattern));
    }
    patterns.sort_by(|a, b| a.source.cmp(&b.source));
    patterns.dedup();
    (names, patterns)
}

/// Returns the reader's subschemas that may apply to a property. A pattern that the writer also has is checked only with
/// the names that match it.
fn reader_property_schemas(
    reader: Subschema<'_>,
    name: PropertyName<'_>,
    writer_patterns: &[&Pattern],
) -> Vec<NodeId> {
    let node = reader.node;
    let matched = match name {
        PropertyName::Exact(_) => return node.property_schemas(name),
        PropertyName::Matching(pattern) => Some(pattern),
        PropertyName::Unmatched => None,
    };
    let mut schemas = Vec::new();
    let mut additional = node.additional_properties;
    for (pattern, id) in &node.pattern_properties {
        if matched == Some(pattern) {
            schemas.push(*id);
            additional = None;
        } else if writer_patterns.binary_search_by(|own| own.source.cmp(&pattern.source)).is_err()
            && matched.is_none_or(|matched| matched.may_overlap(pattern))
        {
            schemas.push(*id);
        }
    }
    schemas.extend(additional);
    schemas
}

/// Adds a property to the paths of its issues, or replaces them if the whole property was added or removed.
fn describe_property(
    found: Issues,
    schema: Subschema<'_>,
    name: PropertyName<'_>,
    writer: &ValueSet<'_>,
) -> Issues {
    let is_declared = writer.schemas().any(|own| declares(own.node, name));
    let issues = match name {
        PropertyName::Exact(_) if schema.id == NEVER => vec![issue(
            "PROPERTY_NOT_ALLOWED",
            "the writer allows this property, but the reader does not; declare it, or allow additional properties",
        )],
        PropertyName::Exact(_) if !is_declared => vec![issue(
            "PROPERTY_ADDED_TO_OPEN_MODEL",
            "the reader constrains this property, but the writer does not declare it and may send any value; use \
             the lenient compatibility policy, or set additionalProperties to false in the writer's schema",
        )],
        _ if schema.id == NEVER => vec![issue(
            "ADDITIONAL_PROPERTIES_REMOVED",
            "the writer allows additional properties, but the reader does not; allow them",
        )],
        _ => found,
    };
    match name {
        PropertyName::Exact(name) => located(issues, &format!(".{}", path_segment(name))),
        _ => located(issues, ".*"),
    }
}
