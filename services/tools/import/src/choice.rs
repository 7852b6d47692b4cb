//! Selects the topics and groups to import, and maps topics to stream names.

use std::collections::BTreeMap;
use std::str::FromStr;

use meridian_types::StreamName;
use regex_lite::Regex;

/// A regular expression that must match a whole name, as in Kafka's tools.
#[derive(Clone, Debug)]
pub struct Pattern(Regex, String);

impl FromStr for Pattern {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let whole = Regex::new(text).and_then(|_| Regex::new(&format!("^(?:{text})$")));
        whole
            .map(|whole| Self(whole, text.to_owned()))
            .map_err(|error| format!("invalid regular expression ({error}); use .* to match any characters"))
    }
}

/// The topics and groups to import.
#[derive(Clone, Debug, Default)]
pub struct Choice {
    /// Topics selected by name, which must exist.
    pub topics: Vec<String>,
    /// Patterns that select further topics. If this and `topics` are empty, all topics are selected.
    pub include: Vec<Pattern>,
    /// Patterns that exclude topics, except those listed in `topics`.
    pub exclude: Vec<Pattern>,
    /// The stream name of each topic that is renamed.
    pub renames: BTreeMap<String, StreamName>,
    /// Patterns that select groups. If empty, all groups are selected.
    pub groups: Vec<Pattern>,
    /// If set, no groups are imported.
    pub no_groups: bool,
    /// Groups that match these patterns are created as global groups.
    pub global_groups: Vec<Pattern>,
}

impl Choice {
    pub(crate) fn has_topic(&self, name: &str, is_internal: bool) -> bool {
        let is_all = self.topics.is_empty() && self.include.is_empty();
        let is_matched = (is_all || matches(&self.include, name)) && !matches(&self.exclude, name);
        self.topics.iter().any(|named| named == name) || (is_matched && !is_internal && !is_of_a_tool(name))
    }

    pub(crate) fn has_group(&self, name: &str) -> bool {
        self.groups.is_empty() || matches(&self.groups, name)
    }

    pub(crate) fn is_global(&self, group: &str) -> bool {
        matches(&self.global_groups, group)
    }

    /// Returns a warning for each pattern that matches nothing, which is probably a typo. `groups` are the groups that
    /// have read the `selected` topics.
    pub(crate) fn idle(&self, all: &[&str], chosen: &[&str], groups: &[&str]) -> Vec<String> {
        let mut remarks = Vec::new();
        for (option, patterns, names, what) in [
            ("--include", &self.include, chosen, "imported topic"),
            ("--exclude", &self.exclude, all, "topic"),
            ("--groups", &self.groups, groups, "group with committed offsets in these topics"),
            ("--global-groups", &self.global_groups, groups, "group with committed offsets in these topics"),
        ] {
            let idle = patterns.iter().filter(|pattern| !names.iter().any(|name| pattern.0.is_match(name)));
            remarks.extend(idle.map(|pattern| format!("{option} '{}' matches no {what}", pattern.1)));
        }
        remarks
    }

    /// Returns the stream name for a topic, or the reason why it has no valid one.
    pub(crate) fn stream(&self, topic: &str) -> Result<StreamName, String> {
        match self.renames.get(topic) {
            Some(name) => Ok(name.clone()),
            None => StreamName::new(topic)
                .map_err(|error| format!("{error}: choose another stream name with --rename={topic}=NAME")),
        }
    }
}

fn matches(patterns: &[Pattern], name: &str) -> bool {
    patterns.iter().any(|pattern| pattern.0.is_match(name))
}

/// Returns whether a topic belongs to the brokers or MirrorMaker, although it is not flagged as internal.
fn is_of_a_tool(name: &str) -> bool {
    name.starts_with("__") || name.starts_with("_confluent") || name.ends_with(".internal")
}

#[cfg(test)]
mod tests {
    use super::*;

    const THERE: [&str; 6] = ["orders", "orders-dead", "my-orders", "_schemas", "__state", "mm2.a.internal"];

    fn chosen(choice: &Choice) -> Vec<&'static str> {
        THERE.into_iter().filter(|name| choice.has_topic(name, false)).collect()
    }

    #[test]
    fn without_a_word_all_but_internal_topics_are_meant() {
        assert_eq!(chosen(&Choice::default()), THERE[..4]);
        assert!(!Choice::default().has_topic("orders", true));
    }

    #[test]
    fn patterns_are_for_whole_names_and_a_name_goes_before_them() {
        let choice = Choice {
            topics: vec!["__state".to_owned()],
            include: vec!["orders.*|x".parse().unwrap()],
            exclude: vec![".*-dead".parse().unwrap(), "__.*".parse().unwrap()],
            ..Choice::default()
        };
        assert_eq!(chosen(&choice), ["orders", "__state"]);
        assert!("*".parse::<Pattern>().unwrap_err().contains(".*"));
    }

    #[test]
    fn a_name_that_no_stream_can_have_takes_another() {
        let mut choice = Choice::default();
        assert!(choice.stream(".hidden").unwrap_err().contains("--rename=.hidden=NAME"));
        choice.renames.insert(".hidden".to_owned(), "shown".parse().unwrap());
        assert_eq!(choice.stream(".hidden").unwrap().as_str(), "shown");
    }

    #[test]
    fn a_pattern_that_matches_nothing_is_named() {
        let choice = Choice {
            include: vec!["orders".parse().unwrap(), "ordres.*".parse().unwrap()],
            groups: vec!["biling".parse().unwrap()],
            ..Choice::default()
        };
        let idle = choice.idle(&THERE, &chosen(&choice), &["billing"]);
        assert_eq!(idle.len(), 2, "{idle:?}");
        assert!(idle[0].starts_with("--include 'ordres.*'") && idle[1].starts_with("--groups 'biling'"));
    }
}
