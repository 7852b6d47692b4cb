//! Suggests corrections for a mistyped name.

/// The minimum similarity, from 0 to 1, of a suggested name.
const MIN_SIMILARITY: f64 = 0.65;
const MAX_SUGGESTIONS: usize = 3;

/// Suggests the `names` that resemble `name`, as in ` (did you mean flights?)`. The result is empty if none does.
pub fn did_you_mean<'a>(name: &str, names: impl IntoIterator<Item = &'a str>) -> String {
    let query = name.to_lowercase();
    let similarity = |other: &str| {
        let other = other.to_lowercase();
        let is_prefix =
            query.len().min(other.len()) > 1 && (other.starts_with(&query) || query.starts_with(&other));
        strsim::normalized_damerau_levenshtein(&query, &other).max(if is_prefix {
            MIN_SIMILARITY
        } else {
            0.0
        })
    };
    let mut similar: Vec<(f64, &str)> = names.into_iter().map(|other| (similarity(other), other)).collect();
    similar.retain(|(similarity, other)| *similarity >= MIN_SIMILARITY && *other != name);
    similar.sort_by(|(one, a), (other, b)| other.total_cmp(one).then(a.cmp(b)));
    let similar: Vec<&str> = similar.into_iter().take(MAX_SUGGESTIONS).map(|(_, other)| other).collect();
    if similar.is_empty() { String::new() } else { format!(" (did you mean {}?)", similar.join(" or ")) }
}
