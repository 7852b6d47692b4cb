//! Reads one TOML table of a rate card file, key by key. Numbers are parsed from their original text, and every error
//! has a line number.

use std::fmt::Display;
use std::str::FromStr;

use meridian_types::listed;
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use crate::card::RateCardError;

pub(crate) struct TomlSection<'a> {
    file_text: &'a str,
    table: &'a DeTable<'a>,
    /// The byte offset of the table in `file_text`.
    byte_offset: usize,
    /// Names the table in errors, such as "a price".
    name_in_errors: &'static str,
}

pub(crate) fn rate_card_error_at(
    text: &str,
    byte_offset: usize,
    message: impl Into<String>,
) -> RateCardError {
    let newline_count = text.bytes().take(byte_offset).filter(|byte| *byte == b'\n').count();
    RateCardError { line_number: Some(newline_count + 1), message: message.into() }
}

impl<'a> TomlSection<'a> {
    /// Wraps a TOML table, rejecting any key that is not in `keys`.
    pub(crate) fn new(
        file_text: &'a str,
        table: &'a DeTable<'a>,
        byte_offset: usize,
        name_in_errors: &'static str,
        allowed_keys: &[&str],
    ) -> Result<Self, RateCardError> {
        let unknown_keys = table.keys().filter(|key| !allowed_keys.contains(&&**key.get_ref()));
        if let Some(key) = unknown_keys.min_by_key(|key| key.span().start) {
            let name: &str = key.get_ref();
            let suggestion = allowed_keys
                .iter()
                .find(|valid_key| strsim::damerau_levenshtein(valid_key, &name.to_lowercase()) <= 1);
            let remedy = match suggestion {
                Some(suggestion) => format!("did you mean `{suggestion}`?"),
                None => format!(
                    "valid keys are {}",
                    listed(allowed_keys.iter().map(|valid_key| format!("`{valid_key}`")))
                ),
            };
            return Err(rate_card_error_at(
                file_text,
                key.span().start,
                format!("unknown key {name:?} in {name_in_errors}; {remedy}"),
            ));
        }
        Ok(Self { file_text, table, byte_offset, name_in_errors })
    }

    fn value(&self, key: &str) -> Option<&'a Spanned<DeValue<'a>>> {
        self.table.get(key)
    }

    pub(crate) fn has(&self, key: &str) -> bool {
        self.value(key).is_some()
    }

    /// Creates an error at the line of `key`, or of the section if the key is absent.
    pub(crate) fn error(&self, key: &str, message: impl Into<String>) -> RateCardError {
        rate_card_error_at(
            self.file_text,
            self.value(key).map_or(self.byte_offset, |value| value.span().start),
            message,
        )
    }

    /// Parses an optional value, whether quoted or not.
    pub(crate) fn get<T: FromStr<Err: Display>>(&self, key: &str) -> Result<Option<T>, RateCardError> {
        let text = match self.value(key).map(Spanned::get_ref) {
            None => return Ok(None),
            Some(DeValue::String(text)) => text.to_string(),
            Some(DeValue::Integer(number)) => number.to_string(),
            Some(DeValue::Float(number)) => number.to_string(),
            Some(DeValue::Datetime(day)) => day.to_string(),
            Some(DeValue::Boolean(_) | DeValue::Array(_) | DeValue::Table(_)) => {
                return Err(self.error(
                    key,
                    format!("`{key}` of {} must be a single number, date or string", self.name_in_errors),
                ));
            }
        };
        text.parse().map(Some).map_err(|error| self.error(key, format!("`{key}`: {error}")))
    }

    /// Parses a required value.
    pub(crate) fn parse_required<T: FromStr<Err: Display>>(
        &self,
        key: &str,
        example: &str,
    ) -> Result<T, RateCardError> {
        let missing_key_error = || {
            self.error(
                key,
                format!("{} requires `{key}`; for example, add `{key} = {example}`", self.name_in_errors),
            )
        };
        self.get(key)?.ok_or_else(missing_key_error)
    }

    /// Returns the tables under `key`, which may be an array of tables or a single table.
    pub(crate) fn child_sections(
        &self,
        key: &str,
        description: &'static str,
        allowed_keys: &[&str],
    ) -> Result<Vec<Self>, RateCardError> {
        let to_section = |value: &'a Spanned<DeValue<'a>>| match value.get_ref() {
            DeValue::Table(table) => {
                Self::new(self.file_text, table, value.span().start, description, allowed_keys)
            }
            _ => Err(self.error(
                key,
                format!("`{key}` must be a list of tables with keys such as `{}`", allowed_keys[0]),
            )),
        };
        match self.value(key) {
            None => Ok(Vec::new()),
            Some(value) => match value.get_ref() {
                DeValue::Array(items) => items.iter().map(to_section).collect(),
                _ => Ok(vec![to_section(value)?]),
            },
        }
    }
}
