//! Selects the topics and groups to import, and maps topics to stream names.

use std::collections::BTreeMap;
use std::str::FromStr;

use meridian_types::StreamName;
use regex_lite::Regex;

use crate::offset_map::OffsetMode;

/// A regular expression that must match a whole name, as in Kafka's tools.
#[derive(Clone, Debug)]
pub struct NamePattern(Regex, String);

impl FromStr for NamePattern {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let anchored_regex = Regex::new(text).and_then(|_| Regex::new(&format!("^(?:{text})$")));
        anchored_regex
            .map(|regex| Self(regex, text.to_owned()))
            .map_err(|error| format!("invalid regular expression ({error}); use .* to match any characters"))
    }
}

/// The topics and groups to import.
#[derive(Clone, Debug, Default)]
pub struct ImportSelection {
    /// Topics selected by name, which must exist.
    pub topics: Vec<String>,
    /// Patterns that select further topics. If both `include_patterns` and `topics` are empty, all topics are selected.
    pub include_patterns: Vec<NamePattern>,
    /// Patterns that exclude topics, except those listed in `topics`.
    pub exclude_patterns: Vec<NamePattern>,
    /// The stream name of each topic that is renamed.
    pub renames: BTreeMap<String, StreamName>,
    /// Patterns that select groups. If empty, all groups are selected.
    pub group_patterns: Vec<NamePattern>,
    /// If set, no groups are imported.
    pub skip_groups: bool,
    /// Groups that match these patterns are created as global groups.
    pub global_group_patterns: Vec<NamePattern>,
    /// If set, the streams are home streams with this home, which must be the region that runs the import.
    /// With `creates_ordered_streams`, it is the first home of the ordered streams, and can be any region.
    pub home_region: Option<String>,
    /// If true, the streams are ordered streams, except those whose producers need offsets, which are home streams.
    pub creates_ordered_streams: bool,
    pub offset_mode: OffsetMode,
}

impl ImportSelection {
    pub(crate) fn includes_topic(&self, name: &str, is_internal: bool) -> bool {
        let selects_all_topics = self.topics.is_empty() && self.include_patterns.is_empty();
        let is_matched = (selects_all_topics || matches_any(&self.include_patterns, name))
            && !matches_any(&self.exclude_patterns, name);
        self.topics.iter().any(|listed_topic| listed_topic == name)
            || (is_matched && !is_internal && !is_infrastructure_topic(name))
    }

    pub(crate) fn includes_group(&self, name: &str) -> bool {
        self.group_patterns.is_empty() || matches_any(&self.group_patterns, name)
    }

    pub(crate) fn is_global_group(&self, group: &str) -> bool {
        matches_any(&self.global_group_patterns, group)
    }

    /// Returns a warning for each pattern that matches nothing, which is probably a typo. `groups` are the groups that
    /// have read `imported_topics`.
    pub(crate) fn unmatched_pattern_warnings(
        &self,
        all_topics: &[&str],
        imported_topics: &[&str],
        groups: &[&str],
    ) -> Vec<String> {
        let mut warnings = Vec::new();
        for (option, patterns, names, kind) in [
            ("--include", &self.include_patterns, imported_topics, "imported topic"),
            ("--exclude", &self.exclude_patterns, all_topics, "topic"),
            ("--groups", &self.group_patterns, groups, "group with committed offsets in the imported topics"),
            (
                "--global-groups",
                &self.global_group_patterns,
                groups,
                "group with committed offsets in the imported topics",
            ),
        ] {
            let unmatched_patterns =
                patterns.iter().filter(|pattern| !names.iter().any(|name| pattern.0.is_match(name)));
            warnings.extend(
                unmatched_patterns.map(|pattern| format!("{option} '{}' matches no {kind}", pattern.1)),
            );
        }
        warnings
    }

    /// Returns the stream name for a topic, or the reason why it has no valid one.
    pub(crate) fn stream_name(&self, topic: &str) -> Result<StreamName, String> {
        match self.renames.get(topic) {
            Some(name) => Ok(name.clone()),
            None => StreamName::new(topic)
                .map_err(|error| format!("{error}: choose another stream name with --rename={topic}=NAME")),
        }
    }
}

pub(crate) fn matches_any(patterns: &[NamePattern], name: &str) -> bool {
    patterns.iter().any(|pattern| pattern.0.is_match(name))
}

/// Returns whether a topic belongs to the brokers or MirrorMaker, although it is not flagged as internal.
fn is_infrastructure_topic(name: &str) -> bool {
    name.starts_with("__") || name.starts_with("_confluent") || name.ends_with(".internal")
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOPICS: [&str; 6] = ["orders", "orders-dead", "my-orders", "_schemas", "__state", "mm2.a.internal"];

    fn selected_topics(selection: &ImportSelection) -> Vec<&'static str> {
        TOPICS.into_iter().filter(|name| selection.includes_topic(name, false)).collect()
    }

    #[test]
    fn selects_all_but_internal_topics_by_default() {
        assert_eq!(selected_topics(&ImportSelection::default()), TOPICS[..4]);
        assert!(!ImportSelection::default().includes_topic("orders", true));
    }

    #[test]
    fn patterns_match_whole_names_and_explicit_names_win() {
        let selection = ImportSelection {
            topics: vec!["__state".to_owned()],
            include_patterns: vec!["orders.*|x".parse().unwrap()],
            exclude_patterns: vec![".*-dead".parse().unwrap(), "__.*".parse().unwrap()],
            ..ImportSelection::default()
        };
        assert_eq!(selected_topics(&selection), ["orders", "__state"]);
        assert!("*".parse::<NamePattern>().unwrap_err().contains(".*"));
    }

    #[test]
    fn invalid_stream_name_requires_rename() {
        let mut selection = ImportSelection::default();
        assert!(selection.stream_name(".hidden").unwrap_err().contains("--rename=.hidden=NAME"));
        selection.renames.insert(".hidden".to_owned(), "shown".parse().unwrap());
        assert_eq!(selection.stream_name(".hidden").unwrap().as_str(), "shown");
    }

    #[test]
    fn warns_about_unmatched_patterns() {
        let selection = ImportSelection {
            include_patterns: vec!["orders".parse().unwrap(), "ordres.*".parse().unwrap()],
            group_patterns: vec!["biling".parse().unwrap()],
            ..ImportSelection::default()
        };
        let unmatched_patterns =
            selection.unmatched_pattern_warnings(&TOPICS, &selected_topics(&selection), &["billing"]);
        assert_eq!(unmatched_patterns.len(), 2, "{unmatched_patterns:?}");
        assert!(
            unmatched_patterns[0].starts_with("--include 'ordres.*'")
                && unmatched_patterns[1].starts_with("--groups 'biling'")
        );
    }
}
