//! Avro schemas, as defined by the Avro 1.12 specification.

mod decimal;
mod encode;
mod model;
mod parse;
mod reader;
mod render;
mod resolution;
#[cfg(test)]
mod tests;
mod to_json;
mod validate;

use self::model::{TypeId, Types};
use self::render::Style;
use crate::error::{Incompatibility, SchemaError, Violation};
use crate::source::Dependency;

#[derive(Debug)]
pub(crate) struct AvroSchema {
    types: Types,
    root: TypeId,
    /// The types before this one are defined by dependencies.
    first_own_type: TypeId,
    text: String,
}

impl AvroSchema {
    pub fn parse(text: &str, dependencies: &[Dependency<'_>]) -> Result<Self, SchemaError> {
        let mut types = Types::default();
        for dependency in dependencies {
            parse::parse_document(&mut types, dependency.text).map_err(|reason| {
                SchemaError(format!("in the referenced schema {}: {reason}", parse::quote(dependency.name)))
            })?;
        }
        let first_own_type = types.next_id();
        let root = parse::parse_document(&mut types, text).map_err(SchemaError)?;
        let text = render::render(&types, root, first_own_type, Style::Stored);
        Ok(Self { types, root, first_own_type, text })
    }

    pub fn text(&self) -> &str {
        &self.text
    }

    pub fn identity(&self) -> String {
        self.render(Style::Identity)
    }

    pub fn normalized(&self) -> String {
        self.render(Style::Normalized)
    }

    pub fn pretty(&self) -> String {
        self.render(Style::Pretty)
    }

    fn render(&self, style: Style) -> String {
        render::render(&self.types, self.root, self.first_own_type, style)
    }

    pub fn incompatibilities_with_writer(&self, writer: &Self) -> Vec<Incompatibility> {
        resolution::incompatibilities((&self.types, self.root), (&writer.types, writer.root))
    }

    pub fn validate(&self, body: &[u8]) -> Result<(), Violation> {
        validate::validate(&self.types, self.root, body)
    }

    pub fn to_json(&self, body: &[u8]) -> Result<String, Violation> {
        self.validate(body)?;
        to_json::to_json(&self.types, self.root, body)
    }

    pub fn encode_json(&self, json: &str) -> Result<Vec<u8>, Violation> {
        let body = encode::encode_json(&self.types, self.root, json)?;
        self.validate(&body)?;
        Ok(body)
    }
}
