//! Parses YAML documents in the layout of Kubernetes objects, keeping their line numbers.

use std::collections::BTreeMap;
use std::fmt;

use meridian_resources::{API_VERSION, Kind, Spec};
use meridian_types::listed;
use serde::de::{self, DeserializeSeed, IgnoredAny, MapAccess};
use serde::{Deserialize, Deserializer};
use serde_json::Value;
use serde_saphyr::{MessageFormatter as _, Spanned, UserMessageFormatter};

/// The fields of Kubernetes' `ObjectMeta` that have no meaning without Kubernetes.
const IGNORED_METADATA_FIELDS: [&str; 13] = [
    "annotations",
    "creationTimestamp",
    "deletionGracePeriodSeconds",
    "deletionTimestamp",
    "finalizers",
    "generateName",
    "generation",
    "labels",
    "managedFields",
    "ownerReferences",
    "resourceVersion",
    "selfLink",
    "uid",
];

/// A line number, and what is wrong there.
pub(crate) type LineError = (u64, String);

#[derive(Debug, PartialEq)]
pub(crate) struct ResourceDocument {
    /// The line of `kind`.
    pub line: u64,
    pub name: String,
    pub namespace: Option<String>,
    pub spec: Spec,
}

/// The contents of one file.
#[derive(Debug, Default)]
pub(crate) struct ParsedFile {
    pub documents: Vec<ResourceDocument>,
    /// The `kind` of each document that is not for `meridian apply`.
    pub ignored_kinds: Vec<String>,
    pub errors: Vec<LineError>,
    pub warnings: Vec<String>,
}

#[derive(Default)]
struct RawDocument {
    api_version: Option<Spanned<String>>,
    kind: Option<Spanned<String>>,
    metadata: Option<Spanned<BTreeMap<String, Value>>>,
    spec: Option<Spec>,
    /// The unparsed `spec`, if it appeared in the document before `apiVersion` or `kind`.
    untyped_spec: Option<Spanned<Value>>,
    items: Vec<RawDocument>,
    unknown_field: Option<LineError>,
}

/// Deserialises the spec of one kind, or null.
struct SpecDeserializeSeed(Kind);

impl<'de> DeserializeSeed<'de> for SpecDeserializeSeed {
    type Value = Option<Spec>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Option<Spec>, D::Error> {
        deserializer.deserialize_option(self)
    }
}

impl<'de> de::Visitor<'de> for SpecDeserializeSeed {
    type Value = Option<Spec>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the spec of a {}", self.0.as_str())
    }

    fn visit_none<E: de::Error>(self) -> Result<Option<Spec>, E> {
        Ok(None)
    }

    fn visit_some<D: Deserializer<'de>>(self, deserializer: D) -> Result<Option<Spec>, D::Error> {
        Spec::deserialize(self.0, deserializer).map(Some)
    }
}

struct DocumentVisitor;

impl<'de> de::Visitor<'de> for DocumentVisitor {
    type Value = RawDocument;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a resource with apiVersion, kind, metadata and spec")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<RawDocument, A::Error> {
        let mut document = RawDocument::default();
        while let Some(key) = map.next_key::<String>()? {
            match key.as_str() {
                "apiVersion" => document.api_version = map.next_value()?,
                "kind" => document.kind = map.next_value()?,
                "metadata" => document.metadata = map.next_value()?,
                "spec" => match document.resource_kind() {
                    Some(kind) => document.spec = map.next_value_seed(SpecDeserializeSeed(kind))?,
                    None => document.untyped_spec = Some(map.next_value()?),
                },
                // Accept `items` while the kind is still unknown, because kubectl writes `items` before `kind`.
                "items" if document.kind.is_none() || document.is_list() => {
                    document.items = map.next_value::<Option<_>>()?.unwrap_or_default();
                }
                "status" => {
                    map.next_value::<IgnoredAny>()?;
                }
                _ => {
                    let line = map.next_value::<Spanned<IgnoredAny>>()?.referenced.line();
                    let fault = format!("unknown field {key:?}: expected apiVersion, kind, metadata or spec");
                    document.unknown_field.get_or_insert((line, fault));
                }
            }
        }
        Ok(document)
    }
}

impl<'de> Deserialize<'de> for RawDocument {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(DocumentVisitor)
    }
}

fn text_or_empty(field: &Option<Spanned<String>>) -> &str {
    field.as_ref().map_or("", |field| field.value.as_str())
}

fn line_of<T>(field: &Option<Spanned<T>>) -> Option<u64> {
    field.as_ref().map(|field| field.referenced.line())
}

impl RawDocument {
    fn resource_kind(&self) -> Option<Kind> {
        let kind = Kind::ALL.into_iter().find(|kind| kind.as_str() == text_or_empty(&self.kind));
        kind.filter(|_| text_or_empty(&self.api_version) == API_VERSION)
    }

    fn is_list(&self) -> bool {
        text_or_empty(&self.kind).ends_with("List")
    }

    fn add_to(self, contents: &mut ParsedFile) {
        if self.is_list() {
            match self.unknown_field {
                Some(fault) if self.items.is_empty() && text_or_empty(&self.kind) == "List" => {
                    contents.errors.push(fault)
                }
                _ => self.items.into_iter().for_each(|item| item.add_to(contents)),
            }
            return;
        }
        let result = match self.resource_kind() {
            Some(kind) => self.into_document(kind).map(|document| contents.documents.push(document)),
            None => self.ignorable_kind().map(|kind| contents.ignored_kinds.push(kind)),
        };
        contents.errors.extend(result.err());
    }

    /// Returns the kind of a document that `meridian apply` ignores. Fails if the document may be a misspelt Meridian
    /// resource, because `--prune` would then delete the object that it declares.
    fn ignorable_kind(&self) -> Result<String, LineError> {
        let (api_version, kind) = (text_or_empty(&self.api_version), text_or_empty(&self.kind));
        let lines = [line_of(&self.kind), line_of(&self.api_version), line_of(&self.metadata)];
        let Some(line) = lines.into_iter().flatten().next().or(line_of(&self.untyped_spec)) else {
            return Ok("no kind".to_owned());
        };
        let is_ours = [api_version, kind].iter().any(|text| text.to_lowercase().starts_with("meridian"));
        if !kind.is_empty() && !is_ours || kind == "MeridianRegion" {
            Ok(kind.to_owned())
        } else if api_version != API_VERSION && !kind.is_empty() {
            let line = line_of(&self.api_version).unwrap_or(line);
            Err((line, format!("invalid apiVersion {api_version:?}: expected {API_VERSION}")))
        } else {
            let fault =
                if kind.is_empty() { "kind is missing".to_owned() } else { format!("unknown kind {kind:?}") };
            Err((line, format!("{fault}: expected one of {}", listed(Kind::ALL.map(Kind::as_str)))))
        }
    }

    fn into_document(self, kind: Kind) -> Result<ResourceDocument, LineError> {
        if let Some(fault) = self.unknown_field {
            return Err(fault);
        }
        let line = line_of(&self.kind).unwrap_or_default();
        let metadata_line = line_of(&self.metadata).unwrap_or(line);
        let (mut name, mut namespace) = (None, None);
        for (key, value) in self.metadata.map(|metadata| metadata.value).unwrap_or_default() {
            match (key.as_str(), value) {
                ("name", Value::String(text)) => name = Some(text),
                ("namespace", Value::String(text)) => namespace = Some(text),
                ("name" | "namespace", Value::Null) => {}
                ("name" | "namespace", _) => {
                    return Err((
                        metadata_line,
                        format!("metadata.{key} must be a string; put it in quotes"),
                    ));
                }
                (key, _) if IGNORED_METADATA_FIELDS.contains(&key) => {}
                _ => return Err((metadata_line, format!("unknown field {key:?} in metadata"))),
            }
        }
        let name = name.ok_or_else(|| (metadata_line, "metadata.name is missing".to_owned()))?;
        let spec = match self.spec {
            Some(spec) => spec,
            None => {
                let spec_line = line_of(&self.untyped_spec).unwrap_or(line);
                let value = self.untyped_spec.map(|spec| spec.value).filter(|value| !value.is_null());
                Spec::deserialize(kind, value.unwrap_or_else(|| serde_json::json!({})))
                    .map_err(|error| (spec_line, format!("invalid spec: {error}")))?
            }
        };
        Ok(ResourceDocument { line, name, namespace, spec })
    }
}

/// Warns of each field without a value, if `{}` and an omitted field have different meanings.
fn warn_of_empty_fields(document: &Value, warnings: &mut Vec<String>) {
    for item in document["items"].as_array().into_iter().flatten() {
        warn_of_empty_fields(item, warnings);
    }
    let kind = document["kind"].as_str().unwrap_or_default();
    let (field, effect, purpose) = match kind {
        "MeridianStream" => ("home", "this declares an ordinary stream", "for a home stream"),
        "MeridianGroup" => ("queue", "this declares a consumer group", "for a work queue"),
        "MeridianTenant" => ("kafkaDefaults", "the tenant keeps its Kafka defaults", "to reset them"),
        _ => return,
    };
    if document["spec"].get(field).is_some_and(Value::is_null) {
        let name = document["metadata"]["name"].as_str().unwrap_or_default();
        warnings.push(format!(
            "{kind} {name}: spec.{field} has no value, so {effect}; write `{field}: {{}}` {purpose}, or remove the field"
        ));
    }
}

/// Finds the filters that start with an unquoted `!`. YAML would drop their first word as a tag, and keep the rest.
fn find_tagged_filters(text: &str) -> impl Iterator<Item = (u64, String)> {
    let mut previous = "";
    (1..).zip(text.lines()).filter_map(move |(number, line)| {
        let code = line.split('#').next().unwrap_or_default().trim();
        let value = match code.split_once("filter:") {
            Some((before, value)) if before.is_empty() || before.trim_end().ends_with(['{', ',']) => value,
            _ if previous == "filter:" => code,
            _ => "",
        };
        previous = if code.is_empty() { previous } else { code };
        (value.trim_start().starts_with('!') && !value.trim_start().starts_with("!!str ")).then(|| {
            (
                number,
                "a filter that starts with `!` must be in quotes, because YAML reads it as a tag".to_owned(),
            )
        })
    })
}

pub(crate) fn parse_yaml_file(text: &str) -> ParsedFile {
    // Lift the YAML parser's size limits, which by default allow only 1,024 documents. The limits on aliases and
    // nesting remain.
    let options = || {
        let budget = serde_saphyr::budget! { max_documents: usize::MAX, max_nodes: usize::MAX, max_events: usize::MAX };
        // Templates often quote numbers and booleans.
        serde_saphyr::options! { budget: budget, with_snippet: false, coerce_quoted_scalars: true }
    };
    let mut contents = ParsedFile::default();
    contents.errors.extend(find_tagged_filters(text));
    // A typed spec does not distinguish an empty field from an omitted one.
    for document in serde_saphyr::from_multiple_with_options::<Value>(text, options()).unwrap_or_default() {
        warn_of_empty_fields(&document, &mut contents.warnings);
    }
    match serde_saphyr::from_multiple_with_options::<RawDocument>(text, options()) {
        Ok(documents) => documents.into_iter().for_each(|document| document.add_to(&mut contents)),
        Err(error) => {
            let line = error.location().map_or(1, |location| location.line());
            let fault = match error {
                serde_saphyr::Error::InvalidScalar { ty: "u32" | "u64", .. } => {
                    "invalid number: expected a whole number that is not negative or too large".to_owned()
                }
                serde_saphyr::Error::Unexpected { expected: "sequence start", .. } => {
                    "expected a list, such as [a, b]".to_owned()
                }
                serde_saphyr::Error::Unexpected { expected: "mapping start", .. } => {
                    "expected nested fields, such as {field: value}".to_owned()
                }
                _ => UserMessageFormatter.format_message(&error).into_owned(),
            };
            contents.errors.push((line, fault));
        }
    }
    contents
}

#[cfg(test)]
mod tests {
    use meridian_resources::StreamSpec;

    use super::*;

    const STREAM: &str = "apiVersion: meridian.dev/v1alpha1\nkind: MeridianStream\nmetadata:\n  name: orders\nspec:\n  partitions: 8\n";

    #[test]
    fn negated_filter_must_be_quoted() {
        for (text, lines) in [
            ("spec:\r\n  filter: !has(headers.type) && key == 'a'", &[2][..]),
            ("spec: {stream: a, filter: !has(value.a)}", &[1]),
            ("filter:\n  # Not refunds.\n  !has(headers.type)", &[3]),
            ("filter: '!has(value.a)'\nfilter: key != 'a'\n# filter: !a\nfilter: >\n  !has(value.a)", &[]),
        ] {
            assert_eq!(find_tagged_filters(text).map(|(line, _)| line).collect::<Vec<_>>(), lines, "{text}");
        }
    }

    #[test]
    fn accepts_files_as_people_and_kubectl_write_them() {
        let kubectl_list = "apiVersion: v1\nitems:\n- apiVersion: meridian.dev/v1alpha1\n  kind: MeridianStream\n  \
             metadata:\n    name: orders\n    generation: 2\n    finalizers: [a]\n  spec:\n    partitions: 8\n  \
             status:\n    conditions: []\nkind: List\nmetadata:\n  resourceVersion: \"\"\n";
        let spec_first = "spec: {partitions: 8}\nmetadata: {name: orders}\nkind: MeridianStream\napiVersion: meridian.dev/v1alpha1";
        let expected = Spec::Stream(StreamSpec { partitions: Some(8), ..StreamSpec::default() });
        let with_empty_documents = format!("# comment\n---\n---\n{STREAM}  labels:\n---\n");
        let (with_crlf, quoted, tagged) =
            (STREAM.replace('\n', "\r\n"), STREAM.replace('8', "\"8\""), STREAM.replace('8', "!int 8"));
        for text in [STREAM, &with_crlf, &quoted, &tagged, &with_empty_documents, kubectl_list, spec_first] {
            let contents = parse_yaml_file(text);
            assert_eq!(contents.errors, [], "{text}");
            let documents: Vec<_> =
                contents.documents.iter().map(|row| (row.name.as_str(), &row.spec)).collect();
            assert_eq!(documents, [("orders", &expected)], "{text}");
        }
        assert_eq!(parse_yaml_file(&format!("{STREAM}---\n").repeat(1100)).documents.len(), 1100);
    }

    #[test]
    fn ignores_other_kinds() {
        let others = "apiVersion: apps/v1\nkind: Deployment\nspec: {replicas: 1}\n---\n\
             apiVersion: meridian.dev/v1alpha1\nkind: MeridianRegion\nspec: {nodes: 3}\n---\nimage: {tag: 1}\n";
        let contents = parse_yaml_file(others);
        assert_eq!((contents.documents, contents.errors), (vec![], vec![]));
        assert_eq!(contents.ignored_kinds, ["Deployment", "MeridianRegion", "no kind"]);
    }

    #[test]
    fn reports_the_line_of_each_mistake() {
        for (correct, mistake, line, word) in [
            ("partitions", "partitons", 6, "partitons"),
            ("  partitions", "partitions", 6, "partitions"),
            ("8", "many", 6, "whole number"),
            ("8\n", "8\n  partitions: 9\n", 7, "partitions"),
            ("partitions: 8", "regions: eu", 6, "a list"),
            ("partitions: 8", "home: us", 6, "nested fields"),
            ("name:", "nmae:", 4, "nmae"),
            ("MeridianStream", "MeridianSteam", 2, "MeridianStream"),
            ("v1alpha1", "v2", 1, "v1alpha1"),
            ("kind", "Kind", 1, "kind is missing"),
        ] {
            let contents = parse_yaml_file(&STREAM.replace(correct, mistake));
            let is_reported =
                matches!(&contents.errors[..], [fault] if fault.0 == line && fault.1.contains(word));
            assert!(is_reported, "{mistake}: {:?}", contents.errors);
        }
    }
}
