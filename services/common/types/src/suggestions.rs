//! Suggests corrections for a mistyped name.

/// The minimum similarity, from 0 to 1, of a suggested name.
const MIN_SIMILARITY: f64 = 0.65;
const MAX_SUGGESTIONS: usize = 3;

/// Suggests the `names` that resemble `name`, as in ` (did you mean flights?)`. The result is empty if none does.
pub fn did_you_mean<'a>(name: &str, names: impl IntoIterator<Item = &'a str>) -> String {
    let query = name.to_lowercase();
    let similarity = |candidate: &str| {
        let candidate = candidate.to_lowercase();
        let is_prefix = query.len().min(candidate.len()) > 1
            && (candidate.starts_with(&query) || query.starts_with(&candidate));
        strsim::normalized_damerau_levenshtein(&query, &candidate).max(if is_prefix {
            MIN_SIMILARITY
        } else {
            0.0
        })
    };
    let mut similar: Vec<(f64, &str)> =
        names.into_iter().map(|candidate| (similarity(candidate), candidate)).collect();
    similar.retain(|(similarity, candidate)| *similarity >= MIN_SIMILARITY && *candidate != name);
    similar
        .sort_by(|(left_similarity, a), (candidate, b)| candidate.total_cmp(left_similarity).then(a.cmp(b)));
    let similar: Vec<&str> =
        similar.into_iter().take(MAX_SUGGESTIONS).map(|(_, candidate)| candidate).collect();
    if similar.is_empty() { String::new() } else { format!(" (did you mean {}?)", similar.join(" or ")) }
}
