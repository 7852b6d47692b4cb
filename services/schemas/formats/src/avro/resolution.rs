//! Applies Avro's schema resolution rules, to find out whether a reader can read everything that a writer can write.
//!
//! Each pair of a reader's and a writer's type is compared once, in breadth-first order. Recursive and shared types
//! therefore need no recursion, and are reported at their shortest path.

use std::collections::HashSet;
use std::mem::discriminant;

use super::encode::{Encoder, list};
use super::model::{Enum, Field, Kind, LogicalType, Record, Type, TypeId, Types, Union, qualify};
use crate::error::{Incompatibility, Violation};
use crate::source::MAX_DEPTH;

/// Maximum number of types, fields, symbols and aliases to visit. The number of pairs can be quadratic.
const MAX_STEPS: usize = 2_000_000;
const MAX_INCOMPATIBILITIES: usize = 100;

pub(super) fn incompatibilities(
    (reader_types, reader): (&Types, TypeId),
    (writer_types, writer): (&Types, TypeId),
) -> Vec<Incompatibility> {
    let root_name = reader_types[reader].named.as_ref().map_or("$", |named| named.split().1);
    let mut resolver = Resolver {
        reader_types,
        writer_types,
        default_encoder: Encoder::new(reader_types, 0),
        pairs: vec![Pair { reader, writer, parent: None, segment: Segment::Root(root_name) }],
        seen: HashSet::from([(reader, writer)]),
        current: 0,
        steps: 0,
        found: Vec::new(),
    };
    while resolver.current < resolver.pairs.len() && resolver.found.len() < MAX_INCOMPATIBILITIES {
        resolver.compare();
        if resolver.steps > MAX_STEPS {
            let reason =
                "the schemas have too many combinations of types to compare; give the types distinct names";
            resolver.report(None, "TOO_COMPLEX", reason.to_owned());
            break;
        }
        resolver.current += 1;
    }
    resolver.found
}

#[derive(Clone, Copy)]
struct Pair<'a> {
    reader: TypeId,
    writer: TypeId,
    /// The index of the pair that led to this one.
    parent: Option<usize>,
    segment: Segment<'a>,
}

/// The step in a path from a type to one that it contains.
#[derive(Clone, Copy)]
enum Segment<'a> {
    Root(&'a str),
    Field(&'a str),
    Items,
    Values,
    Branch,
}

struct Resolver<'a> {
    reader_types: &'a Types,
    writer_types: &'a Types,
    default_encoder: Encoder<'a>,
    pairs: Vec<Pair<'a>>,
    seen: HashSet<(TypeId, TypeId)>,
    /// The index of the pair that is being compared.
    current: usize,
    steps: usize,
    found: Vec<Incompatibility>,
}

impl<'a> Resolver<'a> {
    fn enqueue(&mut self, reader: TypeId, writer: TypeId, segment: Segment<'a>) {
        self.steps += 1;
        if self.seen.insert((reader, writer)) {
            self.pairs.push(Pair { reader, writer, parent: Some(self.current), segment });
        }
    }

    /// Records an incompatibility of the current pair, or of one of its fields.
    fn report(&mut self, field: Option<&str>, rule: &'static str, reason: String) {
        if self.found.len() >= MAX_INCOMPATIBILITIES {
            return;
        }
        let ancestors =
            std::iter::successors(Some(&self.pairs[self.current]), |pair| Some(&self.pairs[pair.parent?]));
        let segments = field.map(Segment::Field).into_iter().chain(ancestors.map(|pair| pair.segment));
        let mut path = String::new();
        for segment in segments.take(MAX_DEPTH) {
            match segment {
                Segment::Root(name) => path.insert_str(0, name),
                Segment::Field(name) => path.insert_str(0, &format!(".{name}")),
                Segment::Items => path.insert_str(0, "[]"),
                Segment::Values => path.insert_str(0, "{}"),
                Segment::Branch => {}
            }
        }
        self.found.push(Incompatibility { path, rule, reason });
    }

    fn compare(&mut self) {
        let (pair, reader_types, writer_types) =
            (self.pairs[self.current], self.reader_types, self.writer_types);
        let (reader, writer) = (&reader_types[pair.reader], &writer_types[pair.writer]);
        match (&reader.kind, &writer.kind) {
            (_, Kind::Union(union)) => {
                union.branches.iter().for_each(|branch| self.enqueue(pair.reader, *branch, Segment::Branch));
            }
            (Kind::Union(union), _) => match self.select_branch(union, writer) {
                Some(branch) => self.enqueue(branch, pair.writer, Segment::Branch),
                None => {
                    let reason = format!(
                        "the writer can write {}, but the reader's union has no such branch; add it to the union",
                        writer.describe()
                    );
                    self.report(None, "MISSING_UNION_BRANCH", reason);
                }
            },
            _ if !is_same_kind(reader, writer) && !is_promotion(reader, writer) => {
                let reason = format!(
                    "the writer can write {}, which the reader cannot read as {}; keep the type, or add a new field",
                    writer.describe(),
                    reader.describe()
                );
                self.report(None, "TYPE_MISMATCH", reason);
            }
            _ => self.compare_matching(reader, writer),
        }
    }

    /// Compares types of the same kind, or primitives of which the writer's can be promoted to the reader's.
    fn compare_matching(&mut self, reader: &'a Type, writer: &'a Type) {
        if !self.names_match(reader, writer) {
            let (reader, writer) = (reader.describe(), writer.name());
            let reason = format!(
                "the reader's {reader} is named {writer} by the writer; add that name to its aliases"
            );
            return self.report(None, "NAME_MISMATCH", reason);
        }
        if let (Some(read), Some(written)) = (reader.logical, writer.logical)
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
            self.report(None, rule, reason);
        }
        match (&reader.kind, &writer.kind) {
            (Kind::Array(read), Kind::Array(written)) => self.enqueue(*read, *written, Segment::Items),
            (Kind::Map(read), Kind::Map(written)) => self.enqueue(*read, *written, Segment::Values),
            (Kind::Record(read), Kind::Record(written)) => self.compare_records(read, written),
            (Kind::Enum(read), Kind::Enum(written)) => self.compare_enums(read, written),
            (Kind::Fixed(read), Kind::Fixed(written)) if read != written => {
                let reason = format!(
                    "the reader expects {read} bytes, but the writer writes {written}; keep the size"
                );
                self.report(None, "FIXED_SIZE_MISMATCH", reason);
            }
            _ => {}
        }
    }

    fn compare_records(&mut self, reader: &'a Record, writer: &Record) {
        for field in &reader.fields {
            self.steps += 1 + field.aliases.len();
            match std::iter::once(&field.name).chain(&field.aliases).find_map(|name| writer.find(name)) {
                Some(written) => self.enqueue(field.type_id, written.type_id, Segment::Field(&field.name)),
                None => self.require_default(field),
            }
        }
    }

    /// Checks a field that only the reader has.
    fn require_default(&mut self, field: &Field) {
        let field_type = &self.reader_types[field.type_id];
        let result =
            field.default.as_ref().map(|default| self.default_encoder.check_default(field_type, default));
        let fault = match result {
            Some(Ok(())) => return,
            Some(Err(Violation { path, reason })) => {
                let location = if path == "$" { String::new() } else { format!(" at {path}") };
                format!("the reader's default is invalid{location}: {reason}")
            }
            None => "the reader has no default for it; give the field a default".to_owned(),
        };
        let reason = format!("the writer does not have this field, and {fault}");
        self.report(Some(&field.name), "READER_FIELD_MISSING_DEFAULT_VALUE", reason);
    }

    fn compare_enums(&mut self, reader: &Enum, writer: &Enum) {
        self.steps += writer.symbols.len();
        let missing =
            list(writer.symbols.iter().map(String::as_str).filter(|symbol| reader.find(symbol).is_none()));
        if !missing.is_empty() && reader.default.is_none() {
            let reason = format!(
                "the writer can write symbols that the reader's enum lacks ({missing}); add them, or give the enum a \
                 default"
            );
            self.report(None, "MISSING_ENUM_SYMBOLS", reason);
        }
    }

    /// Returns the branch that reads the writer's type: the one with the same full name, or else the first that matches.
    fn select_branch(&mut self, union: &Union, writer: &Type) -> Option<TypeId> {
        let types = self.reader_types;
        let namesake = types.find_branch(union, writer.name()).map(|position| union.branches[position]);
        namesake.into_iter().chain(union.branches.iter().copied()).find(|id| {
            self.steps += 1;
            let branch = &types[*id];
            is_promotion(branch, writer) || (is_same_kind(branch, writer) && self.names_match(branch, writer))
        })
    }

    /// Returns whether the unqualified names are equal, or the writer's name is an alias of the reader's type.
    fn names_match(&mut self, reader: &Type, writer: &Type) -> bool {
        let (Some(reader), Some(writer)) = (&reader.named, &writer.named) else { return true };
        self.steps += reader.aliases.len();
        let (namespace, name) = reader.split();
        name == writer.split().1
            || reader.aliases.iter().any(|alias| qualify(alias, namespace) == writer.full_name)
    }
}

fn is_same_kind(reader: &Type, writer: &Type) -> bool {
    discriminant(&reader.kind) == discriminant(&writer.kind)
}

fn is_promotion(reader: &Type, writer: &Type) -> bool {
    matches!(
        (&writer.kind, &reader.kind),
        (Kind::Int, Kind::Long)
            | (Kind::Int | Kind::Long, Kind::Float)
            | (Kind::Int | Kind::Long | Kind::Float, Kind::Double)
            | (Kind::String, Kind::Bytes)
            | (Kind::Bytes, Kind::String)
    )
}
