//! Topic name patterns in RE2 syntax.
//!
//! Matching takes one step per byte of the name. Patterns that are too large to compile to a DFA are rejected.

use regex_automata::dfa::dense::{Builder, Config, DFA};
use regex_automata::dfa::{Automaton as _, StartKind};
use regex_automata::nfa::thompson;
use regex_automata::util::syntax;
use regex_automata::{Anchored, Input, MatchKind};

const MAX_PATTERN_BYTES: usize = 8 << 10;
/// Memory limit for the DFA and for each stage of its compilation. It also bounds the compile time.
const MAX_AUTOMATON_BYTES: usize = 2 << 20;

/// The reason why a topic pattern is rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum PatternError {
    #[error("invalid pattern: expected RE2 syntax without Unicode classes: {0}")]
    Syntax(String),
    #[error(
        "the pattern is too large; shorten it, use smaller repetition counts (as in .{{20}}), or \
         subscribe to the topics by name"
    )]
    TooLarge,
    #[error("the pattern matches more than {0} topics; narrow it")]
    TooManyMatches(usize),
}

/// A compiled topic name pattern.
#[derive(Debug)]
pub(crate) struct TopicPattern(DFA<Vec<u32>>);

impl TopicPattern {
    /// Compiles a pattern, which takes about 100 ms for a large one.
    ///
    /// # Errors
    /// [`PatternError`] if the pattern is invalid or too large.
    pub fn new(pattern_text: &str) -> Result<Self, PatternError> {
        if pattern_text.len() > MAX_PATTERN_BYTES {
            return Err(PatternError::TooLarge);
        }
        // Disable Unicode mode, because only test builds include the Unicode tables for `\w`, `\d` and `(?i)`. Topic
        // names are ASCII, so the mode is not needed.
        let syntax_config = syntax::Config::new().unicode(false).utf8(false);
        let parsed_pattern = syntax::parse_with(&expand_quoted_literals(pattern_text), &syntax_config);
        let parsed_pattern = parsed_pattern.map_err(|error| PatternError::Syntax(error.to_string()))?;
        let nfa = thompson::Config::new().utf8(false).which_captures(thompson::WhichCaptures::None);
        let nfa = thompson::Compiler::new()
            .configure(nfa.nfa_size_limit(Some(MAX_AUTOMATON_BYTES)))
            .build_from_hir(&parsed_pattern);
        // `MatchKind::All` finds the longest match, which is the whole name if that matches.
        let config = Config::new().match_kind(MatchKind::All).start_kind(StartKind::Anchored);
        let config = config
            .dfa_size_limit(Some(MAX_AUTOMATON_BYTES))
            .determinize_size_limit(Some(MAX_AUTOMATON_BYTES));
        let dfa = nfa.ok().and_then(|nfa| Builder::new().configure(config).build_from_nfa(&nfa).ok());
        dfa.map(Self).ok_or(PatternError::TooLarge)
    }

    /// Whether the whole name matches.
    pub fn matches(&self, name: &str) -> bool {
        let search_result = self.0.try_search_fwd(&Input::new(name).anchored(Anchored::Yes));
        matches!(search_result, Ok(Some(end)) if end.offset() == name.len())
    }
}

/// Rewrites `\Q…\E`, as produced by Java's `Pattern.quote`, to escapes that the parser supports.
fn expand_quoted_literals(pattern_text: &str) -> String {
    let (mut expanded, mut remaining_text) = (String::with_capacity(pattern_text.len()), pattern_text);
    while let Some((before_backslash, escaped)) = remaining_text.split_once('\\') {
        expanded.push_str(before_backslash);
        if let Some(quoted) = escaped.strip_prefix('Q') {
            let (quoted, after_quote) = quoted.split_once("\\E").unwrap_or((quoted, ""));
            expanded.extend(quoted.bytes().map(|byte| format!("\\x{byte:02x}")));
            remaining_text = after_quote;
        } else {
            let mut remaining_chars = escaped.chars();
            expanded.push('\\');
            expanded.extend(remaining_chars.next());
            remaining_text = remaining_chars.as_str();
        }
    }
    expanded + remaining_text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_whole_name_only() {
        let names = ["orders", "orders-2", "eu.orders", "euXorders", "Orders"];
        let documented_pattern = TopicPattern::new(r"^((us|eu)\.)?orders$").unwrap();
        assert!(documented_pattern.matches("orders") && documented_pattern.matches("eu.orders"));
        assert!(!documented_pattern.matches("test.orders") && !documented_pattern.matches("orders-dlq"));
        for (pattern_text, expected) in [
            ("orders", &["orders"][..]),
            ("order", &[]),
            ("orders|orders-2", &["orders", "orders-2"]),
            ("orders.*?", &["orders", "orders-2"]),
            (r"(.+\.)?orders", &["orders", "eu.orders"]),
            (r"(^orders\-\d+$)|(^eu\..*)", &["orders-2", "eu.orders"]),
            (r".*(?:(?:^eu\.)|(?:-2$)).*", &["orders-2", "eu.orders"]),
            ("(?i)(?P<name>[[:alpha:]]{6})", &["orders", "Orders"]),
            (r"\Qeu.\E\w+", &["eu.orders"]),
            (r"eu\Q.orders", &["eu.orders"]),
            (r"\\Q|orders", &["orders"]),
        ] {
            let pattern = TopicPattern::new(pattern_text).unwrap();
            let search_result: Vec<&str> = names.into_iter().filter(|name| pattern.matches(name)).collect();
            assert_eq!(search_result, expected, "{pattern_text}");
        }
    }

    #[test]
    fn rejects_invalid_or_oversized_patterns() {
        for pattern_text in ["(", "a)|(b", "*", "(?!a).*", r"(a)\1", "a\\", r"\pL+"] {
            assert!(
                matches!(TopicPattern::new(pattern_text), Err(PatternError::Syntax(_))),
                "{pattern_text}"
            );
        }
        for pattern_text in [".*a.{40}", "((a{1000}){1000}){1000}", &"a".repeat(MAX_PATTERN_BYTES + 1)] {
            assert_eq!(TopicPattern::new(pattern_text).err(), Some(PatternError::TooLarge), "{pattern_text}");
        }
        let names: Vec<String> = (0..100).map(|number| format!("shop-{number}.orders.created")).collect();
        assert!(TopicPattern::new(&names.join("|")).unwrap().matches("shop-99.orders.created"));
    }
}
