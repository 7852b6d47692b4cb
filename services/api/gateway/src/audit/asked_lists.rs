//! Lists of names in the record of a change, kept short. Pure.

use serde_json::Value;

/// So many of the things are named that go with another.
const NAMED: usize = 50;

/// What goes along with a change, as far as there is any.
pub(super) fn along<const KINDS: usize>(kinds: [(&str, Vec<String>); KINDS]) -> Value {
    let mut details = Value::Null;
    for (kind, mut names) in kinds.into_iter().filter(|(_, names)| !names.is_empty()) {
        let more = names.len().saturating_sub(NAMED);
        names.truncate(NAMED);
        names.extend((more > 0).then(|| format!("and {more} more")));
        details[kind] = names.into();
    }
    details
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_are_counted_and_not_named() {
        let many = (0..NAMED + 2).map(|number| number.to_string()).collect();
        assert_eq!(along([("keys", many)])["keys"][NAMED], "and 2 more");
        assert_eq!(along([("keys", vec![])]), Value::Null);
    }
}
