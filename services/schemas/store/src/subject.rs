//! Parses and validates schema subject names, which can include a schema context, as in `:.staging:orders-value`.

use std::fmt;
use std::sync::Arc;

use crate::error::{ErrorCode, RegistryError};

/// The context of subjects that name none. The name of every other context also starts with a dot.
pub const DEFAULT_CONTEXT: &str = ".";
/// The wildcard with which a stream's contract accepts every subject of the default context.
pub const ANY_SUBJECT: &str = "*";

/// Maximum length of a subject, including its context.
const MAX_SUBJECT_BYTES: usize = 1024;

/// A valid subject name: `NAME` in the default context, and `:.CONTEXT:NAME` in any other.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Subject(Arc<str>);

impl Subject {
    /// # Errors
    /// The name is empty, reserved or too long, or contains a control character.
    pub fn parse(text: &str) -> Result<Self, RegistryError> {
        Self::parse_in_context(DEFAULT_CONTEXT, text)
    }

    /// Parses a subject that belongs to `context` unless it names its own.
    pub(crate) fn parse_in_context(context: &str, text: &str) -> Result<Self, RegistryError> {
        let (context, name) =
            if text.starts_with(":.") { split_context_and_name(text) } else { (context, text) };
        let qualified =
            if context == DEFAULT_CONTEXT { name.to_owned() } else { format!(":{context}:{name}") };
        check_subject_characters(&qualified)?;
        if name.is_empty() || name == ANY_SUBJECT || name.starts_with(":.") || name.starts_with(":*:") {
            return Err(ErrorCode::InvalidSubject.error(format!(
                "invalid subject {text:?}: expected a name such as orders-value or :.staging:orders-value"
            )));
        }
        Ok(Self(qualified.into()))
    }

    /// Wraps any text, even an invalid subject name, for use as a bound in range queries.
    pub(crate) fn range_bound(text: &str) -> Self {
        Self(text.into())
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }

    pub fn context(&self) -> &str {
        split_context_and_name(&self.0).0
    }

    /// The name without the context.
    pub fn name(&self) -> &str {
        split_context_and_name(&self.0).1
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Splits `:.CONTEXT:NAME` into `.CONTEXT` and `NAME`, which may be empty. Any other text is a name in the default
/// context.
pub fn split_context_and_name(text: &str) -> (&str, &str) {
    match text.strip_prefix(':').filter(|rest| rest.starts_with('.')) {
        Some(rest) => rest.split_once(':').unwrap_or((rest, "")),
        None => (DEFAULT_CONTEXT, text),
    }
}

pub(crate) fn check_subject_characters(text: &str) -> Result<(), RegistryError> {
    if text.len() > MAX_SUBJECT_BYTES {
        return Err(ErrorCode::InvalidSubject.error(format!(
            "the subject has {} bytes, but the limit is {MAX_SUBJECT_BYTES}; choose a shorter name",
            text.len()
        )));
    }
    if text.contains(char::is_control) {
        return Err(ErrorCode::InvalidSubject
            .error(format!("invalid subject {text:?}: control characters are not allowed")));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_context_and_name() {
        for (text, canonical, context, name) in [
            ("orders-value", "orders-value", ".", "orders-value"),
            ("a/b c:é.proto", "a/b c:é.proto", ".", "a/b c:é.proto"),
            (":.:orders", "orders", ".", "orders"),
            (":.staging:a:b", ":.staging:a:b", ".staging", "a:b"),
            (":orders", ":orders", ".", ":orders"),
        ] {
            let subject = Subject::parse(text).unwrap();
            assert_eq!((subject.as_str(), subject.context(), subject.name()), (canonical, context, name));
        }
    }

    #[test]
    fn unqualified_name_belongs_to_the_given_context() {
        assert_eq!(Subject::parse_in_context(".a", "x").unwrap().as_str(), ":.a:x");
        assert_eq!(Subject::parse_in_context(".a", ":.:x").unwrap().as_str(), "x");
        assert_eq!(Subject::parse_in_context(".a", ":.b:x").unwrap().as_str(), ":.b:x");
    }

    #[test]
    fn rejects_invalid_subjects() {
        let too_long = "x".repeat(MAX_SUBJECT_BYTES + 1);
        for text in ["", "*", ":.a:", ":.a", ":*:x", ":.::.a:x", "a\nb", ":.a\u{1b}:x", too_long.as_str()] {
            assert_eq!(Subject::parse(text).unwrap_err().code, ErrorCode::InvalidSubject, "{text:?}");
        }
    }
}
