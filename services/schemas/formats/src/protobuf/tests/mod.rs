//! Tests of Protobuf schemas, and the helpers that they share.

mod compatibility;
mod parsing;
mod payloads;

use super::ProtobufSchema;
use crate::error::SchemaError;
use crate::source::Dependency;

/// Parses a file, which is proto3 unless it starts with `syntax`.
fn try_parse(text: &str, dependencies: &[(&str, &str)]) -> Result<ProtobufSchema, SchemaError> {
    let with_syntax = |text: &str| {
        if text.starts_with("syntax") { text.to_owned() } else { format!("syntax = \"proto3\"; {text}") }
    };
    let texts: Vec<String> = dependencies.iter().map(|(_, text)| with_syntax(text)).collect();
    let dependencies: Vec<_> =
        dependencies.iter().zip(&texts).map(|((name, _), text)| Dependency { name, text }).collect();
    ProtobufSchema::parse(&with_syntax(text), &dependencies)
}

fn parse(text: &str) -> ProtobufSchema {
    try_parse(text, &[]).unwrap_or_else(|error| panic!("{error}\n{text}"))
}
