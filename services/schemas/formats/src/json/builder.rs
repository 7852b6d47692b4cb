//! Builds the graph of a schema from its documents.
//!
//! The documents have not been checked against their meta-schemas yet, so a malformed keyword is ignored here.

use std::cmp::Ordering;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use jsonschema::{Draft, Registry, Uri};
use serde_json::{Map, Value};

use super::graph::{ANY, Assertions, Graph, NEVER, Node, NodeId};
use super::keywords::{Bound, Count, Divisor, Types, canonical_text};
use super::pattern::Patterns;
use super::references::{ROOT_URI, draft_of, reference_error};
use super::text::quote;
use crate::error::SchemaError;

/// Maximum number of subschemas that a schema uses, including those of its dependencies.
const MAX_SUBSCHEMAS: usize = 50_000;
/// Maximum nesting of subschemas without a `$ref`. The validator compiles several such nests on one stack.
pub(super) const MAX_INLINE_DEPTH: usize = 32;

pub(super) fn build_graph<'r>(registry: &'r Registry<'r>) -> Result<Graph, SchemaError> {
    let never =
        Node { assertions: Assertions { types: Types::NONE, ..Assertions::default() }, ..Node::default() };
    let mut builder = Builder {
        registry,
        nodes: vec![Node::default(), never],
        ids: HashMap::new(),
        pending: Vec::new(),
        patterns: Patterns::default(),
    };
    let root = builder.resolve("#", &jsonschema::uri::from_str(ROOT_URI).map_err(reference_error)?)?;
    while let Some((id, source)) = builder.pending.pop() {
        builder.nodes[id] = builder.build_node(&source)?;
    }
    builder.nodes.shrink_to_fit();
    Ok(Graph { nodes: builder.nodes, root })
}

/// A subschema in its document.
struct Source<'r> {
    contents: &'r Value,
    base_uri: Arc<Uri<String>>,
    draft: Draft,
    /// Number of enclosing subschemas since the last `$ref`.
    depth: usize,
}

impl<'r> Source<'r> {
    /// Returns a keyword's value, unless the draft does not have the keyword.
    fn get(&self, keyword: &str) -> Option<&'r Value> {
        self.contents.get(keyword).filter(|_| self.draft.is_known_keyword(keyword))
    }

    fn members(&self, keyword: &str) -> impl Iterator<Item = (&'r String, &'r Value)> + use<'r> {
        self.get(keyword).and_then(Value::as_object).into_iter().flat_map(Map::iter)
    }

    fn count(&self, min_keyword: &str, max_keyword: &str) -> Count {
        let read = |keyword: &str| {
            let limit = self.get(keyword)?;
            limit.as_u64().or(limit.as_f64().map(|float| float as u64))
        };
        Count { min: read(min_keyword).unwrap_or(0), max: read(max_keyword).unwrap_or(u64::MAX) }
    }

    fn types(&self) -> Types {
        match self.get("type") {
            Some(Value::String(name)) => Types::named(name),
            Some(Value::Array(names)) => {
                names.iter().filter_map(Value::as_str).map(Types::named).fold(Types::NONE, Types::or)
            }
            _ => Types::ALL,
        }
    }

    /// Returns the values that both `enum` and `const` allow.
    fn values(&self) -> Option<BTreeSet<String>> {
        let canonical =
            |values: &[Value]| -> BTreeSet<String> { values.iter().cloned().map(canonical_text).collect() };
        let listed = self.get("enum").and_then(Value::as_array).map(|values| canonical(values));
        let constant = self.get("const").map(|value| canonical(std::slice::from_ref(value)));
        listed.into_iter().chain(constant).reduce(|listed, constant| &listed & &constant)
    }

    fn bounds(&self) -> Vec<Bound> {
        let mut bounds = Vec::new();
        for (inclusive, exclusive, side) in [
            ("minimum", "exclusiveMinimum", Ordering::Greater),
            ("maximum", "exclusiveMaximum", Ordering::Less),
        ] {
            if let Some(Value::Number(limit)) = self.get(inclusive) {
                let is_exclusive = self.get(exclusive) == Some(&Value::Bool(true));
                bounds.push(Bound { limit: limit.clone(), side, is_exclusive });
            }
            if let Some(Value::Number(limit)) = self.get(exclusive).filter(|_| self.draft != Draft::Draft4) {
                bounds.push(Bound { limit: limit.clone(), side, is_exclusive: true });
            }
        }
        bounds
    }
}

fn names(list: &Value) -> BTreeSet<String> {
    list.as_array().into_iter().flatten().filter_map(Value::as_str).map(str::to_owned).collect()
}

struct Builder<'r> {
    registry: &'r Registry<'r>,
    nodes: Vec<Node>,
    ids: HashMap<*const Value, NodeId>,
    /// Subschemas that have an id, but whose node is still empty.
    pending: Vec<(NodeId, Source<'r>)>,
    patterns: Patterns,
}

impl<'r> Builder<'r> {
    fn add(&mut self, source: Source<'r>) -> Result<NodeId, SchemaError> {
        if source.contents.as_object().is_none_or(Map::is_empty) {
            return Ok(if source.contents.as_bool() == Some(false) { NEVER } else { ANY });
        }
        if source.depth > MAX_INLINE_DEPTH {
            return Err(SchemaError(format!(
                "subschemas are nested more than {MAX_INLINE_DEPTH} levels deep; move nested parts to \
                 definitions, and use $ref"
            )));
        }
        let id = *self.ids.entry(std::ptr::from_ref(source.contents)).or_insert(self.nodes.len());
        if id == MAX_SUBSCHEMAS {
            return Err(SchemaError(format!(
                "the schema has more than {MAX_SUBSCHEMAS} subschemas; share repeated parts with $ref"
            )));
        }
        if id == self.nodes.len() {
            self.nodes.push(Node::default());
            self.pending.push((id, source));
        }
        Ok(id)
    }

    fn resolve(&mut self, reference: &str, base_uri: &Uri<String>) -> Result<NodeId, SchemaError> {
        let resolved = self.registry.resolver(base_uri.clone()).lookup(reference).map_err(reference_error)?;
        let (contents, resolver, draft) = resolved.into_inner();
        if !contents.is_object() && !contents.is_boolean() {
            return Err(SchemaError(format!(
                "invalid $ref {}: expected it to point to a schema",
                quote(reference)
            )));
        }
        self.add(Source {
            contents,
            base_uri: resolver.base_uri(),
            draft: draft_of(contents, draft)?,
            depth: 0,
        })
    }

    fn child(&mut self, parent: &Source<'r>, contents: &'r Value) -> Result<NodeId, SchemaError> {
        let draft = draft_of(contents, parent.draft)?;
        let base_uri = match draft.create_resource_ref(contents).id() {
            Some(id) => self.registry.resolve_uri(&parent.base_uri.borrow(), id).map_err(reference_error)?,
            None => Arc::clone(&parent.base_uri),
        };
        self.add(Source { contents, base_uri, draft, depth: parent.depth + 1 })
    }

    fn single(&mut self, source: &Source<'r>, keyword: &str) -> Result<Option<NodeId>, SchemaError> {
        source.get(keyword).map(|contents| self.child(source, contents)).transpose()
    }

    fn list(&mut self, source: &Source<'r>, keyword: &str) -> Result<Vec<NodeId>, SchemaError> {
        let list = source.get(keyword).and_then(Value::as_array);
        list.into_iter().flatten().map(|contents| self.child(source, contents)).collect()
    }

    fn build_node(&mut self, source: &Source<'r>) -> Result<Node, SchemaError> {
        let mut node = Node::default();
        if let Some(reference) = source.get("$ref").and_then(Value::as_str) {
            node.all_of.push(self.resolve(reference, &source.base_uri)?);
            // These drafts ignore the other keywords of a schema that has `$ref`.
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
        node.has_strict_integers = source.draft == Draft::Draft4;
        node.assertions = Assertions {
            types: source.types(),
            values: source.values(),
            bounds: source.bounds(),
            multiple_of: divisor.map(|divisor| Box::new(Divisor::new(divisor.clone()))),
            length: source.count("minLength", "maxLength"),
            pattern: pattern.map(|pattern| self.patterns.compile(pattern)).transpose()?,
            format: source.get("format").and_then(Value::as_str).map(str::to_owned),
            item_count: source.count("minItems", "maxItems"),
            unique_items: source.get("uniqueItems") == Some(&Value::Bool(true)),
            property_count: source.count("minProperties", "maxProperties"),
            required: source.get("required").map(names).unwrap_or_default(),
            ..Assertions::default()
        };
        node.all_of.extend(self.list(source, "allOf")?);
        node.any_of = self.list(source, "anyOf")?;
        node.one_of = self.list(source, "oneOf")?;
        node.not = self.single(source, "not")?;
        if let Some(condition) = self.single(source, "if")? {
            let (then, otherwise) = (self.single(source, "then")?, self.single(source, "else")?);
            node.conditional = Some([condition, then.unwrap_or(ANY), otherwise.unwrap_or(ANY)]);
        }
        self.add_object_keywords(source, &mut node)?;
        self.add_array_keywords(source, &mut node)?;
        Ok(node)
    }

    fn add_object_keywords(&mut self, source: &Source<'r>, node: &mut Node) -> Result<(), SchemaError> {
        for (name, contents) in source.members("properties") {
            node.properties.insert(name.clone(), self.child(source, contents)?);
        }
        for (pattern, contents) in source.members("patternProperties") {
            node.pattern_properties.push((self.patterns.compile(pattern)?, self.child(source, contents)?));
        }
        node.additional_properties = self.single(source, "additionalProperties")?;
        node.unevaluated_properties = self.single(source, "unevaluatedProperties")?;
        node.property_names = self.single(source, "propertyNames")?;
        for keyword in ["dependencies", "dependentRequired", "dependentSchemas"] {
            for (name, dependency) in source.members(keyword) {
                if dependency.is_array() {
                    node.assertions
                        .dependent_required
                        .entry(name.clone())
                        .or_default()
                        .extend(names(dependency));
                } else {
                    node.dependent_schemas.push((name.clone(), self.child(source, dependency)?));
                }
            }
        }
        Ok(())
    }

    fn add_array_keywords(&mut self, source: &Source<'r>, node: &mut Node) -> Result<(), SchemaError> {
        let (prefix, rest) = match source.get("items") {
            Some(Value::Array(_)) => ("items", "additionalItems"),
            _ => ("prefixItems", "items"),
        };
        node.prefix_items = self.list(source, prefix)?;
        node.items = self.single(source, rest)?;
        node.contains = self.single(source, "contains")?;
        if node.contains.is_some() {
            node.assertions.contains_evaluates = source.draft >= Draft::Draft202012;
            node.assertions.contains_count = source.count("minContains", "maxContains");
            if source.get("minContains").is_none() {
                node.assertions.contains_count.min = 1;
            }
        }
        node.unevaluated_items = self.single(source, "unevaluatedItems")?;
        if node.items.is_none() && node.contains.is_none() && node.in_place_edges().next().is_none() {
            node.items = node.unevaluated_items.take();
        }
        Ok(())
    }
}
