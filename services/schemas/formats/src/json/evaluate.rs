//! Evaluates a subschema within a budget, to describe why a payload is invalid or to test a value of an `enum`.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashSet};

use jsonschema::json::{Array as _, JsonText, JsonTextNode, Node as _, Object as _};
use serde_json::Value;

use super::budget::Budget;
use super::graph::{NEVER, NodeId, PropertyName, Subschema};
use super::keywords::{CHARACTERS, Count, ITEMS, PROPERTIES, Types, canonical_text};
use super::text::{list_values, path_segment, quote};
use crate::error::Violation;

/// Bytes of text that are processed in one step of a budget.
const BYTES_PER_STEP: usize = 32;

/// Returns the first violation, or `None` if there is none or the search takes too long.
pub(super) fn find_violation(
    schema: Subschema<'_>,
    value: JsonTextNode<'_>,
    bytes: usize,
) -> Option<Violation> {
    let budget = Budget::new(100_000 + 4 * bytes);
    let failure = Evaluator(&budget).check_value(schema, value).err()?;
    (!budget.is_exhausted()).then_some(failure.violation)
}

pub(super) fn accepts(schema: Subschema<'_>, json: &str, budget: &Budget) -> bool {
    budget.spend(json.len() / BYTES_PER_STEP)
        && JsonText::parse(json.as_bytes())
            .is_ok_and(|document| Evaluator(budget).check_value(schema, document.root()).is_ok())
}

struct Failure {
    violation: Violation,
    /// Whether the value is of another kind altogether, so that this failure does not explain why a union rejects it.
    is_mismatch: bool,
}

type Outcome = Result<(), Failure>;

fn expected(expectation: impl AsRef<str>) -> Failure {
    Failure { violation: Violation::new(format!("expected {}", expectation.as_ref())), is_mismatch: false }
}

fn mismatch(expectation: impl AsRef<str>) -> Failure {
    Failure { is_mismatch: true, ..expected(expectation) }
}

fn check_count(allowed: Count, actual: usize, unit: [&str; 2]) -> Outcome {
    allowed.exceeded_by(Count::exactly(actual), unit).map_or(Ok(()), |limit| Err(expected(limit)))
}

type Members<'v> = BTreeMap<Cow<'v, str>, JsonTextNode<'v>>;

/// In its methods, `evaluated` collects the positions of the items or members that a subschema was applied to.
#[derive(Clone, Copy)]
struct Evaluator<'b>(&'b Budget);

impl Evaluator<'_> {
    fn spend(self, steps: usize) -> Outcome {
        if self.0.spend(steps) { Ok(()) } else { Err(expected("a simpler value")) }
    }

    fn check_value(self, schema: Subschema<'_>, value: JsonTextNode<'_>) -> Outcome {
        self.check(schema, value, &mut Vec::new())
    }

    /// Extends `evaluated` only if the value is valid.
    fn check(self, schema: Subschema<'_>, value: JsonTextNode<'_>, evaluated: &mut Vec<usize>) -> Outcome {
        let mut own = Vec::new();
        let outcome = self.0.nested(|| {
            self.check_assertions(schema, value)?;
            if let Some(object) = value.as_object() {
                self.check_object(schema, value, &object.members().collect::<Members<'_>>(), &mut own)
            } else if let Some(array) = value.as_array() {
                self.check_array(schema, value, &array.elements().collect::<Vec<_>>(), &mut own)
            } else {
                self.check_combinators(schema, value, &mut own)
            }
        });
        outcome.unwrap_or_else(|| self.spend(1))?;
        evaluated.append(&mut own);
        Ok(())
    }

    fn check_assertions(self, schema: Subschema<'_>, value: JsonTextNode<'_>) -> Outcome {
        let assertions = &schema.node.assertions;
        let number = value.as_number();
        let is_float =
            schema.node.has_strict_integers && number.as_ref().is_some_and(|number| number.is_f64());
        if !assertions.types.intersects(if is_float { Types::FRACTION } else { Types::of(value) }) {
            return Err(mismatch(assertions.types.to_string()));
        }
        if let Some(values) = &assertions.values {
            let text = canonical_text(value.to_value().into_owned());
            self.spend(text.len() / 4)?;
            if !values.contains(&text) {
                let list = list_values(values.iter().map(String::as_str));
                return Err(mismatch(if values.len() == 1 { list } else { format!("one of {list}") }));
            }
        }
        if let Some(number) = &number {
            if let Some(bound) = assertions.bounds.iter().find(|bound| !bound.allows(number)) {
                return Err(expected(bound.to_string()));
            }
            if let Some(divisor) = assertions.multiple_of.as_ref().filter(|divisor| !divisor.divides(number))
            {
                return Err(expected(format!("a multiple of {}", divisor.number)));
            }
        }
        if let Some(string) = value.as_string() {
            self.spend(string.len() / BYTES_PER_STEP)?;
            check_count(assertions.length, string.chars().count(), CHARACTERS)?;
            if let Some(pattern) = assertions.pattern.as_ref().filter(|pattern| !pattern.matches(&string)) {
                return Err(expected(format!(
                    "a string that matches the pattern {}",
                    quote(&pattern.source)
                )));
            }
        }
        Ok(())
    }

    fn check_combinators(
        self,
        schema: Subschema<'_>,
        value: JsonTextNode<'_>,
        evaluated: &mut Vec<usize>,
    ) -> Outcome {
        let node = schema.node;
        for &id in &node.all_of {
            self.check(schema.at(id), value, evaluated)?;
        }
        self.count_matches(schema, &node.any_of, value, evaluated)?;
        if self.count_matches(schema, &node.one_of, value, evaluated)? > 1 {
            return Err(expected("a value that matches only one alternative of oneOf"));
        }
        if node.not.is_some_and(|id| self.check_value(schema.at(id), value).is_ok()) {
            return Err(expected("a value that does not match the schema under \"not\""));
        }
        let Some([condition, then, otherwise]) = node.conditional else { return Ok(()) };
        let holds = self.check(schema.at(condition), value, evaluated).is_ok();
        self.check(schema.at(if holds { then } else { otherwise }), value, evaluated)
    }

    /// Counts the matching alternatives of a union. Fails if it has alternatives and none matches.
    fn count_matches(
        self,
        schema: Subschema<'_>,
        alternatives: &[NodeId],
        value: JsonTextNode<'_>,
        evaluated: &mut Vec<usize>,
    ) -> Result<usize, Failure> {
        let mut failures = Vec::new();
        for &id in alternatives {
            self.spend(1)?;
            failures.extend(self.check(schema.at(id), value, evaluated).err());
        }
        if alternatives.is_empty() || failures.len() < alternatives.len() {
            return Ok(alternatives.len() - failures.len());
        }
        Err(union_failure(failures))
    }

    fn check_array(
        self,
        schema: Subschema<'_>,
        value: JsonTextNode<'_>,
        items: &[JsonTextNode<'_>],
        evaluated: &mut Vec<usize>,
    ) -> Outcome {
        let (node, assertions) = (schema.node, &schema.node.assertions);
        self.spend(items.len())?;
        check_count(assertions.item_count, items.len(), ITEMS)?;
        if assertions.unique_items && value.as_array().is_some_and(|array| !array.is_unique()) {
            return Err(expected("unique items"));
        }
        let mut contained = 0;
        for (index, &item) in items.iter().enumerate() {
            if let Some(id) = node.item_schema(index) {
                self.check_item(schema.at(id), index, item)?;
                evaluated.push(index);
            }
            if node.contains.is_some_and(|id| self.check_value(schema.at(id), item).is_ok()) {
                contained += 1;
                evaluated.extend(assertions.contains_evaluates.then_some(index));
            }
        }
        let unit = ["item that matches \"contains\"", "items that match \"contains\""];
        check_count(assertions.contains_count, contained, unit)?;
        self.check_combinators(schema, value, evaluated)?;
        if let Some(id) = node.unevaluated_items {
            for index in take_unevaluated(evaluated, items.len()) {
                self.check_item(schema.at(id), index, items[index])?;
            }
        }
        Ok(())
    }

    fn check_item(self, schema: Subschema<'_>, index: usize, item: JsonTextNode<'_>) -> Outcome {
        let outcome = if schema.id == NEVER {
            Err(expected("no item at this position"))
        } else {
            self.check_value(schema, item)
        };
        outcome.map_err(|failure| Failure { violation: failure.violation.in_item(index), is_mismatch: false })
    }

    fn check_object(
        self,
        schema: Subschema<'_>,
        value: JsonTextNode<'_>,
        members: &Members<'_>,
        evaluated: &mut Vec<usize>,
    ) -> Outcome {
        let node = schema.node;
        self.check_property_names(schema, members)?;
        for (index, (name, &member)) in members.iter().enumerate() {
            self.spend((1 + node.pattern_properties.len()) * (1 + name.len() / BYTES_PER_STEP))?;
            for id in node.property_schemas(PropertyName::Exact(name)) {
                self.check_member(schema.at(id), name, member)?;
                evaluated.push(index);
            }
        }
        for (name, id) in &node.dependent_schemas {
            if members.contains_key(name.as_str()) {
                self.check(schema.at(*id), value, evaluated)?;
            }
        }
        self.check_combinators(schema, value, evaluated)?;
        if let Some(id) = node.unevaluated_properties {
            let members: Vec<_> = members.iter().collect();
            for index in take_unevaluated(evaluated, members.len()) {
                self.check_member(schema.at(id), members[index].0, *members[index].1)?;
            }
        }
        Ok(())
    }

    /// Checks which properties an object has, after the constants that select an alternative of a union.
    fn check_property_names(self, schema: Subschema<'_>, members: &Members<'_>) -> Outcome {
        let (node, assertions) = (schema.node, &schema.node.assertions);
        self.spend(members.len() + assertions.required.len() + node.dependent_schemas.len())?;
        for (name, &member) in members {
            if let Some(property) = node.properties.get(&**name).map(|&id| schema.at(id))
                && property.node.assertions.values.as_ref().is_some_and(|values| values.len() == 1)
            {
                self.check_member(property, name, member)
                    .map_err(|failure| Failure { is_mismatch: true, ..failure })?;
            }
        }
        let is_missing = |name: &&String| !members.contains_key(name.as_str());
        if let Some(name) = assertions.required.iter().find(is_missing) {
            return Err(expected(format!("the required property {}", quote(name))));
        }
        check_count(assertions.property_count, members.len(), PROPERTIES)?;
        for name in members.keys() {
            if let Some(missing) =
                assertions.dependent_required.get(&**name).and_then(|names| names.iter().find(is_missing))
            {
                return Err(expected(format!(
                    "the property {}, which {} requires",
                    quote(missing),
                    quote(name)
                )));
            }
            if let Some(id) = node.property_names
                && !accepts(schema.at(id), &Value::from(&**name).to_string(), self.0)
            {
                let violation = expected("a name that matches \"propertyNames\"").violation;
                return Err(Failure {
                    violation: violation.in_field(&path_segment(name)),
                    is_mismatch: false,
                });
            }
        }
        Ok(())
    }

    fn check_member(self, schema: Subschema<'_>, name: &str, member: JsonTextNode<'_>) -> Outcome {
        let outcome = if schema.id == NEVER {
            Err(expected("no property with this name"))
        } else {
            self.check_value(schema, member)
        };
        outcome.map_err(|failure| Failure {
            violation: failure.violation.in_field(&path_segment(name)),
            is_mismatch: false,
        })
    }
}

/// Returns the positions below `count` that are not in `evaluated`, and adds them to it.
fn take_unevaluated(evaluated: &mut Vec<usize>, count: usize) -> Vec<usize> {
    let known: HashSet<usize> = std::mem::replace(evaluated, (0..count).collect()).into_iter().collect();
    (0..count).filter(|index| !known.contains(index)).collect()
}

/// Combines the failures of all alternatives of a union, preferring those that the value was probably meant for.
fn union_failure(mut failures: Vec<Failure>) -> Failure {
    const MAX_LISTED: usize = 5;
    let count = failures.len();
    let is_mismatch = failures.iter().all(|failure| failure.is_mismatch);
    failures.retain(|failure| failure.is_mismatch == is_mismatch);
    // A wrong discriminator is more telling than an alternative of another type.
    if is_mismatch && failures.iter().any(|failure| failure.violation.path != "$") {
        failures.retain(|failure| failure.violation.path != "$");
    }
    failures.dedup_by(|a, b| a.violation == b.violation);
    let path = failures[0].violation.path.clone();
    let reasons: Vec<&str> =
        failures.iter().map(|failure| failure.violation.reason.trim_start_matches("expected ")).collect();
    let reason = format!("expected {}", reasons.join(" or "));
    let is_short = reasons.len() == 1 || reasons.len() <= MAX_LISTED && reason.len() <= 500;
    let violation = if is_short && failures.iter().all(|failure| failure.violation.path == path) {
        Violation { path, reason }
    } else {
        Violation::new(format!("expected a value that matches one of {count} alternatives"))
    };
    Failure { violation, is_mismatch }
}
