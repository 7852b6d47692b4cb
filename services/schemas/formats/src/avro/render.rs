//! Writes an Avro schema as JSON, with the attribute order and the short names of Avro's Java library. Custom properties
//! are sorted.

use std::collections::HashSet;

use serde::{Serialize, Serializer};
use serde_json::{Map, Value};

use super::model::{Field, Kind, Named, Type, TypeId, Types, qualify};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Style {
    Stored,
    /// Like `Stored`, but indented.
    Pretty,
    /// Like `Stored`, but with sorted aliases.
    Normalized,
    /// Like `Normalized`, but without the details that client libraries add, drop or reformat.
    Identity,
}

/// Writes the type `root`. Named types before `first_own_type` are written as references.
pub(super) fn render(types: &Types, root: TypeId, first_own_type: TypeId, style: Style) -> String {
    let json = Renderer { types, first_own_type, style, defined: HashSet::new() }.render_type(root, "");
    json.to_text(style)
}

/// Writes the identity of one named type, with all other named types as references.
pub(super) fn render_definition(types: &Types, id: TypeId) -> String {
    let (first_own_type, style) = (types.next_id(), Style::Identity);
    Renderer { types, first_own_type, style, defined: HashSet::new() }
        .definition(&types[id], "")
        .to_text(style)
}

/// JSON whose objects keep the order of their keys.
enum Json<'a> {
    Value(Value),
    Array(Vec<Json<'a>>),
    Object(Entries<'a>),
}

type Entries<'a> = Vec<(&'a str, Json<'a>)>;

impl Json<'_> {
    fn of(value: impl Into<Value>) -> Self {
        Self::Value(value.into())
    }

    fn to_text(&self, style: Style) -> String {
        let text = match style {
            Style::Pretty => serde_json::to_string_pretty(self),
            _ => serde_json::to_string(self),
        };
        text.expect("JSON values serialise")
    }
}

impl Serialize for Json<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Value(value) => value.serialize(serializer),
            Self::Array(items) => serializer.collect_seq(items),
            Self::Object(entries) => serializer.collect_map(entries.iter().map(|(key, value)| (key, value))),
        }
    }
}

struct Renderer<'a> {
    types: &'a Types,
    first_own_type: TypeId,
    style: Style,
    /// The named types whose definitions have been written.
    defined: HashSet<TypeId>,
}

impl<'a> Renderer<'a> {
    fn render_type(&mut self, id: TypeId, namespace: &str) -> Json<'a> {
        let types = self.types;
        if let Some(named) = &types[id].named
            && (id < self.first_own_type || !self.defined.insert(id))
        {
            return Json::of(self.reference(named, namespace));
        }
        self.definition(&types[id], namespace)
    }

    fn reference(&self, named: &Named, namespace: &str) -> String {
        match named.split() {
            (own_namespace, name) if own_namespace == namespace => name.to_owned(),
            ("", name) if self.types.by_full_name.contains_key(&qualify(name, namespace)) => {
                format!(".{name}")
            }
            _ => named.full_name.clone(),
        }
    }

    fn definition(&mut self, defined: &'a Type, enclosing_namespace: &str) -> Json<'a> {
        let keyword = match &defined.kind {
            Kind::Record(record) if record.is_error => "error",
            kind => kind.keyword(),
        };
        let mut entries = vec![("type", Json::of(keyword))];
        let mut namespace = enclosing_namespace;
        if let Some(named) = &defined.named {
            namespace = named.split().0;
            entries.push(("name", Json::of(named.split().1)));
            entries.extend((namespace != enclosing_namespace).then(|| ("namespace", Json::of(namespace))));
            entries.extend(named.doc.as_deref().map(|doc| ("doc", Json::of(doc))));
        }
        match &defined.kind {
            Kind::Union(union) => {
                return Json::Array(
                    union.branches.iter().map(|id| self.render_type(*id, namespace)).collect(),
                );
            }
            Kind::Array(items) => entries.push(("items", self.render_type(*items, namespace))),
            Kind::Map(values) => entries.push(("values", self.render_type(*values, namespace))),
            Kind::Fixed(size) => entries.push(("size", Json::of(*size))),
            Kind::Enum(enumeration) => {
                entries.push(("symbols", Json::of(enumeration.symbols.clone())));
                entries.extend(enumeration.default.as_deref().map(|symbol| ("default", Json::of(symbol))));
            }
            Kind::Record(record) => {
                let fields = record.fields.iter().map(|field| self.field(field, namespace)).collect();
                entries.push(("fields", Json::Array(fields)));
            }
            _ => {}
        }
        let is_insignificant = |key: &str, value: &Value| match key {
            // Avro's Java library drops these from types that have no name.
            "name" | "namespace" | "doc" | "aliases" => true,
            "avro.java.string" => true,
            "scale" => defined.decimal().is_some() && value.as_u64() == Some(0),
            _ => false,
        };
        entries.extend(self.properties(&defined.properties, is_insignificant));
        entries.extend(defined.named.as_ref().and_then(|named| self.aliases(&named.aliases)));
        if entries.len() == 1 { Json::of(keyword) } else { Json::Object(entries) }
    }

    fn field(&mut self, field: &'a Field, namespace: &str) -> Json<'a> {
        let mut entries = vec![
            ("name", Json::of(field.name.as_str())),
            ("type", self.render_type(field.type_id, namespace)),
        ];
        entries.extend(field.doc.as_deref().map(|doc| ("doc", Json::of(doc))));
        entries.extend(field.default.as_ref().map(|default| ("default", self.value(default))));
        entries.extend(field.order.as_deref().map(|order| ("order", Json::of(order))));
        entries.extend(self.aliases(&field.aliases));
        entries.extend(self.properties(&field.properties, |key, _| key == "avro.java.string"));
        Json::Object(entries)
    }

    fn properties(
        &self,
        properties: &'a Map<String, Value>,
        is_insignificant: impl Fn(&str, &Value) -> bool,
    ) -> Entries<'a> {
        properties
            .iter()
            .filter(|(key, value)| self.style != Style::Identity || !is_insignificant(key, value))
            .map(|(key, value)| (key.as_str(), self.value(value)))
            .collect()
    }

    fn aliases(&self, aliases: &[String]) -> Option<(&'a str, Json<'a>)> {
        let mut aliases = aliases.to_vec();
        if matches!(self.style, Style::Normalized | Style::Identity) {
            aliases.sort_unstable();
            aliases.dedup();
        }
        (!aliases.is_empty()).then(|| ("aliases", Json::of(aliases)))
    }

    fn value(&self, value: &Value) -> Json<'a> {
        let mut value = value.clone();
        if self.style == Style::Identity {
            drop_zero_fractions(&mut value);
        }
        Json::Value(value)
    }
}

/// Turns `1.0` into `1`, as JavaScript clients do.
fn drop_zero_fractions(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(drop_zero_fractions),
        Value::Object(entries) => entries.values_mut().for_each(drop_zero_fractions),
        _ => {
            if let Some(number) = value.as_f64().filter(|number| number.fract() == 0.0 && number.abs() < 1e15)
            {
                *value = Value::from(number as i64);
            }
        }
    }
}
