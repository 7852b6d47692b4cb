//! Regular expressions for JSON Schema patterns. They match in linear time, and their number and size are limited.

use std::collections::HashMap;
use std::sync::Arc;

use jsonschema::{PatternOptions, Regex, Validator};
use serde_json::{Value, json};

use super::text::quote_for_error;
use crate::error::SchemaError;

/// Maximum number of different patterns in a schema and its dependencies.
const MAX_PATTERNS: usize = 500;
const MAX_PATTERN_SOURCE_BYTES: usize = 8 * 1024;
/// Maximum compiled size of a pattern. Up to [`MAX_LARGE_PATTERNS`] patterns may exceed it.
const MAX_SMALL_PATTERN_COMPILED_BYTES: usize = 64 * 1024;
pub(super) const MAX_LARGE_PATTERN_COMPILED_BYTES: usize = 2 * 1024 * 1024;
const MAX_LARGE_PATTERNS: usize = 8;
/// Size of a pattern's cache of matching states, on each thread.
const MAX_DFA_CACHE_BYTES: usize = 256 * 1024;

pub(super) fn regex_options(max_compiled_bytes: usize) -> PatternOptions<Regex> {
    PatternOptions::regex().size_limit(max_compiled_bytes).dfa_size_limit(MAX_DFA_CACHE_BYTES)
}

#[derive(Clone, Debug)]
pub(super) struct Pattern {
    pub(super) source: Arc<str>,
    matcher: Arc<Validator>,
}

impl PartialEq for Pattern {
    fn eq(&self, other: &Self) -> bool {
        self.source == other.source
    }
}

impl Pattern {
    fn compile(source: &str, max_compiled_bytes: usize) -> Option<Self> {
        let options = jsonschema::options().with_pattern_options(regex_options(max_compiled_bytes));
        let matcher = options.build(&json!({ "pattern": source })).ok()?;
        Some(Self { source: source.into(), matcher: Arc::new(matcher) })
    }

    pub(super) fn matches(&self, text: &str) -> bool {
        self.matcher.is_valid(&Value::from(text))
    }

    /// Returns false only if no string matches both patterns.
    pub(super) fn may_overlap(&self, other: &Self) -> bool {
        let (own, other) = (self.literal_prefix(), other.literal_prefix());
        own.starts_with(other) || other.starts_with(own)
    }

    /// Returns text with which every matching string starts.
    fn literal_prefix(&self) -> &str {
        let Some(rest) = self.source.strip_prefix('^').filter(|rest| !rest.contains('|')) else { return "" };
        let length =
            rest.bytes().take_while(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(byte)).count();
        let last_is_optional = rest[length..].starts_with(['?', '*', '{', '+']);
        &rest[..length.saturating_sub(usize::from(last_is_optional))]
    }
}

/// The patterns of one schema.
#[derive(Default)]
pub(super) struct PatternCache {
    patterns_by_source: HashMap<String, Pattern>,
    large_pattern_count: usize,
}

impl PatternCache {
    pub(super) fn compile(&mut self, source: &str) -> Result<Pattern, SchemaError> {
        if let Some(pattern) = self.patterns_by_source.get(source) {
            return Ok(pattern.clone());
        }
        let unsupported =
            |reason: &str| SchemaError(format!("unsupported pattern {}: {reason}", quote_for_error(source)));
        if self.patterns_by_source.len() == MAX_PATTERNS {
            return Err(unsupported(&format!("a schema may have at most {MAX_PATTERNS} different patterns")));
        }
        if source.len() > MAX_PATTERN_SOURCE_BYTES {
            return Err(unsupported(&format!("a pattern may have at most {MAX_PATTERN_SOURCE_BYTES} bytes")));
        }
        let mut pattern = Pattern::compile(source, MAX_SMALL_PATTERN_COMPILED_BYTES);
        if pattern.is_none() && self.large_pattern_count < MAX_LARGE_PATTERNS {
            self.large_pattern_count += 1;
            pattern = Pattern::compile(source, MAX_LARGE_PATTERN_COMPILED_BYTES);
        }
        let pattern = pattern.ok_or_else(|| unsupported(pattern_rejection_reason(source)))?;
        self.patterns_by_source.insert(source.to_owned(), pattern.clone());
        Ok(pattern)
    }
}

fn pattern_rejection_reason(source: &str) -> &'static str {
    if ["(?=", "(?!", "(?<=", "(?<!"].iter().any(|opening| source.contains(opening)) {
        "look-ahead and look-behind cannot be matched in linear time; combine simpler patterns with allOf and not"
    } else if source.as_bytes().windows(2).any(|pair| matches!(pair, [b'\\', b'1'..=b'9' | b'k'])) {
        "backreferences cannot be matched in linear time; remove them"
    } else if [r"\w-", r"\d-", r"\s-"].iter().any(|range| source.contains(range)) {
        r"it is invalid or too large; in a character class, write a hyphen after \w, \d or \s as \-"
    } else {
        "it is not a valid regular expression, or it is too large; use maxLength instead of large repetition counts"
    }
}
