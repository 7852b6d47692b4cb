//! Builds the graph of subschemas that represents a JSON Schema, from the schema's JSON documents.
//!
//! The documents have not been checked against their meta-schemas yet, so a malformed keyword is ignored here.

use std::cmp::Ordering;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use jsonschema::{Draft, Registry, Uri};
use serde_json::{Map, Value};

use super::graph::{ACCEPT_ALL_NODE, Assertions, NodeId, REJECT_ALL_NODE, SchemaGraph, SchemaNode};
use super::keywords::{CountRange, Divisor, JsonTypeSet, NumericBound, canonical_json_text};
use super::pattern::PatternCache;
use super::references::{ROOT_URI, draft_of, reference_error};
use super::text::quote_for_error;
use crate::error::SchemaError;

/// Maximum number of subschemas that a schema uses, including those of its dependencies.
const MAX_SUBSCHEMAS: usize = 50_000;
/// Maximum nesting depth of subschemas between two `$ref`s. The validator compiles several such chains on one stack.
pub(super) const MAX_NESTING_DEPTH_WITHOUT_REF: usize = 32;

pub(super) fn build_graph<'r>(registry: &'r Registry<'r>) -> Result<SchemaGraph, SchemaError> {
    let never = SchemaNode {
        assertions: Assertions { allowed_types: JsonTypeSet::NONE, ..Assertions::default() },
        ..SchemaNode::default()
    };
    let mut builder = GraphBuilder {
        registry,
        nodes: vec![SchemaNode::default(), never],
        node_ids: HashMap::new(),
        unbuilt_subschemas: Vec::new(),
        patterns: PatternCache::default(),
    };
    let root = builder.resolve("#", &jsonschema::uri::from_str(ROOT_URI).map_err(reference_error)?)?;
    while let Some((id, source)) = builder.unbuilt_subschemas.pop() {
        builder.nodes[id] = builder.build_node(&source)?;
    }
    builder.nodes.shrink_to_fit();
    Ok(SchemaGraph { nodes: builder.nodes, root })
}

/// A subschema in its document.
struct SubschemaSource<'r> {
    contents: &'r Value,
    base_uri: Arc<Uri<String>>,
    draft: Draft,
    /// Number of enclosing subschemas since the last `$ref`.
    depth_since_last_ref: usize,
}

impl<'r> SubschemaSource<'r> {
    /// Returns a keyword's value, unless the draft does not have the keyword.
    fn get(&self, keyword: &str) -> Option<&'r Value> {
        self.contents.get(keyword).filter(|_| self.draft.is_known_keyword(keyword))
    }

    fn object_entries_of(&self, keyword: &str) -> impl Iterator<Item = (&'r String, &'r Value)> + use<'r> {
        self.get(keyword).and_then(Value::as_object).into_iter().flat_map(Map::iter)
    }

    fn count_range(&self, min_keyword: &str, max_keyword: &str) -> CountRange {
        let read = |keyword: &str| {
            let limit = self.get(keyword)?;
            limit.as_u64().or(limit.as_f64().map(|float| float as u64))
        };
        CountRange { min: read(min_keyword).unwrap_or(0), max: read(max_keyword).unwrap_or(u64::MAX) }
    }

    fn allowed_types(&self) -> JsonTypeSet {
        match self.get("type") {
            Some(Value::String(name)) => JsonTypeSet::from_name(name),
            Some(Value::Array(names)) => names
                .iter()
                .filter_map(Value::as_str)
                .map(JsonTypeSet::from_name)
                .fold(JsonTypeSet::NONE, JsonTypeSet::union),
            _ => JsonTypeSet::ALL,
        }
    }

    /// Returns the values that both `enum` and `const` allow.
    fn allowed_values(&self) -> Option<BTreeSet<String>> {
        let canonical = |values: &[Value]| -> BTreeSet<String> {
            values.iter().cloned().map(canonical_json_text).collect()
        };
        let listed = self.get("enum").and_then(Value::as_array).map(|values| canonical(values));
        let constant = self.get("const").map(|value| canonical(std::slice::from_ref(value)));
        listed.into_iter().chain(constant).reduce(|listed, constant| &listed & &constant)
    }

    fn numeric_bounds(&self) -> Vec<NumericBound> {
        let mut bounds = Vec::new();
        for (inclusive, exclusive, allowed_side_of_limit) in [
            ("minimum", "exclusiveMinimum", Ordering::Greater),
            ("maximum", "exclusiveMaximum", Ordering::Less),
        ] {
            if let Some(Value::Number(limit)) = self.get(inclusive) {
                let is_exclusive = self.get(exclusive) == Some(&Value::Bool(true));
                bounds.push(NumericBound { limit: limit.clone(), allowed_side_of_limit, is_exclusive });
            }
            if let Some(Value::Number(limit)) = self.get(exclusive).filter(|_| self.draft != Draft::Draft4) {
                bounds.push(NumericBound { limit: limit.clone(), allowed_side_of_limit, is_exclusive: true });
            }
        }
        bounds
    }
}

fn string_set_from_array(list: &Value) -> BTreeSet<String> {
    list.as_array().into_iter().flatten().filter_map(Value::as_str).map(str::to_owned).collect()
}

struct GraphBuilder<'r> {
    registry: &'r Registry<'r>,
    nodes: Vec<SchemaNode>,
    node_ids: HashMap<*const Value, NodeId>,
    /// Subschemas that have an id, but whose node is still empty.
    unbuilt_subschemas: Vec<(NodeId, SubschemaSource<'r>)>,
    patterns: PatternCache,
}

impl<'r> GraphBuilder<'r> {
    fn add_subschema(&mut self, source: SubschemaSource<'r>) -> Result<NodeId, SchemaError> {
        if source.contents.as_object().is_none_or(Map::is_empty) {
            return Ok(if source.contents.as_bool() == Some(false) {
                REJECT_ALL_NODE
            } else {
                ACCEPT_ALL_NODE
            });
        }
        if source.depth_since_last_ref > MAX_NESTING_DEPTH_WITHOUT_REF {
            return Err(SchemaError(format!(
                "subschemas are nested more than {MAX_NESTING_DEPTH_WITHOUT_REF} levels deep; move nested parts to \
                 definitions, and use $ref"
            )));
        }
        let id = *self.node_ids.entry(std::ptr::from_ref(source.contents)).or_insert(self.nodes.len());
        if id == MAX_SUBSCHEMAS {
            return Err(SchemaError(format!(
                "the schema has more than {MAX_SUBSCHEMAS} subschemas; share repeated parts with $ref"
            )));
        }
        if id == self.nodes.len() {
            self.nodes.push(SchemaNode::default());
            self.unbuilt_subschemas.push((id, source));
        }
        Ok(id)
    }

    fn resolve(&mut self, reference: &str, base_uri: &Uri<String>) -> Result<NodeId, SchemaError> {
        let resolved = self.registry.resolver(base_uri.clone()).lookup(reference).map_err(reference_error)?;
        let (contents, resolver, draft) = resolved.into_inner();
        if !contents.is_object() && !contents.is_boolean() {
            return Err(SchemaError(format!(
                "invalid $ref {}: expected it to point to a schema",
                quote_for_error(reference)
            )));
        }
        self.add_subschema(SubschemaSource {
            contents,
            base_uri: resolver.base_uri(),
            draft: draft_of(contents, draft)?,
            depth_since_last_ref: 0,
        })
    }

    fn add_child(
        &mut self,
        parent: &SubschemaSource<'r>,
        contents: &'r Value,
    ) -> Result<NodeId, SchemaError> {
        let draft = draft_of(contents, parent.draft)?;
        let base_uri = match draft.create_resource_ref(contents).id() {
            Some(id) => self.registry.resolve_uri(&parent.base_uri.borrow(), id).map_err(reference_error)?,
            None => Arc::clone(&parent.base_uri),
        };
        self.add_subschema(SubschemaSource {
            contents,
            base_uri,
            draft,
            depth_since_last_ref: parent.depth_since_last_ref + 1,
        })
    }

    fn add_keyword_subschema(
        &mut self,
        source: &SubschemaSource<'r>,
        keyword: &str,
    ) -> Result<Option<NodeId>, SchemaError> {
        source.get(keyword).map(|contents| self.add_child(source, contents)).transpose()
    }

    fn add_keyword_subschemas(
        &mut self,
        source: &SubschemaSource<'r>,
        keyword: &str,
    ) -> Result<Vec<NodeId>, SchemaError> {
        let list = source.get(keyword).and_then(Value::as_array);
        list.into_iter().flatten().map(|contents| self.add_child(source, contents)).collect()
    }

    fn build_node(&mut self, source: &SubschemaSource<'r>) -> Result<SchemaNode, SchemaError> {
        let mut node = SchemaNode::default();
        if let Some(reference) = source.get("$ref").and_then(Value::as_str) {
            node.all_of.push(self.resolve(reference, &source.base_uri)?);
            // Draft 7 and earlier ignore the other keywords of a schema that has `$ref`.
            if source.draft <= Draft::Draft7 {
                return Ok(node);
            }
        }
        for keyword in ["$dynamicRef", "$recursiveRef"] {
            if source.get(keyword).is_some() {
                return Err(SchemaError(format!("{keyword} is not supported; use $ref")));
            }
        }
        let pattern = source.get("pattern").and_then(Value::as_str);
        let divisor = source.get("multipleOf").and_then(Value::as_number);
        node.requires_integer_syntax = source.draft == Draft::Draft4;
        node.assertions = Assertions {
            allowed_types: source.allowed_types(),
            allowed_values: source.allowed_values(),
            bounds: source.numeric_bounds(),
            multiple_of: divisor.map(|divisor| Box::new(Divisor::new(divisor.clone()))),
            string_length: source.count_range("minLength", "maxLength"),
            pattern: pattern.map(|pattern| self.patterns.compile(pattern)).transpose()?,
            format: source.get("format").and_then(Value::as_str).map(str::to_owned),
            item_count: source.count_range("minItems", "maxItems"),
            unique_items: source.get("uniqueItems") == Some(&Value::Bool(true)),
            property_count: source.count_range("minProperties", "maxProperties"),
            required_properties: source.get("required").map(string_set_from_array).unwrap_or_default(),
            ..Assertions::default()
        };
        node.all_of.extend(self.add_keyword_subschemas(source, "allOf")?);
        node.any_of = self.add_keyword_subschemas(source, "anyOf")?;
        node.one_of = self.add_keyword_subschemas(source, "oneOf")?;
        node.not = self.add_keyword_subschema(source, "not")?;
        if let Some(condition) = self.add_keyword_subschema(source, "if")? {
            let (then, otherwise) =
                (self.add_keyword_subschema(source, "then")?, self.add_keyword_subschema(source, "else")?);
            node.if_then_else =
                Some([condition, then.unwrap_or(ACCEPT_ALL_NODE), otherwise.unwrap_or(ACCEPT_ALL_NODE)]);
        }
        self.add_object_keywords(source, &mut node)?;
        self.add_array_keywords(source, &mut node)?;
        Ok(node)
    }

    fn add_object_keywords(
        &mut self,
        source: &SubschemaSource<'r>,
        node: &mut SchemaNode,
    ) -> Result<(), SchemaError> {
        for (name, contents) in source.object_entries_of("properties") {
            node.properties.insert(name.clone(), self.add_child(source, contents)?);
        }
        for (pattern, contents) in source.object_entries_of("patternProperties") {
            node.pattern_properties
                .push((self.patterns.compile(pattern)?, self.add_child(source, contents)?));
        }
        node.additional_properties = self.add_keyword_subschema(source, "additionalProperties")?;
        node.unevaluated_properties = self.add_keyword_subschema(source, "unevaluatedProperties")?;
        node.property_names = self.add_keyword_subschema(source, "propertyNames")?;
        for keyword in ["dependencies", "dependentRequired", "dependentSchemas"] {
            for (name, dependency) in source.object_entries_of(keyword) {
                if dependency.is_array() {
                    node.assertions
                        .dependent_required
                        .entry(name.clone())
                        .or_default()
                        .extend(string_set_from_array(dependency));
                } else {
                    node.dependent_schemas.push((name.clone(), self.add_child(source, dependency)?));
                }
            }
        }
        Ok(())
    }

    fn add_array_keywords(
        &mut self,
        source: &SubschemaSource<'r>,
        node: &mut SchemaNode,
    ) -> Result<(), SchemaError> {
        let (prefix, rest) = match source.get("items") {
            Some(Value::Array(_)) => ("items", "additionalItems"),
            _ => ("prefixItems", "items"),
        };
        node.prefix_items = self.add_keyword_subschemas(source, prefix)?;
        node.items = self.add_keyword_subschema(source, rest)?;
        node.contains = self.add_keyword_subschema(source, "contains")?;
        if node.contains.is_some() {
            node.assertions.contains_affects_unevaluated_items = source.draft >= Draft::Draft202012;
            node.assertions.contains_count = source.count_range("minContains", "maxContains");
            if source.get("minContains").is_none() {
                node.assertions.contains_count.min = 1;
            }
        }
        node.unevaluated_items = self.add_keyword_subschema(source, "unevaluatedItems")?;
        if node.items.is_none()
            && node.contains.is_none()
            && node.edges_applied_to_same_value().next().is_none()
        {
            node.items = node.unevaluated_items.take();
        }
        Ok(())
    }
}
