//! Checks Avro schema compatibility. Uses Avro's schema resolution rules to decide whether the reader's schema can read
//! all data written with the writer's schema.
//!
//! Each pair of a reader's and a writer's type is compared once, in breadth-first order. Recursive and shared types
//! therefore need no recursion, and are reported at their shortest path.

use std::collections::HashSet;
use std::mem::discriminant;

use super::encode::{Encoder, format_name_list};
use super::model::{
    Enum, Field, LogicalType, Record, Type, TypeId, TypeKind, TypeTable, Union, qualify_name,
};
use crate::error::{Incompatibility, Violation};
use crate::source::MAX_NESTING_DEPTH;

/// Maximum number of types, fields, symbols and aliases that a compatibility check visits. The number of reader/writer
/// type pairs can grow quadratically.
const MAX_COMPARISON_STEPS: usize = 2_000_000;
const MAX_REPORTED_INCOMPATIBILITIES: usize = 100;

pub(super) fn find_incompatibilities(
    (reader_types, reader): (&TypeTable, TypeId),
    (writer_types, writer): (&TypeTable, TypeId),
) -> Vec<Incompatibility> {
    let root_name = reader_types[reader].name_info.as_ref().map_or("$", |named| named.namespace_and_name().1);
    let mut resolver = AvroCompatibilityChecker {
        reader_types,
        writer_types,
        field_default_encoder: Encoder::new(reader_types, 0),
        pairs: vec![TypePair {
            reader,
            writer,
            parent_index: None,
            path_segment: PathSegment::Root(root_name),
        }],
        seen_pairs: HashSet::from([(reader, writer)]),
        current_pair_index: 0,
        steps_used: 0,
        incompatibilities: Vec::new(),
    };
    while resolver.current_pair_index < resolver.pairs.len()
        && resolver.incompatibilities.len() < MAX_REPORTED_INCOMPATIBILITIES
    {
        resolver.compare_current_pair();
        if resolver.steps_used > MAX_COMPARISON_STEPS {
            let reason =
                "the schemas have too many combinations of types to compare; give the types distinct names";
            resolver.report_incompatibility(None, "TOO_COMPLEX", reason.to_owned());
            break;
        }
        resolver.current_pair_index += 1;
    }
    resolver.incompatibilities
}

#[derive(Clone, Copy)]
struct TypePair<'a> {
    reader: TypeId,
    writer: TypeId,
    /// The index of the reader/writer type pair that contains this pair.
    parent_index: Option<usize>,
    path_segment: PathSegment<'a>,
}

/// The step in a path from a type to one that it contains.
#[derive(Clone, Copy)]
enum PathSegment<'a> {
    Root(&'a str),
    Field(&'a str),
    ArrayItems,
    MapValues,
    UnionBranch,
}

struct AvroCompatibilityChecker<'a> {
    reader_types: &'a TypeTable,
    writer_types: &'a TypeTable,
    field_default_encoder: Encoder<'a>,
    pairs: Vec<TypePair<'a>>,
    seen_pairs: HashSet<(TypeId, TypeId)>,
    /// The index of the reader/writer type pair that is being compared.
    current_pair_index: usize,
    steps_used: usize,
    incompatibilities: Vec<Incompatibility>,
}

impl<'a> AvroCompatibilityChecker<'a> {
    fn enqueue_pair(&mut self, reader: TypeId, writer: TypeId, path_segment: PathSegment<'a>) {
        self.steps_used += 1;
        if self.seen_pairs.insert((reader, writer)) {
            self.pairs.push(TypePair {
                reader,
                writer,
                parent_index: Some(self.current_pair_index),
                path_segment,
            });
        }
    }

    /// Records an incompatibility of the current reader/writer type pair, or of one of its fields.
    fn report_incompatibility(&mut self, field: Option<&str>, rule_name: &'static str, reason: String) {
        if self.incompatibilities.len() >= MAX_REPORTED_INCOMPATIBILITIES {
            return;
        }
        let ancestors = std::iter::successors(Some(&self.pairs[self.current_pair_index]), |pair| {
            Some(&self.pairs[pair.parent_index?])
        });
        let segments =
            field.map(PathSegment::Field).into_iter().chain(ancestors.map(|pair| pair.path_segment));
        let mut path = String::new();
        for segment in segments.take(MAX_NESTING_DEPTH) {
            match segment {
                PathSegment::Root(name) => path.insert_str(0, name),
                PathSegment::Field(name) => path.insert_str(0, &format!(".{name}")),
                PathSegment::ArrayItems => path.insert_str(0, "[]"),
                PathSegment::MapValues => path.insert_str(0, "{}"),
                PathSegment::UnionBranch => {}
            }
        }
        self.incompatibilities.push(Incompatibility { path, rule_name, reason });
    }

    fn compare_current_pair(&mut self) {
        let (pair, reader_types, writer_types) =
            (self.pairs[self.current_pair_index], self.reader_types, self.writer_types);
        let (reader, writer) = (&reader_types[pair.reader], &writer_types[pair.writer]);
        match (&reader.kind, &writer.kind) {
            (_, TypeKind::Union(union)) => {
                union
                    .branches
                    .iter()
                    .for_each(|branch| self.enqueue_pair(pair.reader, *branch, PathSegment::UnionBranch));
            }
            (TypeKind::Union(union), _) => match self.select_branch(union, writer) {
                Some(branch) => self.enqueue_pair(branch, pair.writer, PathSegment::UnionBranch),
                None => {
                    let reason = format!(
                        "the writer can write {}, but the reader's union has no such branch; add it to the union",
                        writer.describe()
                    );
                    self.report_incompatibility(None, "MISSING_UNION_BRANCH", reason);
                }
            },
            _ if !is_same_kind(reader, writer) && !is_type_promotion(reader, writer) => {
                let reason = format!(
                    "the writer can write {}, which the reader cannot read as {}; keep the type, or add a new field",
                    writer.describe(),
                    reader.describe()
                );
                self.report_incompatibility(None, "TYPE_MISMATCH", reason);
            }
            _ => self.compare_matching_kinds(reader, writer),
        }
    }

    /// Compares types of the same kind, or primitives of which the writer's can be promoted to the reader's.
    fn compare_matching_kinds(&mut self, reader: &'a Type, writer: &'a Type) {
        if !self.names_match(reader, writer) {
            let (reader, writer) = (reader.describe(), writer.name());
            let reason = format!(
                "the reader's {reader} is named {writer} by the writer; add that name to its aliases"
            );
            return self.report_incompatibility(None, "NAME_MISMATCH", reason);
        }
        if let (Some(read), Some(written)) = (reader.logical_type, writer.logical_type)
            && read != written
        {
            let rule = match (read, written) {
                (LogicalType::Decimal(_), LogicalType::Decimal(_)) => "DECIMAL_MISMATCH",
                _ => "LOGICAL_TYPE_MISMATCH",
            };
            let reason = format!(
                "the writer's {} would be read as {}; keep the logical type, or add a new field",
                written.describe(),
                read.describe()
            );
            self.report_incompatibility(None, rule, reason);
        }
        match (&reader.kind, &writer.kind) {
            (TypeKind::Array(read), TypeKind::Array(written)) => {
                self.enqueue_pair(*read, *written, PathSegment::ArrayItems)
            }
            (TypeKind::Map(read), TypeKind::Map(written)) => {
                self.enqueue_pair(*read, *written, PathSegment::MapValues)
            }
            (TypeKind::Record(read), TypeKind::Record(written)) => self.compare_records(read, written),
            (TypeKind::Enum(read), TypeKind::Enum(written)) => self.compare_enums(read, written),
            (TypeKind::Fixed(read), TypeKind::Fixed(written)) if read != written => {
                let reason = format!(
                    "the reader expects {read} bytes, but the writer writes {written}; keep the size"
                );
                self.report_incompatibility(None, "FIXED_SIZE_MISMATCH", reason);
            }
            _ => {}
        }
    }

    fn compare_records(&mut self, reader: &'a Record, writer: &Record) {
        for field in &reader.fields {
            self.steps_used += 1 + field.aliases.len();
            match std::iter::once(&field.name).chain(&field.aliases).find_map(|name| writer.find(name)) {
                Some(written) => {
                    self.enqueue_pair(field.type_id, written.type_id, PathSegment::Field(&field.name))
                }
                None => self.require_field_default(field),
            }
        }
    }

    /// Checks a field that only the reader has.
    fn require_field_default(&mut self, field: &Field) {
        let field_type = &self.reader_types[field.type_id];
        let result = field
            .default
            .as_ref()
            .map(|default| self.field_default_encoder.check_default(field_type, default));
        let fault = match result {
            Some(Ok(())) => return,
            Some(Err(Violation { path, reason })) => {
                let location = if path == "$" { String::new() } else { format!(" at {path}") };
                format!("the reader's default is invalid{location}: {reason}")
            }
            None => "the reader has no default for it; give the field a default".to_owned(),
        };
        let reason = format!("the writer does not have this field, and {fault}");
        self.report_incompatibility(Some(&field.name), "READER_FIELD_MISSING_DEFAULT_VALUE", reason);
    }

    fn compare_enums(&mut self, reader: &Enum, writer: &Enum) {
        self.steps_used += writer.symbols.len();
        let missing = format_name_list(
            writer.symbols.iter().map(String::as_str).filter(|symbol| reader.find(symbol).is_none()),
        );
        if !missing.is_empty() && reader.default.is_none() {
            let reason = format!(
                "the writer can write symbols that the reader's enum lacks ({missing}); add them, or give the enum a \
                 default"
            );
            self.report_incompatibility(None, "MISSING_ENUM_SYMBOLS", reason);
        }
    }

    /// Returns the branch that reads the writer's type: the one with the same full name, or else the first that matches.
    fn select_branch(&mut self, union: &Union, writer: &Type) -> Option<TypeId> {
        let types = self.reader_types;
        let namesake = types.find_branch(union, writer.name()).map(|position| union.branches[position]);
        namesake.into_iter().chain(union.branches.iter().copied()).find(|id| {
            self.steps_used += 1;
            let branch = &types[*id];
            is_type_promotion(branch, writer)
                || (is_same_kind(branch, writer) && self.names_match(branch, writer))
        })
    }

    /// Returns whether the unqualified names are equal, or the writer's name is an alias of the reader's type.
    fn names_match(&mut self, reader: &Type, writer: &Type) -> bool {
        let (Some(reader), Some(writer)) = (&reader.name_info, &writer.name_info) else { return true };
        self.steps_used += reader.aliases.len();
        let (namespace, name) = reader.namespace_and_name();
        name == writer.namespace_and_name().1
            || reader.aliases.iter().any(|alias| qualify_name(alias, namespace) == writer.full_name)
    }
}

fn is_same_kind(reader: &Type, writer: &Type) -> bool {
    discriminant(&reader.kind) == discriminant(&writer.kind)
}

fn is_type_promotion(reader: &Type, writer: &Type) -> bool {
    matches!(
        (&writer.kind, &reader.kind),
        (TypeKind::Int, TypeKind::Long)
            | (TypeKind::Int | TypeKind::Long, TypeKind::Float)
            | (TypeKind::Int | TypeKind::Long | TypeKind::Float, TypeKind::Double)
            | (TypeKind::String, TypeKind::Bytes)
            | (TypeKind::Bytes, TypeKind::String)
    )
}
