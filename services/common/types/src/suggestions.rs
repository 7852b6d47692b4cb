//! Suggests corrections for a mistyped name.

/// The minimum similarity, from 0 to 1, of a suggested name.
const MIN_SIMILARITY: f64 = 0.65;
const MAX_SUGGESTIONS: usize = 3;

/// Suggests the `names` that resemble `name`, as in ` (did you mean flights?)`. The result is empty if none does.
pub fn did_you_mean<'a>(name: &str, names: impl IntoIterator<Item = &'a str>) -> String {
    let wanted = name.to_lowercase();
    let likeness = |other: &str| {
        let other = other.to_lowercase();
        let begins =
            wanted.len().min(other.len()) > 1 && (other.starts_with(&wanted) || wanted.starts_with(&other));
        strsim::normalized_damerau_levenshtein(&wanted, &other).max(if begins { MIN_SIMILARITY } else { 0.0 })
    };
    let mut alike: Vec<(f64, &str)> = names.into_iter().map(|other| (likeness(other), other)).collect();
    alike.retain(|(likeness, other)| *likeness >= MIN_SIMILARITY && *other != name);
    alike.sort_by(|(one, a), (other, b)| other.total_cmp(one).then(a.cmp(b)));
    let alike: Vec<&str> = alike.into_iter().take(MAX_SUGGESTIONS).map(|(_, other)| other).collect();
    if alike.is_empty() { String::new() } else { format!(" (did you mean {}?)", alike.join(" or ")) }
}
